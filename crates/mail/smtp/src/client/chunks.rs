//! Sends content with BDAT (RFC 3030 section 2). Chunks are pipelined with each other (section
//! 4.2), but not with the envelope.
//!
//! **Invariant:** LAST is written only after [`Answer::Proceed`](crate::client::Answer::Proceed),
//! which is requested only once the next hop has accepted every earlier chunk. So no message
//! completes with a missing chunk.

use std::io::Write;

use bytes::Bytes;
use message::Reply;

use crate::client::types::{Output, Question, Stage, Transaction};
use crate::client::{ClientSessionState, CommandStep, Session};
use crate::dot::DotStuffer;
use crate::limits;

/// Maximum length of a BDAT command in bytes.
const COMMAND_BYTES_MAX: usize = "BDAT 18446744073709551615 LAST\r\n".len();

/// Content buffered for the next BDAT chunk.
#[derive(Debug, Default)]
pub(super) struct ChunkBuffer {
    pieces: Vec<Bytes>,
    size: usize,
    /// Tracks whether the last line is terminated. No dot-stuffing is applied.
    lines: DotStuffer,
}

impl ChunkBuffer {
    fn push(&mut self, piece: Bytes) {
        self.lines.track_unchanged_chunk(&piece);
        self.size += piece.len();
        if !piece.is_empty() {
            self.pieces.push(piece);
        }
    }

    /// Terminates the last line, so that the content is the same as with DATA.
    fn terminate_last_line(&mut self) {
        let mut end = Vec::new();
        self.lines.terminate_last_line(&mut end);
        self.push(end.into());
    }

    /// Writes the chunk that completes the message.
    pub(super) fn write_last_chunk(&mut self, out: &mut Vec<u8>) {
        out.reserve(COMMAND_BYTES_MAX + self.size);
        // Writing to a `Vec` cannot fail.
        let _ = write!(out, "BDAT {} LAST\r\n", self.size);
        for piece in self.pieces.drain(..) {
            out.extend_from_slice(&piece);
        }
    }
}

impl Session {
    /// Returns whether the most recently started transaction sends its content with BDAT.
    pub fn uses_bdat(&self) -> bool {
        self.uses_bdat
    }

    /// Returns whether a transaction may use BDAT. Requires PIPELINING; otherwise each chunk would
    /// wait for a reply, whereas DATA streams.
    ///
    /// BDAT has no 354 that shows the replies to be aligned. The RSET that stands in for it cannot
    /// tell which recipient a reply is about, or detect shifts that add up over several messages.
    /// So BDAT is limited to one recipient, and to the first transaction.
    pub(super) fn may_use_bdat(&self, transaction: &Transaction) -> bool {
        let allowed = self.config.chunking && !self.config.lmtp;
        let is_checkable = !self.is_used && transaction.envelope.recipients.len() == 1;
        allowed && is_checkable && self.extensions.chunking && self.extensions.pipelining
    }

    fn chunk_buffer(&mut self) -> Option<&mut ChunkBuffer> {
        self.current.as_mut()?.chunks.as_mut()
    }

    /// Buffers the content from an `Answer::Body`, and sends a BDAT chunk once enough has
    /// accumulated.
    pub(super) fn buffer_bdat_content(&mut self, bytes: Bytes, last: bool) {
        let Some(held) = self.chunk_buffer() else {
            return;
        };
        held.push(bytes);
        if last {
            held.terminate_last_line();
        }
        if held.size > limits::LAST_CHUNK_BYTES_MAX {
            let size = std::mem::take(&mut held.size);
            let pieces = std::mem::take(&mut held.pieces);
            self.send_chunk(size, pieces);
        }
        if last {
            self.await_chunk_replies()
        } else {
            self.request_content()
        }
    }

    fn send_chunk(&mut self, size: usize, pieces: Vec<Bytes>) {
        let _ = write!(self.output, "BDAT {size}\r\n");
        for piece in pieces {
            if piece.len() > limits::COALESCED_CONTENT_BYTES_MAX {
                self.flush();
                self.pending.push_back(Output::Write(piece));
            } else {
                self.output.extend_from_slice(&piece);
            }
        }
        self.flush();
        self.expected.push_back(CommandStep::Chunk);
    }

    /// After the last content, waits for outstanding chunk replies and then asks to send LAST.
    fn await_chunk_replies(&mut self) {
        if self.expected.is_empty() {
            self.state = ClientSessionState::AwaitingDotConfirmation;
            self.deadline = self.now + self.config.timeouts.block;
            return self
                .pending
                .push_back(Output::Ask(Question::ConfirmFinalDot));
        }
        self.state = ClientSessionState::AwaitingReply;
        self.start_reply_timeout();
    }

    /// Handles the reply to a BDAT chunk other than the last.
    pub(super) fn handle_chunk_reply(&mut self, reply: Reply) {
        if !reply.is_success() {
            // RFC 3030 section 2: send no further chunk. End the session, as for a rejection during
            // DATA.
            self.pending
                .retain(|output| !matches!(output, Output::Write(_)));
            return self.end_with_failure(self.failure_from_reply(reply, Stage::Body));
        }
        if self.state == ClientSessionState::AwaitingReply {
            self.await_chunk_replies();
        }
    }

    /// Returns whether the reply rejects the BDAT command itself rather than the message (a syntax
    /// error code, RFC 5321 4.2.1).
    ///
    /// This happens when a firewall or proxy forwards CHUNKING but does not understand BDAT. The
    /// proxy then reads content as commands, so the session ends and the message is deferred. The
    /// caller may retry with DATA.
    pub(super) fn bdat_is_unknown(&mut self, step: CommandStep, reply: &Reply) -> bool {
        matches!(step, CommandStep::Chunk | CommandStep::FinalDot)
            && matches!(reply.code, 500..=504)
            && self.chunk_buffer().is_some()
    }
}
