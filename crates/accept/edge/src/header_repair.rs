//! Repairs the header of submitted mail as it arrives (RFC 6409 section 8).

use message::author::{AuthorAddresses, AuthorError};
use message::header::HeaderSummary;
use message::send_options::{FieldOptions, InvalidOptionField};
use message::submission::{DefaultHeaderFields, FixedSubmission, SubmissionHeaderFixer};
use message::{Envelope, Reply, ReversePath, Ulid};

use crate::append::IncomingMessage;
use crate::buffer_budget::{BufferedContent, UNCOUNTED_HEADER_BYTES};
use crate::forged_results::summarize_header;

/// The state of header repair for a message.
#[derive(Debug)]
pub(crate) enum HeaderRepair {
    /// The header passes through unchanged.
    Passthrough,
    /// The header is being buffered. A long one counts against the node's memory budget.
    Collecting(Box<SubmissionHeaderFixer>, Option<Box<BufferedContent>>),
    /// The header is complete. Holds its summary and its author addresses.
    Repaired(HeaderSummary, Result<AuthorAddresses, AuthorError>),
}

/// The header of a submitted message, complete and repaired.
pub(crate) struct RepairedHeader {
    /// The header block and the body bytes that arrived with it, not yet forwarded.
    pub content: Vec<u8>,
    /// The size of the header block, including its empty line.
    block_bytes: usize,
    pub options: Result<FieldOptions, InvalidOptionField>,
}

impl RepairedHeader {
    /// Returns the header block, including its empty line.
    pub fn block(&self) -> &[u8] {
        self.content.get(..self.block_bytes).unwrap_or_default()
    }
}

impl HeaderRepair {
    /// Creates the state for a submitted message. `host` is the relay's hostname.
    pub fn for_submitted_message(
        envelope: &Envelope,
        host: &str,
        unix_millis: u64,
    ) -> HeaderRepair {
        let sender = match &envelope.return_path {
            ReversePath::Mailbox(mailbox) => Some(mailbox).filter(|mailbox| mailbox.is_ascii()),
            ReversePath::Null => None,
        };
        let domain = sender.map(|sender| sender.destination());
        let domain = domain.as_ref().map_or(host, |domain| domain.as_str());
        let id = Ulid::from_parts(unix_millis, rand::random());
        let header = SubmissionHeaderFixer::new(DefaultHeaderFields {
            from: sender.map(|sender| format!("<{sender}>")),
            unix_ms: unix_millis,
            message_id: format!("<{id}@{domain}>"),
        });
        HeaderRepair::Collecting(Box::new(header), None)
    }
}

impl IncomingMessage {
    /// Processes the next piece of content. Returns the header if this piece completes it. The
    /// caller must then forward its content or fail the message.
    pub async fn push(&mut self, content: &[u8]) -> Option<RepairedHeader> {
        let HeaderRepair::Collecting(header, held) = &mut self.header else {
            self.inspect_and_forward(content).await;
            return None;
        };
        if let Some(submission) = header.push(content) {
            return Some(self.complete_header(submission));
        }
        if header.buffered_bytes() > UNCOUNTED_HEADER_BYTES {
            let held = held.get_or_insert_with(|| Box::new(self.appender.new_buffer()));
            if !held.reserve(header.buffered_bytes()).await {
                self.mark_failed(Reply::no_memory(), "memory");
            }
        }
        None
    }

    /// Makes the send time of an HTTP request the Date of a message that has none. Call it before
    /// the first content.
    pub fn set_default_date(&mut self, send_at_ms: u64) {
        if let HeaderRepair::Collecting(header, _) = &mut self.header {
            header.set_send_time(send_at_ms);
        }
    }

    /// Returns true until the header of a submitted message is complete.
    pub fn is_collecting_header(&self) -> bool {
        matches!(self.header, HeaderRepair::Collecting(..))
    }

    /// Like [`IncomingMessage::push`], for content that has ended, possibly within its header.
    pub fn end_header(&mut self) -> Option<RepairedHeader> {
        match std::mem::replace(&mut self.header, HeaderRepair::Passthrough) {
            HeaderRepair::Collecting(open, _) => Some(self.complete_header(open.finish())),
            other => {
                self.header = other;
                None
            }
        }
    }

    /// Returns the authors of a submitted message whose header is complete and names valid ones.
    pub fn authors(&self) -> Option<&AuthorAddresses> {
        match &self.header {
            HeaderRepair::Repaired(_, authors) => authors.as_ref().ok(),
            _ => None,
        }
    }

    /// Updates `summary` to describe the repaired header, and returns the authors. They are parsed
    /// only for submitted mail.
    pub fn take_authors(
        &mut self,
        summary: &mut HeaderSummary,
    ) -> Result<AuthorAddresses, AuthorError> {
        let header = std::mem::replace(&mut self.header, HeaderRepair::Passthrough);
        let HeaderRepair::Repaired(read, authors) = header else {
            return Err(AuthorError::Missing);
        };
        *summary = read;
        authors
    }

    /// Replaces the block of a header that has not been forwarded yet.
    pub fn replace_header(&mut self, header: &mut RepairedHeader, block: Vec<u8>) {
        let authors = AuthorAddresses::from_header(&block);
        self.header = HeaderRepair::Repaired(summarize_header(&block), authors);
        let replaced_bytes = std::mem::replace(&mut header.block_bytes, block.len());
        header.content.splice(..replaced_bytes, block);
    }

    fn complete_header(&mut self, submission: FixedSubmission) -> RepairedHeader {
        let header = RepairedHeader {
            content: submission.content,
            block_bytes: submission.header.size,
            options: submission.options,
        };
        let authors = AuthorAddresses::from_header(header.block());
        // Replacing the state releases the buffered header's memory. Do that before forwarding,
        // which may wait for memory, to avoid a deadlock.
        self.header = HeaderRepair::Repaired(submission.header, authors);
        header
    }
}
