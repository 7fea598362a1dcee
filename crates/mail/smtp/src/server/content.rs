//! Receives message content, from the 354 to the reply after the final dot (RFC 5321 section
//! 4.1.1.4). BDAT chunks pass the same checks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use message::Reply;

use crate::dot::DotUnstuffer;
use crate::limits;
use crate::server::chunks::BdatState;
use crate::server::content_checks::{ContentLimits, ContentMeter};
use crate::server::{Answer, Config, Output, Question, ServerSessionState, Session};

/// State of the message content being received.
#[derive(Debug)]
pub(super) struct IncomingContent {
    pub(super) decoder: DotUnstuffer,
    /// Set if the content arrives with BDAT.
    pub(super) chunks: Option<BdatState>,
    pub(super) meter: ContentMeter,
    /// The rejection to send at the end of the message. Further content is discarded but still
    /// measured, so that the reason depends on the whole message and not on packet boundaries.
    pub(super) refused: Option<Reply>,
    discarded: u64,
    begun: Instant,
    last_input: Instant,
}

impl IncomingContent {
    pub(super) fn new(now: Instant, config: &Config) -> IncomingContent {
        IncomingContent {
            decoder: DotUnstuffer::default(),
            chunks: None,
            meter: ContentMeter::new(ContentLimits {
                message_bytes_max: config.message_bytes_max,
                header_bytes_max: config.header_bytes_max,
                received_max: config.received_max,
            }),
            refused: None,
            discarded: 0,
            begun: now,
            last_input: now,
        }
    }

    /// Records that input arrived.
    pub(super) fn record_input_time(&mut self, now: Instant) {
        self.last_input = now;
    }

    /// Records bytes that were discarded unparsed.
    pub(super) fn record_discarded_bytes(&mut self, count: usize) {
        self.meter.size += count as u64;
        self.discarded += count as u64;
    }

    /// Returns the reply that closes the session if too much of a rejected message has been
    /// discarded.
    pub(super) fn discard_limit_reply(&self, config: &Config) -> Option<Reply> {
        let excess = self
            .meter
            .chunk_bytes
            .saturating_sub(config.message_bytes_max);
        let refused = self.refused.as_ref();
        refused
            .filter(|_| self.discarded.max(excess) > limits::DISCARDED_BYTES_MAX)
            .cloned()
    }

    pub(super) fn deadline(&self, config: &Config) -> Instant {
        (self.last_input + config.timeout).min(self.min_rate_deadline(config))
    }

    /// Returns the reply that closes the session if the idle timeout or rate deadline has passed.
    pub(super) fn timeout_reply(&self, now: Instant, config: &Config) -> Option<Reply> {
        if now >= self.last_input + config.timeout {
            Some(Reply::timeout())
        } else if now >= self.min_rate_deadline(config) {
            Some(Reply::too_slow())
        } else {
            None
        }
    }

    /// Returns the time at which the content so far falls below the minimum rate.
    pub(super) fn min_rate_deadline(&self, config: &Config) -> Instant {
        let earned = self.meter.size / config.content_rate_min.max(1);
        self.begun + limits::CONTENT_RATE_GRACE_PERIOD + Duration::from_secs(earned)
    }

    /// Returns a rejection if the content so far exceeds a limit. A submitter's long lines are
    /// accepted, and encoded at delivery.
    fn limit_rejection(&self, config: &Config, submitted: bool) -> Option<Reply> {
        let has_long_line =
            !submitted && self.decoder.longest_line_bytes() > config.text_line_bytes_max;
        let rejection = self.meter.limit_rejection();
        rejection.or_else(|| has_long_line.then(Reply::text_line_too_long))
    }
}

impl Session {
    /// Consumes the available content.
    pub(super) fn consume_content_input(&mut self) -> bool {
        if matches!(&self.state, ServerSessionState::Content(content) if content.chunks.is_some()) {
            self.consume_chunk_input();
            return true;
        }
        let sent = std::mem::take(&mut self.input);
        let mut input = match &mut self.normalizer {
            Some(ends) => ends.normalize_chunk(sent.clone()),
            None => sent.clone(),
        };
        let Some(ended) = self.decode(&mut input) else {
            return true;
        };
        self.input = match &mut self.normalizer {
            Some(ends) if ended => ends.recover_unused_input(&sent, &input),
            _ => input,
        };
        self.handle_content_progress(ended);
        true
    }

    /// Checks content against the limits and passes it to the caller. Returns whether the final dot
    /// was reached, or `None` if the session has ended.
    pub(super) fn decode(&mut self, input: &mut Bytes) -> Option<bool> {
        let ServerSessionState::Content(content) = &mut self.state else {
            return None;
        };
        let IncomingContent {
            decoder,
            meter,
            refused,
            discarded,
            ..
        } = &mut **content;
        let pending = &mut self.pending;
        let before = pending.len();
        let ended = decoder.decode_chunk(input, |piece| {
            meter.measure(&piece);
            if refused.is_some() {
                *discarded += piece.len() as u64;
                return;
            }
            pending.push_back(Output::Body(piece));
        });
        let Ok(ended) = ended else {
            // Close the session after a bare CR or LF, because the input that follows cannot be
            // trusted to be commands.
            self.pending.truncate(before);
            self.refuse_and_close(Reply::bare_line_ending());
            return None;
        };
        let was_refused = content.refused.is_some();
        content.refused = content.limit_rejection(&self.config, self.normalizer.is_some());
        if content.refused.is_some() && !was_refused {
            self.pending.truncate(before);
            self.abort_transaction();
        }
        Some(ended)
    }

    fn handle_content_progress(&mut self, ended: bool) {
        let ServerSessionState::Content(content) = &mut self.state else {
            return;
        };
        let refused = content.refused.clone();
        match (refused, ended) {
            (Some(reply), true) => {
                self.state = ServerSessionState::Command;
                self.waiting_since = self.now;
                self.record_and_send_rejection(reply);
            }
            (None, true) => self.request_commit(),
            (_, false) => {
                if let Some(reply) = content.discard_limit_reply(&self.config) {
                    self.refuse_and_close(reply);
                }
            }
        }
    }

    pub(super) fn request_commit(&mut self) {
        let ServerSessionState::Content(content) =
            std::mem::replace(&mut self.state, ServerSessionState::Committing)
        else {
            return;
        };
        let Some(envelope) = self.envelope.clone() else {
            return;
        };
        self.flush();
        let commit = content.meter.into_commit_request(Arc::new(envelope));
        self.pending
            .push_back(Output::Ask(Question::CommitRequest(commit)));
    }

    /// Handles the caller's answer to a commit, which always ends the transaction. The state has
    /// been reset to `Command`.
    pub(super) fn handle_commit_result(&mut self, answer: Answer) {
        self.envelope = None;
        match answer {
            Answer::Committed(reply) => {
                self.counts.errors = 0;
                self.counts.idle_commands = 0;
                self.queue_reply(&reply);
            }
            Answer::Refuse(reply) => self.send_rejection(reply),
            // Only a confirmed commit gets a 250.
            _ => self.record_and_send_rejection(Reply::try_again()),
        }
    }
}
