//! Handles Append and chunk requests: the checks before proposing, and the responses after `apply`.

use std::time::Instant;

use bytes::Bytes;
use message::Ulid;
use proto::v1::AppendOutcome;
use queue::{Append, Command, Effect, LogEntry, MessageFacts};
use replica::node::{Ack, Proposal};
use replica::wire::log::encode_with_offset;

use super::chunks::Chunk;
use super::grants::CreditReservation;
use super::planted::{Mutation as Bug, planted};
use super::waiter::Waiter;
use super::{Leader, LeaderContext, ShardRows};
use crate::{AppendKind, RequestId};

/// An unknown ULID further than this from wall time is rejected, in ms. Finished IDs are retained
/// for 30 minutes, so a late retry can never be mistaken for a new message.
pub const STALE_MS: u64 = 15 * 60 * 1000;

/// Maximum bytes of incomplete uploads per shard, enough for ten of the largest messages. Further
/// chunks get `UPLOAD_GONE`. Disk space goes to accepted mail first.
pub const UPLOAD_BYTES_MAX: u64 = 512 << 20;

/// An upload expires this long after its last chunk, in milliseconds: an edge sends one every two
/// minutes at least.
const UPLOAD_IDLE_MS: u64 = 10 * 60 * 1000;

/// Uploads looked at in one scan.
const UPLOADS_SCANNED: usize = 1_000;

impl Leader {
    /// Handles a message, chunk or abandon request. `full` means a majority of the group's disks is
    /// full.
    pub fn append(
        &mut self,
        what: AppendKind,
        request: RequestId,
        full: bool,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        if !self.ready {
            return cx.out.answer_append(request, AppendOutcome::Busy);
        }
        match what {
            AppendKind::Message { facts, body } => {
                if let Some(known) = self.duplicate_outcome(facts.message, facts.digest, cx.rows) {
                    return cx.out.answer_append(request, known);
                }
                // The edge learned of the new version before this shard activated it. The edge will
                // retry.
                if facts.min_version() > cx.rows.shard().version_in_force()
                    && !planted(Bug::AppendsEarly)
                {
                    return cx.out.answer_append(request, AppendOutcome::Busy);
                }
                if full {
                    return cx.out.answer_append(request, AppendOutcome::Full);
                }
                if facts.chunks == 0 && self.is_stale(facts.message, cx.now) {
                    return cx.out.answer_append(request, AppendOutcome::Stale);
                }
                self.append_message(*facts, body, request, cx);
            }
            AppendKind::Chunk { message, seq, data } => {
                let rows = &mut *cx.rows;
                let known_upload = rows.uploads().get(&message).is_some();
                if rows.finished().get(&message).is_some()
                    || rows.messages().get(&message).is_some()
                {
                    // The message exists, so this is a retry of a stored chunk.
                    return cx.out.answer_append(request, AppendOutcome::ChunkStored);
                }
                if full {
                    return cx.out.answer_append(request, AppendOutcome::Full);
                }
                if !known_upload && (seq > 0 || self.is_stale(message, cx.now)) {
                    let gone = if seq > 0 {
                        AppendOutcome::UploadGone
                    } else {
                        AppendOutcome::Stale
                    };
                    return cx.out.answer_append(request, gone);
                }
                if cx.rows.shard().upload_bytes + data.len() as u64 > UPLOAD_BYTES_MAX {
                    return cx.out.answer_append(request, AppendOutcome::UploadGone);
                }
                let chunk = Chunk {
                    message,
                    seq,
                    data,
                    request,
                };
                self.chunks.push(chunk);
                self.run_chunks(cx);
            }
            AppendKind::Abandon(message) => self.abandon(message, request, cx),
        }
    }

    /// Discards an upload whose client disconnected. Otherwise it would count against
    /// [`UPLOAD_BYTES_MAX`] for [`UPLOAD_IDLE_MS`], and a few aborting clients could block all
    /// large mail.
    fn abandon(
        &mut self,
        message: Ulid,
        request: RequestId,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        if cx.rows.uploads().get(&message).is_none() || self.in_flight.contains(&message) {
            return cx.out.answer_append(request, AppendOutcome::UploadGone);
        }
        // In every state machine version, an Append that does not match its chunks discards them.
        let facts = MessageFacts {
            message,
            tenant: "".into(),
            class: "".into(),
            priority: 0,
            return_path: "".into(),
            items: Vec::new(),
            size: 0,
            digest: message::Digest([0; 16]),
            head: None,
            header_size: 0,
            eight_bit: false,
            smtputf8: false,
            chunks: u32::MAX,
            origin: Default::default(),
            trace_context: "".into(),
            arrived: self.time(cx.now),
            dsn: None,
        };
        let append = Append {
            expires: facts.arrived,
            notice: None,
            grant_to: Vec::new(),
            facts,
        };
        let command = Command::Append(Box::new(append));
        let waiter = Waiter::Append(request, message, CreditReservation::default());
        self.propose(command, Bytes::new(), waiter, cx);
    }

    /// Returns the outcome for an ID that is already queued, finished or in flight.
    fn duplicate_outcome(
        &self,
        message: Ulid,
        digest: message::Digest,
        rows: &mut impl ShardRows,
    ) -> Option<AppendOutcome> {
        if self.in_flight.contains(&message) {
            return Some(AppendOutcome::Busy);
        }
        let before = match rows.messages().get(&message) {
            Some(row) => Some(row.digest),
            None => rows.finished().get(&message).map(|row| row.digest),
        }?;
        Some(if before == digest {
            AppendOutcome::AlreadyQueued
        } else {
            AppendOutcome::Conflict
        })
    }

    fn is_stale(&mut self, message: Ulid, now: Instant) -> bool {
        let now_ms = if planted(Bug::StaleByClusterTime) {
            self.time(now).0
        } else {
            self.wall_ms(now)
        };
        message.timestamp_ms().abs_diff(now_ms) > STALE_MS
    }

    fn append_message(
        &mut self,
        facts: MessageFacts,
        body: Bytes,
        request: RequestId,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        let message = facts.message;
        if facts.chunks > 0
            && cx
                .rows
                .uploads()
                .get(&message)
                .is_none_or(|u| u.chunks.len() != facts.chunks as usize)
        {
            return cx.out.answer_append(request, AppendOutcome::UploadGone);
        }
        self.flush_settles(cx);
        let time = self.time(cx.now);
        let mut reserved = CreditReservation::default();
        let fast = facts.chunks == 0;
        let grant_to = self.express_grants(&facts, cx.streams, time, &mut reserved);
        let append = Append {
            expires: self.policy.retry.expires(time),
            notice: self.policy.retry.notice(time),
            grant_to,
            facts,
        };
        self.in_flight.insert(message);
        if fast || planted(Bug::HeadForBody) {
            // For a chunked message, the data is only the head.
            cx.bodies.insert(message, body.clone());
        }
        let command = Command::Append(Box::new(append));
        if !fast {
            let waiter = Waiter::Append(request, message, reserved);
            return self.propose(command, body, waiter, cx);
        }
        // A single-entry Append can only end as Created or AlreadyQueued, both a 250. It is
        // therefore answered at commit, without waiting for this node's fsync or apply.
        let ticket = self.ticket();
        self.waiters
            .insert(ticket, Waiter::AnsweredAtCommit(message, reserved));
        let context = encode_with_offset(&LogEntry { time, command }, self.clock_offset().0);
        cx.out.proposals.push(Proposal {
            ticket,
            context,
            data: body,
            ack: Ack::Commit,
            urgent: false,
        });
        match planted(Bug::AnsweredEarly) {
            true => cx.out.answer_append(request, AppendOutcome::Created),
            false => cx.out.at_commit.push((ticket, request)),
        }
    }

    /// Proposes waiting chunks, up to the in-flight limit.
    pub(super) fn run_chunks<R>(&mut self, cx: &mut LeaderContext<'_, R>) {
        while let Some(chunk) = self.chunks.next() {
            let command = Command::BodyChunk {
                message: chunk.message,
                seq: chunk.seq,
                size: chunk.data.len() as u32,
            };
            self.propose(command, chunk.data, Waiter::Chunk(chunk.request), cx);
        }
    }

    /// Proposes the expiry of idle uploads.
    pub(super) fn expire_uploads(&mut self, cx: &mut LeaderContext<'_, impl ShardRows>) {
        if cx.rows.shard().upload_bytes == 0 {
            return;
        }
        let time = self.time(cx.now);
        let idle = |u: &queue::Upload| time.0.saturating_sub(u.last.0) > UPLOAD_IDLE_MS;
        let uploads = cx.rows.uploads().range(None, UPLOADS_SCANNED);
        let messages: Vec<Ulid> = uploads
            .into_iter()
            .filter(|(_, u)| idle(u))
            .map(|(id, _)| id)
            .collect();
        if !messages.is_empty() {
            let command = Command::ExpireUpload { messages };
            self.propose(command, Bytes::new(), Waiter::Internal, cx);
        }
    }
}

/// Returns the outcome of an applied Append for a chunked message.
pub(super) fn outcome(effects: &[Effect]) -> AppendOutcome {
    let of = |effect: &Effect| match effect {
        Effect::Created { .. } => Some(AppendOutcome::Created),
        Effect::AlreadyQueued { .. } => Some(AppendOutcome::AlreadyQueued),
        Effect::Conflict { .. } => Some(AppendOutcome::Conflict),
        Effect::UploadGone { .. } => Some(AppendOutcome::UploadGone),
        _ => None,
    };
    effects
        .iter()
        .find_map(of)
        .unwrap_or(AppendOutcome::Unknown)
}

/// Returns the outcome of an applied chunk.
pub(super) fn chunk_outcome(effects: &[Effect]) -> AppendOutcome {
    let stored = effects
        .iter()
        .any(|e| matches!(e, Effect::ChunkStored { .. }));
    if stored {
        AppendOutcome::ChunkStored
    } else {
        AppendOutcome::UploadGone
    }
}
