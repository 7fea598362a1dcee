//! Mail Send of SendGrid's API v3. Each personalization is one message; all share one body.

use std::collections::HashSet;
use std::fmt;

use bytes::Bytes;
use http::{HeaderMap, Response, StatusCode};
use message::Ulid;
use message::labels::{Labels, METADATA_ENTRIES_MAX, TAGS_MAX};
use serde::de::{Error, SeqAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::json;

use super::Endpoint;
use super::fields::{
    Feature, Integer, Presence, RequestTotals, Scalar, entries, id_header_value, items, missing,
    non_empty, parse_json,
};
use crate::compose::CustomField;
use crate::json::{self, List, Map, Object, Text};
use crate::limits::{
    ALTERNATIVES_MAX, ATTACHMENTS_MAX, HEADERS_MAX, RECIPIENTS_MAX, REPLY_TO_MAX,
    REQUEST_RECIPIENTS_MAX,
};
use crate::{
    Address, Alternative, ApiError, Attachment, AttachmentData, Body, Context, Draft, SendEndpoint,
    SendRequest,
};

/// Maximum number of personalizations in a request, as at SendGrid.
const PERSONALIZATIONS_MAX: usize = 1000;
/// Maximum number of entries in `content`: text, HTML and the other alternatives.
const CONTENTS_MAX: usize = ALTERNATIVES_MAX + 2;
/// Maximum number of entries in an object of settings. SendGrid's largest has eight.
const SETTINGS_MAX: usize = 16;

/// The metadata key that records `ip_pool_name`, which has no other effect.
const IP_POOL_KEY: &str = "sendgrid:ip-pool-name";

const SANDBOX_MODE: &str = "sandbox_mode";
const MAIL_SETTINGS: &[&str] = &[
    "bcc",
    "bypass_bounce_management",
    "bypass_list_management",
    "bypass_spam_management",
    "bypass_unsubscribe_management",
    "footer",
    SANDBOX_MODE,
    "spam_check",
];
const TRACKING_SETTINGS: &[&str] = &[
    "click_tracking",
    "ganalytics",
    "open_tracking",
    "subscription_tracking",
];
/// The options of the settings besides `enable`. They have no effect while the setting is off.
const SETTING_OPTIONS: &[&str] = &[
    "email",
    "enable_text",
    "html",
    "post_to_url",
    "substitution_tag",
    "text",
    "threshold",
    "utm_campaign",
    "utm_content",
    "utm_medium",
    "utm_source",
    "utm_term",
];

type Settings<'a> = Map<'a, Option<Map<'a, Presence, SETTINGS_MAX>>, SETTINGS_MAX>;
type Headers<'a> = Map<'a, Option<Scalar<'a>>, HEADERS_MAX>;
type CustomArguments<'a> = Map<'a, Option<Scalar<'a>>, METADATA_ENTRIES_MAX>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Mail<'a> {
    #[serde(borrow)]
    personalizations: Personalizations<'a>,
    from: Option<Object<Email<'a>>>,
    reply_to: Option<Object<Email<'a>>>,
    reply_to_list: Option<List<Object<Email<'a>>, REPLY_TO_MAX>>,
    subject: Option<Text<'a>>,
    content: Option<List<Object<Content<'a>>, CONTENTS_MAX>>,
    attachments: Option<List<Object<File<'a>>, ATTACHMENTS_MAX>>,
    headers: Option<Headers<'a>>,
    categories: Option<List<Text<'a>, TAGS_MAX>>,
    custom_args: Option<CustomArguments<'a>>,
    send_at: Option<Integer<i64>>,
    ip_pool_name: Option<Text<'a>>,
    mail_settings: Option<Settings<'a>>,
    tracking_settings: Option<Settings<'a>>,
    #[serde(default)]
    template_id: Presence,
    #[serde(default)]
    sections: Presence,
    #[serde(default)]
    asm: Presence,
    #[serde(default)]
    batch_id: Presence,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Personalization<'a> {
    #[serde(borrow)]
    from: Option<Object<Email<'a>>>,
    to: Option<List<Object<Email<'a>>, RECIPIENTS_MAX>>,
    cc: Option<List<Object<Email<'a>>, RECIPIENTS_MAX>>,
    bcc: Option<List<Object<Email<'a>>, RECIPIENTS_MAX>>,
    subject: Option<Text<'a>>,
    headers: Option<Headers<'a>>,
    custom_args: Option<CustomArguments<'a>>,
    send_at: Option<Integer<i64>>,
    #[serde(default)]
    substitutions: Presence,
    #[serde(default)]
    dynamic_template_data: Presence,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Email<'a> {
    #[serde(borrow)]
    email: Option<Text<'a>>,
    name: Option<Text<'a>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Content<'a> {
    #[serde(borrow, rename = "type")]
    content_type: Text<'a>,
    value: Text<'a>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File<'a> {
    #[serde(borrow)]
    content: Text<'a>,
    #[serde(rename = "type")]
    content_type: Option<Text<'a>>,
    filename: Option<Text<'a>>,
    disposition: Option<Text<'a>>,
    content_id: Option<Text<'a>>,
}

/// A list whose recipients are counted while it is parsed. The limits of the nested lists alone
/// would allow three million.
struct Personalizations<'a>(Vec<Personalization<'a>>);

impl<'de: 'a, 'a> Deserialize<'de> for Personalizations<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(PersonalizationsVisitor)
    }
}

struct PersonalizationsVisitor;

impl<'de> Visitor<'de> for PersonalizationsVisitor {
    type Value = Personalizations<'de>;

    fn expecting(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str("a list of personalizations")
    }

    json::refuse_string!();

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
        let mut all = Vec::new();
        let mut recipients = 0;
        while let Some(Object(next)) = list.next_element::<Object<Personalization<'de>>>()? {
            recipients += items(&next.to).len() + items(&next.cc).len() + items(&next.bcc).len();
            if all.len() == PERSONALIZATIONS_MAX || recipients > REQUEST_RECIPIENTS_MAX {
                return Err(A::Error::custom(format_args!(
                    "a request can have at most {PERSONALIZATIONS_MAX} personalizations and \
                     {REQUEST_RECIPIENTS_MAX} recipients"
                )));
            }
            all.push(next);
        }
        Ok(Personalizations(all))
    }
}

pub(super) fn parse(
    headers: &HeaderMap,
    body: &[u8],
    context: &Context,
) -> Result<SendRequest, ApiError> {
    if headers.get("on-behalf-of").is_some_and(|v| !v.is_empty()) {
        return Err(Feature::Subaccounts.refusal("On-Behalf-Of"));
    }
    let Object::<Mail>(mail) = parse_json(headers, body)?;
    let sandbox = mail.check_features()?;
    if mail.personalizations.0.is_empty() {
        return Err(missing("personalizations"));
    }
    let defaults = mail.defaults(context)?;
    let body = mail.body()?.encode(context)?;
    let mut totals = RequestTotals::default();
    let mut messages = Vec::with_capacity(mail.personalizations.0.len());
    for (index, personalization) in mail.personalizations.0.iter().enumerate() {
        let prefix = format!("personalizations.{index}.");
        let outgoing = personalization
            .draft(&defaults, &prefix, context)?
            .compose(&body)?;
        totals.add(&outgoing)?;
        messages.push(outgoing);
    }
    let endpoint = SendEndpoint::Provider(Endpoint::SendGrid);
    if messages.len() == 1 && !sandbox {
        return Ok(SendRequest::single(endpoint, messages.remove(0)));
    }
    let mut request = SendRequest::all_checked_first(endpoint, messages);
    request.dry_run = sandbox;
    Ok(request)
}

/// The top-level values, which a personalization can override.
struct Defaults<'a> {
    from: Option<Address>,
    /// The Reply-To field, which is encoded once for all personalizations.
    reply_to: Bytes,
    subject: Option<&'a str>,
    headers: Vec<DefaultHeader<'a>>,
    labels: Labels,
    send_at_ms: Option<u64>,
}

/// A top-level header, which is checked and encoded once for all personalizations.
struct DefaultHeader<'a> {
    name: &'a str,
    lowercase_name: String,
    /// An error counts only for a personalization that does not override the header.
    field: Result<CustomField<'a>, ApiError>,
}

impl<'a> DefaultHeader<'a> {
    fn new((name, value): (&'a str, &str)) -> DefaultHeader<'a> {
        DefaultHeader {
            name,
            lowercase_name: name.to_ascii_lowercase(),
            field: CustomField::encode(name, value),
        }
    }

    fn add_to(&self, draft: &mut Draft) -> Result<(), ApiError> {
        self.field
            .as_ref()
            .map_err(ApiError::clone)
            .and_then(|field| draft.add_field(field))
            .map_err(|error| error.at(format!("headers.{:.100}", self.name)))
    }
}

impl Mail<'_> {
    /// Refuses unsupported features, and returns whether sandbox mode is on.
    fn check_features(&self) -> Result<bool, ApiError> {
        for (presence, feature, name) in [
            (self.template_id, Feature::Templates, "template_id"),
            (self.sections, Feature::Templates, "sections"),
            (self.asm, Feature::SubscriptionLists, "asm"),
            (self.batch_id, Feature::BatchIds, "batch_id"),
        ] {
            presence.refuse(feature, "", name)?;
        }
        let group = "tracking_settings";
        if let [name, ..] = enabled(&self.tracking_settings, group, TRACKING_SETTINGS)?[..] {
            return Err(Feature::Tracking.refusal(format!("{group}.{name}")));
        }
        let group = "mail_settings";
        let settings = enabled(&self.mail_settings, group, MAIL_SETTINGS)?;
        match settings.iter().find(|name| **name != SANDBOX_MODE) {
            Some(name) => Err(Feature::MailSettings.refusal(format!("{group}.{name}"))),
            None => Ok(!settings.is_empty()),
        }
    }

    fn defaults(&self, context: &Context) -> Result<Defaults<'_>, ApiError> {
        let mut reply_to = addresses(items(&self.reply_to_list), "", "reply_to_list")?;
        if let Some(address) = optional_address(&self.reply_to, "", "reply_to")? {
            if !reply_to.is_empty() {
                let advice = "set either reply_to or reply_to_list, not both";
                return Err(ApiError::invalid(advice).at("reply_to_list"));
            }
            reply_to.push(address);
        }
        let mut labels = Labels::default();
        for (index, category) in items(&self.categories).iter().enumerate() {
            let added = labels.add_tag(category);
            added.map_err(|error| ApiError::from(error).at(format!("categories.{index}")))?;
        }
        set_custom_arguments(&mut labels, &self.custom_args, "")?;
        if let Some(pool) = non_empty(&self.ip_pool_name) {
            let recorded = labels.set_metadata(IP_POOL_KEY, pool);
            recorded.map_err(|error| ApiError::from(error).at("ip_pool_name"))?;
        }
        Ok(Defaults {
            from: optional_address(&self.from, "", "from")?,
            reply_to: Draft::encode_reply_to(&reply_to),
            subject: non_empty(&self.subject),
            headers: entries(&self.headers)
                .into_iter()
                .map(DefaultHeader::new)
                .collect(),
            labels,
            send_at_ms: send_time(self.send_at.map_or(0, |time| time.0), "", context)?,
        })
    }

    fn body(&self) -> Result<Body<'_>, ApiError> {
        let mut body = Body {
            field: "content".into(),
            ..Body::default()
        };
        for (index, Object(content)) in items(&self.content).iter().enumerate() {
            let (content_type, text) = (&*content.content_type, &*content.value);
            let field = || format!("content.{index}");
            let part = if text.is_empty() {
                continue;
            } else if content_type.eq_ignore_ascii_case("text/plain") {
                &mut body.text
            } else if content_type.eq_ignore_ascii_case("text/html") {
                &mut body.html
            } else {
                let field = field();
                body.alternatives.push(Alternative {
                    content_type,
                    text,
                    field,
                });
                continue;
            };
            if part.replace(text).is_some() {
                let problem = format_args!("a message can have only one {content_type} part");
                return Err(ApiError::invalid(problem).at(field()));
            }
        }
        for (index, Object(file)) in items(&self.attachments).iter().enumerate() {
            let field = format!("attachments.{index}");
            let inline = match non_empty(&file.disposition) {
                None | Some("attachment") => false,
                Some("inline") => true,
                Some(_) => {
                    let error = ApiError::invalid("must be attachment or inline");
                    return Err(error.at(field + ".disposition"));
                }
            };
            body.attachments.push(Attachment {
                filename: non_empty(&file.filename),
                content_type: non_empty(&file.content_type),
                content_id: non_empty(&file.content_id),
                description: None,
                inline,
                data: AttachmentData::Base64(&file.content),
                field,
            });
        }
        Ok(body)
    }
}

impl Personalization<'_> {
    fn draft(
        &self,
        defaults: &Defaults,
        prefix: &str,
        context: &Context,
    ) -> Result<Draft, ApiError> {
        for (presence, name) in [
            (self.substitutions, "substitutions"),
            (self.dynamic_template_data, "dynamic_template_data"),
        ] {
            presence.refuse(Feature::Templates, prefix, name)?;
        }
        let from = optional_address(&self.from, prefix, "from")?.or_else(|| defaults.from.clone());
        let mut draft = Draft::new(from.ok_or_else(|| missing("from.email"))?);
        draft.to = addresses(items(&self.to), prefix, "to")?;
        draft.cc = addresses(items(&self.cc), prefix, "cc")?;
        draft.bcc = addresses(items(&self.bcc), prefix, "bcc")?;
        draft.recipients_field = format!("{prefix}to");
        draft.inherit_reply_to(&defaults.reply_to);
        match (non_empty(&self.subject), defaults.subject) {
            (Some(subject), _) => draft.set_subject(subject, &format!("{prefix}subject"))?,
            (None, Some(subject)) => draft.set_subject(subject, "subject")?,
            (None, None) => return Err(missing("subject")),
        }
        let headers = entries(&self.headers);
        let overridden: HashSet<_> = headers.iter().map(|it| it.0.to_ascii_lowercase()).collect();
        for header in &defaults.headers {
            if !overridden.contains(&header.lowercase_name) {
                header.add_to(&mut draft)?;
            }
        }
        for (name, value) in headers {
            draft.add_header(name, value, &format!("{prefix}headers.{name:.100}"))?;
        }
        draft.labels.clone_from(&defaults.labels);
        set_custom_arguments(&mut draft.labels, &self.custom_args, prefix)?;
        draft.send_at_ms = match self.send_at {
            None | Some(Integer(0)) => defaults.send_at_ms,
            Some(Integer(seconds)) => send_time(seconds, prefix, context)?,
        };
        Ok(draft)
    }
}

impl Email<'_> {
    fn address(&self, field: String) -> Result<Address, ApiError> {
        match (non_empty(&self.email), non_empty(&self.name)) {
            (None, _) => Err(missing(field)),
            (Some(email), None) => Address::parse(email, field),
            (Some(email), name) => Address::new(name, email, field),
        }
    }
}

fn optional_address(
    email: &Option<Object<Email<'_>>>,
    prefix: &str,
    name: &str,
) -> Result<Option<Address>, ApiError> {
    let email = email.as_ref().map(|email| &email.0);
    let email = email.filter(|email| non_empty(&email.email).or(non_empty(&email.name)).is_some());
    email
        .map(|email| email.address(format!("{prefix}{name}.email")))
        .transpose()
}

fn addresses(list: &[Object<Email>], prefix: &str, name: &str) -> Result<Vec<Address>, ApiError> {
    let numbered = list.iter().enumerate();
    numbered
        .map(|(index, email)| email.0.address(format!("{prefix}{name}.{index}.email")))
        .collect()
}

fn set_custom_arguments(
    labels: &mut Labels,
    arguments: &Option<CustomArguments<'_>>,
    prefix: &str,
) -> Result<(), ApiError> {
    for (key, value) in entries(arguments) {
        let field = || format!("{prefix}custom_args.{key:.100}");
        let recorded = labels.set_metadata(key, value);
        recorded.map_err(|error| ApiError::from(error).at(field()))?;
    }
    Ok(())
}

fn send_time(seconds: i64, prefix: &str, context: &Context) -> Result<Option<u64>, ApiError> {
    let time = context.send_time(seconds.saturating_mul(1000));
    time.map_err(|error| error.at(format!("{prefix}send_at")))
}

/// Returns the names of the settings that are switched on.
///
/// Unknown names and options are refused even if they look off: a misspelled `sandbox_mode` or
/// `enable` would otherwise send real mail.
fn enabled<'s>(
    settings: &'s Option<Settings<'_>>,
    group: &str,
    known: &[&str],
) -> Result<Vec<&'s str>, ApiError> {
    let mut names = Vec::new();
    for (name, options) in settings.iter().flat_map(|settings| &settings.0) {
        let name = &**name;
        if !known.contains(&name) {
            return Err(ApiError::malformed("unknown setting").at(format!("{group}.{name:.100}")));
        }
        for (option, value) in options.iter().flat_map(|options| &options.0) {
            let option = &**option;
            let problem = match (option, value) {
                ("enable", Presence::True) => {
                    names.push(name);
                    continue;
                }
                ("enable", Presence::Empty) => continue,
                ("enable", Presence::Other) => "must be true or false",
                _ if SETTING_OPTIONS.contains(&option) => continue,
                _ => "unknown field",
            };
            return Err(ApiError::malformed(problem).at(format!("{group}.{name}.{option:.100}")));
        }
    }
    Ok(names)
}

/// Answers with the ID of the first message, or with 200 in sandbox mode, where there is none.
pub(super) fn render_success(first_id: Option<Ulid>) -> Response<Bytes> {
    let mut response = Response::new(Bytes::new());
    if let Some(id) = first_id {
        *response.status_mut() = StatusCode::ACCEPTED;
        let headers = response.headers_mut();
        headers.insert("x-message-id", id_header_value(id));
    }
    response
}

pub(super) fn render_error(error: &ApiError) -> Response<Bytes> {
    // The SDK for Python has no exception class for 409 and 422.
    let status = match error.kind.status() {
        StatusCode::UNPROCESSABLE_ENTITY | StatusCode::CONFLICT => StatusCode::BAD_REQUEST,
        status => status,
    };
    let entry = json!({ "message": error.message, "field": error.field, "help": null });
    json::response(status, &json!({ "errors": [entry] }))
}
