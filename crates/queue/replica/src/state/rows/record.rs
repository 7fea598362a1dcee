//! Binary encoding of records and their expiry index.

use bytes::Bytes;
use proto::{limits::RECORD_KEY_MAX, limits::RECORD_VALUE_MAX};
use queue::{Record, RecordExpiry, Timestamp};

use super::{put_option, put_time, read_option, read_time};
use crate::state::ROW_BYTES_MAX;
use crate::state::codec::{ByteReader, Row, put_varint};
use crate::state::key::Key;

/// Maximum bytes that a stored record takes besides its key and value: key prefix, row version,
/// revision, expiry and value length.
const ROW_OVERHEAD_BYTES: usize = 28;

const _: () = assert!(RECORD_KEY_MAX + RECORD_VALUE_MAX + ROW_OVERHEAD_BYTES <= ROW_BYTES_MAX);

impl Row for Record {
    fn write(&self, out: &mut Vec<u8>) {
        put_varint(out, self.revision);
        put_option(out, self.expires.as_ref(), |out, at| put_time(out, *at));
        put_varint(out, self.value.len() as u64);
        out.extend_from_slice(&self.value);
    }

    fn read(from: &mut ByteReader<'_>) -> Option<Record> {
        let (revision, expires) = (from.read_varint()?, read_option(from, read_time)?);
        let length = from.read_varint_u32()? as usize;
        Some(Record {
            value: Bytes::copy_from_slice(from.read_bytes(length)?),
            revision,
            expires,
        })
    }

    /// Returns the record's approximate heap usage in bytes, including a key of typical length.
    fn heap_bytes(&self) -> usize {
        self.value.len() + 64
    }
}

/// Raw bytes are always the last part of a key, so they need no terminator.
impl Key for Bytes {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self);
    }

    fn read(from: &mut ByteReader<'_>) -> Option<Bytes> {
        Some(Bytes::copy_from_slice(from.read_remaining()))
    }
}

impl Key for (RecordExpiry, Bytes) {
    fn write(&self, out: &mut Vec<u8>) {
        put_expiry(out, &self.0);
        out.extend_from_slice(&self.1);
    }

    fn read(from: &mut ByteReader<'_>) -> Option<Self> {
        Some((
            read_expiry(from)?,
            Bytes::copy_from_slice(from.read_remaining()),
        ))
    }
}

pub(super) fn put_expiry(out: &mut Vec<u8>, expiry: &RecordExpiry) {
    out.extend_from_slice(&expiry.at.0.to_be_bytes());
    out.extend_from_slice(&expiry.revision.to_be_bytes());
}

pub(super) fn read_expiry(from: &mut ByteReader<'_>) -> Option<RecordExpiry> {
    Some(RecordExpiry {
        at: Timestamp(from.read_array().map(u64::from_be_bytes)?),
        revision: from.read_array().map(u64::from_be_bytes)?,
    })
}
