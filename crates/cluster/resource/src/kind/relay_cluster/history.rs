//! The fields of a RelayCluster for history and suppression.

use serde::{Deserialize, Serialize};

/// How much history queue nodes keep. The oldest events are deleted when either limit is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct EventSettings {
    /// How long events are kept, days. 0 turns history off, and with it search, reports and
    /// webhooks.
    #[cfg_attr(feature = "kube", schemars(range(min = 0, max = 400)))]
    pub days: u32,
    /// The share of a queue node's volume that history may use, percent.
    #[serde(rename = "maxShare")]
    #[cfg_attr(feature = "kube", schemars(range(min = 1, max = 50)))]
    pub max_share_percent: u32,
}

impl Default for EventSettings {
    fn default() -> EventSettings {
        EventSettings {
            days: 7,
            max_share_percent: 15,
        }
    }
}

/// Automatic additions to the suppression list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct SuppressionSettings {
    /// Suppress recipients who complained, or whom their own host refused as unknown on two
    /// different days.
    pub automatic: bool,
    /// How long a recipient who was refused as unknown stays suppressed, days.
    #[cfg_attr(feature = "kube", schemars(range(min = 1, max = 3650)))]
    pub days: u32,
}

impl Default for SuppressionSettings {
    fn default() -> SuppressionSettings {
        SuppressionSettings {
            automatic: true,
            days: 30,
        }
    }
}

/// Returns true if `settings` equals the default. Defaults are omitted from config documents, so
/// that the documents of clusters that do not set these fields stay unchanged.
pub(super) fn is_default<T: Default + PartialEq>(settings: &T) -> bool {
    *settings == T::default()
}
