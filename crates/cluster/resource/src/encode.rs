//! Validates one resource and encodes it as a document for nodes. Validation always runs here,
//! because an API server's rules are a separate implementation and may be older.

use std::fmt::Display;
use std::iter::Enumerate;
use std::slice::Iter;

pub use crate::kind::delivery_pool::encode::validate_delivery_pool;
pub use crate::kind::dkim_key::encode::{DkimKeyInfo, encode_dkim_key_document};
pub use crate::kind::edge_pool::encode::validate_edge_pool;
pub use crate::kind::event_sink::encode::encode_event_sink;
pub use crate::kind::queue_pool::encode::validate_queue_pool;
pub use crate::kind::relay_cluster::encode::encode_relay_cluster;
pub use crate::kind::relay_domain::encode::{encode_placeholder_domain, encode_relay_domain};
pub use crate::kind::submission_account::encode::{
    API_KEY_HASHES_MAX, AccountSecret, account_username, encode_submission_account,
};

pub use crate::ca_bundle::encode_ca_bundle_document;
use crate::document::{BODY_BYTES_MAX, Document};
pub use crate::smart_host::encode_credential_document;
pub use crate::token_issuer::encode_token_issuer_document;

/// A validation error in one field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldError {
    /// The field's path, such as `spec.inbound.targets[0].host`.
    pub field: String,
    /// The error and how to fix it.
    pub text: String,
}

impl Display for FieldError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.field, self.text)
    }
}

/// All validation errors of one resource, displayed on one line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
pub struct FieldErrors(pub Vec<FieldError>);

/// Where a resource comes from, which determines whether Service references work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResourceSource {
    /// From Kubernetes, where Services resolve through cluster DNS.
    Kubernetes,
    /// From files, where there are no Services.
    Files,
}

/// A resource's namespace, name and generation.
#[derive(Clone, Copy, Debug)]
pub struct ResourceId<'a> {
    /// `metadata.namespace`.
    pub namespace: &'a str,
    /// `metadata.name`.
    pub name: &'a str,
    /// `metadata.generation`; 0 for files.
    pub generation: u64,
}

/// Collects validation errors.
#[derive(Default)]
pub(crate) struct FieldErrorCollector {
    pub errors: Vec<FieldError>,
}

impl FieldErrorCollector {
    pub fn add_error(&mut self, field: impl Into<String>, text: impl Into<String>) {
        self.errors.push(FieldError {
            field: field.into(),
            text: keys::redact_keys(&text.into()).into_owned(),
        });
    }

    /// Returns the value, or records the error and returns `None`.
    pub fn ok_or_record<T>(&mut self, field: &str, result: Result<T, impl Display>) -> Option<T> {
        result
            .map_err(|error| self.add_error(field, error.to_string()))
            .ok()
    }

    /// Enumerates a list, recording an error if it has more than `max` entries.
    pub fn enumerate_with_max_len<'a, I>(
        &mut self,
        field: &str,
        max: usize,
        list: &'a [I],
    ) -> Enumerate<Iter<'a, I>> {
        if list.len() > max {
            self.add_error(
                field,
                format!("too many entries: {} (maximum {max})", list.len()),
            );
        }
        list.iter().enumerate()
    }

    /// Parses each list entry and returns the valid ones. Errors are recorded with their index.
    pub fn parse_each<I, T, E: Display>(
        &mut self,
        field: &str,
        max: usize,
        list: &[I],
        parse: impl Fn(&I) -> Result<T, E>,
    ) -> Vec<T> {
        self.enumerate_with_max_len(field, max, list)
            .filter_map(|(n, one)| self.ok_or_record(&format!("{field}[{n}]"), parse(one)))
            .collect()
    }

    /// Returns the document if there are no errors. An oversized document is an error here, because
    /// the queue would reject it together with all other changes.
    pub fn finish_document(
        mut self,
        document: Option<Document>,
    ) -> Result<Document, Vec<FieldError>> {
        let size = document.as_ref().map_or(0, |one| one.body.len());
        if size > BODY_BYTES_MAX {
            let text = format!(
                "the resource is too large: {size} bytes when encoded (maximum {BODY_BYTES_MAX}); shorten its longest list"
            );
            self.add_error("spec", text);
        }
        self.into_result(document)
    }

    pub fn into_result<T>(self, value: Option<T>) -> Result<T, Vec<FieldError>> {
        match value {
            Some(value) if self.errors.is_empty() => Ok(value),
            _ => Err(self.errors),
        }
    }
}
