//! Checks whether suppression list entries can take effect.

use std::collections::BTreeSet;
use std::time::Duration;

use proto::v1::ConfigNode;
use rpc::QueueClient;
use rpc::client::{ConfigView, DOMAIN_SUPPRESSION_SINCE};
use suppression::SuppressionEntry;
use terminal::Failure;
use terminal::table::sanitize_for_terminal;

/// Timeout for fetching the nodes' config status from the control Raft group's leader. The
/// suppression list itself works without that leader.
const CONFIG_STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between polls while a delivery node has connected but not yet reported its config
/// status.
const CONFIG_STATUS_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum names listed in one message.
const NAMES_SHOWN_MAX: usize = 10;

/// The config status that the nodes reported. `None` if the leader did not respond or the caller is
/// a tenant.
pub struct ClusterConfigStatus(Option<ConfigView>);

impl ClusterConfigStatus {
    /// Asks the leader, and waits briefly for delivery nodes that have not reported yet.
    pub async fn fetch(client: &QueueClient) -> ClusterConfigStatus {
        let mut last = None;
        let ask = async {
            while let Ok(view) = client.config_client().writers_and_nodes().await {
                let has_reported = |node: &ConfigNode| !node.ca_hash.is_empty();
                let is_complete = delivery_nodes(&view).all(has_reported);
                last = Some(view);
                if is_complete {
                    break;
                }
                tokio::time::sleep(CONFIG_STATUS_POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(CONFIG_STATUS_TIMEOUT, ask).await;
        ClusterConfigStatus(last)
    }

    /// Warns if one of the tenants has no RelayDomain.
    pub fn warn_about_unknown_tenants<'a>(&self, tenants: impl IntoIterator<Item = &'a str>) {
        let Some(view) = self.0.as_ref().filter(|view| !view.tenants.is_empty()) else {
            return;
        };
        let known: BTreeSet<&str> = view.tenants.iter().map(String::as_str).collect();
        let tenants: BTreeSet<&str> = tenants.into_iter().collect();
        let unknown = format_name_list(tenants.difference(&known).copied());
        if !unknown.is_empty() {
            eprintln!(
                "postroad: warning: tenant {unknown} has no RelayDomain, so its suppression list does not apply to any mail; known tenants: {}",
                format_name_list(known.iter().copied())
            );
        }
    }

    /// Warns about entries that can never match.
    ///
    /// # Errors
    /// A delivery node would ignore one of the entries.
    pub(crate) fn check_entries_can_take_effect(
        &self,
        entries: &[SuppressionEntry],
    ) -> Result<(), Failure> {
        self.warn_about_unknown_tenants(entries.iter().map(|entry| entry.tenant.as_str()));
        warn_of_patterns(entries);
        if !entries.iter().any(SuppressionEntry::covers_whole_domain) {
            return Ok(());
        }
        let Some(view) = &self.0 else {
            eprintln!(
                "postroad: warning: cannot check the version of the delivery nodes; older versions ignore suppression entries for entire domains"
            );
            return Ok(());
        };
        let old = delivery_nodes(view).filter(|node| node.feature_level < DOMAIN_SUPPRESSION_SINCE);
        let old = format_name_list(old.map(|node| node.name.as_str()));
        if old.is_empty() {
            return Ok(());
        }
        Err(Failure::Failed(format!(
            "nothing was added: delivery node {old} has not reported support for suppressing \
             entire domains; upgrade all delivery and queue nodes, or add individual addresses"
        )))
    }
}

fn delivery_nodes(view: &ConfigView) -> impl Iterator<Item = &ConfigNode> {
    let nodes = view.nodes.iter();
    nodes.filter(|node| node.role == rpc::Role::Delivery.as_str())
}

/// Warns of addresses that were probably meant as patterns.
pub fn warn_of_patterns(entries: &[SuppressionEntry]) {
    let addresses = entries.iter().map(|entry| entry.address.as_str());
    let patterns = format_name_list(addresses.filter(|address| looks_like_pattern(address)));
    if !patterns.is_empty() {
        eprintln!(
            "postroad: warning: {patterns} is matched literally, not as a pattern; the only supported wildcard is '*@DOMAIN'"
        );
    }
}

/// Returns whether the address contains a shell or SQL wildcard, which would be matched literally.
fn looks_like_pattern(address: &str) -> bool {
    let local = address.rsplit_once('@').map_or("", |(local, _)| local);
    local == "%" || local != "*" && local.contains(['*', '?'])
}

/// Formats names like `a, b and 3 more`. Empty if there are none.
pub fn format_name_list<'a>(mut all: impl Iterator<Item = &'a str>) -> String {
    let shown: Vec<String> = all
        .by_ref()
        .take(NAMES_SHOWN_MAX)
        .map(sanitize_for_terminal)
        .collect();
    match all.count() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_domain_entry_fails_while_an_older_delivery_node_runs() {
        let node = |role: &str, name: &str, feature_level| ConfigNode {
            role: role.into(),
            name: name.into(),
            feature_level,
            ..ConfigNode::default()
        };
        let verify = |address: &str, nodes: &[ConfigNode]| {
            let view = ConfigView {
                nodes: nodes.to_vec(),
                ..ConfigView::default()
            };
            let entry = SuppressionEntry {
                address: address.into(),
                ..SuppressionEntry::default()
            };
            ClusterConfigStatus(Some(view)).check_entries_can_take_effect(&[entry])
        };
        let nodes = [
            node("edge", "e1", 0),
            node("delivery", "d1", DOMAIN_SUPPRESSION_SINCE),
            node("delivery", "d2", 0),
        ];
        assert_eq!(verify("*@a.example", &nodes[..2]), Ok(()));
        assert_eq!(verify("bob@a.example", &nodes), Ok(()));
        let error = verify("*@a.example", &nodes).unwrap_err().to_string();
        assert!(error.contains("delivery node d2 has not"), "{error}");
    }
}
