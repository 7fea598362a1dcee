//! The form in which a message is sent: unchanged, or converted for the next hop
//! ([`message::mime`]).
//!
//! A message that we sign is converted once before signing, to a form that every next hop accepts.
//! Other messages are converted per next hop as needed. Both take an extra read, for the plan and
//! the size.

use std::sync::Arc;

use message::mime::{ContentScan, ConversionAnalyzer, ConversionPlan, NextHopSupport};
use rpc::QueueClient;
use smtp::client::Transaction;

use crate::attempt::DeliveryItem;
use crate::content::body::{BodyReadError, BodyReader};

/// Whether and how a message is converted for sending.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum MessageConversion {
    /// Sent unchanged.
    #[default]
    Whole,
    /// Converted according to a plan.
    Converted(Arc<ConversionPlan>, ConvertedMessageInfo),
}

/// Properties of a converted message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ConvertedMessageInfo {
    pub(crate) bytes: u64,
    /// Whether 8-bit bytes remain, in signed or encrypted content or a non-ASCII address.
    pub(crate) eight_bit: bool,
}

impl MessageConversion {
    /// Chooses the form of an unsigned message for a next hop with the given capabilities.
    ///
    /// # Errors
    /// The body is currently unreadable.
    pub(crate) async fn for_next_hop(
        queue: &QueueClient,
        work: &DeliveryItem,
        support: NextHopSupport,
    ) -> Result<MessageConversion, BodyReadError> {
        let takes_all = support.eight_bit && support.utf8_header;
        // The queue does not record whether a body has long lines. A body in memory can be checked
        // here, but any other must be fetched and analyzed.
        let inline = &work.handout.body;
        if !inline.is_empty() {
            let mut scan = ContentScan::default();
            scan.push(inline);
            if scan.can_send_unconverted(takes_all && message::mime::has_utf8_header(inline)) {
                return Ok(MessageConversion::Whole);
            }
        } else if let Some(body) = work.signature.body.get() {
            let mut scan = ContentScan::default();
            body.chunks().iter().for_each(|chunk| scan.push(chunk));
            if scan.can_send_unconverted(false) {
                return Ok(MessageConversion::Whole);
            }
        }
        let Some(plan) =
            plan_conversion_with_analyzer(queue, work, ConversionAnalyzer::for_next_hop(support))
                .await?
        else {
            return Ok(MessageConversion::Whole);
        };
        let mut body = BodyReader::new(
            work,
            &MessageConversion::Converted(plan, ConvertedMessageInfo::default()),
        );
        while !body.next(queue, work).await?.1 {}
        Ok(body.into_form())
    }

    /// Updates the transaction's size, 8BITMIME and SMTPUTF8 parameters to match the converted
    /// message.
    pub(crate) fn update_transaction(&self, transaction: &mut Transaction) {
        if let MessageConversion::Converted(_, written) = self {
            transaction.size = written.bytes;
            transaction.envelope.eight_bit = written.eight_bit;
            transaction.envelope.smtputf8 &= written.eight_bit;
        }
    }
}

/// Reads a message and plans its MIME conversion for a next hop with the capabilities in `support`.
/// Returns `None` if no conversion is needed or allowed.
///
/// # Errors
/// The body is currently unreadable.
pub(crate) async fn plan_conversion(
    queue: &QueueClient,
    work: &DeliveryItem,
    support: NextHopSupport,
) -> Result<Option<Arc<ConversionPlan>>, BodyReadError> {
    plan_conversion_with_analyzer(queue, work, ConversionAnalyzer::new(support)).await
}

async fn plan_conversion_with_analyzer(
    queue: &QueueClient,
    work: &DeliveryItem,
    mut analyzer: ConversionAnalyzer,
) -> Result<Option<Arc<ConversionPlan>>, BodyReadError> {
    let mut body = BodyReader::new(work, &MessageConversion::Whole);
    let mut last = false;
    while !last {
        let bytes;
        (bytes, last) = body.next(queue, work).await?;
        analyzer.push(&bytes);
    }
    // A plan made from a corrupt read would damage the message.
    body.check(work)?;
    let plan = analyzer.finish();
    if !plan.changes_message() {
        return Ok(None);
    }
    metrics::counter!("postroad_messages_converted_total").increment(1);
    Ok(Some(Arc::new(plan)))
}
