//! Performs the I/O for leasing items from the queue: one gRPC stream per shard leader, and the
//! task that owns [`LeaseManager`].

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt;
use lease::ItemId;
use lease::{Effect, LeaseManager};
use proto::v1;
use rpc::client::LeaseEventStream;
use rpc::{QueueClient, TopologyView};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::attempt::DeliveryItem;
use crate::clock::now;
use crate::content::dkim::SignatureCache;
use crate::housekeeping::Housekeeping;
use crate::intake::LeasedItemIntake;
use crate::limits::ClusterLimitState;
use crate::notice::LeaseTaskCommand;
use crate::outcome::DeliveryResultReporter;
use crate::outcome::spans::start_lease_span;
use crate::reload::ConfigChangeWatcher;
use crate::route::dispatch::NextHopDispatcher;

/// Maximum events read from a stream at once.
const LEASE_EVENTS_PER_BATCH_MAX: usize = 64;
/// Maximum event batches waiting for the lease task. At this limit, reading from the lease streams
/// pauses.
const BATCHES_WAITING_MAX: usize = 8;
/// Timer interval of the lease task. Lease timeouts and keepalives need no finer resolution.
const LEASE_TASK_TICK_INTERVAL: Duration = Duration::from_millis(250);
/// Flow-control hints about destinations may fill only 1/n of a lease stream's request buffer,
/// where n is this value. The rest is reserved for keeping lease sessions alive.
const HINT_CAPACITY_DIVISOR: usize = 4;
/// Maximum items per retry request, matching what a leader puts in one log entry.
const RETRY_BATCH_SIZE: usize = 1_000;
/// Delay between connection attempts to a queue node.
const QUEUE_RECONNECT_DELAY: Duration = Duration::from_millis(300);

/// An event from a lease stream's task.
enum LeaseStreamEvent {
    Up(
        String,
        mpsc::Sender<v1::LeaseRequest>,
        Box<LeaseEventStream>,
    ),
    Events(String, u64, Vec<v1::LeaseEvent>),
    Down(String, u64),
}

struct LeaseConnection {
    serial: u64,
    requests: mpsc::Sender<v1::LeaseRequest>,
    reader: CancellationToken,
    /// The items that were last reported on this stream as waiting on this node for a rate or
    /// connection limit.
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
    pub(crate) outcomes: Arc<DeliveryResultReporter>,
    pub(crate) limits: Arc<ClusterLimitState>,
    pub(crate) signatures: Arc<SignatureCache>,
    pub(crate) intake: Arc<LeasedItemIntake>,
    pub(crate) dispatcher: Arc<NextHopDispatcher>,
    pub(crate) changes: Arc<ConfigChangeWatcher>,
    pub(crate) housekeeping: Housekeeping,
}

/// State of the task that maintains this node's lease streams to the shard leaders.
struct LeaseDriver {
    parts: LeaseTaskContext,
    leases: LeaseManager,
    hello: v1::LeaseHello,
    links: HashMap<String, LeaseConnection>,
    connecting: HashSet<String>,
    leader_addresses: Vec<String>,
    stream_events: mpsc::Sender<LeaseStreamEvent>,
    /// Cancels the stream tasks when the driver stops.
    shutdown: CancellationToken,
}

/// Runs the lease task until `shutdown` is cancelled.
pub(crate) async fn run_lease_task(
    parts: LeaseTaskContext,
    leases: LeaseManager,
    hello: v1::LeaseHello,
    mut notices: mpsc::UnboundedReceiver<LeaseTaskCommand>,
    ready: watch::Sender<bool>,
    shutdown: CancellationToken,
) {
    let (stream_events, mut stream_event_rx) = mpsc::channel(BATCHES_WAITING_MAX);
    let mut topology = parts.queue.subscribe_topology();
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
    let mut tick = tokio::time::interval(LEASE_TASK_TICK_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let view = topology.borrow_and_update().clone();
    driver.update_topology(&view);
    driver.update_pool();
    loop {
        let mut out = Vec::new();
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = driver.parts.leaving.cancelled(), if !driver.leases.is_draining() => {
                driver.leases.start_draining()
            }
            Ok(()) = topology.changed() => {
                let view = topology.borrow_and_update().clone();
                driver.update_topology(&view);
            }
            Some(stream_events) = stream_event_rx.recv() => {
                driver.handle_stream_event(stream_events, &mut out)
            }
            Some(notice) = notices.recv() => driver.handle_notice(notice),
            () = driver.parts.outcomes.credit_available.notified() => {}
            _ = tick.tick() => {
                driver.parts.housekeeping.update_gauges_and_evict(now());
                driver.open_missing_streams();
                driver.update_pool();
                driver.report_rate_limited_items();
            }
        }
        driver
            .leases
            .tick(&mut driver.parts.outcomes.leased(), now(), &mut out);
        let nodes = driver.leases.delivery_nodes();
        driver.parts.limits.set_delivery_node_count(nodes);
        driver.apply_effects(out);
        driver.send_flow_control_hints();
        let is_ready = driver.leases.is_ready();
        ready.send_if_modified(|ready| std::mem::replace(ready, is_ready) != is_ready);
    }
}

impl LeaseDriver {
    fn update_topology(&mut self, view: &TopologyView) {
        self.parts
            .dispatcher
            .shards
            .store(view.shard_count().max(1), Ordering::Relaxed);
        let leader = |shard| (shard, view.shard_leader_address(shard).map(str::to_string));
        let leaders: Vec<_> = (0..view.shard_count()).map(leader).collect();
        self.leader_addresses = self
            .leases
            .set_topology(&leaders, view.node_addresses().len());
        self.open_missing_streams();
    }

    /// Tells the queue which pool this node belongs to. The queue decides which mail that pool
    /// gets.
    fn update_pool(&mut self) {
        if let Some(catalog) = &*self.parts.intake.configured.catalog.borrow() {
            self.leases.set_pool(v1::PoolMembership {
                name: catalog.pool_name_and_limits().0.into(),
                needs_assignment: catalog.needs_pool_assignment(),
            });
        }
    }

    /// Opens any missing streams to shard leaders.
    fn open_missing_streams(&mut self) {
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
                let up = match queue.open_lease_stream(&address, hello).await {
                    Ok((requests, stream)) => {
                        LeaseStreamEvent::Up(address, requests, Box::new(stream))
                    }
                    Err(status) => {
                        tracing::debug!(address, error = %status, "failed to connect to a queue \
                         node to fetch mail for delivery");
                        tokio::time::sleep(QUEUE_RECONNECT_DELAY).await;
                        // Streams are numbered from 1, so reporting stream 0 as down closes no
                        // stream and only marks this connection attempt as over.
                        LeaseStreamEvent::Down(address, 0)
                    }
                };
                let _ = stream_events.send(up).await;
            }));
        }
    }

    fn handle_stream_event(&mut self, stream_events: LeaseStreamEvent, out: &mut Vec<Effect>) {
        match stream_events {
            LeaseStreamEvent::Up(address, requests, stream) => {
                self.connecting.remove(&address);
                let serial = self
                    .leases
                    .handle_stream_opened(&address, &mut self.parts.outcomes.leased());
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
            LeaseStreamEvent::Events(address, serial, events) => {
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
            LeaseStreamEvent::Down(address, serial) => {
                self.connecting.remove(&address);
                self.close_stream(&address, serial);
            }
        }
    }

    fn close_stream(&mut self, address: &str, serial: u64) {
        self.leases.handle_stream_closed(address, serial);
        if self
            .links
            .get(address)
            .is_some_and(|link| link.serial == serial)
            && let Some(link) = self.links.remove(address)
        {
            link.reader.cancel();
        }
    }

    fn handle_notice(&mut self, notice: LeaseTaskCommand) {
        match notice {
            LeaseTaskCommand::SetItemWindow(destination, items) => {
                self.leases.set_lease_window(&destination, items)
            }
            LeaseTaskCommand::Busy(destination, pause) => {
                self.leases.start_backoff(&destination, pause, now())
            }
            LeaseTaskCommand::Free(destination) => self.leases.end_backoff(&destination),
            LeaseTaskCommand::SetLanePause(lane, pause) => self.leases.set_lane_pause(lane, pause),
            LeaseTaskCommand::Retry(items) => self.request_item_retries(items),
            LeaseTaskCommand::RecoveredResultSettled(shard) => {
                self.leases.recovered_result_settled(shard)
            }
        }
    }

    fn apply_effects(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Send(address, what) => self.send_request(&address, what),
                Effect::Work(shard, handout) => {
                    if let Some(item) = ItemId::from_wire(handout.item.as_ref()) {
                        let signature = self
                            .parts
                            .signatures
                            .signatures_for_message(item.message, &handout);
                        self.parts.intake.enqueue(DeliveryItem {
                            span: start_lease_span(item, &handout),
                            item,
                            shard,
                            handout,
                            final_results: Vec::new(),
                            final_recipients: Vec::new(),
                            merged_recipients: Vec::new(),
                            redirect: None,
                            route_choice: Default::default(),
                            screened_keys: Default::default(),
                            lost_connections: 0,
                            doubted_rejection: None,
                            tried_sources: Default::default(),
                            null_sender_refused_by: None,
                            unsubscribe: None,
                            retries_at_once: false,
                            signature,
                        });
                    }
                }
                Effect::SettleRecovered(request) => self.parts.outcomes.send_results(request),
                Effect::TryNow(destinations) => self.end_connection_backoffs(&destinations),
                Effect::Forget(item) => {
                    self.parts.outcomes.leased().drop_item(item);
                    self.parts.outcomes.remove_from_journal(item);
                }
                Effect::Release {
                    shard,
                    item,
                    token,
                    session,
                } => self
                    .parts
                    .outcomes
                    .release_lease(shard, item, token, session),
            }
        }
    }

    /// Ends the backoffs that connection failures caused for `destinations`. A backoff that a host
    /// requested stays in effect and is reported to the queue again.
    fn end_connection_backoffs(&mut self, destinations: &[String]) {
        for destination in destinations {
            match self.parts.changes.retry_destination_now(destination) {
                Some(left) => self.leases.start_backoff(destination, left, now()),
                None => self.leases.end_backoff(destination),
            }
        }
    }

    /// Asks the leaders to retry items that this node deferred. If a request is lost, the items
    /// retry on their normal schedule.
    fn request_item_retries(&mut self, items: Vec<(u32, ItemId)>) {
        let mut shards: HashMap<u32, Vec<v1::ItemRef>> = HashMap::new();
        for (shard, item) in items {
            shards.entry(shard).or_default().push(item.to_wire());
        }
        let view = self.parts.queue.current_topology();
        for (shard, items) in shards {
            let Some(address) = view.shard_leader_address(shard) else {
                continue;
            };
            for items in items.chunks(RETRY_BATCH_SIZE) {
                let items = items.to_vec();
                let retry = v1::RetryItems { shard, items };
                self.send_request(address, v1::lease_request::What::Retry(retry));
            }
        }
    }

    /// Reports to each queue node which items are waiting on this node for a limit. Skips streams
    /// that are up to date or have no buffer space.
    fn report_rate_limited_items(&mut self) {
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
    fn send_flow_control_hints(&mut self) {
        let links = self.links.iter();
        let rooms: Vec<_> = links
            .map(|(at, link)| (at.clone(), link.room_for_hints()))
            .collect();
        for (address, room) in rooms {
            let hints = self.leases.take_flow_control_hints(&address, room, now());
            self.apply_effects(hints);
        }
    }

    fn send_request(&mut self, address: &str, what: v1::lease_request::What) {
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
                "the connection that fetches mail from a queue node is stalled or broken; reconnecting"
            );
            self.close_stream(address, serial);
        }
    }
}

/// Forwards a lease stream's events to the lease task until the stream ends.
async fn forward_stream_events(
    address: String,
    serial: u64,
    stream: Box<LeaseEventStream>,
    stream_events: mpsc::Sender<LeaseStreamEvent>,
) {
    let mut batches = stream.ready_chunks(LEASE_EVENTS_PER_BATCH_MAX);
    while let Some(batch) = batches.next().await {
        let mut events = Vec::with_capacity(batch.len());
        for event in batch {
            match event {
                Ok(event) => events.push(event),
                Err(status) => {
                    tracing::debug!(address, error = %status, "lost the connection that fetches \
                     mail from a queue node")
                }
            }
        }
        if stream_events
            .send(LeaseStreamEvent::Events(address.clone(), serial, events))
            .await
            .is_err()
        {
            return;
        }
    }
    let _ = stream_events
        .send(LeaseStreamEvent::Down(address, serial))
        .await;
}
