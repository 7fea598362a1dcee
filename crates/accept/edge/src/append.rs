//! Streams a message to the queue. The edge replies 250 only after the append has committed.
//!
//! ```text
//! begin ──► push, push, … ──► finish
//!             │                 ├─ at most 1 MiB in total: one AppendMessage with the body
//!             │                 └─ otherwise: an AppendMessage with the number of chunks sent
//!             └─ chunk full, 2 min elapsed, or memory low: AppendChunk
//! ```
//!
//! The number of chunks per message is bounded, so only the first chunks may be as small as the
//! timer or memory pressure requires. See [`ChunkSizeTracker`].
//!
//! The check results and the trace header are prepended to the content, in that order. Since
//! version 4 of its state machine, the queue stores them separately, and they are sent at the final
//! dot. With older versions they start the first chunk.

use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use message::trace::{ReceivedField, ReceivedProtocol};
use message::{DsnNotifyFlags, Envelope, Reply, ReversePath, Ulid};
use policy::{QueuedRecipient, QueuedRecipients};
use proto::v1::{MessageFacts, SpaceClaim};
use rpc::client::{AppendResult, QueueClient, message_id_for_key};
use smtp::server::CommitRequest;
use tokio::runtime::Handle;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinHandle;
use util::clock::unix_ms;

pub(crate) use crate::append_core::AppendOutcome;
pub use crate::append_core::CHUNK_BYTES_MAX;
use crate::append_core::{
    MessagePlacement, OutgoingMessage, SPLIT_MESSAGES_MIN_VERSION, chunk_rejection,
    outcome_from_append_result,
};
use crate::append_request::{self, RequiredExtensions, StoredOptions};
use crate::buffer_budget::BufferedContent;
use crate::chunk_allocator::ChunkAllocator;
use crate::chunk_sizes::ChunkSizeTracker;
use crate::header_repair::HeaderRepair;
use crate::inspect::MessageInspection;
use crate::shard_runs::StickyShardSelector;
use crate::shares::{
    ALLOCATION_UNIT_BYTES, MemoryBudget, MemoryReservation, MemoryUse, Owner, SendWindows,
};
use crate::tls::NegotiatedTls;

/// Factor by which the flush delay is extended for a chunk below the minimum chunk size. The result
/// is eight minutes, less than the ten after which the queue considers an upload abandoned.
const SMALL_CHUNK_DELAY_FACTOR: u32 = 4;
/// A partial chunk of at least this many bytes is flushed early if others wait for memory.
const EARLY_FLUSH_BYTES_MIN: usize = 64 << 10;
/// How often within the flush delay such a chunk looks for waiters: every five seconds.
const EARLY_FLUSH_CHECKS: u32 = 24;

/// The shared state that an edge node needs to append messages to the queue.
#[derive(Clone)]
pub(crate) struct QueueAppender {
    pub queue: QueueClient,
    pub memory: MemoryBudget,
    pub windows: Arc<SendWindows>,
    /// Whose shares of `memory` and `windows` a message uses.
    pub owner: Owner,
    /// Name of this node.
    pub node: Arc<str>,
    pub flush_delay: Duration,
    /// How long each call to the queue is retried.
    pub queue_timeout: Duration,
    pub runs: StickyShardSelector,
    pub chunk_allocator: ChunkAllocator,
    /// The queue has set aside disk space for what is appended.
    pub is_reserved: bool,
}

/// The client that a message comes from.
#[derive(Clone, Debug)]
pub(crate) struct ClientInfo {
    pub address: IpAddr,
    pub helo: String,
    pub protocol: ReceivedProtocol,
    pub listener: Arc<str>,
    /// The negotiated TLS parameters, or `None` for plaintext.
    pub tls: Option<NegotiatedTls>,
    /// The host name with which this server greeted the client. Also used in the `ReceivedField`
    /// field.
    pub server_name: Arc<str>,
    /// Whether the client may relay or is a local user. If so, missing header fields are added to
    /// its messages and unwanted ones removed (RFC 6409).
    pub is_submitter: bool,
}

/// A message that is being received and streamed to the queue.
pub(crate) struct IncomingMessage {
    pub(crate) appender: QueueAppender,
    /// The envelope as the client gave it. The queued recipients are known only at the append.
    envelope: Arc<Envelope>,
    /// The envelope sender before it was rewritten. For submitted mail, this also names the tenant
    /// that may see that address.
    pub(crate) original_sender: Option<Box<(ReversePath, Option<Arc<str>>)>>,
    /// The submitter's tenant, if some recipients belong to another.
    pub(crate) submitter_tenant: Option<Arc<str>>,
    suppresses_dsns: bool,
    pub(crate) hold_reason: Option<Arc<str>>,
    /// The tenants' shares of the queue that the chunks count against.
    pub(crate) claims: Vec<SpaceClaim>,
    client: ClientInfo,
    pub(crate) arrived_ms: u64,
    /// The span that the queue and delivery nodes continue, if the message is traced.
    pub(crate) span_context: Option<otel::SpanContext>,
    /// Maximum size of the client's content in bytes.
    pub(crate) message_bytes_max: u64,
    /// The send options. They must be set before the message has an ID.
    pub(crate) options: Option<Box<StoredOptions>>,
    /// The digest of the HTTP request, stored with its idempotency key.
    pub(crate) request_digest: [u8; 32],
    pub(crate) header: HeaderRepair,
    /// The content inspection, or `None` if the content is not inspected.
    pub(crate) inspection: Option<Box<MessageInspection>>,
    /// Tracks what was sent to the queue, and builds the remaining requests.
    outgoing: OutgoingMessage,
    /// Buffered content not yet sent to the queue.
    buffer: BytesMut,
    reservation: MemoryReservation,
    /// Present while the message may allocate whole chunks ahead of its content.
    preallocation: Option<OwnedSemaphorePermit>,
    chunk_started: Instant,
    /// When the message last looked for others that wait for its memory.
    waiters_checked: Instant,
    chunk_sizes: ChunkSizeTracker,
    /// The chunk upload in progress. Only one runs at a time, because the queue stores chunks in
    /// sequence.
    in_flight: Option<JoinHandle<AppendResult>>,
    /// Whether the queue accepted the message. If so, its uploaded chunks must not be abandoned on
    /// drop.
    queued: bool,
    /// The SMTP reply and reason label, once the message has failed. Later content is discarded,
    /// because the reply can only be sent after the final dot.
    failed: Option<(Reply, &'static str)>,
}

impl Drop for IncomingMessage {
    /// Tells the queue to abandon the upload if the client left or the message was rejected. Sent
    /// once, after the last chunk; if it is lost, the upload times out instead.
    fn drop(&mut self) {
        let Some((placement, abandon)) = self.outgoing.abandon_request().filter(|_| !self.queued)
        else {
            return;
        };
        let (queue, runtime) = (self.appender.queue.clone(), Handle::try_current());
        let Ok(runtime) = runtime else { return };
        let in_flight = self.in_flight.take();
        runtime.spawn(async move {
            if let Some(task) = in_flight {
                let _ = task.await;
            }
            queue.append(placement.shard, abandon).await;
        });
    }
}

impl QueueAppender {
    /// Returns whether the queue supports split messages: recipients of several tenants, separately
    /// stored prepended fields, and DSN parameters.
    pub fn supports_split_messages(&self) -> bool {
        self.queue.current_topology().state_machine() >= SPLIT_MESSAGES_MIN_VERSION
    }

    /// Returns whether the queue stores failed recipients and marks archive copies.
    pub fn supports_full_accounting(&self) -> bool {
        self.queue.current_topology().state_machine() >= proto::version::FULL_ACCOUNTING
    }

    fn empty_reservation(&self, purpose: MemoryUse) -> MemoryReservation {
        self.memory.empty_reservation(&self.owner, purpose)
    }

    /// Returns an empty buffer for content that cannot be streamed.
    pub fn new_buffer(&self) -> BufferedContent {
        BufferedContent::new(self.empty_reservation(MemoryUse::Buffered))
    }

    /// Starts receiving the content for `envelope`, of at most `bytes_max` bytes.
    pub fn begin_message(
        self,
        envelope: Arc<Envelope>,
        client: ClientInfo,
        bytes_max: u64,
    ) -> IncomingMessage {
        let arrived_ms = unix_ms();
        let tls = client.tls.as_ref();
        let tls = tls.map(|tls| format!("{} {}", tls.version, tls.cipher));
        let trace = ReceivedField {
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
        let (outgoing, leading) = OutgoingMessage::new(trace, self.supports_split_messages());
        let header = if client.is_submitter {
            HeaderRepair::for_submitted_message(&envelope, &client.server_name, arrived_ms)
        } else {
            HeaderRepair::Passthrough
        };
        let mut buffer = BytesMut::with_capacity(ALLOCATION_UNIT_BYTES);
        buffer.extend_from_slice(&leading);
        let stored_bytes_max = bytes_max.saturating_add(outgoing.trace_bytes() as u64);
        let now = Instant::now();
        IncomingMessage {
            envelope,
            original_sender: None,
            submitter_tenant: None,
            suppresses_dsns: false,
            hold_reason: None,
            claims: Vec::new(),
            client,
            arrived_ms,
            span_context: None,
            message_bytes_max: bytes_max,
            options: None,
            request_digest: [0; 32],
            header,
            inspection: None,
            outgoing,
            buffer,
            reservation: self.empty_reservation(MemoryUse::Streamed),
            preallocation: None,
            chunk_started: now,
            waiters_checked: now,
            chunk_sizes: ChunkSizeTracker::new(stored_bytes_max),
            in_flight: None,
            queued: false,
            failed: None,
            appender: self,
        }
    }
}

impl IncomingMessage {
    /// Buffers content. Applies backpressure by waiting while the node's memory is exhausted or a
    /// chunk is in flight.
    pub(crate) async fn buffer_content(&mut self, mut content: &[u8]) {
        while !content.is_empty() && self.failed.is_none() {
            if self.buffer.len() >= CHUNK_BYTES_MAX {
                self.send_chunk().await;
                continue;
            }
            let mut part = content.len().min(CHUNK_BYTES_MAX - self.buffer.len());
            let least = self.chunk_sizes.min_next_chunk_bytes();
            // Never wait for memory while holding a reservation, to avoid a deadlock.
            if self.buffer.is_empty() {
                if !self.reservation.grow(part.max(least)).await {
                    return self.mark_failed(Reply::no_memory(), "memory");
                }
            } else if !self.reservation.try_grow(self.buffer.len() + part) {
                if self.buffer.len() < least {
                    // Fill the chunk only up to the minimum size, which was reserved when the chunk
                    // began.
                    part = part.min(least - self.buffer.len());
                } else if self.buffer.len() > self.outgoing.prepended_content_bytes()
                    || self.outgoing.has_sent_chunks()
                {
                    self.send_chunk().await;
                    continue;
                } else if !self.reservation.grow(self.buffer.len() + part).await {
                    return self.mark_failed(Reply::no_memory(), "memory");
                }
            }
            let allocator = &self.appender.chunk_allocator;
            allocator.reserve(&mut self.buffer, part, &mut self.preallocation);
            self.buffer.extend_from_slice(&content[..part]);
            content = &content[part..];
        }
    }

    /// Returns whether, when this message began, the queue supported split messages: recipients of
    /// several tenants, separately stored prepended header fields, and DSN parameters.
    pub fn supports_split_messages(&self) -> bool {
        self.outgoing.sends_header_separately()
    }

    /// Inserts header fields above the `ReceivedField` field. See
    /// [`OutgoingMessage::prepend_header_fields`].
    pub fn prepend_header_fields(&mut self, fields: &[u8]) {
        self.outgoing
            .prepend_header_fields(fields, &mut self.buffer);
    }

    /// Leaves the client out of the relay's Received field. See [`OutgoingMessage::hide_client`].
    pub fn hide_client(&mut self) -> bool {
        self.outgoing.hide_client(&mut self.buffer)
    }

    /// Leaves the recipient out of the relay's Received field.
    pub fn hide_recipient(&mut self) {
        self.outgoing.hide_recipient();
    }

    /// Disables DSNs from this relay and from DSN-aware next hops, because the sender is probably
    /// forged (RFC 3461 section 4.1). The return path stays visible to the recipient.
    pub fn suppress_dsns(&mut self) {
        self.suppresses_dsns = self.supports_split_messages();
    }

    /// Returns whether the message has already failed and will be rejected.
    pub fn has_failed(&self) -> bool {
        self.failed.is_some()
    }

    /// Returns the reply and reason label if the message has failed. It must then be dropped.
    pub fn take_failure(&mut self) -> Option<(Reply, &'static str)> {
        self.failed.take()
    }

    /// Returns the envelope as the client gave it.
    pub fn envelope(&self) -> &Envelope {
        &self.envelope
    }

    /// Sets the sender that is queued. Returns the previous one if it differs.
    pub fn replace_sender(&mut self, sender: &ReversePath) -> Option<ReversePath> {
        (self.envelope.return_path != *sender).then(|| {
            let envelope = Arc::make_mut(&mut self.envelope);
            std::mem::replace(&mut envelope.return_path, sender.clone())
        })
    }

    /// Marks the message to be queued on hold for all recipients. Requires
    /// [`IncomingMessage::supports_split_messages`].
    pub fn mark_for_hold(&mut self, reason: &str) {
        self.hold_reason = Some(reason.into());
    }

    /// Returns when to flush a partial chunk to the queue, or to recheck content that is held in
    /// memory.
    pub fn flush_deadline(&self) -> Option<Instant> {
        if let Some(held) = self.buffered_content() {
            return Some(held.last_stall_check() + self.appender.flush_delay);
        }
        let is_waiting = self.failed.is_none() && !self.buffer.is_empty();
        let least = self.chunk_sizes.min_next_chunk_bytes();
        let mut due = self.chunk_deadline();
        if self.buffer.len() >= least.max(EARLY_FLUSH_BYTES_MIN) {
            let checked = self.waiters_checked.max(self.chunk_started);
            due = due.min(checked + self.appender.flush_delay / EARLY_FLUSH_CHECKS);
        }
        is_waiting.then_some(due)
    }

    /// Returns when to flush a partial chunk even if nobody needs its memory.
    fn chunk_deadline(&self) -> Instant {
        if self.buffer.len() < self.chunk_sizes.min_next_chunk_bytes() {
            self.chunk_started + self.appender.flush_delay * SMALL_CHUNK_DELAY_FACTOR
        } else {
            self.chunk_started + self.appender.flush_delay
        }
    }

    /// Flushes the buffered content if its deadline has passed.
    pub async fn flush_if_due(&mut self, now: Instant) {
        if self.flush_deadline().is_none_or(|due| due > now) {
            return;
        }
        if self.buffered_content().is_some() {
            self.defer_if_stalled(now)
        } else if self.chunk_deadline() <= now || self.reservation.is_contended() {
            self.send_chunk().await
        } else {
            self.waiters_checked = now;
        }
    }

    /// Appends the message for `recipients` after the final dot, and returns the outcome.
    pub async fn finish_append(
        mut self,
        commit: &CommitRequest,
        recipients: &mut QueuedRecipients,
        priority: i8,
    ) -> AppendOutcome {
        if !self.outgoing.fits_single_request(self.buffer.len()) {
            if !self.buffer.is_empty() {
                self.send_chunk().await;
            }
            self.await_in_flight_chunk().await;
        }
        if let Some((reply, reason)) = self.failed.take() {
            return AppendOutcome::Refused(self.id_if_chunks_sent(), reply, reason);
        }
        if let Some(securing) = self.secure_request_key()
            && let Err(outcome) = securing.await
        {
            return outcome;
        }
        let Some(placement) = self.assign_id_and_shard(true).await else {
            return AppendOutcome::Refused(None, Reply::queue_unreachable(), "unreachable");
        };
        if !self.appender.supports_full_accounting() {
            recipients.unmark_archive_copies();
        }
        for recipient in recipients.iter_mut() {
            if self.suppresses_dsns {
                recipient.dsn.notify = Some(DsnNotifyFlags::default());
            }
            if self.hold_reason.is_some() {
                recipient.admission.hold = self.hold_reason.clone();
            }
        }
        let facts = self.build_message_facts(placement.id, commit, recipients, priority);
        let content = std::mem::take(&mut self.buffer).freeze();
        let (bytes, count) = (content.len(), recipients.len());
        let append = self.with_space_claims(self.outgoing.final_request(facts, content));
        let (queue, timeout) = (&self.appender.queue, self.appender.queue_timeout);
        let append = pin!(queue.append_within(placement.shard, append, timeout));
        let (windows, owner) = (&self.appender.windows, &self.appender.owner);
        let result = windows.append(owner, bytes, count, append).await;
        let outcome = outcome_from_append_result(placement.id, result);
        self.queued = matches!(outcome, AppendOutcome::Queued(_));
        outcome
    }

    /// Returns the message ID, if one has been assigned.
    pub fn id(&self) -> Option<Ulid> {
        self.outgoing.placement().map(|placement| placement.id)
    }

    /// Returns the message ID if chunks have been sent to the queue.
    fn id_if_chunks_sent(&self) -> Option<Ulid> {
        let placement = self.outgoing.placement();
        placement
            .filter(|_| self.outgoing.has_sent_chunks())
            .map(|placement| placement.id)
    }

    /// Sends the buffered content as the next chunk, once the previous chunk is stored.
    async fn send_chunk(&mut self) {
        self.await_in_flight_chunk().await;
        self.chunk_started = Instant::now();
        if self.failed.is_some() || self.buffer.is_empty() {
            return;
        }
        let Some(placement) = self.assign_id().await else {
            return self.mark_failed(Reply::queue_unreachable(), "unreachable");
        };
        let data = std::mem::take(&mut self.buffer).freeze();
        if data.len() < CHUNK_BYTES_MAX {
            // The client is slow, memory is low, or the content has ended.
            self.preallocation = None;
        }
        let bytes = data.len();
        self.chunk_sizes.record_chunk(bytes);
        let chunk = self.outgoing.chunk_request(placement, data);
        let chunk = self.with_space_claims(chunk);
        let appender = self.appender.clone();
        let next_share = appender.empty_reservation(MemoryUse::Streamed);
        let share = std::mem::replace(&mut self.reservation, next_share);
        self.in_flight = Some(tokio::spawn(async move {
            let (queue, owner) = (&appender.queue, &appender.owner);
            let append = pin!(queue.append_within(placement.shard, chunk, appender.queue_timeout));
            let result = appender.windows.append(owner, bytes, 0, append).await;
            drop(share);
            result
        }));
    }

    /// Waits for the in-flight chunk, and fails the message if the queue rejected it.
    async fn await_in_flight_chunk(&mut self) {
        let Some(task) = self.in_flight.take() else {
            return;
        };
        let refused = match task.await {
            Ok(result) => chunk_rejection(result),
            Err(error) => {
                tracing::error!(%error, "internal error: failed to send part of a message to the \
                 queue; the client gets a temporary failure and must retry");
                Some((Reply::try_again(), "error"))
            }
        };
        if let Some((reply, reason)) = refused {
            self.mark_failed(reply, reason);
        }
    }

    /// Marks the message as failed with `reply`, and frees its buffers.
    pub(crate) fn mark_failed(&mut self, reply: Reply, reason: &'static str) {
        self.failed = Some((reply, reason));
        self.inspection = None;
        if self.is_collecting_header() {
            self.header = HeaderRepair::Passthrough;
        }
        self.buffer = BytesMut::new();
        self.preallocation = None;
        self.reservation.release();
    }

    /// Assigns the message ID on first use. The ID determines the queue shard, so the number of
    /// shards must be known. Returns `None` if no queue node reported that number in time.
    pub async fn assign_id(&mut self) -> Option<MessagePlacement> {
        self.assign_id_and_shard(false).await
    }

    /// Assigns the message ID, and with it the queue shard. If `joins_run` is set, the message goes
    /// to the same shard as other recent messages. That is set only for messages sent in a single
    /// request, because chunked uploads would compete for that shard's upload limit. An idempotency
    /// key overrides both: only its own shard remembers it.
    async fn assign_id_and_shard(&mut self, joins_run: bool) -> Option<MessagePlacement> {
        if let Some(placement) = self.outgoing.placement() {
            return Some(placement);
        }
        let queue = &self.appender.queue;
        let mut view = queue.current_topology();
        if view.shard_count() == 0 {
            view = queue
                .wait_for_topology(self.appender.queue_timeout)
                .await
                .ok()?;
        }
        let mut random = rand::random();
        let key = self.options.as_ref().and_then(|it| it.key.as_ref());
        if joins_run && key.is_none() {
            random = self
                .appender
                .runs
                .set_shard_byte(random, view.shard_count(), Instant::now());
        }
        let id = queue.new_message_id(unix_ms(), random);
        let id = key.map_or(id, |key| message_id_for_key(id, &key.hash));
        let shard = view.shard_of_message(id);
        let placement = MessagePlacement { id, shard };
        self.outgoing.assign_id(placement, &mut self.buffer);
        Some(placement)
    }

    fn build_message_facts(
        &self,
        id: Ulid,
        commit: &CommitRequest,
        recipients: &[QueuedRecipient],
        priority: i8,
    ) -> MessageFacts {
        let header = &commit.header;
        let needs = RequiredExtensions::from_commit(commit, self.outgoing.trace_is_ascii());
        let envelope = &self.envelope;
        let mut facts =
            append_request::build_message_metadata(id, envelope, needs, recipients, rand::random());
        if let Some((sender, tenant)) = self.original_sender.as_deref() {
            facts.original_sender = sender.mailbox().map_or_else(|| "<>".into(), String::from);
            let tenant = tenant.as_deref().filter(|tenant| **tenant != *facts.tenant);
            facts.submitter_tenant = tenant.unwrap_or_default().into();
        }
        if let Some(tenant) = &self.submitter_tenant {
            facts.submitter_tenant = tenant.as_ref().into();
        }
        facts.header_size = (self.outgoing.trace_bytes() + header.size) as u32;
        facts.arrived_ms = self.arrived_ms;
        if let Some(context) = self.span_context {
            facts.trace_context = context.to_string();
        }
        facts.priority = priority.into();
        if let Some(options) = &self.options {
            options.add_to(&mut facts, header, self.request_digest);
        }
        let origin = facts.origin.take().unwrap_or_default();
        let node = &self.appender.node;
        facts.origin = Some(append_request::origin_with_client_details(
            origin,
            &self.client,
            header,
            node,
        ));
        facts
    }
}
