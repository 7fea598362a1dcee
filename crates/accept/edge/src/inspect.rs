//! Inspects incoming content. The header block is buffered until complete, passed unmodified to the
//! verifier, then stripped of forged results. The body is hashed as it streams, unless the whole
//! message must be buffered until the final dot.

use std::sync::Arc;
use std::time::Instant;

use auth::Verification;
use message::Reply;
use message::header::HeaderSummary;

use crate::append::IncomingMessage;
use crate::forged;
use crate::held::{BufferedContent, HEADER_BYTES_FREE};
use crate::submitted::Header;

/// The checks and modifications to apply to a message before queueing it.
pub(crate) struct InspectionPlan {
    /// Our authserv-id (RFC 8601 section 2.5).
    pub id: Arc<str>,
    /// Whether to remove `Authentication-Results` fields that carry our authserv-id.
    pub removes_forged: bool,
    pub verification: Option<Box<Verification>>,
    /// Header fields naming the block lists that list the client.
    pub block_list_fields: String,
    pub milters: Vec<milter::Milter>,
}

/// State of a message under inspection.
pub(crate) struct Inspection {
    pub plan: InspectionPlan,
    /// Content not yet sent to the queue. `None` once content is streaming.
    pub held: Option<BufferedContent>,
    /// The new header summary, if the header block was modified.
    pub header: Option<HeaderSummary>,
    in_body: bool,
    holds_all: bool,
}

impl Inspection {
    /// Buffers content. Returns false if no memory is available.
    async fn hold(&mut self, content: &[u8]) -> bool {
        let Some(held) = &mut self.held else {
            return true;
        };
        let searched = held.content.len();
        if self.holds_all && !held.reserve(searched + content.len()).await {
            return false;
        }
        held.content.extend_from_slice(content);
        if self.in_body {
            self.hash(content);
            return true;
        }
        let received = held.content.len();
        let Some(end) = forged::end_of_header(&mut held.content, searched) else {
            return received <= HEADER_BYTES_FREE || held.reserve(received).await;
        };
        if held.content.len() != received {
            self.header = Some(forged::summary(&held.content[..end]));
        }
        self.on_header_complete(end);
        true
    }

    fn hash(&mut self, body: &[u8]) {
        if let Some(verification) = &mut self.plan.verification {
            verification.body(body);
        }
    }

    /// Processes the complete header block, which is the first `end` buffered bytes.
    fn on_header_complete(&mut self, end: usize) {
        self.in_body = true;
        let Some(held) = &mut self.held else { return };
        let (block, body) = held.content.split_at(end);
        // Verify before removing any field, since a signature may cover it.
        if let Some(verification) = &mut self.plan.verification {
            verification.header(block, util::clock::unix_seconds());
            verification.body(body);
        }
        if self.plan.removes_forged
            && let Some((kept, removed)) = forged::without_forged(block, &self.plan.id)
        {
            metrics::counter!("postroad_forged_results_total").increment(removed);
            self.header = Some(forged::summary(&kept));
            held.content.splice(..end, kept);
        }
    }
}

impl IncomingMessage {
    /// Starts inspection. Call before passing any content.
    pub fn inspect(&mut self, plan: InspectionPlan) {
        let adds_fields = plan.verification.is_some() || !plan.block_list_fields.is_empty();
        // If the queue cannot store our fields separately, they start the first chunk, which must
        // then wait for the final dot.
        let holds_all = !plan.milters.is_empty() || adds_fields && !self.supports_split_messages();
        self.inspection = Some(Box::new(Inspection {
            plan,
            held: Some(self.appender.holdable.hold()),
            header: None,
            in_body: false,
            holds_all,
        }));
    }

    /// Inspects and forwards content whose header needs no further repair.
    pub(crate) async fn pass(&mut self, content: &[u8]) {
        let mut released = None;
        if let Some(inspection) = &mut self.inspection {
            if inspection.held.is_none() {
                inspection.hash(content);
            } else if !inspection.hold(content).await {
                return self.fail(Reply::no_memory(), "memory");
            } else if inspection.in_body && !inspection.holds_all {
                released = inspection.held.take();
            } else {
                return;
            }
        }
        let released = released.as_ref().map(|held| &held.content[..]);
        self.buffer_content(released.unwrap_or(content)).await;
    }

    /// Returns the message's currently buffered content.
    pub(crate) fn held(&self) -> Option<&BufferedContent> {
        match &self.header {
            Header::Collecting(_, Some(held)) => Some(held),
            _ => self.inspection.as_ref()?.held.as_ref(),
        }
    }

    /// Defers the message if it has stalled while holding memory that others need.
    pub(crate) fn defer_if_stalled(&mut self, now: Instant) {
        let held = match &mut self.header {
            Header::Collecting(_, Some(held)) => Some(&mut **held),
            _ => self.inspection.as_mut().and_then(|it| it.held.as_mut()),
        };
        if held.is_some_and(|held| held.check_stalled(now)) {
            self.fail(Reply::no_memory(), "memory");
        }
    }

    /// Finishes inspection after the last content. Returns `None` if the message was not inspected
    /// or has already failed.
    pub fn end_inspection(&mut self) -> Option<Box<Inspection>> {
        let mut inspection = self.inspection.take()?;
        if !inspection.in_body {
            // RFC 5322 section 3.5: a message need not have a body, nor the empty line before one.
            let all = inspection.held.as_ref().map(|held| held.content.len());
            inspection.on_header_complete(all.unwrap_or_default());
        }
        Some(inspection)
    }
}
