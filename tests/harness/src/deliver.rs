//! A fake delivery node that leases every queue item and settles it as delivered.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::StreamExt;
use proto::v1::{self, LeaseEvent, lease_event, lease_request};
use rpc::client::{QueueClient, SettleOutcome};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::wait::hang_timeout;

/// Reopen the lease sessions after this long without an event: the leader has changed or a response
/// was lost.
const IDLE_SESSION_REOPEN_DELAY: Duration = Duration::from_secs(2);

/// Flow-control credit that exceeds what any test appends.
const LARGE_FLOW_CONTROL_CREDIT: v1::Credit = v1::Credit {
    items: 10_000,
    bytes: 256 << 20,
    classes: Vec::new(),
    tenants: Vec::new(),
};

/// Wraps a payload in a Lease stream request.
pub fn wrap_lease_request(what: lease_request::What) -> v1::LeaseRequest {
    v1::LeaseRequest { what: Some(what) }
}

/// Returns a recipient result that marks a message's only recipient as delivered.
pub fn delivered_result() -> v1::RecipientResult {
    v1::RecipientResult {
        recipient: 0,
        verdict: v1::Verdict::Delivered as i32,
        code: 250,
        ..Default::default()
    }
}

/// Statistics of a `lease_and_settle_all_items` run.
#[derive(Debug)]
pub struct DeliveryStats {
    /// Number of leases received, including repeats for the same item.
    pub leases_received: usize,
    /// Number of times the lease sessions of all shards were opened. More than one after a leader
    /// change or node restart.
    pub session_open_rounds: usize,
}

/// Leases items and settles them as delivered until `expected` are done. Reopens lease sessions and
/// retries settles, like a real delivery node.
///
/// # Errors
/// Fails if the queue hangs, or if a body's length differs from its message's size.
pub async fn lease_and_settle_all_items(
    client: &QueueClient,
    shards: u32,
    expected: usize,
) -> Result<DeliveryStats> {
    let (done, mut all) = mpsc::unbounded_channel();
    let mut leases = LeaseStreams::new(client, shards, done);
    leases.open().await;
    let mut handouts = 0;
    let mut settles = JoinSet::new();
    let mut settled = HashSet::new();
    let mut since = Instant::now();
    while settled.len() < expected {
        let (count, opened) = (settled.len(), leases.session_open_rounds);
        ensure!(
            since.elapsed() < hang_timeout(),
            "{count} of {expected} items are delivered, after {handouts} handouts and {opened} times opened lease sessions"
        );
        tokio::select! {
            Some(item) = settles.join_next() => {
                settled.extend(item?);
                since = Instant::now();
            }
            Some(event) = all.recv() => {
                if let Some(request) = settle_request_for(event)? {
                    handouts += 1;
                    settles.spawn(report_delivery_result(client.clone(), request));
                }
            }
            () = tokio::time::sleep(IDLE_SESSION_REOPEN_DELAY) => leases.open().await,
        }
    }
    let session_open_rounds = leases.session_open_rounds;
    leases.streams.shutdown().await;
    Ok(DeliveryStats {
        leases_received: handouts,
        session_open_rounds,
    })
}

/// Returns a request that settles a newly leased queue item (a `Handout` event) as delivered, or
/// `None` for other events.
fn settle_request_for(event: LeaseEvent) -> Result<Option<v1::SettleRequest>> {
    let Some(lease_event::What::Handout(handout)) = event.what else {
        return Ok(None);
    };
    let size = handout.message.as_ref().map_or(0, |m| m.size);
    ensure!(
        handout.body.len() as u64 == size,
        "a body of {} octets, not {size}",
        handout.body.len()
    );
    Ok(Some(v1::SettleRequest {
        request: 0,
        shard: event.shard,
        item: handout.item,
        token: handout.token,
        session: handout.session,
        release: false,
        results: vec![delivered_result()],
    }))
}

/// Reports a queue item's delivery result and returns the item's ID, or `None` if the queue
/// rejected the lease as stale (fenced).
async fn report_delivery_result(
    client: QueueClient,
    request: v1::SettleRequest,
) -> Option<(Bytes, u32)> {
    let item = request.item.clone()?;
    let outcome = client.settle(request).await;
    (outcome != SettleOutcome::Fenced).then_some((item.message, item.number))
}

/// The Lease streams to the shard leaders, with one lease session for each shard.
struct LeaseStreams<'a> {
    client: &'a QueueClient,
    shards: u32,
    event_sender: mpsc::UnboundedSender<LeaseEvent>,
    incarnation: Bytes,
    session_open_rounds: usize,
    streams: JoinSet<()>,
}

impl<'a> LeaseStreams<'a> {
    fn new(client: &'a QueueClient, shards: u32, done: mpsc::UnboundedSender<LeaseEvent>) -> Self {
        // Prefix the incarnation ID with a timestamp, so that later incarnations compare greater.
        let begun = crate::queue::unix_time_ms().to_be_bytes();
        LeaseStreams {
            client,
            shards,
            event_sender: done,
            incarnation: Bytes::copy_from_slice(&[begun, rand::random()].concat()),
            session_open_rounds: 0,
            streams: JoinSet::new(),
        }
    }

    /// Replaces all streams with new ones to the reachable leaders.
    async fn open(&mut self) {
        self.session_open_rounds += 1;
        self.streams.shutdown().await;
        let Ok(view) = self.client.wait_for_topology(hang_timeout()).await else {
            return;
        };
        for (address, groups) in view.shards_by_leader() {
            // An unreachable node is retried in the next round.
            let _ = self.open_stream_to_leader(address, groups).await;
        }
    }

    async fn open_stream_to_leader(&mut self, address: &str, groups: Vec<u32>) -> Result<()> {
        let hello = v1::LeaseHello {
            node: "d1".into(),
            incarnation: self.incarnation.clone(),
            boot_id: "boot".into(),
            state_machine: proto::version::STATE_MACHINE,
        };
        let (to, mut events) = self.client.open_lease_stream(address, hello).await?;
        for shard in groups.into_iter().filter(|g| *g < self.shards) {
            let open = v1::OpenSession {
                shard,
                sequence: self.session_open_rounds as u64,
                ..Default::default()
            };
            to.send(wrap_lease_request(lease_request::What::Open(open)))
                .await?;
        }
        to.send(wrap_lease_request(lease_request::What::Credit(
            LARGE_FLOW_CONTROL_CREDIT,
        )))
        .await?;
        let done = self.event_sender.clone();
        self.streams.spawn(async move {
            let _keep = to;
            while let Some(Ok(event)) = events.next().await {
                if done.send(event).is_err() {
                    return;
                }
            }
        });
        Ok(())
    }
}
