//! Applies the automatic suppression rule to bounces from the shards that a queue node leads.

use std::time::{Duration, Instant};

use config::CatalogReceiver;
use events::Event;
use rpc::{ClientConfig, QueueClient};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Maximum bounce events waiting to be checked for suppression, at about 1 kB each. Dropping one
/// only delays a suppression until the next bounce.
pub const PENDING_BOUNCES_MAX: usize = 8_192;
/// Maximum concurrent bounce writes, so that they share log flushes.
const CONCURRENT_BOUNCE_WRITES_MAX: usize = 16;
/// How long a new queue client may take to learn the topology, which shows whether the queue
/// supports suppression lists.
const QUEUE_READY_TIMEOUT: Duration = Duration::from_secs(15);
/// Minimum interval between failure logs, because an outage fails every write.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Records bounces for the suppression list until the queue node stops. Connects to the queue when
/// the first bounce arrives.
pub async fn record_bounces(
    config: ClientConfig,
    mut bounces: mpsc::Receiver<Event>,
    mut declared: CatalogReceiver,
) {
    let mut client = None;
    let mut batch = Vec::new();
    let mut warned: Option<Instant> = None;
    while bounces
        .recv_many(&mut batch, CONCURRENT_BOUNCE_WRITES_MAX)
        .await
        > 0
    {
        let Ok(Some(catalog)) = declared
            .wait_for(Option::is_some)
            .await
            .map(|known| known.clone())
        else {
            return;
        };
        let rule = catalog.suppression_settings();
        batch.retain(|event| suppression::may_auto_suppress(&catalog, &event.recipient));
        let queue = client.get_or_insert_with(|| QueueClient::new(config.clone()));
        let mut writes = JoinSet::new();
        for event in batch.drain(..) {
            let queue = queue.clone();
            writes.spawn(async move {
                queue.wait_for_topology(QUEUE_READY_TIMEOUT).await?;
                suppression::apply_bounce_or_complaint(&queue, &event, rule).await
            });
        }
        while let Some(written) = writes.join_next().await {
            if let Ok(Err(error)) = written
                && warned.is_none_or(|at| at.elapsed() >= FAILURE_LOG_INTERVAL)
            {
                warned = Some(Instant::now());
                tracing::warn!(%error, "failed to update the suppression list after a bounce or \
                 complaint");
            }
        }
    }
}
