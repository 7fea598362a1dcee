//! Repairs the header of submitted mail as it arrives (RFC 6409 section 8).

use message::author::{AuthorAddresses, AuthorError};
use message::header::HeaderSummary;
use message::submission::{DefaultHeaderFields, FixedSubmission, SubmissionHeaderFixer};
use message::{Envelope, Reply, ReversePath, Ulid};

use crate::append::IncomingMessage;
use crate::buffer_budget::{BufferedContent, UNCOUNTED_HEADER_BYTES};

/// The state of header repair for a message.
#[derive(Debug)]
pub(crate) enum HeaderRepair {
    /// The header passes through unchanged.
    Passthrough,
    /// The header is being buffered. A long one counts against the node's memory budget.
    Collecting(Box<SubmissionHeaderFixer>, Option<Box<BufferedContent>>),
    /// The repaired header has been forwarded for inspection and queueing. Holds the header's
    /// summary and its author addresses.
    Repaired(HeaderSummary, Result<AuthorAddresses, AuthorError>),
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
            date: message::time::format_rfc5322_date(unix_millis),
            message_id: format!("<{id}@{domain}>"),
        });
        HeaderRepair::Collecting(Box::new(header), None)
    }
}

impl IncomingMessage {
    /// Processes the next piece of content.
    pub async fn push(&mut self, content: &[u8]) {
        let HeaderRepair::Collecting(header, held) = &mut self.header else {
            return self.inspect_and_forward(content).await;
        };
        if let Some(submission) = header.push(content) {
            return self.forward_repaired_header(submission).await;
        }
        if header.buffered_bytes() > UNCOUNTED_HEADER_BYTES {
            let held =
                held.get_or_insert_with(|| Box::new(self.appender.buffer_budget.new_buffer()));
            if !held.reserve(header.buffered_bytes()).await {
                self.mark_failed(Reply::no_memory(), "memory");
            }
        }
    }

    /// Finishes header repair after the last content, updates `summary` and returns the authors.
    /// Authors are parsed only for submitted mail.
    pub async fn finish_header_repair(
        &mut self,
        summary: &mut HeaderSummary,
    ) -> Result<AuthorAddresses, AuthorError> {
        let mut header = std::mem::replace(&mut self.header, HeaderRepair::Passthrough);
        if let HeaderRepair::Collecting(open, held) = header {
            drop(held);
            self.forward_repaired_header(open.finish()).await;
            header = std::mem::replace(&mut self.header, HeaderRepair::Passthrough);
        }
        let HeaderRepair::Repaired(read, authors) = header else {
            return Err(AuthorError::Missing);
        };
        *summary = read;
        authors
    }

    async fn forward_repaired_header(&mut self, submission: FixedSubmission) {
        let block = submission.content.get(..submission.header.size);
        let authors = AuthorAddresses::from_header(block.unwrap_or_default());
        // Replacing the state releases the buffered header's memory. Do that before forwarding,
        // which may wait for memory, to avoid a deadlock.
        self.header = HeaderRepair::Repaired(submission.header, authors);
        self.inspect_and_forward(&submission.content).await;
    }
}
