//! A fake queue node with one shard. It leases a test's messages while the delivery node has
//! flow-control credit, answers keepalives unless told not to, and records settle requests.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use fake_queue::{Reaction, ResponseStream, settle_answer};
use message::{Digest, Ulid};
use parking_lot::Mutex;
use proto::ulid;
use proto::v1::lease_event::What;
use proto::v1::lease_request::What as Asked;
use proto::v1::*;
use rpc::NodeTls;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Status, Streaming};

use super::eventually;

#[derive(Default)]
pub struct FakeQueueState {
    waiting: VecDeque<Handout>,
    /// The latest leased item and lease token of each message.
    pub leased: HashMap<Ulid, (Handout, u64)>,
    pub settled: Vec<SettleRequest>,
    pub released: Vec<Ulid>,
    pub opens: Vec<OpenSession>,
    pub reattached: Vec<Reattach>,
    pub busy: Vec<DestinationBusy>,
    pub windows: Vec<DestinationWindow>,
    bodies: HashMap<Ulid, Bytes>,
    pub fetches: usize,
    /// Number of upcoming Fetch requests that return no data.
    pub failing_fetches: usize,
    /// Recipients reserved today, by account.
    reserved: HashMap<String, u32>,
    /// If set, every warm-up is reported as complete. Otherwise it stays at its first step.
    pub is_warm_up_complete: bool,
    /// Stored records with their value and expiry time. They never actually expire.
    pub records: HashMap<Bytes, (Bytes, u64)>,
    pub record_reads: usize,
    pub refuses_records: bool,
    pub credit: i64,
    session: u64,
    token: u64,
    /// The node count sent in keepalive responses. 0 means one.
    pub delivery_nodes: u32,
    /// If set, keepalives and new sessions get no response.
    pub ignores_sessions: bool,
    /// The number of keepalives that got a response.
    pub keepalives: usize,
    /// If set, settle requests are only counted here.
    pub ignored_settles: Option<usize>,
    /// If set, requests for an early retry are only counted here, and the items are not leased.
    pub retry_requests: Option<usize>,
    stream: Option<mpsc::UnboundedSender<Result<LeaseEvents, Status>>>,
}

#[derive(Clone)]
pub struct FakeQueue {
    pub address: String,
    pub state: Arc<Mutex<FakeQueueState>>,
    /// Publishes topology changes for as long as it exists.
    topology: Arc<watch::Sender<Topology>>,
}

/// The fake queue's server-side handler.
struct FakeQueueHandler(Arc<Mutex<FakeQueueState>>);

impl FakeQueue {
    pub async fn start(tls: Arc<NodeTls>) -> FakeQueue {
        let state = Arc::<Mutex<FakeQueueState>>::default();
        let script = Arc::new(FakeQueueHandler(state.clone()));
        let alone = |address: &str| fake_queue::single_node_topology(address, 1);
        let node = fake_queue::FakeQueue::start(tls, alone, script).await;
        FakeQueue {
            address: node.address,
            state,
            topology: Arc::new(node.topology),
        }
    }

    /// Upgrades the cluster format so that it supports records.
    pub fn enable_key_value_records(&self) {
        let raise =
            |topology: &mut Topology| topology.state_machine = proto::version::STATE_MACHINE;
        self.topology.send_modify(raise);
    }

    /// Announces `address` as that of the control group's leader.
    pub fn set_control_leader(&self, address: &str) {
        (self.topology).send_modify(|topology| topology.groups[0].leader_address = address.into());
    }

    /// Queues a message to `domain`. It is leased as soon as the delivery node has flow-control
    /// credit.
    pub fn append(&self, domain: &str, recipients: &[&str], body: impl Into<Bytes>) -> Ulid {
        self.append_customized(domain, recipients, body, |_| {})
    }

    pub fn append_customized(
        &self,
        domain: &str,
        recipients: &[&str],
        body: impl Into<Bytes>,
        change: impl FnOnce(&mut Handout),
    ) -> Ulid {
        let (id, body) = (Ulid::from_parts(1, rand::random()), body.into());
        let message = HandoutMessage {
            tenant: "default".into(),
            class: "default".into(),
            return_path: "sender@example.com".into(),
            destination: domain.into(),
            size: body.len() as u64,
            digest: Bytes::copy_from_slice(&Digest::compute(&body).0),
            has_principal: true,
            ..Default::default()
        };
        let recipients = (0..)
            .zip(recipients)
            .map(|(recipient, local)| HandoutRecipient {
                recipient,
                address: format!("{local}@{domain}"),
                ..Default::default()
            });
        let mut handout = Handout {
            item: Some(ItemRef {
                message: Bytes::copy_from_slice(&id.to_bytes()),
                number: 0,
            }),
            message: Some(message),
            recipients: recipients.collect(),
            ..Default::default()
        };
        let mut state = self.state.lock();
        if body.len() <= 1 << 20 {
            handout.body = body;
        } else {
            state.bodies.insert(id, body);
        }
        change(&mut handout);
        state.waiting.push_back(handout);
        state.lease_waiting_items();
        id
    }

    /// Waits until a message is settled for the `nth` time (from 0) and returns the results.
    pub async fn wait_for_results(&self, id: Ulid, nth: usize) -> Vec<RecipientResult> {
        self.wait_for_settle_request(id, nth).await.results
    }

    pub async fn wait_for_settle_request(&self, id: Ulid, nth: usize) -> SettleRequest {
        eventually("settled", || {
            let state = self.state.lock();
            let mut settled = state
                .settled
                .iter()
                .filter(|settle| message_id_of(&settle.item) == Some(id));
            settled.nth(nth).cloned()
        })
        .await
    }

    /// Waits until the node is done with an item. Returns whether it gave the item back.
    pub async fn wait_until_released_or_settled(&self, id: Ulid) -> bool {
        eventually("released or settled", || {
            let state = self.state.lock();
            let is_released = state.released.contains(&id);
            let is_settled = (state.settled.iter()).any(|it| message_id_of(&it.item) == Some(id));
            (is_released || is_settled).then_some(is_released)
        })
        .await
    }

    /// Returns how many times the delivery node has reported the results of a delivery attempt.
    pub fn settle_count(&self) -> usize {
        self.state.lock().settled.len()
    }

    /// Leases the item again, as if its retry time had come.
    pub fn lease_again(&self, id: Ulid) {
        let mut state = self.state.lock();
        let (handout, _) = state.leased[&id].clone();
        state.waiting.push_back(handout);
        state.lease_waiting_items();
    }

    /// Leases the item again for its next attempt, with only the recipients that `results`
    /// deferred.
    pub fn retry_deferred(&self, id: Ulid, results: &[RecipientResult]) {
        let mut state = self.state.lock();
        let (mut handout, _) = state.leased[&id].clone();
        let deferred = results
            .iter()
            .filter(|one| one.verdict() == Verdict::Deferred);
        let open: Vec<u32> = deferred.map(|one| one.recipient).collect();
        handout
            .recipients
            .retain(|one| open.contains(&one.recipient));
        handout.attempts += 1;
        state.waiting.push_back(handout);
        state.lease_waiting_items();
    }

    /// Asks for a leased item back, as when an operator holds it.
    pub fn withdraw(&self, id: Ulid) {
        let state = self.state.lock();
        let (Handout { item, .. }, token) = state.leased[&id].clone();
        state.send_event(What::Withdraw(Withdraw { item, token }));
    }

    /// Breaks the Lease stream.
    pub fn break_lease_stream(&self) {
        if let Some(stream) = self.state.lock().stream.take() {
            let _ = stream.send(Err(Status::unavailable("the test breaks the stream")));
        }
    }
}

impl FakeQueueState {
    fn send_event(&self, what: What) {
        self.send_events(vec![what]);
    }

    fn send_events(&self, events: Vec<What>) {
        if let Some(stream) = self.stream.as_ref().filter(|_| !events.is_empty()) {
            let events = events.into_iter().map(|what| LeaseEvent {
                shard: 0,
                what: Some(what),
            });
            let _ = stream.send(Ok(LeaseEvents {
                events: events.collect(),
            }));
        }
    }

    /// Small items go out in one frame, so that the node has a whole backlog before it connects.
    fn lease_waiting_items(&mut self) {
        let mut events = Vec::new();
        while self.credit > 0 && self.session > 0 && self.stream.is_some() {
            let Some(mut handout) = self.waiting.pop_front() else {
                break;
            };
            self.credit -= 1;
            self.token += 1;
            (handout.token, handout.session) = (self.token, self.session);
            self.leased.insert(
                message_id_of(&handout.item).unwrap(),
                (handout.clone(), self.token),
            );
            let ends_frame = handout.body.len() > 1024;
            events.push(What::Handout(handout));
            if ends_frame {
                self.send_events(std::mem::take(&mut events));
            }
        }
        self.send_events(events);
    }

    fn handle_frame(&mut self, frame: LeaseFrame) {
        let requests = frame.requests.into_iter();
        let asked = requests.filter_map(|request| request.what);
        asked.for_each(|what| self.handle_request(what));
    }

    fn handle_request(&mut self, request: Asked) {
        match request {
            Asked::Hello(_) | Asked::Extend(_) | Asked::Limited(_) | Asked::Pool(_) => {}
            Asked::Open(open) => {
                let kept = open.holding.iter().filter(|held| held.past_dot).cloned();
                let kept: Vec<_> = kept
                    .map(|held| {
                        self.token += 1;
                        HeldItem {
                            token: self.token,
                            ..held
                        }
                    })
                    .collect();
                let sequence = open.sequence;
                self.opens.push(open);
                if self.ignores_sessions {
                    return;
                }
                self.session += 1;
                self.send_event(What::Opened(SessionOpened {
                    session: self.session,
                    ttl_ms: 30_000,
                    kept,
                    sequence,
                    delivery_nodes: 1,
                }));
            }
            Asked::Reattach(again) => self.reattached.push(again),
            Asked::Credit(credit) => {
                self.credit += i64::from(credit.items);
                self.lease_waiting_items();
            }
            Asked::Window(window) => self.windows.push(window),
            Asked::Busy(busy) => self.busy.push(busy),
            Asked::Retry(retry) => {
                if let Some(count) = &mut self.retry_requests {
                    *count += retry.items.len();
                    return;
                }
                let ids = retry
                    .items
                    .into_iter()
                    .map(|item| message_id_of(&Some(item)).unwrap());
                let items = ids.map(|id| self.leased[&id].0.clone());
                self.waiting.extend(items.collect::<Vec<_>>());
                self.lease_waiting_items();
            }
            Asked::Keepalive(keep) if !self.ignores_sessions => {
                self.keepalives += 1;
                self.send_event(What::KeptAlive(KeptAlive {
                    session: keep.session,
                    sequence: keep.sequence,
                    delivery_nodes: self.delivery_nodes.max(1),
                }));
            }
            Asked::Keepalive(_) => {}
        }
    }
}

fn message_id_of(item: &Option<ItemRef>) -> Option<Ulid> {
    ulid(&item.as_ref()?.message)
}

impl fake_queue::FakeQueueBehaviour for FakeQueueHandler {
    async fn lease(
        &self,
        mut frames: Streaming<LeaseFrame>,
    ) -> Result<ResponseStream<LeaseEvents>, Status> {
        // Like the real queue, reject a lease stream whose first request is not a hello.
        let first = frames
            .message()
            .await?
            .ok_or_else(|| Status::invalid_argument("no hello"))?;
        let hello = first.requests.first();
        let Some(Asked::Hello(_)) = hello.and_then(|request| request.what.clone()) else {
            return Err(Status::invalid_argument(
                "a Lease stream begins with a hello",
            ));
        };
        let (to, events) = mpsc::unbounded_channel();
        {
            let mut state = self.0.lock();
            (state.stream, state.credit) = (Some(to), 0);
            state.handle_frame(first);
        }
        let state = self.0.clone();
        tokio::spawn(async move {
            while let Ok(Some(frame)) = frames.message().await {
                state.lock().handle_frame(frame);
            }
        });
        Ok(Box::pin(UnboundedReceiverStream::new(events)))
    }

    fn settle(&self, request: SettleRequest) -> Reaction<SettleAnswer> {
        let mut state = self.0.lock();
        if let Some(count) = &mut state.ignored_settles {
            *count += 1;
            return Reaction::Nothing;
        }
        if request.release {
            state.released.push(message_id_of(&request.item).unwrap())
        } else {
            state.settled.push(request)
        }
        Reaction::Answer(settle_answer(SettleOutcome::Applied))
    }

    fn reserve(
        &self,
        request: ReserveRecipientsRequest,
    ) -> Result<ReserveRecipientsResponse, Status> {
        let mut state = self.0.lock();
        let allowance = request.schedule.map(|schedule| {
            if state.is_warm_up_complete {
                0
            } else {
                schedule.allowances[0]
            }
        });
        let limit = allowance.unwrap_or(request.limit);
        let reserved = state.reserved.entry(request.account).or_default();
        let granted = request.wanted.min(limit - *reserved);
        *reserved += granted;
        let is_used_up = limit > 0 && *reserved == limit;
        let in_26_hours_ms = util::clock::unix_ms() + 26 * 60 * 60 * 1000;
        let warm_up = allowance.map(|allowance| WarmUpStatus {
            allowance,
            steps: 1,
            more_at_ms: if is_used_up { in_26_hours_ms } else { 0 },
            ..Default::default()
        });
        Ok(ReserveRecipientsResponse {
            granted,
            warm_up,
            more_at_ms: u64::MAX,
            ..Default::default()
        })
    }

    fn get_records(&self, request: GetRecordsRequest) -> Result<GetRecordsResponse, Status> {
        let mut state = self.0.lock();
        if state.refuses_records {
            return Err(Status::permission_denied("the test refuses records"));
        }
        let is_policy = |key: &&Bytes| key.starts_with(b"mta-sts/");
        state.record_reads += request.keys.iter().filter(is_policy).count();
        let records = request.keys.into_iter().filter_map(|key| {
            let (value, expires_ms) = state.records.get(&key)?.clone();
            Some(Record {
                key,
                value,
                revision: 1,
                expires_ms,
            })
        });
        Ok(GetRecordsResponse {
            records: records.collect(),
            ..Default::default()
        })
    }

    fn write_records(&self, request: WriteRecordsRequest) -> Result<WriteRecordsResponse, Status> {
        let mut state = self.0.lock();
        if state.refuses_records {
            return Err(Status::permission_denied("the test refuses records"));
        }
        for write in request.writes {
            state
                .records
                .insert(write.key, (write.value.unwrap(), write.expires_ms));
        }
        Ok(WriteRecordsResponse {
            outcome: WriteRecordsOutcome::Applied.into(),
            ..Default::default()
        })
    }

    fn fetch_body(&self, request: FetchRequest) -> Result<FetchResponse, Status> {
        let mut state = self.0.lock();
        state.fetches += 1;
        if state.failing_fetches > 0 {
            state.failing_fetches -= 1;
            return Ok(FetchResponse::default());
        }
        let body = ulid(&request.message).and_then(|id| state.bodies.get(&id));
        let body = body.ok_or_else(|| Status::not_found("no such body"))?;
        let (from, to) = (
            request.offset as usize,
            request.offset as usize + request.length as usize,
        );
        let data = body.slice(from.min(body.len())..to.min(body.len()));
        Ok(FetchResponse {
            data,
            ..Default::default()
        })
    }
}
