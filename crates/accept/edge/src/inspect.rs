//! Inspects incoming content. The header block is buffered until complete, passed unmodified to the
//! verifier, then stripped of forged results. The body is hashed as it streams, unless the whole
//! message must be buffered until the final dot.

use std::sync::Arc;
use std::time::Instant;

use auth::Verification;
use message::Reply;
use message::header::HeaderSummary;

use crate::append::IncomingMessage;
use crate::buffer_budget::{BufferedContent, UNCOUNTED_HEADER_BYTES};
use crate::forged_results;
use crate::header_repair::HeaderRepair;

/// The checks and modifications to apply to a message before queueing it.
pub(crate) struct InspectionPlan {
    /// Our authserv-id (RFC 8601 section 2.5).
    pub authserv_id: Arc<str>,
    /// Whether to remove `Authentication-Results` fields that carry our authserv-id.
    pub removes_forged_results: bool,
    pub verification: Option<Box<Verification>>,
    /// The header fields to add. For inbound mail, they name the block lists that list the client.
    /// For submitted mail, they name the author's domain.
    pub own_fields: String,
    pub has_milters: bool,
}

/// State of a message under inspection.
pub(crate) struct MessageInspection {
    pub plan: InspectionPlan,
    /// Content not yet sent to the queue. `None` once content is streaming.
    pub buffered: Option<BufferedContent>,
    /// The new header summary, if the header block was modified.
    pub header: Option<HeaderSummary>,
    in_body: bool,
    buffers_whole_message: bool,
}

impl MessageInspection {
    /// Buffers content. Returns false if no memory is available.
    async fn buffer_and_scan(&mut self, content: &[u8]) -> bool {
        let Some(held) = &mut self.buffered else {
            return true;
        };
        let searched = held.content.len();
        if self.buffers_whole_message && !held.reserve(searched + content.len()).await {
            return false;
        }
        held.content.extend_from_slice(content);
        if self.in_body {
            self.hash_body(content);
            return true;
        }
        let received = held.content.len();
        let Some(end) = forged_results::end_of_header(&mut held.content, searched) else {
            return received <= UNCOUNTED_HEADER_BYTES || held.reserve(received).await;
        };
        if held.content.len() != received {
            self.header = Some(forged_results::summarize_header(&held.content[..end]));
        }
        self.on_header_complete(end);
        true
    }

    fn hash_body(&mut self, body: &[u8]) {
        if let Some(verification) = &mut self.plan.verification {
            verification.body(body);
        }
    }

    /// Processes the complete header block, which is the first `end` buffered bytes.
    fn on_header_complete(&mut self, end: usize) {
        self.in_body = true;
        let Some(held) = &mut self.buffered else {
            return;
        };
        let (block, body) = held.content.split_at(end);
        // Verify before removing any field, since a signature may cover it.
        if let Some(verification) = &mut self.plan.verification {
            verification.process_header(block, util::clock::unix_seconds());
            verification.body(body);
        }
        if self.plan.removes_forged_results
            && let Some((kept, removed)) =
                forged_results::strip_forged_results(block, &self.plan.authserv_id)
        {
            metrics::counter!("postroad_forged_results_total").increment(removed);
            self.header = Some(forged_results::summarize_header(&kept));
            held.content.splice(..end, kept);
        }
    }
}

impl IncomingMessage {
    /// Starts inspection. Call before passing any content.
    pub fn start_inspection(&mut self, plan: InspectionPlan) {
        let adds_fields = plan.verification.is_some() || !plan.own_fields.is_empty();
        // Milters need the whole message. It is also buffered if we add header fields that the
        // queue cannot store separately: they go into the first chunk but are known only at the
        // final dot.
        let buffers_whole_message =
            plan.has_milters || adds_fields && !self.supports_split_messages();
        self.inspection = Some(Box::new(MessageInspection {
            plan,
            buffered: Some(self.appender.new_buffer()),
            header: None,
            in_body: false,
            buffers_whole_message,
        }));
    }

    /// Inspects and forwards content whose header needs no further repair.
    pub(crate) async fn inspect_and_forward(&mut self, content: &[u8]) {
        let mut released = None;
        if let Some(inspection) = &mut self.inspection {
            if inspection.buffered.is_none() {
                inspection.hash_body(content);
            } else if !inspection.buffer_and_scan(content).await {
                return self.mark_failed(Reply::no_memory(), "memory");
            } else if inspection.in_body && !inspection.buffers_whole_message {
                released = inspection.buffered.take();
            } else {
                return;
            }
        }
        let released = released.as_ref().map(|held| &held.content[..]);
        self.buffer_content(released.unwrap_or(content)).await;
    }

    /// Returns the message's currently buffered content.
    pub(crate) fn buffered_content(&self) -> Option<&BufferedContent> {
        match &self.header {
            HeaderRepair::Collecting(_, Some(held)) => Some(held),
            _ => self.inspection.as_ref()?.buffered.as_ref(),
        }
    }

    /// Defers the message if it has stalled while holding memory that others need.
    pub(crate) fn defer_if_stalled(&mut self, now: Instant) {
        let held = match &mut self.header {
            HeaderRepair::Collecting(_, Some(held)) => Some(&mut **held),
            _ => self.inspection.as_mut().and_then(|it| it.buffered.as_mut()),
        };
        if held.is_some_and(|held| held.check_stalled(now)) {
            self.mark_failed(Reply::no_memory(), "memory");
        }
    }

    /// Finishes inspection after the last content. Returns `None` if the message was not inspected
    /// or has already failed.
    pub fn end_inspection(&mut self) -> Option<Box<MessageInspection>> {
        let mut inspection = self.inspection.take()?;
        if !inspection.in_body {
            // The content ended inside the header, so treat all of it as the header block. The body
            // and the empty line are optional (RFC 5322 section 3.5).
            let all = inspection.buffered.as_ref().map(|held| held.content.len());
            inspection.on_header_complete(all.unwrap_or_default());
        }
        Some(inspection)
    }
}
