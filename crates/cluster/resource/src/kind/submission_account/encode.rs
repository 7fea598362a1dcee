//! Validates a SubmissionAccount and encodes it for edge nodes.

use sasl::ScramVerifier;
use sasl::api_key::{AccountTag, ApiKeyError, ApiKeyHash};

use crate::account::normalize_username;
use crate::addresses::AddressPattern;
use crate::document::{AccountBody, Document, DocumentAudience, DocumentKind};
use crate::encode::{FieldError, FieldErrorCollector, ResourceId};
use crate::kind::relay_domain::encode::encode_hourly_limits;
use crate::kind::{AccountState, SubmissionAccountSpec};
use crate::release::Release;
use crate::validate::{parse_dns_label, parse_secret_name, parse_trusted_network};

/// Maximum username length in bytes, which is that of an email address.
const USERNAME_BYTES_MAX: usize = 254;
/// Maximum verifiers per account: the current password, and the next or previous one.
const PASSWORD_VERIFIERS_MAX: usize = 2;
/// Maximum entries in `apiKeyHashes`: four deployments of an application can each rotate a key.
/// Every request is compared with all of its account's keys.
pub const API_KEY_HASHES_MAX: usize = 8;
/// Maximum sender domains and addresses per account.
const SENDERS_PER_ACCOUNT_MAX: usize = 64;
/// Maximum networks per account.
const ACCOUNT_NETWORKS_MAX: usize = 32;

/// The contents of an account's Secret, or of the equivalent files.
#[derive(Clone, Debug, Default)]
pub struct AccountSecret {
    /// The `username` key, if present.
    pub username: Option<String>,
    /// Verifiers of `password` and, if present, `previousPassword`. Empty while the Secret is
    /// missing, which blocks logins.
    pub verifiers: Vec<ScramVerifier>,
    /// Hashes of the keys in the entries [`AccountSecret::API_KEY_ENTRIES`].
    pub api_keys: Vec<ApiKeyHash>,
}

impl AccountSecret {
    /// The entries of a Secret that hold API keys: the current one, and the one being replaced.
    pub const API_KEY_ENTRIES: [&str; 2] = ["apiKey", "previousApiKey"];
}

/// Returns an account's username: from the spec, else the Secret, else `name@namespace`.
pub fn account_username(
    resource_id: ResourceId<'_>,
    spec: &SubmissionAccountSpec,
    secret: &AccountSecret,
) -> String {
    let written = spec.username.as_ref().or(secret.username.as_ref());
    let usual = || format!("{}@{}", resource_id.name, resource_id.namespace);
    written.map_or_else(usual, |name| name.trim().to_owned())
}

/// Validates a SubmissionAccount and builds its document. [`crate::validate_accounts`] decides
/// whether its username and senders are accepted.
///
/// # Errors
/// Returns all validation errors.
pub fn encode_submission_account(
    resource_id: ResourceId<'_>,
    spec: &SubmissionAccountSpec,
    secret: &AccountSecret,
) -> Result<Document, Vec<FieldError>> {
    let mut check = FieldErrorCollector::default();
    let username = parse_username(&account_username(resource_id, spec, secret));
    let username = check.ok_or_record("spec.username", username);
    let written = check.parse_each(
        "spec.verifiers",
        PASSWORD_VERIFIERS_MAX,
        &spec.verifiers,
        |text| parse_password_verifier(text),
    );
    let tag = AccountTag::new(resource_id.namespace, resource_id.name);
    let mut api_keys = check.parse_each(
        "spec.apiKeyHashes",
        API_KEY_HASHES_MAX,
        spec.api_key_hashes.as_deref().unwrap_or_default(),
        |text| parse_api_key_hash(text, tag),
    );
    if let Some(name) = &spec.secret_name {
        api_keys.extend(secret.api_keys.iter().cloned());
        check.ok_or_record("spec.secretName", parse_secret_name(name));
    }
    let credential_sources = [
        ("secretName", spec.secret_name.is_some()),
        ("serviceAccountName", spec.service_account_name.is_some()),
        ("verifiers", !spec.verifiers.is_empty()),
    ];
    let credential_sources = credential_sources
        .iter()
        .filter(|(_, is_written)| *is_written);
    let credential_sources: Vec<&str> = credential_sources.map(|(field, _)| *field).collect();
    match credential_sources[..] {
        // An empty list counts, so that an account's last key can be revoked.
        [] if spec.api_key_hashes.is_some() => {}
        [] => {
            let text = "missing credentials, so the account cannot log in; generate a password and its verifier with `postroad account`";
            check.add_error("spec.verifiers", text);
        }
        [first, second, ..] => {
            let text = format!("{first} and {second} are mutually exclusive; remove one of them");
            check.add_error(format!("spec.{second}"), text);
        }
        [_] => {}
    }
    if spec.senders.is_empty() {
        let text = "required field is missing; list the domains or addresses that the account may send from, such as senders: [shop.example]";
        check.add_error("spec.senders", text);
    }
    let senders = check.parse_each(
        "spec.senders",
        SENDERS_PER_ACCOUNT_MAX,
        &spec.senders,
        |text| AddressPattern::parse(text),
    );
    let networks = check.parse_each(
        "spec.networks",
        ACCOUNT_NETWORKS_MAX,
        &spec.networks,
        |text| parse_trusted_network(text),
    );
    let class = spec.class.as_deref().map(parse_dns_label).transpose();
    let class = check.ok_or_record("spec.class", class).flatten();
    let verifiers = match spec.secret_name {
        Some(_) => &secret.verifiers,
        None => &written,
    };
    let document = username.map(|username| {
        let mut body = AccountBody {
            username,
            verifiers: verifiers.iter().map(ToString::to_string).collect(),
            api_keys: api_keys.iter().map(ToString::to_string).collect(),
            senders: senders.iter().map(ToString::to_string).collect(),
            class: class.unwrap_or_default(),
            networks: networks.iter().map(ToString::to_string).collect(),
            limits: encode_hourly_limits(&spec.limits),
            send_on_behalf: spec.send_on_behalf,
            suspended: spec.state == AccountState::Suspended,
            service_account: spec.service_account_name.clone().unwrap_or_default(),
            ..AccountBody::default()
        };
        if !spec.access.is_unrestricted() {
            body.hide_http_credentials();
        }
        let kind = DocumentKind::SubmissionAccount;
        let mut document =
            Document::for_resource(kind, resource_id, DocumentAudience::Edge, spec, &body);
        if !api_keys.is_empty() {
            document.require("an account's API key", Release::Three);
        }
        document
    });
    check.finish_document(document)
}

/// An invalid field of a SubmissionAccount.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum AccountFieldError {
    /// The input is not a password verifier. It may be a plaintext password, so the error does not
    /// quote it.
    #[error(
        "invalid password verifier; if the value is a plaintext password, anyone who can read \
         this file can see it: remove it and generate a new password and verifier with `postroad \
         account`"
    )]
    NotAVerifier,
    /// The verifier is well-formed but unacceptable.
    #[error(transparent)]
    Verifier(sasl::VerifierParseError),
    /// The username has whitespace or the wrong length.
    #[error(
        "invalid username `{0}`: expected 1 to {USERNAME_BYTES_MAX} characters without whitespace"
    )]
    Username(String),
}

/// Parses a verifier. Errors do not quote the input, which may be a misplaced password.
fn parse_password_verifier(text: &str) -> Result<ScramVerifier, AccountFieldError> {
    text.parse().map_err(|error| match error {
        sasl::VerifierParseError::Malformed => AccountFieldError::NotAVerifier,
        error => AccountFieldError::Verifier(error),
    })
}

/// Parses a stored API key, which must belong to `account`.
pub(crate) fn parse_api_key_hash(
    text: &str,
    account: AccountTag,
) -> Result<ApiKeyHash, ApiKeyError> {
    let hash: ApiKeyHash = text.parse()?;
    if hash.account() == account {
        Ok(hash)
    } else {
        Err(ApiKeyError::OtherAccount)
    }
}

fn parse_username(text: &str) -> Result<String, AccountFieldError> {
    let is_word = !text.contains(|c: char| c.is_whitespace() || c.is_control());
    if is_word && (1..=USERNAME_BYTES_MAX).contains(&normalize_username(text).len()) {
        Ok(text.into())
    } else {
        Err(AccountFieldError::Username(text.into()))
    }
}
