//! Readiness of an edge node to receive connections.

use std::sync::Arc;
use std::time::Instant;

use rpc::client::TopologyView;
use tokio::sync::watch;
use util::clock::unix_ms;

use crate::node::EdgeNodeState;

/// Maximum skew from cluster time. Beyond it, the queue may reject this node's message ids as
/// stale.
const CLOCK_SKEW_MAX_MS: u64 = 60_000;
/// Interval between clock checks when nothing else changes.
const READINESS_CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_secs(5);

/// Whether the node should get connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// The node has loaded its config and reached the queue, and its clock is close to cluster
    /// time.
    Ready,
    /// Not ready, with the reason for `/readyz` and the log.
    NotReady(String),
}

impl Readiness {
    /// Returns true for [`Readiness::Ready`].
    pub fn is_ready(&self) -> bool {
        *self == Readiness::Ready
    }
}

/// Publishes the node's readiness until it drains. Losing the queue after first reaching it does
/// not make the node unready: it replies 451, and another edge would do no better.
pub(crate) async fn publish_readiness(
    node: Arc<EdgeNodeState>,
    readiness_tx: watch::Sender<Readiness>,
) {
    let mut topology = node.appender.queue.subscribe_topology();
    let mut catalog = node.catalog.clone();
    // Before the first ready state, log at debug level only: the process itself reports a slow
    // startup.
    let mut started = false;
    loop {
        let now = evaluate_readiness(ReadinessInputs::from_node(
            &node,
            &topology.borrow_and_update(),
        ));
        let changed = readiness_tx.send_if_modified(|before| {
            let changed = *before != now;
            *before = now.clone();
            changed
        });
        if changed {
            match &now {
                Readiness::Ready => {
                    started = true;
                    tracing::info!("ready");
                }
                Readiness::NotReady(reason) if started => {
                    tracing::warn!(why = %reason, "edge node is not ready")
                }
                Readiness::NotReady(reason) => {
                    tracing::debug!(why = %reason, "edge node is not ready yet")
                }
            }
        }
        tokio::select! {
            () = node.draining.cancelled() => break,
            _ = topology.changed() => {}
            changed = catalog.changed() => {
                if changed.is_err() { tokio::time::sleep(READINESS_CHECK_INTERVAL).await }
            }
            () = tokio::time::sleep(READINESS_CHECK_INTERVAL) => {}
        }
    }
    readiness_tx.send_replace(Readiness::NotReady("draining".into()));
}

/// The inputs to the readiness check.
struct ReadinessInputs {
    configured: bool,
    /// A queue node has sent the topology.
    queue_reached: bool,
    queue_error: Option<String>,
    cluster_ms: Option<u64>,
    unix_ms: u64,
}

impl ReadinessInputs {
    fn from_node(node: &EdgeNodeState, view: &TopologyView) -> ReadinessInputs {
        ReadinessInputs {
            configured: node.catalog().is_some(),
            queue_reached: view.shard_count() > 0,
            queue_error: view.connection_error().map(str::to_owned),
            cluster_ms: view.cluster_time_ms(Instant::now()),
            unix_ms: unix_ms(),
        }
    }
}

fn evaluate_readiness(inputs: ReadinessInputs) -> Readiness {
    if !inputs.configured {
        return Readiness::NotReady("no configuration received yet".into());
    }
    if !inputs.queue_reached {
        let reason = inputs
            .queue_error
            .as_deref()
            .unwrap_or("no queue node has responded");
        return Readiness::NotReady(format!("not connected to the queue yet: {reason}"));
    }
    match inputs
        .cluster_ms
        .map(|cluster| cluster.abs_diff(inputs.unix_ms))
    {
        Some(skew) if skew > CLOCK_SKEW_MAX_MS => Readiness::NotReady(format!(
            "the system clock differs from the cluster's time by {} s, so the queue would reject \
             mail from this node; synchronize the clock (NTP)",
            skew / 1000
        )),
        _ => Readiness::Ready,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn readiness_text(configured: bool, queue_reached: bool, cluster_ms: Option<u64>) -> String {
        let unix_ms = 1_700_000_000_000;
        match evaluate_readiness(ReadinessInputs {
            configured,
            queue_reached,
            queue_error: None,
            cluster_ms,
            unix_ms,
        }) {
            Readiness::Ready => "ready".into(),
            Readiness::NotReady(reason) => reason,
        }
    }

    #[test]
    fn not_ready_reasons_are_reported() {
        assert_eq!(
            readiness_text(false, true, None),
            "no configuration received yet"
        );
        assert_eq!(
            readiness_text(true, false, None),
            "not connected to the queue yet: no queue node has responded"
        );
        assert_eq!(
            readiness_text(true, true, None),
            "ready",
            "no leader has said the time yet"
        );
    }

    #[test]
    fn clock_skew_over_one_minute_makes_node_not_ready() {
        assert_eq!(readiness_text(true, true, Some(1_700_000_060_000)), "ready");
        let wrong = "the system clock differs from the cluster's time by 61 s, so the queue would \
         reject mail from this node; synchronize the clock (NTP)";
        assert_eq!(readiness_text(true, true, Some(1_700_000_061_000)), wrong);
        assert_eq!(readiness_text(true, true, Some(1_699_999_939_000)), wrong);
    }
}
