//! BDAT (RFC 3030 section 2): content in length-prefixed chunks.
//!
//! **Invariant:** the bytes that a BDAT announces are never parsed as commands. A rejected chunk is
//! read and discarded before its reply, and an unparsable size ends the session.
//!
//! **Invariant:** a rejection ends the transaction, so no message is committed with a missing
//! chunk.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use message::Reply;

use crate::dot::DotUnstuffer;
use crate::extension::CHUNKING_KEYWORD;
use crate::line_ends::LineEndingNormalizer;
use crate::server::content::IncomingContent;
use crate::server::{Answer, PendingCommand, Question, ServerSessionState, Session, StartTls};

/// The arguments of a BDAT command.
#[derive(Clone, Copy, Debug)]
pub(super) struct BdatArguments {
    /// Size in bytes, as sent.
    size: u64,
    last: bool,
}

/// BDAT state of the message being received.
#[derive(Debug)]
pub(super) struct BdatState {
    current: BdatArguments,
    /// Bytes of the current chunk not yet received.
    remaining_bytes: u64,
    /// Normalizes line endings. With BDAT this is safe for every client, because no line ending can
    /// end a length-prefixed chunk.
    normalizer: LineEndingNormalizer,
    /// Set if the message was rejected before the current chunk, which is then discarded.
    dropped: Option<RejectionSource>,
}

/// The origin of the rejection for a discarded chunk.
#[derive(Clone, Copy, Debug)]
enum RejectionSource {
    /// The session itself rejected the chunk.
    Session,
    /// The rejection needs no logging, because the caller decided it or already knows its cause.
    Known,
    /// An earlier chunk was rejected. This one was already in flight, so it is not another error.
    /// It gets the same reply, so that a client that reads only the last reply does not mistake a
    /// 4xx for a 5xx.
    Repeated,
}

/// Returns whether `line` starts with the BDAT verb, regardless of its arguments.
pub(super) fn is_bdat(line: &[u8]) -> bool {
    line.split_at_checked(4).is_some_and(|(verb, rest)| {
        verb.eq_ignore_ascii_case(b"BDAT") && rest.first().is_none_or(u8::is_ascii_whitespace)
    })
}

impl BdatArguments {
    /// Parses a BDAT command line: `"BDAT" SP chunk-size [ SP "LAST" ]`.
    fn parse(line: &[u8]) -> Option<BdatArguments> {
        let mut words = str::from_utf8(line).ok()?.split_ascii_whitespace().skip(1);
        let digits = words.next()?;
        let is_number = digits.bytes().all(|byte| byte.is_ascii_digit());
        let size = digits.parse().ok().filter(|_| is_number)?;
        let last = match words.next() {
            None => false,
            Some(word) if word.eq_ignore_ascii_case("LAST") => true,
            Some(_) => return None,
        };
        words
            .next()
            .is_none()
            .then_some(BdatArguments { size, last })
    }
}

impl Session {
    /// Returns whether a message that has not been rejected awaits its next chunk.
    pub(super) fn awaits_chunk(&self) -> bool {
        let content = self.between_chunks.as_ref();
        content.is_some_and(|content| content.refused.is_none())
    }

    /// Returns the minimum-rate deadline of a message between chunks. Other commands do not extend
    /// it.
    pub(super) fn next_chunk_due(&self) -> Option<Instant> {
        let content = self.between_chunks.as_ref()?;
        Some(content.min_rate_deadline(&self.config))
    }

    pub(super) fn handle_bdat_command(&mut self, line: &[u8]) {
        let Some(chunk) = BdatArguments::parse(line) else {
            return self.refuse_and_close(Reply::bad_chunk());
        };
        if let ServerSessionState::Rejected = self.state {
            return self.refuse_and_close(Reply::bad_sequence());
        }
        if let Some(content) = self.between_chunks.take() {
            return self.start_reading_chunk(content, chunk);
        }
        let (reply, source) = match &self.envelope {
            _ if self.config.starttls == StartTls::Required && !self.tls => {
                (Reply::starttls_required(), RejectionSource::Session)
            }
            _ if self.config.disabled_extensions.contains(&CHUNKING_KEYWORD) => {
                (Reply::not_implemented(), RejectionSource::Session)
            }
            None => (Reply::bad_sequence(), RejectionSource::Session),
            // Every recipient was already rejected individually.
            Some(envelope) if envelope.recipients.is_empty() => {
                (Reply::no_recipients(), RejectionSource::Known)
            }
            Some(envelope) => {
                let question = Question::Data(Arc::new(envelope.clone()));
                return self.request_decision(PendingCommand::FirstChunk(chunk), question);
            }
        };
        self.begin_bdat_message(chunk, Some((reply, source)));
    }

    /// Handles the answer to [`Question::Data`]. The state has been reset to `Command`.
    pub(super) fn first_chunk_answered(&mut self, chunk: BdatArguments, answer: Answer) {
        let refused = match answer {
            Answer::Accept => None,
            Answer::Refuse(reply) => Some((reply, RejectionSource::Known)),
            _ => Some((Reply::try_again(), RejectionSource::Session)),
        };
        self.begin_bdat_message(chunk, refused);
    }

    fn begin_bdat_message(
        &mut self,
        chunk: BdatArguments,
        refused: Option<(Reply, RejectionSource)>,
    ) {
        if refused.is_some() {
            self.abort_transaction();
        }
        let (reply, dropped) = refused.unzip();
        let mut content = Box::new(IncomingContent::new(self.now, &self.config));
        content.decoder = DotUnstuffer::for_bdat();
        content.refused = reply;
        content.chunks = Some(BdatState {
            current: chunk,
            remaining_bytes: chunk.size,
            normalizer: LineEndingNormalizer::for_bdat(),
            dropped,
        });
        self.start_reading_chunk(content, chunk);
    }

    fn start_reading_chunk(&mut self, mut content: Box<IncomingContent>, chunk: BdatArguments) {
        content.record_input_time(self.now);
        if let Some(chunks) = &mut content.chunks {
            (chunks.current, chunks.remaining_bytes) = (chunk, chunk.size);
        }
        self.state = ServerSessionState::Content(content);
        // Process the chunk now, because an empty chunk is complete without further input.
        self.consume_chunk_input();
    }

    /// Consumes the available bytes of the current chunk.
    pub(super) fn consume_chunk_input(&mut self) {
        let ServerSessionState::Content(content) = &mut self.state else {
            return;
        };
        let Some(chunks) = &mut content.chunks else {
            return;
        };
        let count = chunks.remaining_bytes.min(self.input.len() as u64);
        let sent = self.input.split_to(count as usize);
        chunks.remaining_bytes -= count;
        let (complete, last) = (chunks.remaining_bytes == 0, chunks.current.last);
        if chunks.dropped.is_some() {
            content.record_discarded_bytes(sent.len());
        } else {
            content.meter.chunk_bytes += count;
            self.decode_chunk_content(sent);
            if complete && last {
                self.end_last_line();
            }
        }
        let ServerSessionState::Content(content) = &self.state else {
            return;
        };
        match content.discard_limit_reply(&self.config) {
            Some(reply) => self.refuse_and_close(reply),
            None if !complete => {}
            None if last && content.refused.is_none() => self.request_commit(),
            None => self.reply_to_chunk(),
        }
    }

    fn decode_chunk_content(&mut self, sent: Bytes) {
        let ServerSessionState::Content(content) = &mut self.state else {
            return;
        };
        if let Some(chunks) = &mut content.chunks {
            let mut piece = chunks.normalizer.normalize_chunk(sent);
            self.decode(&mut piece);
        }
    }

    /// Appends CRLF if the content ends mid-line, because delivery with DATA requires it (RFC 5321
    /// 4.1.1.4).
    fn end_last_line(&mut self) {
        let ServerSessionState::Content(content) = &self.state else {
            return;
        };
        let chunks = content.chunks.as_ref();
        if chunks.is_some_and(|chunks| chunks.normalizer.is_within_line()) {
            self.decode_chunk_content(Bytes::from_static(b"\r\n"));
        }
    }

    /// Replies to a fully read chunk that does not lead to a commit.
    fn reply_to_chunk(&mut self) {
        let ServerSessionState::Content(mut content) =
            std::mem::replace(&mut self.state, ServerSessionState::Command)
        else {
            return;
        };
        let Some(chunks) = &mut content.chunks else {
            return;
        };
        self.waiting_since = self.now;
        let (chunk, source) = (chunks.current, chunks.dropped);
        let refused = content.refused.clone();
        chunks.dropped = refused.as_ref().map(|_| RejectionSource::Repeated);
        match (refused, source) {
            (Some(reply), None | Some(RejectionSource::Session)) => {
                self.record_and_send_rejection(reply)
            }
            (Some(reply), Some(RejectionSource::Known)) => self.send_rejection(reply),
            (refused, _) => {
                let reply = refused.unwrap_or_else(Reply::chunk_ok);
                match chunk.size {
                    0 => self.reply_to_idle_command(reply),
                    _ => self.queue_reply(&reply),
                }
            }
        }
        if !chunk.last && matches!(self.state, ServerSessionState::Command) {
            self.between_chunks = Some(content);
        }
    }
}
