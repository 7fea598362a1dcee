//! Binary encoding of each row type.
//!
//! Fields added in later state machine versions come last and are written only when set, so older
//! releases encode the same row identically.

mod item;
mod message;
mod record;

use ::message::{Digest, Ulid};
use queue::{
    AnnotationPart, BodyExtent, ChunkedUpload, DedupeRecord, DestinationItemCounts,
    IdempotencyRecord, LeaseSession, LeaseToken, LeasedItemRow, MessageOutcome, ShardState,
    Timestamp,
};

use super::codec::{ByteReader, Row, put_text, put_varint};
use crate::wire::log::intern;

fn put_time(out: &mut Vec<u8>, at: Timestamp) {
    put_varint(out, at.0);
}

fn read_time(from: &mut ByteReader<'_>) -> Option<Timestamp> {
    from.read_varint().map(Timestamp)
}

/// Encodes an optional value, prefixed with a presence byte.
fn put_option<T>(out: &mut Vec<u8>, value: Option<&T>, put: impl FnOnce(&mut Vec<u8>, &T)) {
    out.push(u8::from(value.is_some()));
    if let Some(value) = value {
        put(out, value);
    }
}

/// Decodes an optional value. The outer `None` means the input is invalid.
fn read_option<T>(
    from: &mut ByteReader<'_>,
    read: impl FnOnce(&mut ByteReader<'_>) -> Option<T>,
) -> Option<Option<T>> {
    if from.read_bool()? {
        read(from).map(Some)
    } else {
        Some(None)
    }
}

fn put_extents(out: &mut Vec<u8>, extents: &[BodyExtent]) {
    put_varint(out, extents.len() as u64);
    for extent in extents {
        put_varint(out, extent.index);
        put_varint(out, extent.offset);
        put_varint(out, extent.length);
    }
}

fn read_extents(from: &mut ByteReader<'_>) -> Option<Vec<BodyExtent>> {
    let count = from.read_varint_u32()?;
    let extent = |_| {
        Some(BodyExtent {
            index: from.read_varint()?,
            offset: from.read_varint()?,
            length: from.read_varint()?,
        })
    };
    (0..count).map(extent).collect()
}

fn put_outcome(out: &mut Vec<u8>, ending: MessageOutcome) {
    out.push(match ending {
        MessageOutcome::Delivered => 0,
        MessageOutcome::Failed => 1,
        MessageOutcome::Dropped => 2,
    });
}

fn read_outcome(from: &mut ByteReader<'_>) -> Option<MessageOutcome> {
    match from.read_byte()? {
        0 => Some(MessageOutcome::Delivered),
        1 => Some(MessageOutcome::Failed),
        2 => Some(MessageOutcome::Dropped),
        _ => None,
    }
}

impl Row for LeasedItemRow {
    fn write(&self, out: &mut Vec<u8>) {
        put_varint(out, self.token.0);
        put_time(out, self.deadline);
    }

    fn read(from: &mut ByteReader<'_>) -> Option<LeasedItemRow> {
        Some(LeasedItemRow {
            token: LeaseToken(from.read_varint()?),
            deadline: read_time(from)?,
        })
    }
}

impl Row for DestinationItemCounts {
    fn write(&self, out: &mut Vec<u8>) {
        for n in [self.waiting, self.leased, self.held] {
            put_varint(out, n);
        }
    }

    fn read(from: &mut ByteReader<'_>) -> Option<DestinationItemCounts> {
        Some(DestinationItemCounts {
            waiting: from.read_varint()?,
            leased: from.read_varint()?,
            held: from.read_varint()?,
        })
    }
}

impl Row for DedupeRecord {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.digest.0);
        put_time(out, self.expires_at);
        put_outcome(out, self.outcome);
    }

    fn read(from: &mut ByteReader<'_>) -> Option<DedupeRecord> {
        Some(DedupeRecord {
            digest: Digest(from.read_array()?),
            expires_at: read_time(from)?,
            outcome: read_outcome(from)?,
        })
    }
}

impl Row for IdempotencyRecord {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.message.to_bytes());
        out.extend_from_slice(&self.request_digest);
        put_time(out, self.expires);
    }

    fn read(from: &mut ByteReader<'_>) -> Option<IdempotencyRecord> {
        Some(IdempotencyRecord {
            message: Ulid::from_bytes(from.read_array()?),
            request_digest: from.read_array()?,
            expires: read_time(from)?,
        })
    }
}

impl Row for AnnotationPart {
    fn write(&self, out: &mut Vec<u8>) {
        put_text(out, &self.0);
    }

    fn read(from: &mut ByteReader<'_>) -> Option<AnnotationPart> {
        from.str().map(|text| AnnotationPart(text.into()))
    }

    fn heap_bytes(&self) -> usize {
        self.0.len()
    }
}

impl Row for ChunkedUpload {
    fn write(&self, out: &mut Vec<u8>) {
        put_extents(out, &self.chunks);
        put_varint(out, self.bytes);
        put_time(out, self.last_chunk_at);
    }

    fn read(from: &mut ByteReader<'_>) -> Option<ChunkedUpload> {
        Some(ChunkedUpload {
            chunks: read_extents(from)?,
            bytes: from.read_varint()?,
            last_chunk_at: read_time(from)?,
        })
    }

    fn heap_bytes(&self) -> usize {
        self.chunks.len() * 24
    }
}

impl Row for LeaseSession {
    fn write(&self, out: &mut Vec<u8>) {
        put_text(out, &self.node);
        out.extend_from_slice(&self.incarnation);
        put_text(out, &self.boot_id);
        put_time(out, self.opened);
        put_varint(out, self.sequence);
    }

    fn read(from: &mut ByteReader<'_>) -> Option<LeaseSession> {
        Some(LeaseSession {
            node: from.read_arc_str()?,
            incarnation: from.read_array()?,
            boot_id: from.read_arc_str()?,
            opened: read_time(from)?,
            sequence: from.read_varint()?,
        })
    }

    fn heap_bytes(&self) -> usize {
        128
    }
}

impl Row for ShardState {
    fn write(&self, out: &mut Vec<u8>) {
        let ShardState {
            time,
            messages,
            bytes,
            upload_bytes,
            waiting,
            leased,
            held,
            ..
        } = *self;
        for n in [time.0, messages, bytes, upload_bytes, waiting, leased, held] {
            put_varint(out, n);
        }
        out.extend_from_slice(&self.dedupe_cleanup_from.to_bytes());
        put_time(out, self.dedupe_cleanup_at);
        put_time(out, self.dedupe_expiry_from);
        put_varint(out, u64::from(self.version));
        if self.records > 0 || self.next_record_expiry.is_some() || self.next_key_expiry.is_some() {
            put_varint(out, self.records);
            put_option(out, self.next_record_expiry.as_ref(), record::put_expiry);
        }
        if self.next_key_expiry.is_some() {
            put_option(out, self.next_key_expiry.as_ref(), |out, at| {
                put_time(out, *at)
            });
        }
    }

    fn read(from: &mut ByteReader<'_>) -> Option<ShardState> {
        let mut state = ShardState {
            time: read_time(from)?,
            messages: from.read_varint()?,
            bytes: from.read_varint()?,
            upload_bytes: from.read_varint()?,
            waiting: from.read_varint()?,
            leased: from.read_varint()?,
            held: from.read_varint()?,
            dedupe_cleanup_from: Ulid::from_bytes(from.read_array()?),
            dedupe_cleanup_at: read_time(from)?,
            dedupe_expiry_from: read_time(from)?,
            version: from.read_varint_u32()?,
            records: 0,
            next_record_expiry: None,
            next_key_expiry: None,
        };
        if !from.is_at_end() {
            state.records = from.read_varint()?;
            state.next_record_expiry = read_option(from, record::read_expiry)?;
        }
        if !from.is_at_end() {
            state.next_key_expiry = read_option(from, read_time)?;
        }
        Some(state)
    }
}
