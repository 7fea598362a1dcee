//! Binary encoding of the rows for queue items and their recipients.

use std::sync::Arc;

use ::message::{DsnNotifyFlags, RecipientDsnParams};
use queue::{
    DeliveryVerdict, Item, ItemState, LeaseSessionId, LeaseToken, MailOwner, PendingAdminAction,
    Recipient, RecipientResult,
};

use super::*;

fn read_recipient_dsn(from: &mut ByteReader<'_>) -> Option<RecipientDsnParams> {
    let notify = read_option(from, |from| DsnNotifyFlags::from_bits(from.read_byte()?))?;
    let original = from.str()?.to_owned();
    Some(RecipientDsnParams { notify, original })
}

impl Row for Item {
    fn write(&self, out: &mut Vec<u8>) {
        put_text(out, self.destination.as_str());
        match &self.state {
            ItemState::Waiting { due } => {
                out.push(0);
                put_time(out, *due);
            }
            ItemState::Leased {
                session,
                token,
                deadline,
            } => {
                out.push(1);
                for n in [session.0, token.0, deadline.0] {
                    put_varint(out, n);
                }
            }
            ItemState::Held { reason } => {
                out.push(2);
                put_text(out, reason);
            }
            ItemState::Settled => out.push(3),
        }
        for n in [self.attempts, self.unreached_attempts, self.lost_attempts] {
            put_varint(out, u64::from(n));
        }
        match &self.pending_action {
            None => out.push(0),
            Some(PendingAdminAction::Hold { reason }) => {
                out.push(1);
                put_text(out, reason);
            }
            Some(PendingAdminAction::Drop) => out.push(2),
        }
        put_varint(out, u64::from(self.recipients));
        put_varint(out, u64::from(self.recipients_left));
        out.push(u8::from(self.notice_sent));
        put_time(out, self.timer);
        put_text(out, &self.reason);
        // Each version's fields follow those of the one before, and are left out if they are unused.
        let has_version_7 = self.held_since.is_some() || self.held_ms > 0 || self.is_archive;
        let has_version_6 = self.return_path.is_some() || has_version_7;
        if self.owner.is_none() && self.unreported == 0 && !has_version_6 {
            return;
        }
        put_option(out, self.owner.as_deref(), |out, owner| {
            for text in [&owner.tenant, &owner.class, &owner.principal] {
                put_text(out, text);
            }
        });
        put_varint(out, u64::from(self.unreported));
        if has_version_6 {
            put_option(out, self.return_path.as_ref(), |out, it| put_text(out, it));
        }
        if has_version_7 {
            put_option(out, self.held_since.as_ref(), |out, at| put_time(out, *at));
            put_varint(out, self.held_ms);
            out.push(u8::from(self.is_archive));
        }
    }

    fn read(from: &mut ByteReader<'_>) -> Option<Item> {
        let mut item = Item {
            destination: intern::destination(from.str()?),
            state: match from.read_byte()? {
                0 => ItemState::Waiting {
                    due: read_time(from)?,
                },
                1 => ItemState::Leased {
                    session: LeaseSessionId(from.read_varint()?),
                    token: LeaseToken(from.read_varint()?),
                    deadline: read_time(from)?,
                },
                2 => ItemState::Held {
                    reason: from.read_arc_str()?,
                },
                3 => ItemState::Settled,
                _ => return None,
            },
            attempts: from.read_varint_u32()?,
            unreached_attempts: from.read_varint_u32()?,
            lost_attempts: from.read_varint_u32()?,
            pending_action: match from.read_byte()? {
                0 => None,
                1 => Some(PendingAdminAction::Hold {
                    reason: from.read_arc_str()?,
                }),
                2 => Some(PendingAdminAction::Drop),
                _ => return None,
            },
            recipients: from.read_varint_u32()?,
            recipients_left: from.read_varint_u32()?,
            notice_sent: from.read_bool()?,
            timer: read_time(from)?,
            reason: from.read_arc_str()?,
            owner: None,
            unreported: 0,
            return_path: None,
            held_since: None,
            held_ms: 0,
            is_archive: false,
        };
        if !from.is_at_end() {
            let next = |from: &mut ByteReader<'_>| from.str().map(intern::text);
            item.owner = read_option(from, |from| {
                Some(MailOwner {
                    tenant: next(from)?,
                    class: next(from)?,
                    principal: next(from)?,
                })
            })?
            .map(Arc::new);
            item.unreported = from.read_varint_u32()?;
        }
        if !from.is_at_end() {
            item.return_path = read_option(from, |from| from.read_arc_str())?;
        }
        if !from.is_at_end() {
            item.held_since = read_option(from, read_time)?;
            item.held_ms = from.read_varint()?;
            item.is_archive = from.read_bool()?;
        }
        Some(item)
    }

    fn heap_bytes(&self) -> usize {
        64 + self.reason.len()
    }
}

impl Row for Recipient {
    fn write(&self, out: &mut Vec<u8>) {
        put_text(out, &self.address);
        out.push(u8::from(self.result.is_some()));
        if let Some(result) = &self.result {
            result.write(out);
        }
        if self.dsn.is_none() && self.unreported_since.is_none() && self.original_address.is_none()
        {
            return;
        }
        put_option(out, self.dsn.as_deref(), |out, dsn| {
            put_option(out, dsn.notify.as_ref(), |out, notify| {
                out.push(notify.bits());
            });
            put_text(out, &dsn.original);
        });
        put_option(out, self.unreported_since.as_ref(), |out, at| {
            put_time(out, *at)
        });
        if self.original_address.is_some() {
            put_option(out, self.original_address.as_ref(), |out, it| {
                put_text(out, it)
            });
        }
    }

    fn read(from: &mut ByteReader<'_>) -> Option<Recipient> {
        let address = from.read_arc_str()?;
        let result = if from.read_bool()? {
            Some(RecipientResult::read(from)?)
        } else {
            None
        };
        let (mut dsn, mut unreported_since) = (None, None);
        if !from.is_at_end() {
            dsn = read_option(from, read_recipient_dsn)?.map(Arc::new);
            unreported_since = read_option(from, read_time)?;
        }
        let mut original_address = None;
        if !from.is_at_end() {
            original_address = read_option(from, |from| from.read_arc_str())?;
        }
        Some(Recipient {
            address,
            result,
            dsn,
            unreported_since,
            original_address,
        })
    }

    fn heap_bytes(&self) -> usize {
        32 + self.address.len()
            + self
                .result
                .as_ref()
                .map_or(0, |result| 64 + result.text.len())
    }
}

impl Row for RecipientResult {
    fn write(&self, out: &mut Vec<u8>) {
        put_varint(out, u64::from(self.recipient));
        out.push(match self.verdict {
            DeliveryVerdict::Delivered => 1,
            DeliveryVerdict::Deferred => 2,
            DeliveryVerdict::Failed => 3,
        });
        put_varint(out, u64::from(self.code));
        for t in [
            &self.enhanced,
            &self.text,
            &self.remote_host,
            &self.remote_address,
            &self.tls,
        ] {
            put_text(out, t);
        }
        put_varint(out, u64::from(self.connect_ms));
        put_varint(out, u64::from(self.total_ms));
        put_varint(out, self.dkim_selectors.len() as u64);
        self.dkim_selectors
            .iter()
            .for_each(|name| put_text(out, name));
        // More of the recipient's row follows, so a flag tells whether there is a source address.
        let has_source = !self.source_address.is_empty();
        let ends =
            u8::from(self.ambiguous) | u8::from(self.dsn_passed) << 1 | u8::from(has_source) << 2;
        out.extend([u8::from(self.never_reached), ends]);
        if has_source {
            put_text(out, &self.source_address);
        }
    }

    fn read(from: &mut ByteReader<'_>) -> Option<RecipientResult> {
        let mut result = RecipientResult {
            recipient: from.read_varint_u32()?,
            verdict: match from.read_byte()? {
                1 => DeliveryVerdict::Delivered,
                2 => DeliveryVerdict::Deferred,
                3 => DeliveryVerdict::Failed,
                _ => return None,
            },
            code: from.read_varint()?.try_into().ok()?,
            enhanced: intern::text(from.str()?),
            text: from.read_arc_str()?,
            remote_host: intern::text(from.str()?),
            remote_address: intern::text(from.str()?),
            tls: intern::text(from.str()?),
            connect_ms: from.read_varint_u32()?,
            total_ms: from.read_varint_u32()?,
            dkim_selectors: {
                let count = from.read_varint_u32()?;
                (0..count)
                    .map(|_| from.str().map(intern::text))
                    .collect::<Option<_>>()?
            },
            never_reached: from.read_bool()?,
            ambiguous: false,
            dsn_passed: false,
            smart_host: false,
            reason: None,
            suppressed: false,
            source_address: Arc::default(),
        };
        let ends = from.read_byte().filter(|ends| *ends < 8)?;
        (result.ambiguous, result.dsn_passed) = (ends & 1 == 1, ends & 2 == 2);
        if ends & 4 == 4 {
            result.source_address = intern::text(from.str()?);
        }
        Some(result)
    }
}
