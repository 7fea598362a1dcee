//! A message that is read to be signed: its header block first, which says whose it is, and then the rest.

use bytes::Bytes;
use mime::{ContentScan, NextHopSupport};
use proto::QueueClient;

use super::header::{Header, HeaderScanner};
use super::sign::BodyHash;
use crate::attempt::DeliveryItem;
use crate::body::Body;
use crate::form::{self, ConversionStats, MessageForm};

/// The header block is read.
pub(super) struct MessageReader {
    message: Body,
    pub(super) header: Header,
    /// What came of the body with it.
    rest: Bytes,
    last: bool,
}

/// All of it is read.
pub(super) struct HashedMessage {
    pub(super) header: Header,
    pub(super) hash: BodyHash,
    pub(super) form: MessageForm,
}

impl MessageReader {
    /// Reads the header block of a message in this form. `None`: it has none that a verifier would read as we do.
    pub(super) async fn begin(
        queue: &QueueClient,
        work: &DeliveryItem,
        form: &MessageForm,
    ) -> Result<Option<MessageReader>, String> {
        let mut message = Body::new(work, form);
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
                        last,
                    }));
                }
            }
        }
        Ok(None)
    }

    /// Reads the message as every next hop takes it: converted, if it may be.
    pub(super) async fn converted(
        queue: &QueueClient,
        work: &DeliveryItem,
    ) -> Result<Option<HashedMessage>, String> {
        let plan = form::plan(queue, work, NextHopSupport::default()).await?;
        let form = plan.map_or(MessageForm::Whole, |plan| {
            MessageForm::Converted(plan, ConversionStats::default())
        });
        match MessageReader::begin(queue, work, &form).await? {
            Some(message) => message.read(queue, work, None).await,
            None => Ok(None),
        }
    }

    /// Reads the rest. `None`: it has to be converted first, and is not read further. What somebody else signed stays as it is.
    pub(super) async fn finish(
        self,
        queue: &QueueClient,
        work: &DeliveryItem,
    ) -> Result<Option<HashedMessage>, String> {
        let is_signed = mime::is_signed(self.header.block());
        let look = (!is_signed).then(ContentScan::default);
        self.read(queue, work, look).await
    }

    /// `look`: stops where it finds something.
    async fn read(
        mut self,
        queue: &QueueClient,
        work: &DeliveryItem,
        mut look: Option<ContentScan>,
    ) -> Result<Option<HashedMessage>, String> {
        let mut needs_conversion = |bytes: &[u8]| {
            look.as_mut().is_some_and(|look| {
                look.push(bytes);
                !look.is_acceptable(false)
            })
        };
        if needs_conversion(self.header.block()) {
            return Ok(None);
        }
        let mut hash = BodyHash::default();
        let mut bytes = std::mem::take(&mut self.rest);
        loop {
            if needs_conversion(&bytes) {
                return Ok(None);
            }
            hash.update(&bytes);
            if self.last {
                break;
            }
            (bytes, self.last) = self.message.next(queue, work).await?;
        }
        // A body that is damaged gets no signature, and is not sent either.
        self.message.check(work)?;
        Ok(Some(HashedMessage {
            header: self.header,
            hash,
            form: self.message.form(),
        }))
    }
}
