//! The form in which a message is sent: as it came, or converted to what next hops take (crate `mime`).
//!
//! A message that we sign is converted once, before that, and so that every next hop takes it. Any other one is converted for the next
//! hop that needs it. Both are read once more than other mail, for the plan and for the size.

use std::sync::Arc;

use mime::{Analyzer, ContentScan, ConversionPlan, NextHopSupport};
use proto::QueueClient;
use smtp::client::Transaction;

use crate::attempt::DeliveryItem;
use crate::body::Body;

/// How a message is written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum MessageForm {
    /// As it came.
    #[default]
    Whole,
    /// By a plan.
    Converted(Arc<ConversionPlan>, ConversionStats),
}

/// What a conversion gives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ConversionStats {
    pub(crate) bytes: u64,
    /// Some are still above 127: they belong to what somebody signed or encrypted, or to an address that is not ASCII.
    pub(crate) eight_bit: bool,
}

impl MessageForm {
    /// For a message that goes unsigned to a next hop that takes so much.
    ///
    /// # Errors
    /// The body cannot be read now, for people.
    pub(crate) async fn for_next_hop(
        queue: &QueueClient,
        work: &DeliveryItem,
        takes: NextHopSupport,
    ) -> Result<MessageForm, String> {
        let takes_all = takes.eight_bit && takes.utf8_header;
        // The queue does not know whether a body has long lines, so one that was too large for the handout is read for a plan.
        let inline = &work.handout.body;
        if !inline.is_empty() {
            let mut look = ContentScan::default();
            look.push(inline);
            if look.is_acceptable(takes_all && mime::has_utf8_header(inline)) {
                return Ok(MessageForm::Whole);
            }
        }
        let Some(plan) = run_survey(queue, work, Analyzer::for_next_hop(takes)).await? else {
            return Ok(MessageForm::Whole);
        };
        let mut body = Body::new(
            work,
            &MessageForm::Converted(plan, ConversionStats::default()),
        );
        while !body.next(queue, work).await?.1 {}
        Ok(body.form())
    }

    /// Brings what is said of the message into line with what is sent.
    pub(crate) fn update_transaction(&self, transaction: &mut Transaction) {
        if let MessageForm::Converted(_, written) = self {
            transaction.size = written.bytes;
            transaction.envelope.eight_bit = written.eight_bit;
            transaction.envelope.smtputf8 &= written.eight_bit;
        }
    }
}

/// Reads a message to see what it needs; `None`: nothing, or nothing may change.
///
/// # Errors
/// The body cannot be read now, for people.
pub(crate) async fn plan(
    queue: &QueueClient,
    work: &DeliveryItem,
    takes: NextHopSupport,
) -> Result<Option<Arc<ConversionPlan>>, String> {
    run_survey(queue, work, Analyzer::new(takes)).await
}

async fn run_survey(
    queue: &QueueClient,
    work: &DeliveryItem,
    mut survey: Analyzer,
) -> Result<Option<Arc<ConversionPlan>>, String> {
    let mut body = Body::new(work, &MessageForm::Whole);
    let mut last = false;
    while !last {
        let bytes;
        (bytes, last) = body.next(queue, work).await?;
        survey.push(&bytes);
    }
    // A plan for another message would spoil this one.
    body.check(work)?;
    let plan = survey.finish();
    if !plan.is_needed() {
        return Ok(None);
    }
    metrics::counter!("postroad_messages_converted_total").increment(1);
    Ok(Some(Arc::new(plan)))
}
