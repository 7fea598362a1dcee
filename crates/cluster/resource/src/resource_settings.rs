//! Decodes one document as a node does, for programs that describe it.

use crate::account::Account;
use crate::cluster_settings::ClusterSettings;
use crate::document::{DocumentKey, DocumentKind};
use crate::domain_settings::DomainSettings;
use crate::sink::WebhookSettings;

/// The settings in the document of a resource.
#[derive(Clone, Debug)]
pub enum ResourceSettings {
    /// A RelayCluster.
    Cluster(Box<ClusterSettings>),
    /// A RelayDomain.
    Domain(Box<DomainSettings>),
    /// A SubmissionAccount.
    Account(Box<Account>),
    /// An EventSink, without its secrets.
    Webhook(Box<WebhookSettings>),
}

impl ResourceSettings {
    /// Returns `None` for a document of another kind, or one that a node would reject.
    pub fn decode(key: &DocumentKey, body: &[u8]) -> Option<ResourceSettings> {
        Some(match key.kind {
            DocumentKind::RelayCluster => Self::Cluster(ClusterSettings::decode(body).ok()?.into()),
            DocumentKind::RelayDomain => Self::Domain(DomainSettings::decode(body).ok()?.into()),
            DocumentKind::SubmissionAccount => {
                Self::Account(Account::decode(key, body).ok()?.into())
            }
            DocumentKind::EventSink => {
                Self::Webhook(WebhookSettings::decode(key, body).ok()?.into())
            }
            _ => return None,
        })
    }
}
