//! The EventSinks and return paths of a directory.

use std::collections::{BTreeMap, HashMap};

use super::Compiler;
use crate::document::DocumentKey;
use crate::kind::DEFAULT_NAMESPACE;
use crate::ownership::{Cluster, NAMESPACE_NAME_LABEL, admits, foreign_sender};
use crate::parse::{Document, Resource};
use crate::sink::SinkSecrets;
use crate::wildcard::parse_declared;
use crate::{encode, return_path};

/// An EventSink whose secrets are in the directory `secrets/<secret_name>`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SinkFile {
    /// Its [`SinkSecrets::key`].
    pub key: DocumentKey,
    /// The directory under `secrets/` that holds the secrets.
    pub secret_name: String,
    /// The caller fills this in, because the compiler reads no files.
    pub secrets: Option<SinkSecrets>,
}

impl Compiler<'_> {
    pub(super) fn sinks(&mut self, documents: &[Document]) {
        let home = self.cluster.map_or(DEFAULT_NAMESPACE, |(home, _)| home);
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for document in documents {
            let Resource::EventSink(spec) = &document.resource else {
                continue;
            };
            let (place, tenant) = (&document.place, &document.tenant);
            if let Some((namespace, cluster)) = self.cluster {
                let labels = BTreeMap::from([(NAMESPACE_NAME_LABEL.to_owned(), tenant.clone())]);
                if !admits(
                    Cluster {
                        namespace,
                        access: &cluster.access,
                    },
                    tenant,
                    &labels,
                ) {
                    let text = format!(
                        "the RelayCluster does not admit namespace {tenant}; see its access.allowedNamespaces"
                    );
                    self.problems
                        .push(place.problem("metadata.namespace", text));
                }
                if cluster.events.days == 0 {
                    let text = "the sink gets no events, because history is off; set the RelayCluster's events.days";
                    self.compiled.warnings.push(place.problem("", text));
                }
            }
            let count = counts.entry(tenant).or_default();
            let earlier = *count;
            *count += 1;
            let compiled = self.faults(
                place,
                encode::event_sink(document.named(), spec, home, earlier),
            );
            self.compiled.documents.extend(compiled);
            self.compiled.sinks.push(SinkFile {
                key: SinkSecrets::key(tenant, &document.name),
                secret_name: spec.secret_name.clone(),
                secrets: None,
            });
        }
    }

    /// Checks the fields of RelayDomains that name further domains: return paths and smart hosts'
    /// senders.
    pub(super) fn named_domains(&mut self, documents: &[Document]) {
        let domains = documents
            .iter()
            .filter_map(|document| match &document.resource {
                Resource::RelayDomain(spec) => Some((document, spec)),
                _ => None,
            });
        let holders: HashMap<String, &str> = domains
            .clone()
            .filter_map(|(document, spec)| {
                Some((parse_declared(&spec.domain).ok()?, document.tenant.as_str()))
            })
            .collect();
        for (document, spec) in domains {
            let is_foreign = |declared: &str| Some(*holders.get(declared)? != document.tenant);
            if let Some((field, text)) = foreign_sender(spec, is_foreign) {
                self.problems.push(document.place.problem(field, text));
            }
            let holds = |declared: &str| is_foreign(declared) == Some(false);
            if let Err(text) = return_path::check(spec, holds) {
                self.problems
                    .push(document.place.problem(return_path::FIELD, text));
            }
        }
    }
}
