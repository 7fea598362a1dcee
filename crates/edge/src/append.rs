//! Streams a message to the queue; 250 only after the outcome.
//!
//! ```text
//! begin ── push, push … ── finish
//!            │               ├─ the whole is at most 1 MiB: one AppendMessage with the body in it
//!            └─ a full chunk,│
//!               2 min, or     └─ else: AppendMessage that names how many chunks went before it
//!               memory short: AppendChunk
//! ```
//!
//! A message has a bounded number of chunks, so they may be as small as time and memory want only at first: see [`ChunkSizes`].
//!
//! The trace header, and above it the results of checks, are put before the content. They go with the final dot, apart from the content,
//! where the queue keeps heads apart (since version 4 of its state machine); before, they lead the first chunk.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::BytesMut;
use mail::trace::{Protocol, Received};
use mail::{Envelope, Notify, Reply, Ulid};
use policy::Admission;
use proto::client::{APPEND_DEADLINE, AppendResult, QueueClient};
use proto::v1::MessageFacts;
use smtp::server::Commit;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

pub use crate::append_core::CHUNK_BYTES_MAX;
pub(crate) use crate::append_core::Outcome;
use crate::append_core::{
    Outgoing, Placement, SPLIT_MESSAGES_MIN_VERSION, chunk_rejection, outcome,
};
use crate::append_request::{self, RequiredExtensions};
use crate::chunk_sizes::ChunkSizes;
use crate::held::BufferBudget;
use crate::inspect::Inspection;
use crate::memory::{MemoryBudget, MemoryReservation};
use crate::shard_runs::ShardRuns;
use crate::submitted::Header;
use crate::tls::NegotiatedTls;

/// A chunk that is too small to be sent for its age waits so many times longer: eight minutes, before the queue takes the
/// upload for abandoned after ten.
const SMALL_CHUNK_DELAY_FACTOR: u32 = 4;

/// What a node needs to append.
#[derive(Clone)]
pub(crate) struct Appender {
    pub queue: QueueClient,
    pub memory: MemoryBudget,
    pub holdable: BufferBudget,
    /// Name of this node.
    pub node: Arc<str>,
    pub chunk_after: Duration,
    pub runs: ShardRuns,
}

/// Who brings a message.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    pub address: IpAddr,
    pub helo: String,
    pub protocol: Protocol,
    pub listener: Arc<str>,
    /// `None`: it came in clear.
    pub tls: Option<NegotiatedTls>,
    /// What we called ourselves to it: that stands in the trace header too.
    pub server_name: Arc<str>,
    /// It may relay: its mail is put in order.
    pub is_submitter: bool,
}

/// A message on its way in.
pub(crate) struct IncomingMessage {
    pub(crate) appender: Appender,
    envelope: Arc<Envelope>,
    /// Of each recipient.
    admissions: Vec<Admission>,
    client: Client,
    arrived_ms: u64,
    pub(crate) header: Header,
    /// `None`: nothing looks at its content.
    pub(crate) inspection: Option<Box<Inspection>>,
    /// What was sent, and how the rest goes.
    outgoing: Outgoing,
    /// What was not sent yet; with chunks sent, only what came after them.
    buffer: BytesMut,
    reservation: MemoryReservation,
    since: Instant,
    chunk_sizes: ChunkSizes,
    /// One chunk at a time: the queue keeps them in the order of their numbers.
    in_flight: Option<JoinHandle<AppendResult>>,
    /// The queue has the message, and no chunks that could be abandoned.
    queued: bool,
    /// The outcome is decided already; what still comes is thrown away, because the client hears us only at the dot.
    failed: Option<(Reply, &'static str)>,
}

impl Drop for IncomingMessage {
    /// The client left, or its message is refused. What the queue is told is sent once and behind the last chunk; if it does not arrive,
    /// time does the same.
    fn drop(&mut self) {
        let Some((place, abandon)) = self.outgoing.abandon().filter(|_| !self.queued) else {
            return;
        };
        let (queue, runtime) = (self.appender.queue.clone(), Handle::try_current());
        let Ok(runtime) = runtime else { return };
        let in_flight = self.in_flight.take();
        runtime.spawn(async move {
            if let Some(task) = in_flight {
                let _ = task.await;
            }
            queue.append(place.shard, abandon).await;
        });
    }
}

impl Appender {
    /// Whether the queue keeps the parts of a message apart: recipients of several tenants, the head of its body, what its sender wants
    /// to be told.
    pub fn supports_split_messages(&self) -> bool {
        self.queue.view().state_machine() >= SPLIT_MESSAGES_MIN_VERSION
    }

    /// The content of `envelope` is next, of at most `bytes_max`.
    pub fn begin(
        &self,
        envelope: Arc<Envelope>,
        admissions: Vec<Admission>,
        client: Client,
        bytes_max: u64,
    ) -> IncomingMessage {
        let arrived_ms = unix_millis();
        let tls = client.tls.as_ref();
        let tls = tls.map(|tls| format!("{} {}", tls.version, tls.cipher));
        let trace = Received {
            helo: &client.helo,
            client: client.address,
            client_name: None,
            by: &client.server_name,
            protocol: client.protocol,
            tls: tls.as_deref(),
            id: "",
            recipients: &envelope.recipients,
            unix_millis: arrived_ms,
        };
        let (outgoing, leading) = Outgoing::new(trace, self.supports_split_messages());
        let header = match client.is_submitter {
            true => Header::submitted(&envelope, &client.server_name, arrived_ms),
            false => Header::Passthrough,
        };
        let mut buffer = BytesMut::with_capacity(crate::memory::ALLOCATION_UNIT);
        buffer.extend_from_slice(&leading);
        let bytes_max = bytes_max.saturating_add(outgoing.trace_bytes() as u64);
        IncomingMessage {
            appender: self.clone(),
            envelope,
            admissions,
            client,
            arrived_ms,
            header,
            inspection: None,
            outgoing,
            buffer,
            reservation: self.memory.share(),
            since: Instant::now(),
            chunk_sizes: ChunkSizes::new(bytes_max),
            in_flight: None,
            queued: false,
            failed: None,
        }
    }
}

impl IncomingMessage {
    /// Takes content. Waits while the node's memory is in use or a chunk is on its way: that is the back-pressure.
    pub(crate) async fn buffer_content(&mut self, mut content: &[u8]) {
        while !content.is_empty() && self.failed.is_none() {
            if self.buffer.len() >= CHUNK_BYTES_MAX {
                self.send_chunk().await;
                continue;
            }
            let mut part = content.len().min(CHUNK_BYTES_MAX - self.buffer.len());
            let least = self.chunk_sizes.min_size();
            // Whoever waits for memory must hold none, or all wait for each other.
            if self.buffer.is_empty() {
                let wanted = part.max(least);
                if !self.reservation.try_grow(wanted) {
                    self.reservation.grow(wanted).await;
                }
            } else if !self.reservation.try_grow(self.buffer.len() + part) {
                if self.buffer.len() < least {
                    // So much was taken before the chunk began.
                    part = part.min(least - self.buffer.len());
                } else if self.buffer.len() > self.outgoing.prefix_len()
                    || self.outgoing.is_upload()
                {
                    self.send_chunk().await;
                    continue;
                } else {
                    self.reservation.grow(self.buffer.len() + part).await;
                }
            }
            self.buffer.extend_from_slice(&content[..part]);
            content = &content[part..];
        }
    }

    /// Whether the queue kept the parts of a message apart when this one began.
    pub fn supports_split_messages(&self) -> bool {
        self.outgoing.has_head()
    }

    /// Puts fields above the trace header: see [`Outgoing::prepend`].
    pub fn prepend(&mut self, fields: &[u8]) {
        self.outgoing.prepend(fields, &mut self.buffer);
    }

    /// Its sender is probably forged, so neither we nor a next hop that knows DSN report to it (RFC 3461 section 4.1). The return path stays
    /// for the recipient to see.
    pub fn suppress_dsns(&mut self) {
        if !self.supports_split_messages() {
            return;
        }
        let envelope = Arc::make_mut(&mut self.envelope);
        for number in 0..envelope.recipients.len() {
            envelope.recipient_dsn.entry(number).or_default().notify = Some(Notify::default());
        }
    }

    /// It will be refused, whatever else is decided.
    pub fn has_failed(&self) -> bool {
        self.failed.is_some()
    }

    /// Its envelope, as the queue gets it.
    pub fn envelope(&self) -> &Envelope {
        &self.envelope
    }

    /// Replaces the admissions, one for each recipient.
    pub fn set_admissions(&mut self, admissions: Vec<Admission>) {
        self.admissions = admissions;
    }

    /// All its items begin held. Needs [`IncomingMessage::supports_split_messages`].
    pub fn hold(&mut self, reason: &str) {
        let reason: Arc<str> = reason.into();
        for admission in &mut self.admissions {
            admission.hold = Some(reason.clone());
        }
    }

    /// When what was gathered goes to the queue although it is no full chunk, or what is held is looked at.
    pub fn flush_deadline(&self) -> Option<Instant> {
        if let Some(held) = self.held() {
            return Some(held.last_check() + self.appender.chunk_after);
        }
        let waiting = self.failed.is_none() && !self.buffer.is_empty();
        let delay = match self.buffer.len() < self.chunk_sizes.min_size() {
            true => self.appender.chunk_after * SMALL_CHUNK_DELAY_FACTOR,
            false => self.appender.chunk_after,
        };
        waiting.then(|| self.since + delay)
    }

    /// Sends what was gathered, if it is due.
    pub async fn flush_if_due(&mut self, now: Instant) {
        if self.flush_deadline().is_none_or(|due| due > now) {
            return;
        }
        match self.held().is_some() {
            true => self.defer_if_stalled(now),
            false => self.send_chunk().await,
        }
    }

    /// The final dot: appends with this priority, and says what became of it.
    pub async fn finish(mut self, commit: &Commit, priority: i8) -> Outcome {
        if !self.outgoing.fits_single_request(self.buffer.len()) {
            if !self.buffer.is_empty() {
                self.send_chunk().await;
            }
            self.await_in_flight_chunk().await;
        }
        if let Some((reply, reason)) = self.failed.take() {
            return Outcome::Refused(self.upload_id(), reply, reason);
        }
        let Some(place) = self.assign_id_and_shard(true).await else {
            return Outcome::Refused(None, Reply::queue_unreachable(), "unreachable");
        };
        let facts = self.facts(place.id, commit, priority);
        let content = std::mem::take(&mut self.buffer).freeze();
        let append = self.outgoing.finish(facts, content);
        let result = self.appender.queue.append(place.shard, append).await;
        let outcome = outcome(place.id, result);
        self.queued = matches!(outcome, Outcome::Queued(_));
        outcome
    }

    /// Its id, if that was drawn.
    pub fn id(&self) -> Option<Ulid> {
        self.outgoing.placement().map(|place| place.id)
    }

    /// The id of a message of which the queue has heard.
    fn upload_id(&self) -> Option<Ulid> {
        let place = self.outgoing.placement();
        place
            .filter(|_| self.outgoing.is_upload())
            .map(|place| place.id)
    }

    /// Hands what was gathered to the queue as the next chunk, after the one before it was stored.
    async fn send_chunk(&mut self) {
        self.await_in_flight_chunk().await;
        self.since = Instant::now();
        if self.failed.is_some() || self.buffer.is_empty() {
            return;
        }
        let Some(place) = self.assign_id().await else {
            return self.fail(Reply::queue_unreachable(), "unreachable");
        };
        let data = std::mem::take(&mut self.buffer).freeze();
        self.chunk_sizes.cut(data.len());
        let chunk = self.outgoing.chunk(place, data);
        let queue = self.appender.queue.clone();
        let share = std::mem::replace(&mut self.reservation, self.appender.memory.share());
        self.in_flight = Some(tokio::spawn(async move {
            let result = queue.append(place.shard, chunk).await;
            drop(share);
            result
        }));
    }

    /// Waits for the chunk on its way.
    async fn await_in_flight_chunk(&mut self) {
        let Some(task) = self.in_flight.take() else {
            return;
        };
        let refused = match task.await {
            Ok(result) => chunk_rejection(result),
            Err(error) => {
                tracing::error!(%error, "the task that sends a chunk ended; the message is refused");
                Some((Reply::try_again(), "error"))
            }
        };
        if let Some((reply, reason)) = refused {
            self.fail(reply, reason);
        }
    }

    /// Nothing of this message is needed any more but the reply.
    pub(crate) fn fail(&mut self, reply: Reply, reason: &'static str) {
        self.failed = Some((reply, reason));
        self.inspection = None;
        if matches!(self.header, Header::Collecting(..)) {
            self.header = Header::Passthrough;
        }
        self.buffer = BytesMut::new();
        self.reservation = self.appender.memory.share();
    }

    /// Draws the message's id, once. It fixes the shard for good, so it needs the count of shards; `None`: no queue node told it in
    /// time.
    pub async fn assign_id(&mut self) -> Option<Placement> {
        self.assign_id_and_shard(false).await
    }

    /// Only a message that is appended at once joins a run: uploads in one shard would share its limit for them.
    async fn assign_id_and_shard(&mut self, joins_run: bool) -> Option<Placement> {
        if let Some(place) = self.outgoing.placement() {
            return Some(place);
        }
        let queue = &self.appender.queue;
        let mut view = queue.view();
        if view.shards() == 0 {
            view = queue.ready(APPEND_DEADLINE).await.ok()?;
        }
        let mut random = rand::random();
        if joins_run {
            random = self
                .appender
                .runs
                .join(random, view.shards(), Instant::now());
        }
        let id = queue.new_message_id(unix_millis(), random);
        let shard = view.shard_of(id);
        let place = Placement { id, shard };
        self.outgoing.assign_id(place, &mut self.buffer);
        Some(place)
    }

    fn facts(&self, id: Ulid, commit: &Commit, priority: i8) -> MessageFacts {
        let header = &commit.header;
        let needs = RequiredExtensions::from_commit(commit, self.outgoing.trace_is_ascii());
        let (envelope, admissions) = (&self.envelope, &self.admissions);
        let mut facts = append_request::message(id, envelope, needs, admissions, rand::random());
        facts.header_size = (self.outgoing.trace_bytes() + header.size) as u32;
        facts.arrived_ms = self.arrived_ms;
        facts.priority = priority.into();
        let origin = facts.origin.take().unwrap_or_default();
        let node = &self.appender.node;
        facts.origin = Some(append_request::origin(origin, &self.client, header, node));
        facts
    }
}

pub(crate) fn unix_millis() -> u64 {
    SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .map_or(0, |since| since.as_millis() as u64)
}
