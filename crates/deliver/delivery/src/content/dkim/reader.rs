//! Reads a message for signing: first the header, which determines the signing domain, then the
//! body.

use auth::dkim::sign::{BodyHash, BodyHasher};
use bytes::Bytes;
use message::mime::{ContentScan, NextHopSupport};
use rpc::QueueClient;

use super::header::{Header, HeaderScanner};
use crate::attempt::DeliveryItem;
use crate::content::body::{BodyReadError, BodyReader};
use crate::content::form::{self, ConvertedMessageInfo, MessageConversion};

/// A message whose header has been read.
pub(super) struct MessageReader {
    message: BodyReader,
    pub(super) header: Header,
    /// The start of the body, read along with the header.
    rest: Bytes,
    is_last_chunk: bool,
}

/// A fully read message with its body hash.
pub(super) struct HashedMessage {
    pub(super) header: Header,
    pub(super) hash: BodyHash,
    pub(super) form: MessageConversion,
}

impl MessageReader {
    /// Reads the header of a message in the given form. Returns `None` if it is missing or
    /// malformed.
    pub(super) async fn open_and_read_header(
        queue: &QueueClient,
        work: &DeliveryItem,
        form: &MessageConversion,
    ) -> Result<Option<MessageReader>, BodyReadError> {
        let mut message = BodyReader::new(work, form);
        let mut scan = HeaderScanner::default();
        let mut last = false;
        while !last {
            let bytes;
            (bytes, last) = message.next(queue, work).await?;
            match scan.push(bytes) {
                None => {}
                Some(Err(_)) => break,
                Some(Ok((header, rest))) => {
                    return Ok(Some(MessageReader {
                        message,
                        header,
                        rest,
                        is_last_chunk: last,
                    }));
                }
            }
        }
        Ok(None)
    }

    /// Reads and hashes the rest of the message, in the form in which it will be signed and sent.
    pub(super) async fn read_and_hash_for_signing(
        self,
        queue: &QueueClient,
        work: &DeliveryItem,
    ) -> Result<Option<HashedMessage>, BodyReadError> {
        match self.hash_body_unless_conversion_needed(queue, work).await? {
            None => MessageReader::read_and_hash_converted(queue, work).await,
            whole => Ok(whole),
        }
    }

    /// Reads the message in a form that every next hop accepts, converting it if allowed.
    async fn read_and_hash_converted(
        queue: &QueueClient,
        work: &DeliveryItem,
    ) -> Result<Option<HashedMessage>, BodyReadError> {
        let plan = form::plan_conversion(queue, work, NextHopSupport::default()).await?;
        let form = plan.map_or(MessageConversion::Whole, |plan| {
            MessageConversion::Converted(plan, ConvertedMessageInfo::default())
        });
        match MessageReader::open_and_read_header(queue, work, &form).await? {
            Some(message) => message.read(queue, work, None).await,
            None => Ok(None),
        }
    }

    /// Reads and hashes the body. Stops and returns `None` if the message needs conversion first.
    /// Already signed messages are never converted.
    async fn hash_body_unless_conversion_needed(
        self,
        queue: &QueueClient,
        work: &DeliveryItem,
    ) -> Result<Option<HashedMessage>, BodyReadError> {
        let is_signed = message::mime::has_dkim_or_arc_signature(self.header.block());
        let scan = (!is_signed).then(ContentScan::default);
        self.read(queue, work, scan).await
    }

    /// Reads and hashes the body. Returns `None` as soon as `scan` finds content that needs
    /// conversion.
    async fn read(
        mut self,
        queue: &QueueClient,
        work: &DeliveryItem,
        mut scan: Option<ContentScan>,
    ) -> Result<Option<HashedMessage>, BodyReadError> {
        let mut needs_conversion = |bytes: &[u8]| {
            scan.as_mut().is_some_and(|scan| {
                scan.push(bytes);
                !scan.can_send_unconverted(false)
            })
        };
        if needs_conversion(self.header.block()) {
            return Ok(None);
        }
        let mut hasher = BodyHasher::default();
        let mut bytes = std::mem::take(&mut self.rest);
        loop {
            if needs_conversion(&bytes) {
                return Ok(None);
            }
            hasher.update(&bytes);
            if self.is_last_chunk {
                break;
            }
            (bytes, self.is_last_chunk) = self.message.next(queue, work).await?;
        }
        // A corrupt body is neither signed nor sent.
        self.message.check(work)?;
        Ok(Some(HashedMessage {
            header: self.header,
            hash: hasher.finish(),
            form: self.message.into_form(),
        }))
    }
}
