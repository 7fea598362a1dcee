//! The form in which a message is sent: unchanged, or converted for the next hop
//! ([`message::mime`]).
//!
//! A message that we sign is converted once before signing, to a form that every next hop accepts.
//! Other messages are converted per next hop as needed. Both take an extra read, for the plan and
//! the size.

use std::sync::Arc;

use message::mime::{Analyzer, ContentScan, ConversionPlan, NextHopSupport};
use rpc::QueueClient;
use smtp::client::Transaction;

use crate::attempt::DeliveryItem;
use crate::content::body::{BodyError, BodyReader};

/// Whether and how a message is converted for sending.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum MessageForm {
    /// Sent unchanged.
    #[default]
    Whole,
    /// Converted according to a plan.
    Converted(Arc<ConversionPlan>, ConversionStats),
}

/// Properties of a converted message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ConversionStats {
    pub(crate) bytes: u64,
    /// Whether 8-bit bytes remain, in signed or encrypted content or a non-ASCII address.
    pub(crate) eight_bit: bool,
}

impl MessageForm {
    /// Chooses the form of an unsigned message for a next hop with the given capabilities.
    ///
    /// # Errors
    /// The body is currently unreadable.
    pub(crate) async fn for_next_hop(
        queue: &QueueClient,
        work: &DeliveryItem,
        support: NextHopSupport,
    ) -> Result<MessageForm, BodyError> {
        let takes_all = support.eight_bit && support.utf8_header;
        // The queue does not record whether a body has long lines. An inline body can be checked
        // here, but a larger one must be fetched and analyzed.
        let inline = &work.handout.body;
        if !inline.is_empty() {
            let mut scan = ContentScan::default();
            scan.push(inline);
            if scan.is_acceptable(takes_all && message::mime::has_utf8_header(inline)) {
                return Ok(MessageForm::Whole);
            }
        }
        let Some(plan) = analyze_body(queue, work, Analyzer::for_next_hop(support)).await? else {
            return Ok(MessageForm::Whole);
        };
        let mut body = BodyReader::new(
            work,
            &MessageForm::Converted(plan, ConversionStats::default()),
        );
        while !body.next(queue, work).await?.1 {}
        Ok(body.into_form())
    }

    /// Updates the transaction's size, 8BITMIME and SMTPUTF8 parameters to match the converted
    /// message.
    pub(crate) fn update_transaction(&self, transaction: &mut Transaction) {
        if let MessageForm::Converted(_, written) = self {
            transaction.size = written.bytes;
            transaction.envelope.eight_bit = written.eight_bit;
            transaction.envelope.smtputf8 &= written.eight_bit;
        }
    }
}

/// Reads a message and plans its conversion. Returns `None` if none is needed or allowed.
///
/// # Errors
/// The body is currently unreadable.
pub(crate) async fn plan_conversion(
    queue: &QueueClient,
    work: &DeliveryItem,
    support: NextHopSupport,
) -> Result<Option<Arc<ConversionPlan>>, BodyError> {
    analyze_body(queue, work, Analyzer::new(support)).await
}

async fn analyze_body(
    queue: &QueueClient,
    work: &DeliveryItem,
    mut analyzer: Analyzer,
) -> Result<Option<Arc<ConversionPlan>>, BodyError> {
    let mut body = BodyReader::new(work, &MessageForm::Whole);
    let mut last = false;
    while !last {
        let bytes;
        (bytes, last) = body.next(queue, work).await?;
        analyzer.push(&bytes);
    }
    // A plan made from a corrupt read would damage the message.
    body.check(work)?;
    let plan = analyzer.finish();
    if !plan.is_needed() {
        return Ok(None);
    }
    metrics::counter!("postroad_messages_converted_total").increment(1);
    Ok(Some(Arc::new(plan)))
}
