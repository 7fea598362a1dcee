//! A message's body on its way to the next hop: in bounded pieces, in the form that is sent, and checked before its end.

use std::time::Instant;

use bytes::Bytes;
use mail::BodyVerifier;
use mime::Rewriter;
use proto::QueueClient;

use crate::attempt::DeliveryItem;
use crate::clock::now;
use crate::form::{ConversionStats, MessageForm};

/// A range of a large body: what one Fetch gives at most.
const FETCH_BYTES: u32 = 1024 * 1024;

/// The body, from the hand-out or fetched piece by piece.
pub(crate) struct Body {
    /// `None`: the hand-out does not say what the body must be.
    check: Option<BodyVerifier>,
    form: MessageForm,
    transform: Transform,
    offset: u64,
    size: u64,
    started: Instant,
}

/// What happens to each piece.
enum Transform {
    Whole,
    Rewrite(Option<Box<Rewriter>>),
}

impl Body {
    pub(crate) fn new(work: &DeliveryItem, form: &MessageForm) -> Body {
        let message = work.handout.message.as_ref();
        let size = message.map_or(0, |message| message.size);
        let digest = message.and_then(proto::body_digest);
        let (form, transform) = match form {
            MessageForm::Whole => (MessageForm::Whole, Transform::Whole),
            MessageForm::Converted(plan, _) => (
                MessageForm::Converted(plan.clone(), ConversionStats::default()),
                Transform::Rewrite(Some(Box::new(Rewriter::new(plan.clone())))),
            ),
        };
        Body {
            check: digest.map(BodyVerifier::new),
            form,
            transform,
            offset: 0,
            size,
            started: now(),
        }
    }

    /// The next piece as it is sent, and whether it is the last one.
    pub(crate) async fn next(
        &mut self,
        queue: &QueueClient,
        work: &DeliveryItem,
    ) -> Result<(Bytes, bool), String> {
        let inline = &work.handout.body;
        let bytes = if !inline.is_empty() || self.size == 0 {
            inline.clone()
        } else {
            let length = u32::try_from(self.size - self.offset)
                .unwrap_or(u32::MAX)
                .min(FETCH_BYTES);
            let fetched = queue
                .fetch(work.shard, work.item.message, self.offset, length)
                .await;
            fetched.map_err(|error| format!("the body cannot be read from the queue: {error}"))?
        };
        if bytes.is_empty() && self.offset < self.size {
            return Err(format!(
                "the queue's body ends at {} of {} octets",
                self.offset, self.size
            ));
        }
        let last = self.offset + bytes.len() as u64 >= self.size;
        if let Some(check) = &mut self.check {
            check.update(&bytes);
        }
        self.offset += bytes.len() as u64;
        let sent = match &mut self.transform {
            Transform::Whole => bytes,
            Transform::Rewrite(rewriter) => rewrite(rewriter, &bytes, last),
        };
        if let MessageForm::Converted(_, written) = &mut self.form {
            written.bytes += sent.len() as u64;
            written.eight_bit |= !sent.is_ascii();
        }
        Ok((sent, last))
    }

    /// How it was written, with what is known of it when all is read.
    pub(crate) fn form(self) -> MessageForm {
        self.form
    }

    /// Everything read so far is the message that the edge took.
    pub(crate) fn check(&self, work: &DeliveryItem) -> Result<(), String> {
        let holds = self.check.as_ref().is_some_and(BodyVerifier::is_valid);
        if holds && self.offset == self.size {
            return Ok(());
        }
        metrics::counter!("postroad_bodies_damaged_total").increment(1);
        tracing::error!(item = %work.item, shard = work.shard, octets = self.offset, seconds = (now() - self.started).as_secs(),
            "the body does not have the digest that it was accepted with: it is not sent; check the queue nodes' disks");
        Err("the message's body is damaged in the queue".into())
    }
}

fn rewrite(rewriter: &mut Option<Box<Rewriter>>, piece: &[u8], last: bool) -> Bytes {
    let Some(mut now) = rewriter.take() else {
        return Bytes::new();
    };
    let mut out = now.push(piece);
    match last {
        true => out.extend(now.finish()),
        false => *rewriter = Some(now),
    }
    out.into()
}
