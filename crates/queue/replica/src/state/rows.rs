//! Binary encoding of each row type.
//!
//! Fields added in later state machine versions come last and are written only when set, so older
//! releases encode the same row identically.

mod item;
mod message;
mod record;

use ::message::{Digest, Ulid};
use queue::{
    DedupeRecord, DestinationCounts, Extent, InFlight, LeaseSession, LeaseToken, MessageOutcome,
    ShardState, Timestamp, Upload,
};

use super::codec::{Reader, Row, put_number, put_text};
use crate::wire::log::intern;

fn put_time(out: &mut Vec<u8>, at: Timestamp) {
    put_number(out, at.0);
}

fn read_time(from: &mut Reader<'_>) -> Option<Timestamp> {
    from.number().map(Timestamp)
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
    from: &mut Reader<'_>,
    read: impl FnOnce(&mut Reader<'_>) -> Option<T>,
) -> Option<Option<T>> {
    if from.flag()? {
        read(from).map(Some)
    } else {
        Some(None)
    }
}

fn put_extents(out: &mut Vec<u8>, extents: &[Extent]) {
    put_number(out, extents.len() as u64);
    for extent in extents {
        put_number(out, extent.index);
        put_number(out, extent.offset);
        put_number(out, extent.length);
    }
}

fn read_extents(from: &mut Reader<'_>) -> Option<Vec<Extent>> {
    let count = from.number_u32()?;
    let extent = |_| {
        Some(Extent {
            index: from.number()?,
            offset: from.number()?,
            length: from.number()?,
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

fn read_outcome(from: &mut Reader<'_>) -> Option<MessageOutcome> {
    match from.byte()? {
        0 => Some(MessageOutcome::Delivered),
        1 => Some(MessageOutcome::Failed),
        2 => Some(MessageOutcome::Dropped),
        _ => None,
    }
}

impl Row for InFlight {
    fn write(&self, out: &mut Vec<u8>) {
        put_number(out, self.token.0);
        put_time(out, self.deadline);
    }

    fn read(from: &mut Reader<'_>) -> Option<InFlight> {
        Some(InFlight {
            token: LeaseToken(from.number()?),
            deadline: read_time(from)?,
        })
    }
}

impl Row for DestinationCounts {
    fn write(&self, out: &mut Vec<u8>) {
        for n in [self.waiting, self.leased, self.held] {
            put_number(out, n);
        }
    }

    fn read(from: &mut Reader<'_>) -> Option<DestinationCounts> {
        Some(DestinationCounts {
            waiting: from.number()?,
            leased: from.number()?,
            held: from.number()?,
        })
    }
}

impl Row for DedupeRecord {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.digest.0);
        put_time(out, self.expires_at);
        put_outcome(out, self.outcome);
    }

    fn read(from: &mut Reader<'_>) -> Option<DedupeRecord> {
        Some(DedupeRecord {
            digest: Digest(from.fixed()?),
            expires_at: read_time(from)?,
            outcome: read_outcome(from)?,
        })
    }
}

impl Row for Upload {
    fn write(&self, out: &mut Vec<u8>) {
        put_extents(out, &self.chunks);
        put_number(out, self.bytes);
        put_time(out, self.last_chunk_at);
    }

    fn read(from: &mut Reader<'_>) -> Option<Upload> {
        Some(Upload {
            chunks: read_extents(from)?,
            bytes: from.number()?,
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
        put_number(out, self.sequence);
    }

    fn read(from: &mut Reader<'_>) -> Option<LeaseSession> {
        Some(LeaseSession {
            node: from.text()?,
            incarnation: from.fixed()?,
            boot_id: from.text()?,
            opened: read_time(from)?,
            sequence: from.number()?,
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
            put_number(out, n);
        }
        out.extend_from_slice(&self.dedupe_cleanup_from.to_bytes());
        put_time(out, self.dedupe_cleanup_at);
        put_time(out, self.dedupe_expiry_from);
        put_number(out, u64::from(self.version));
        if self.records > 0 || self.next_record_expiry.is_some() {
            put_number(out, self.records);
            put_option(out, self.next_record_expiry.as_ref(), record::put_expiry);
        }
    }

    fn read(from: &mut Reader<'_>) -> Option<ShardState> {
        let mut state = ShardState {
            time: read_time(from)?,
            messages: from.number()?,
            bytes: from.number()?,
            upload_bytes: from.number()?,
            waiting: from.number()?,
            leased: from.number()?,
            held: from.number()?,
            dedupe_cleanup_from: Ulid::from_bytes(from.fixed()?),
            dedupe_cleanup_at: read_time(from)?,
            dedupe_expiry_from: read_time(from)?,
            version: from.number_u32()?,
            records: 0,
            next_record_expiry: None,
        };
        if !from.is_at_end() {
            state.records = from.number()?;
            state.next_record_expiry = read_option(from, record::read_expiry)?;
        }
        Some(state)
    }
}
