//! One resource to the document that nodes get. What it says is checked here, whoever it came through: an API server's rules
//! are written in another language, and may be older.

use std::iter::Enumerate;
use std::slice::Iter;

pub use crate::kind::delivery_pool::encode::delivery_pool;
pub use crate::kind::dkim_key::encode::{DkimKeyInfo, dkim_key};
pub use crate::kind::edge_pool::encode::edge_pool;
pub use crate::kind::event_sink::encode::event_sink;
pub use crate::kind::queue_pool::encode::queue_pool;
pub use crate::kind::relay_cluster::encode::relay_cluster;
pub use crate::kind::relay_domain::encode::{placeholder_domain, relay_domain};
pub use crate::kind::submission_account::encode::{
    AccountSecret, account_username, submission_account,
};

pub use crate::ca_bundle::ca_bundle;
use crate::document::{BODY_BYTES_MAX, Document};
pub use crate::smart_host::credential;
pub use crate::token_issuer::token_issuer;

/// What is wrong with one field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldError {
    /// As `spec.inbound.targets[0].host`.
    pub field: String,
    /// What is wrong and what to write.
    pub text: String,
}

impl std::fmt::Display for FieldError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.field, self.text)
    }
}

/// Where a resource is read: what Services are called there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResourceSource {
    /// A Service is a host of the cluster's DNS.
    Kubernetes,
    /// There are none.
    Files,
}

/// Names a resource in its cluster.
#[derive(Clone, Copy, Debug)]
pub struct ResourceId<'a> {
    /// `metadata.namespace`.
    pub namespace: &'a str,
    /// `metadata.name`.
    pub name: &'a str,
    /// `metadata.generation`; 0 for files.
    pub generation: u64,
}

/// Faults as they are found.
#[derive(Default)]
pub(crate) struct Validator {
    pub faults: Vec<FieldError>,
}

impl Validator {
    pub fn fault(&mut self, field: impl Into<String>, text: impl Into<String>) {
        self.faults.push(FieldError {
            field: field.into(),
            text: keys::redact_keys(&text.into()).into_owned(),
        });
    }

    /// The value, or its fault noted.
    pub fn value<T>(&mut self, field: &str, result: Result<T, String>) -> Option<T> {
        result.map_err(|text| self.fault(field, text)).ok()
    }

    /// The entries of a list with their positions; it is a fault if there are too many.
    pub fn numbered<'a, I>(
        &mut self,
        field: &str,
        max: usize,
        list: &'a [I],
    ) -> Enumerate<Iter<'a, I>> {
        if list.len() > max {
            self.fault(field, format!("{} entries; at most {max}", list.len()));
        }
        list.iter().enumerate()
    }

    /// The good values of a list; faults are noted with their position.
    pub fn each<I, T>(
        &mut self,
        field: &str,
        max: usize,
        list: &[I],
        parse: impl Fn(&I) -> Result<T, String>,
    ) -> Vec<T> {
        self.numbered(field, max, list)
            .filter_map(|(n, one)| self.value(&format!("{field}[{n}]"), parse(one)))
            .collect()
    }

    /// The document, if nothing is wrong. One that is too large is a fault of its resource: the queue would refuse it with all that is
    /// declared beside it.
    pub fn document(mut self, document: Option<Document>) -> Result<Document, Vec<FieldError>> {
        let size = document.as_ref().map_or(0, |one| one.body.len());
        if size > BODY_BYTES_MAX {
            let text = format!(
                "all that is written here takes {size} octets, and nodes get at most {BODY_BYTES_MAX}; shorten its longest list"
            );
            self.fault("spec", text);
        }
        self.finish(document)
    }

    pub fn finish<T>(self, value: Option<T>) -> Result<T, Vec<FieldError>> {
        match value {
            Some(value) if self.faults.is_empty() => Ok(value),
            _ => Err(self.faults),
        }
    }
}
