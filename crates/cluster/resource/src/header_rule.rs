//! Header rules of a RelayDomain: which are allowed, and which fields each one matches.

use std::sync::Arc;

use message::author::parse_address_list;
use message::header::{Field, split_fields};
use message::mime::{decode_header_text, rewrite_to_seven_bit};

use crate::document::HeaderRuleBody;
use crate::kind::{HeaderAction, HeaderRuleSpec};

/// Maximum rules per domain. Each one is compared with every field of every message.
pub(crate) const HEADER_RULES_MAX: usize = 64;
/// Maximum length of a header field name, so that it fits in a 78-byte line with a space and a
/// colon.
pub(crate) const HEADER_NAME_BYTES_MAX: usize = 76;
/// Maximum length of a rule's `value` or `contains`, so that the field fits in a 998-byte line.
const HEADER_VALUE_BYTES_MAX: usize = 900;
/// Fields without which the body cannot be read.
const MIME_FIELDS: [&str; 3] = ["MIME-Version", "Content-Type", "Content-Transfer-Encoding"];
/// Fields that record a check. Receivers trust them, so no rule may forge or hide one.
const AUTHENTICATION_FIELDS: [&str; 4] = [
    "Authentication-Results",
    "ARC-Seal",
    "ARC-Message-Signature",
    "ARC-Authentication-Results",
];
/// The start of the names of the fields that Postroad itself reads and writes.
const OWN_FIELD_PREFIX: &str = "X-Postroad-";
/// Fields that a rule may remove but not write: servers write them, or they would be published.
const REMOVE_ONLY_FIELDS: [&str; 5] = [
    "DKIM-Signature",
    "Received",
    "Return-Path",
    "Bcc",
    "Resent-Bcc",
];
/// Fields that a message has at most once (RFC 5322 section 3.6).
const SINGLE_FIELDS: [&str; 10] = [
    "From",
    "Sender",
    "Reply-To",
    "To",
    "Cc",
    "Date",
    "Subject",
    "Message-ID",
    "In-Reply-To",
    "References",
];

/// A validated header rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeaderRule {
    /// What the rule does.
    pub action: HeaderAction,
    /// The field's name as declared. It ends in `*` if it is a prefix.
    pub name: Arc<str>,
    /// Text that a field's value must contain, in lowercase.
    pub contains: Option<Arc<str>>,
    /// The field to write, in ASCII and with its final CRLF. Empty for [`HeaderAction::Remove`].
    pub field: Arc<[u8]>,
}

/// Why a header rule is not allowed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HeaderRuleError {
    #[error(
        "invalid header name: expected 1 to {HEADER_NAME_BYTES_MAX} ASCII characters without \
         spaces or colons, like X-Mailer; with `action: Remove` it may end in `*`, like X-Spam-*"
    )]
    Name,
    #[error("`value` is required with Add and Replace, and not allowed with Remove")]
    ValueAndAction,
    #[error("`contains` is not allowed with Add; remove it, or use Replace")]
    ContainsWithAdd,
    #[error(
        "invalid `{0}`: expected 1 to {HEADER_VALUE_BYTES_MAX} bytes of text without line breaks \
         or control characters"
    )]
    Text(&'static str),
    #[error("a rule cannot change {0}, because the body would become unreadable; remove the rule")]
    Mime(String),
    #[error(
        "a rule cannot change {0}, because it records the result of a check or controls the \
         relay; remove the rule"
    )]
    Reserved(String),
    #[error("a rule can remove {0} but cannot write it; use `action: Remove`, or remove the rule")]
    RemoveOnly(String),
    #[error("a message may have only one {0} field; use `action: Replace`")]
    Single(String),
    #[error("every message needs a From field; use `action: Replace`, or `senderMap`")]
    RemoveFrom,
    #[error("the value of {0} must be one address, like Shop <info@shop.example>")]
    Author(String),
    #[error("the value of {0} has an address that is not ASCII, which many servers refuse")]
    NotAscii(String),
    #[error("unknown header rule action {0}; upgrade Postroad on this node")]
    UnknownAction(u32),
}

impl HeaderRule {
    /// Validates a rule and encodes its field.
    pub(crate) fn parse(spec: &HeaderRuleSpec) -> Result<HeaderRule, HeaderRuleError> {
        check_name(spec.action, &spec.name)?;
        if (spec.action == HeaderAction::Remove) == spec.value.is_some() {
            return Err(HeaderRuleError::ValueAndAction);
        }
        if spec.action == HeaderAction::Add && spec.contains.is_some() {
            return Err(HeaderRuleError::ContainsWithAdd);
        }
        for (what, text) in [("value", &spec.value), ("contains", &spec.contains)] {
            let is_invalid = |text: &String| {
                text.trim().is_empty()
                    || text.len() > HEADER_VALUE_BYTES_MAX
                    || text.contains(|c: char| c.is_control() && c != '\t')
            };
            if text.as_ref().is_some_and(is_invalid) {
                return Err(HeaderRuleError::Text(what));
            }
        }
        let field = match &spec.value {
            Some(value) => encode_field(&spec.name, value.trim())?,
            None => Vec::new(),
        };
        Ok(HeaderRule {
            action: spec.action,
            name: spec.name.as_str().into(),
            contains: spec.contains.as_ref().map(|it| it.to_lowercase().into()),
            field: field.into(),
        })
    }

    /// Decodes a rule, and validates it again.
    pub(crate) fn from_body(body: HeaderRuleBody) -> Result<HeaderRule, HeaderRuleError> {
        HeaderRule::parse(&HeaderRuleSpec {
            action: match body.action {
                0 => HeaderAction::Add,
                1 => HeaderAction::Remove,
                2 => HeaderAction::Replace,
                other => return Err(HeaderRuleError::UnknownAction(other)),
            },
            name: body.name,
            value: body.value,
            contains: body.contains,
        })
    }

    /// Returns true if the rule removes or replaces `field`. A prefix never matches a field that a
    /// rule could not remove by name.
    pub fn matches(&self, field: &Field<'_>) -> bool {
        let has_name = match self.name.strip_suffix('*') {
            Some(prefix) => {
                let name = String::from_utf8_lossy(field.name);
                starts_with_ignoring_case(&name, prefix)
                    && check_action(HeaderAction::Remove, &name).is_ok()
            }
            None => field.has_name(self.name.as_bytes()),
        };
        let is_in_value = |text: &Arc<str>| {
            let value = decode_header_text(field.value).to_lowercase();
            value.contains(&**text)
        };
        self.action != HeaderAction::Add
            && has_name
            && self.contains.as_ref().is_none_or(is_in_value)
    }
}

/// Encodes a validated rule for a document.
pub(crate) fn encode_header_rule(spec: &HeaderRuleSpec) -> HeaderRuleBody {
    HeaderRuleBody {
        action: match spec.action {
            HeaderAction::Add => 0,
            HeaderAction::Remove => 1,
            HeaderAction::Replace => 2,
        },
        name: spec.name.clone(),
        value: spec.value.clone(),
        contains: spec.contains.clone(),
    }
}

/// Returns true for the fields that say who wrote or sent a message.
pub(crate) fn is_author_field(name: &str) -> bool {
    is_one_of(name, &["From", "Sender"])
}

fn check_name(action: HeaderAction, name: &str) -> Result<(), HeaderRuleError> {
    let prefix = name.strip_suffix('*');
    let stem = prefix.filter(|_| action == HeaderAction::Remove);
    let stem = stem.unwrap_or(name);
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b":*".contains(&byte);
    if stem.is_empty() || name.len() > HEADER_NAME_BYTES_MAX || !stem.bytes().all(is_allowed) {
        return Err(HeaderRuleError::Name);
    }
    check_action(action, name)
}

fn check_action(action: HeaderAction, name: &str) -> Result<(), HeaderRuleError> {
    if is_one_of(name, &MIME_FIELDS) {
        return Err(HeaderRuleError::Mime(name.into()));
    }
    if is_one_of(name, &AUTHENTICATION_FIELDS) || starts_with_ignoring_case(name, OWN_FIELD_PREFIX)
    {
        return Err(HeaderRuleError::Reserved(name.into()));
    }
    match action {
        HeaderAction::Remove if is_one_of(name, &["From"]) => Err(HeaderRuleError::RemoveFrom),
        HeaderAction::Remove => Ok(()),
        _ if is_one_of(name, &REMOVE_ONLY_FIELDS) => Err(HeaderRuleError::RemoveOnly(name.into())),
        HeaderAction::Add if is_one_of(name, &SINGLE_FIELDS) => {
            Err(HeaderRuleError::Single(name.into()))
        }
        HeaderAction::Add | HeaderAction::Replace => Ok(()),
    }
}

/// Returns the field in ASCII, so that a rule never makes a message need SMTPUTF8.
fn encode_field(name: &str, value: &str) -> Result<Vec<u8>, HeaderRuleError> {
    if is_author_field(name) && !matches!(parse_address_list(value.as_bytes())[..], [Some(_)]) {
        return Err(HeaderRuleError::Author(name.into()));
    }
    let written = format!("{name}: {value}\r\n").into_bytes();
    if written.is_ascii() {
        return Ok(written);
    }
    let mut encoded = Vec::new();
    split_fields(&written).for_each(|field| rewrite_to_seven_bit(field, false, &mut encoded));
    if encoded.is_ascii() {
        Ok(encoded)
    } else {
        Err(HeaderRuleError::NotAscii(name.into()))
    }
}

fn is_one_of(name: &str, names: &[&str]) -> bool {
    names.iter().any(|one| one.eq_ignore_ascii_case(name))
}

fn starts_with_ignoring_case(name: &str, prefix: &str) -> bool {
    let start = name.get(..prefix.len());
    start.is_some_and(|start| start.eq_ignore_ascii_case(prefix))
}
