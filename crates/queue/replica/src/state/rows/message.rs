//! Binary encoding of message rows.

use std::sync::Arc;

use ::message::{Digest, MessageDsnParams, PrependedHeaderDigest, ReturnContent};
use queue::{Message, MessageOrigin, PendingDsn, Schedule};

use super::*;

fn read_message_dsn(from: &mut ByteReader<'_>) -> Option<MessageDsnParams> {
    let returned = match from.read_byte()? {
        0 => None,
        1 => Some(ReturnContent::Whole),
        2 => Some(ReturnContent::Header),
        _ => return None,
    };
    let envid = from.str()?.to_owned();
    Some(MessageDsnParams { returned, envid })
}

impl Row for Message {
    fn write(&self, out: &mut Vec<u8>) {
        put_text(out, &self.tenant);
        put_text(out, &self.class);
        out.push(self.priority as u8);
        put_text(out, &self.return_path);
        put_time(out, self.arrived);
        put_time(out, self.appended);
        put_time(out, self.expires);
        out.push(u8::from(self.delay_notice_at.is_some()));
        put_time(out, self.delay_notice_at.unwrap_or_default());
        put_varint(out, self.size);
        out.extend_from_slice(&self.digest.0);
        put_varint(out, u64::from(self.header_size));
        out.extend([self.eight_bit, self.smtputf8, self.is_dsn].map(u8::from));
        put_extents(out, &self.body);
        put_varint(out, u64::from(self.items_left));
        put_outcome(out, self.outcome);
        put_origin(out, &self.origin);
        put_text(out, &self.trace_context);
        let has_options = self.schedule.is_some() || self.annotation_parts > 0;
        if self.head.is_none() && self.dsn.is_none() && self.pending_dsn.is_none() && !has_options {
            return;
        }
        put_option(out, self.head.as_ref(), |out, head| {
            put_varint(out, u64::from(head.size));
            out.extend_from_slice(&head.digest.0);
        });
        put_option(out, self.dsn.as_deref(), |out, dsn| {
            out.push(match dsn.returned {
                None => 0,
                Some(ReturnContent::Whole) => 1,
                Some(ReturnContent::Header) => 2,
            });
            put_text(out, &dsn.envid);
        });
        put_option(out, self.pending_dsn.as_ref(), |out, pending_dsn| {
            put_varint(out, u64::from(pending_dsn.recipients));
            put_varint(out, u64::from(pending_dsn.items));
            put_time(out, pending_dsn.due);
        });
        if !has_options {
            return;
        }
        put_option(out, self.schedule.as_ref(), |out, schedule| {
            put_time(out, schedule.send_at);
            put_time(out, schedule.due);
        });
        put_varint(out, u64::from(self.annotation_parts));
    }

    fn read(from: &mut ByteReader<'_>) -> Option<Message> {
        let (tenant, class) = (intern::text(from.str()?), intern::text(from.str()?));
        let (priority, return_path) = (from.read_byte()? as i8, from.read_arc_str()?);
        let (arrived, appended, expires) = (read_time(from)?, read_time(from)?, read_time(from)?);
        let (noticed, notice) = (from.read_bool()?, read_time(from)?);
        let (size, digest, header_size) = (
            from.read_varint()?,
            Digest(from.read_array()?),
            from.read_varint_u32()?,
        );
        let (eight_bit, smtputf8, is_report) =
            (from.read_bool()?, from.read_bool()?, from.read_bool()?);
        let mut message = Message {
            tenant,
            class,
            priority,
            return_path,
            arrived,
            appended,
            expires,
            delay_notice_at: noticed.then_some(notice),
            size,
            digest,
            header_size,
            eight_bit,
            smtputf8,
            is_dsn: is_report,
            body: read_extents(from)?,
            items_left: from.read_varint_u32()?,
            outcome: read_outcome(from)?,
            origin: Arc::new(read_origin(from)?),
            trace_context: from.read_arc_str()?,
            head: None,
            dsn: None,
            pending_dsn: None,
            schedule: None,
            annotation_parts: 0,
        };
        if !from.is_at_end() {
            message.head = read_option(from, |from| {
                let (size, digest) = (from.read_varint_u32()?, Digest(from.read_array()?));
                Some(PrependedHeaderDigest { size, digest })
            })?;
            message.dsn = read_option(from, read_message_dsn)?.map(Arc::new);
            message.pending_dsn = read_option(from, |from| {
                Some(PendingDsn {
                    recipients: from.read_varint_u32()?,
                    items: from.read_varint_u32()?,
                    due: read_time(from)?,
                })
            })?;
        }
        if !from.is_at_end() {
            message.schedule = read_option(from, |from| {
                Some(Schedule {
                    send_at: read_time(from)?,
                    due: read_time(from)?,
                })
            })?;
            message.annotation_parts = from.read_varint_u32()?;
        }
        Some(message)
    }

    fn heap_bytes(&self) -> usize {
        // The 400 bytes cover the fixed overhead of the ten strings in the message's
        // `MessageOrigin`.
        400 + self.return_path.len()
            + self.origin.meta.len()
            + self.origin.message_id.len()
            + self.body.len() * 24
    }
}

fn put_origin(out: &mut Vec<u8>, it: &MessageOrigin) {
    let texts = [
        &it.message_id,
        &it.tag,
        &it.meta,
        &it.client_address,
        &it.helo,
        &it.principal,
        &it.listener,
        &it.tls_version,
        &it.tls_cipher,
        &it.edge,
    ];
    texts.iter().for_each(|text| put_text(out, text));
}

fn read_origin(from: &mut ByteReader<'_>) -> Option<MessageOrigin> {
    let mut next = || from.str().map(str::to_owned);
    Some(MessageOrigin {
        message_id: next()?,
        tag: next()?,
        meta: next()?,
        client_address: next()?,
        helo: next()?,
        principal: next()?,
        listener: next()?,
        tls_version: next()?,
        tls_cipher: next()?,
        edge: next()?,
    })
}
