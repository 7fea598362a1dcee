//! Binary encoding of the rows for queue items and their recipients.

use std::sync::Arc;

use ::message::{Notify, RecipientDsn};
use queue::{
    Item, ItemState, LeaseSessionId, LeaseToken, Owner, PendingAction, Recipient, RecipientResult,
    Verdict,
};

use super::*;

fn recipient_dsn(from: &mut Reader<'_>) -> Option<RecipientDsn> {
    let notify = read_option(from, |from| Notify::from_bits(from.byte()?))?;
    let original = from.str()?.to_owned();
    Some(RecipientDsn { notify, original })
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
                    put_number(out, n);
                }
            }
            ItemState::Held { reason } => {
                out.push(2);
                put_text(out, reason);
            }
            ItemState::Settled => out.push(3),
        }
        for n in [self.attempts, self.unreached_attempts, self.lost_attempts] {
            put_number(out, u64::from(n));
        }
        match &self.pending_action {
            None => out.push(0),
            Some(PendingAction::Hold { reason }) => {
                out.push(1);
                put_text(out, reason);
            }
            Some(PendingAction::Drop) => out.push(2),
        }
        put_number(out, u64::from(self.recipients));
        put_number(out, u64::from(self.recipients_left));
        out.push(u8::from(self.notice_sent));
        put_time(out, self.timer);
        put_text(out, &self.reason);
        if self.owner.is_none() && self.unreported == 0 {
            return;
        }
        put_option(out, self.owner.as_deref(), |out, owner| {
            for text in [&owner.tenant, &owner.class, &owner.principal] {
                put_text(out, text);
            }
        });
        put_number(out, u64::from(self.unreported));
    }

    fn read(from: &mut Reader<'_>) -> Option<Item> {
        let mut item = Item {
            destination: intern::destination(from.str()?),
            state: match from.byte()? {
                0 => ItemState::Waiting {
                    due: read_time(from)?,
                },
                1 => ItemState::Leased {
                    session: LeaseSessionId(from.number()?),
                    token: LeaseToken(from.number()?),
                    deadline: read_time(from)?,
                },
                2 => ItemState::Held {
                    reason: from.text()?,
                },
                3 => ItemState::Settled,
                _ => return None,
            },
            attempts: from.number_u32()?,
            unreached_attempts: from.number_u32()?,
            lost_attempts: from.number_u32()?,
            pending_action: match from.byte()? {
                0 => None,
                1 => Some(PendingAction::Hold {
                    reason: from.text()?,
                }),
                2 => Some(PendingAction::Drop),
                _ => return None,
            },
            recipients: from.number_u32()?,
            recipients_left: from.number_u32()?,
            notice_sent: from.flag()?,
            timer: read_time(from)?,
            reason: from.text()?,
            owner: None,
            unreported: 0,
        };
        if !from.is_at_end() {
            let next = |from: &mut Reader<'_>| from.str().map(intern::text);
            item.owner = read_option(from, |from| {
                Some(Owner {
                    tenant: next(from)?,
                    class: next(from)?,
                    principal: next(from)?,
                })
            })?
            .map(Arc::new);
            item.unreported = from.number_u32()?;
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
        if self.dsn.is_none() && self.unreported_since.is_none() {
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
    }

    fn read(from: &mut Reader<'_>) -> Option<Recipient> {
        let address = from.text()?;
        let result = if from.flag()? {
            Some(RecipientResult::read(from)?)
        } else {
            None
        };
        let (mut dsn, mut unreported_since) = (None, None);
        if !from.is_at_end() {
            dsn = read_option(from, recipient_dsn)?.map(Arc::new);
            unreported_since = read_option(from, read_time)?;
        }
        Some(Recipient {
            address,
            result,
            dsn,
            unreported_since,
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
        put_number(out, u64::from(self.recipient));
        out.push(match self.verdict {
            Verdict::Delivered => 1,
            Verdict::Deferred => 2,
            Verdict::Failed => 3,
        });
        put_number(out, u64::from(self.code));
        for t in [
            &self.enhanced,
            &self.text,
            &self.remote_host,
            &self.remote_address,
            &self.tls,
        ] {
            put_text(out, t);
        }
        put_number(out, u64::from(self.connect_ms));
        put_number(out, u64::from(self.total_ms));
        put_number(out, self.dkim_selectors.len() as u64);
        self.dkim_selectors
            .iter()
            .for_each(|name| put_text(out, name));
        let ends = u8::from(self.ambiguous) | u8::from(self.dsn_passed) << 1;
        out.extend([u8::from(self.never_reached), ends]);
    }

    fn read(from: &mut Reader<'_>) -> Option<RecipientResult> {
        let mut result = RecipientResult {
            recipient: from.number_u32()?,
            verdict: match from.byte()? {
                1 => Verdict::Delivered,
                2 => Verdict::Deferred,
                3 => Verdict::Failed,
                _ => return None,
            },
            code: from.number()?.try_into().ok()?,
            enhanced: intern::text(from.str()?),
            text: from.text()?,
            remote_host: intern::text(from.str()?),
            remote_address: intern::text(from.str()?),
            tls: intern::text(from.str()?),
            connect_ms: from.number_u32()?,
            total_ms: from.number_u32()?,
            dkim_selectors: {
                let count = from.number_u32()?;
                (0..count)
                    .map(|_| from.str().map(intern::text))
                    .collect::<Option<_>>()?
            },
            never_reached: from.flag()?,
            ambiguous: false,
            dsn_passed: false,
            smart_host: false,
            reason: None,
            suppressed: false,
        };
        let ends = from.byte().filter(|ends| *ends < 4)?;
        (result.ambiguous, result.dsn_passed) = (ends & 1 == 1, ends & 2 == 2);
        Some(result)
    }
}
