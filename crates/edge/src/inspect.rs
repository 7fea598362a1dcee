//! Content that is looked at on its way in. Its header block is held until it is complete, shown to the verifier as it came, and cleared of
//! forged results. The body is hashed as it streams on, unless the whole message has to wait for the final dot.

use std::sync::Arc;
use std::time::Instant;

use mail::Reply;
use mail::header::HeaderSummary;
use verify::Verification;

use crate::append::{IncomingMessage, unix_millis};
use crate::forged;
use crate::held::{BufferedContent, HEADER_BYTES_FREE};
use crate::submitted::Header;

/// What is done with a message beyond queueing it.
pub(crate) struct InspectionPlan {
    /// Our authserv-id (RFC 8601 section 2.5).
    pub id: Arc<str>,
    /// Fields that carry it are removed.
    pub removes_forged: bool,
    pub verification: Option<Box<Verification>>,
    /// Fields that name the block lists which have the client.
    pub block_list_fields: String,
    pub milters: Vec<milter::Milter>,
}

/// A message that has a plan.
pub(crate) struct Inspection {
    pub plan: InspectionPlan,
    /// What has not gone on to the queue; `None`: content streams.
    pub held: Option<BufferedContent>,
    /// What the header block says, if it was changed.
    pub header: Option<HeaderSummary>,
    in_body: bool,
    holds_all: bool,
}

impl Inspection {
    /// Takes content that must stay here for now; false: there is no memory for it.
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

    /// The first `end` octets of what is held are the header block.
    fn on_header_complete(&mut self, end: usize) {
        self.in_body = true;
        let Some(held) = &mut self.held else { return };
        let (block, body) = held.content.split_at(end);
        // Before anything is removed: a signature may cover it.
        if let Some(verification) = &mut self.plan.verification {
            verification.header(block, unix_millis() / 1000);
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
    /// Before any content.
    pub fn inspect(&mut self, plan: InspectionPlan) {
        let adds_fields = plan.verification.is_some() || !plan.block_list_fields.is_empty();
        // Without heads our fields lead the first chunk, so that cannot go before the final dot.
        let holds_all = !plan.milters.is_empty() || adds_fields && !self.supports_split_messages();
        self.inspection = Some(Box::new(Inspection {
            plan,
            held: Some(self.appender.holdable.hold()),
            header: None,
            in_body: false,
            holds_all,
        }));
    }

    /// Takes content whose header is in order.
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

    /// What is held of it at present.
    pub(crate) fn held(&self) -> Option<&BufferedContent> {
        match &self.header {
            Header::Collecting(_, Some(held)) => Some(held),
            _ => self.inspection.as_ref()?.held.as_ref(),
        }
    }

    /// Defers the message if what is held of it is in the way of others.
    pub(crate) fn defer_if_stalled(&mut self, now: Instant) {
        let held = match &mut self.header {
            Header::Collecting(_, Some(held)) => Some(&mut **held),
            _ => self.inspection.as_mut().and_then(|it| it.held.as_mut()),
        };
        if held.is_some_and(|held| held.check_stalled(now)) {
            self.fail(Reply::no_memory(), "memory");
        }
    }

    /// All content came. `None`: the message had no plan, or has failed already.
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
