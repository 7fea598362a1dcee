//! The I/O driver for leases: one stream per shard leader, and the task that owns [`Leases`].

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt;
use lease::ItemId;
use lease::{Effect, Leases};
use proto::v1;
use rpc::client::LeaseStream;
use rpc::{QueueClient, TopologyView};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::attempt::DeliveryItem;
use crate::clock::now;
use crate::content::dkim::SignatureCache;
use crate::housekeeping::Housekeeping;
use crate::intake::Intake;
use crate::limits::Limits;
use crate::notice::LeaseNotice;
use crate::outcome::Outcomes;
use crate::reload::ChangeWatcher;
use crate::route::dispatch::Dispatcher;

/// Maximum events read from a stream at once.
const EVENTS_BATCH: usize = 64;
/// Maximum event batches waiting for the lease task. At this limit, reading from the lease streams
/// pauses.
const BATCHES_WAITING_MAX: usize = 8;
/// Timer interval of the lease task. Lease timeouts and keepalives need no finer resolution.
const TICK_INTERVAL: Duration = Duration::from_millis(250);
/// Flow-control hints about destinations may fill only 1/n of a lease stream's request buffer,
/// where n is this value. The rest is reserved for keeping lease sessions alive.
const HINT_CAPACITY_DIVISOR: usize = 4;
/// Maximum items per retry request, matching what a leader puts in one log entry.
const RETRY_BATCH_SIZE: usize = 1_000;
/// Delay between connection attempts to a queue node.
const RECONNECT_AFTER: Duration = Duration::from_millis(300);

/// An event from a lease stream's task.
enum StreamEvent {
    Up(String, mpsc::Sender<v1::LeaseRequest>, Box<LeaseStream>),
    Events(String, u64, Vec<v1::LeaseEvent>),
    Down(String, u64),
}

struct LeaseConnection {
    serial: u64,
    requests: mpsc::Sender<v1::LeaseRequest>,
    reader: CancellationToken,
    /// The items that were last reported on this stream as waiting for a limit.
    limited: v1::LimitedItems,
}

impl LeaseConnection {
    fn room_for_hints(&self) -> usize {
        let capacity = self.requests.max_capacity();
        let kept = capacity - capacity / HINT_CAPACITY_DIVISOR;
        self.requests.capacity().saturating_sub(kept)
    }
}

/// The node components that the lease task uses.
pub(crate) struct LeaseTaskContext {
    pub(crate) queue: QueueClient,
    pub(crate) leaving: CancellationToken,
    pub(crate) outcomes: Arc<Outcomes>,
    pub(crate) limits: Arc<Limits>,
    pub(crate) signatures: Arc<SignatureCache>,
    pub(crate) intake: Arc<Intake>,
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) changes: Arc<ChangeWatcher>,
    pub(crate) housekeeping: Housekeeping,
}

/// State of the task that maintains this node's lease streams to the shard leaders.
struct LeaseDriver {
    parts: LeaseTaskContext,
    leases: Leases,
    hello: v1::LeaseHello,
    links: HashMap<String, LeaseConnection>,
    connecting: HashSet<String>,
    leader_addresses: Vec<String>,
    stream_events: mpsc::Sender<StreamEvent>,
    /// Cancels the stream tasks when the driver stops.
    shutdown: CancellationToken,
}

/// Runs the lease task until `shutdown` is cancelled.
pub(crate) async fn run(
    parts: LeaseTaskContext,
    leases: Leases,
    hello: v1::LeaseHello,
    mut notices: mpsc::UnboundedReceiver<LeaseNotice>,
    ready: watch::Sender<bool>,
    shutdown: CancellationToken,
) {
    let (stream_events, mut stream_event_rx) = mpsc::channel(BATCHES_WAITING_MAX);
    let mut topology = parts.queue.topology();
    let (links, connecting) = (HashMap::new(), HashSet::new());
    let mut driver = LeaseDriver {
        parts,
        leases,
        hello,
        links,
        connecting,
        leader_addresses: Vec::new(),
        stream_events,
        shutdown: shutdown.clone(),
    };
    let mut tick = tokio::time::interval(TICK_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let view = topology.borrow_and_update().clone();
    driver.update_topology(&view);
    loop {
        let mut out = Vec::new();
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = driver.parts.leaving.cancelled(), if !driver.leases.is_leaving() => driver.leases.start_draining(),
            Ok(()) = topology.changed() => {
                let view = topology.borrow_and_update().clone();
                driver.update_topology(&view);
            }
            Some(stream_events) = stream_event_rx.recv() => driver.handle_stream_event(stream_events, &mut out),
            Some(notice) = notices.recv() => driver.handle_notice(notice),
            () = driver.parts.outcomes.credit_available.notified() => {}
            _ = tick.tick() => {
                driver.parts.housekeeping.tick(now());
                driver.connect();
                driver.report_limited();
            }
        }
        driver
            .leases
            .tick(&mut driver.parts.outcomes.leased(), now(), &mut out);
        let nodes = driver.leases.delivery_nodes();
        driver.parts.limits.set_nodes(nodes);
        driver.apply_effects(out);
        driver.send_hints();
        let is_ready = driver.leases.is_ready();
        ready.send_if_modified(|ready| std::mem::replace(ready, is_ready) != is_ready);
    }
}

impl LeaseDriver {
    fn update_topology(&mut self, view: &TopologyView) {
        self.parts
            .dispatcher
            .shards
            .store(view.shards().max(1), Ordering::Relaxed);
        let leader = |shard| (shard, view.known_leader(shard).map(str::to_string));
        let leaders: Vec<_> = (0..view.shards()).map(leader).collect();
        self.leader_addresses = self.leases.set_topology(&leaders, view.nodes().len());
        self.connect();
    }

    /// Opens any missing streams to shard leaders.
    fn connect(&mut self) {
        for address in &self.leader_addresses {
            if self.links.contains_key(address) || !self.connecting.insert(address.clone()) {
                continue;
            }
            let (queue, stream_events, address) = (
                self.parts.queue.clone(),
                self.stream_events.clone(),
                address.clone(),
            );
            let (hello, shutdown) = (self.hello.clone(), self.shutdown.clone());
            tokio::spawn(shutdown.run_until_cancelled_owned(async move {
                let up = match queue.lease(&address, hello).await {
                    Ok((requests, stream)) => StreamEvent::Up(address, requests, Box::new(stream)),
                    Err(status) => {
                        tracing::debug!(address, error = %status, "no Lease stream");
                        tokio::time::sleep(RECONNECT_AFTER).await;
                        // No stream has serial 0, so this only ends the connection attempt.
                        StreamEvent::Down(address, 0)
                    }
                };
                let _ = stream_events.send(up).await;
            }));
        }
    }

    fn handle_stream_event(&mut self, stream_events: StreamEvent, out: &mut Vec<Effect>) {
        match stream_events {
            StreamEvent::Up(address, requests, stream) => {
                self.connecting.remove(&address);
                let serial = self
                    .leases
                    .link_up(&address, &mut self.parts.outcomes.leased());
                let reader = self.shutdown.child_token();
                let read = forward_stream_events(
                    address.clone(),
                    serial,
                    stream,
                    self.stream_events.clone(),
                );
                tokio::spawn(reader.clone().run_until_cancelled_owned(read));
                self.links.insert(
                    address,
                    LeaseConnection {
                        serial,
                        requests,
                        reader,
                        limited: v1::LimitedItems::default(),
                    },
                );
            }
            StreamEvent::Events(address, serial, events) => {
                // Ignore events from a stream that has been abandoned.
                if self
                    .links
                    .get(&address)
                    .is_none_or(|link| link.serial != serial)
                {
                    return;
                }
                let mut leased = self.parts.outcomes.leased();
                for event in events {
                    self.leases
                        .handle_event(serial, event, &mut leased, now(), out);
                }
            }
            StreamEvent::Down(address, serial) => {
                self.connecting.remove(&address);
                self.close_stream(&address, serial);
            }
        }
    }

    fn close_stream(&mut self, address: &str, serial: u64) {
        self.leases.link_down(address, serial);
        if self
            .links
            .get(address)
            .is_some_and(|link| link.serial == serial)
            && let Some(link) = self.links.remove(address)
        {
            link.reader.cancel();
        }
    }

    fn handle_notice(&mut self, notice: LeaseNotice) {
        match notice {
            LeaseNotice::Window(destination, items) => self.leases.set_window(&destination, items),
            LeaseNotice::Busy(destination, pause) => {
                self.leases.start_backoff(&destination, pause, now())
            }
            LeaseNotice::Free(destination) => self.leases.end_backoff(&destination),
            LeaseNotice::Park(lane, pause) => self.leases.set_lane_pause(lane, pause),
            LeaseNotice::Retry(items) => self.retry(items),
            LeaseNotice::RecoveredResultSettled(shard) => {
                self.leases.recovered_result_settled(shard)
            }
        }
    }

    fn apply_effects(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Send(address, what) => self.send(&address, what),
                Effect::Work(shard, handout) => {
                    if let Some(item) = ItemId::from_wire(handout.item.as_ref()) {
                        let signature = self.parts.signatures.slot_for(item.message, &handout);
                        self.parts.intake.enqueue(DeliveryItem {
                            item,
                            shard,
                            handout,
                            final_results: Vec::new(),
                            final_recipients: Vec::new(),
                            merged_recipients: Vec::new(),
                            redirect: None,
                            screened_keys: Default::default(),
                            lost_connections: 0,
                            null_sender_refused_by: None,
                            signature,
                        });
                    }
                }
                Effect::SettleRecovered(request) => self.parts.outcomes.send_results(request),
                Effect::TryNow(destinations) => self.try_now(&destinations),
                Effect::Forget(item) => {
                    self.parts.outcomes.leased().drop_item(item);
                    self.parts.outcomes.forget(item);
                }
                Effect::Release {
                    shard,
                    item,
                    token,
                    session,
                } => self.parts.outcomes.release(shard, item, token, session),
            }
        }
    }

    /// Ends the backoffs that connection failures caused for `destinations`. A backoff that a host
    /// requested stays in effect and is reported to the queue again.
    fn try_now(&mut self, destinations: &[String]) {
        for destination in destinations {
            match self.parts.changes.retry_now(destination) {
                Some(left) => self.leases.start_backoff(destination, left, now()),
                None => self.leases.end_backoff(destination),
            }
        }
    }

    /// Asks the leaders to retry items that this node deferred. If a request is lost, the items
    /// retry on their normal schedule.
    fn retry(&mut self, items: Vec<(u32, ItemId)>) {
        let mut shards: HashMap<u32, Vec<v1::ItemRef>> = HashMap::new();
        for (shard, item) in items {
            shards.entry(shard).or_default().push(item.to_wire());
        }
        let view = self.parts.queue.view();
        for (shard, items) in shards {
            let Some(address) = view.known_leader(shard) else {
                continue;
            };
            for items in items.chunks(RETRY_BATCH_SIZE) {
                let items = items.to_vec();
                let retry = v1::RetryItems { shard, items };
                self.send(address, v1::lease_request::What::Retry(retry));
            }
        }
    }

    /// Reports to each queue node which items are waiting on this node for a limit. Skips streams
    /// that are up to date or have no buffer space.
    fn report_limited(&mut self) {
        let limited = self.parts.dispatcher.rate_limited_items(now());
        for link in self.links.values_mut() {
            if link.limited != limited && link.room_for_hints() > 0 {
                let what = Some(v1::lease_request::What::Limited(limited.clone()));
                if link.requests.try_send(v1::LeaseRequest { what }).is_ok() {
                    link.limited = limited.clone();
                }
            }
        }
    }

    /// Sends as many per-destination flow-control hints as fit in each lease stream's buffer. The
    /// rest are sent on the next tick.
    fn send_hints(&mut self) {
        let links = self.links.iter();
        let rooms: Vec<_> = links
            .map(|(at, link)| (at.clone(), link.room_for_hints()))
            .collect();
        for (address, room) in rooms {
            let hints = self.leases.take_hints(&address, room, now());
            self.apply_effects(hints);
        }
    }

    fn send(&mut self, address: &str, what: v1::lease_request::What) {
        let Some(link) = self.links.get(address) else {
            return;
        };
        if link
            .requests
            .try_send(v1::LeaseRequest { what: Some(what) })
            .is_err()
        {
            // The stream is stalled or broken. A new one will reattach the leased items.
            let serial = link.serial;
            tracing::debug!(
                address,
                "the Lease stream takes no more requests; it is opened again"
            );
            self.close_stream(address, serial);
        }
    }
}

/// Forwards a lease stream's events to the lease task until the stream ends.
async fn forward_stream_events(
    address: String,
    serial: u64,
    stream: Box<LeaseStream>,
    stream_events: mpsc::Sender<StreamEvent>,
) {
    let mut batches = stream.ready_chunks(EVENTS_BATCH);
    while let Some(batch) = batches.next().await {
        let mut events = Vec::with_capacity(batch.len());
        for event in batch {
            match event {
                Ok(event) => events.push(event),
                Err(status) => tracing::debug!(address, error = %status, "the Lease stream broke"),
            }
        }
        if stream_events
            .send(StreamEvent::Events(address.clone(), serial, events))
            .await
            .is_err()
        {
            return;
        }
    }
    let _ = stream_events.send(StreamEvent::Down(address, serial)).await;
}
