//! Order-preserving on-disk key encoding.

use message::{Destination, Ulid};
use queue::{
    DedupeExpiryKey, DueIndexKey, IdempotencyKey, ItemId, LeaseSessionId, RecipientId, TimerKey,
    Timestamp,
};

use super::codec::ByteReader;
use super::config::ConfigKey;
use crate::wire::log::intern;

/// A key of a metadata store table, with an order-preserving encoding.
pub(super) trait Key: Ord + Clone + Send + Sync {
    /// Appends the encoded key to `out`.
    fn write(&self, out: &mut Vec<u8>);
    /// Decodes a key, consuming all of `from`.
    fn read(from: &mut ByteReader<'_>) -> Option<Self>;
    /// Returns the message that owns the row, for tables whose rows exist only while their message
    /// does.
    fn owning_message(&self) -> Option<Ulid> {
        None
    }
    /// Returns the Raft index, for the body location table, which is keyed by it.
    fn log_index(&self) -> Option<u64> {
        None
    }
}

/// Encodes a key with the group's prefix.
pub(super) fn encode_with_prefix(group: u32, key: &impl Key) -> Vec<u8> {
    let mut out = Vec::with_capacity(96);
    out.extend_from_slice(&group.to_be_bytes());
    key.write(&mut out);
    out
}

/// Decodes a key, skipping the group prefix.
pub(super) fn parse<K: Key>(bytes: &[u8]) -> Option<K> {
    let mut from = ByteReader(bytes.get(4..)?);
    let key = K::read(&mut from)?;
    from.0.is_empty().then_some(key)
}

fn read_be_u64(from: &mut ByteReader<'_>) -> Option<u64> {
    from.read_array().map(u64::from_be_bytes)
}

impl Key for u64 {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.to_be_bytes());
    }
    fn read(from: &mut ByteReader<'_>) -> Option<u64> {
        read_be_u64(from)
    }
    fn log_index(&self) -> Option<u64> {
        Some(*self)
    }
}

impl Key for ConfigKey {
    fn write(&self, out: &mut Vec<u8>) {
        out.push(self.kind);
        out.extend_from_slice(self.name.as_bytes());
        out.push(0);
        out.extend_from_slice(&self.part.to_be_bytes());
    }
    fn read(from: &mut ByteReader<'_>) -> Option<ConfigKey> {
        Some(ConfigKey {
            kind: from.read_byte()?,
            name: from.read_str_until_nul()?.into(),
            part: from.read_array().map(u16::from_be_bytes)?,
        })
    }
}

impl Key for Ulid {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.to_bytes());
    }
    fn read(from: &mut ByteReader<'_>) -> Option<Ulid> {
        from.read_array().map(Ulid::from_bytes)
    }
    fn owning_message(&self) -> Option<Ulid> {
        Some(*self)
    }
}

impl Key for ItemId {
    fn write(&self, out: &mut Vec<u8>) {
        self.message.write(out);
        out.extend_from_slice(&self.number.to_be_bytes());
    }
    fn read(from: &mut ByteReader<'_>) -> Option<ItemId> {
        Some(ItemId {
            message: Ulid::read(from)?,
            number: from.read_array().map(u32::from_be_bytes)?,
        })
    }
    fn owning_message(&self) -> Option<Ulid> {
        Some(self.message)
    }
}

impl Key for RecipientId {
    fn write(&self, out: &mut Vec<u8>) {
        self.item.write(out);
        out.extend_from_slice(&self.number.to_be_bytes());
    }
    fn read(from: &mut ByteReader<'_>) -> Option<RecipientId> {
        Some(RecipientId {
            item: ItemId::read(from)?,
            number: from.read_array().map(u32::from_be_bytes)?,
        })
    }
    fn owning_message(&self) -> Option<Ulid> {
        Some(self.item.message)
    }
}

/// Request validation ensures that the class and destination contain no NUL. Each is therefore
/// NUL-terminated, and shorter strings sort first.
impl Key for DueIndexKey {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.minute.to_be_bytes());
        for text in [&*self.class, self.destination.as_str()] {
            out.extend_from_slice(text.as_bytes());
            out.push(0);
        }
        out.push(self.rank as u8 ^ 0x80);
        out.extend_from_slice(&self.due.0.to_be_bytes());
        self.item.write(out);
    }
    fn read(from: &mut ByteReader<'_>) -> Option<DueIndexKey> {
        Some(DueIndexKey {
            minute: read_be_u64(from)?,
            class: intern::text(from.read_str_until_nul()?),
            destination: intern::destination(from.read_str_until_nul()?),
            rank: (from.read_byte()? ^ 0x80) as i8,
            due: Timestamp(read_be_u64(from)?),
            item: ItemId::read(from)?,
        })
    }
    fn owning_message(&self) -> Option<Ulid> {
        Some(self.item.message)
    }
}

impl Key for (LeaseSessionId, ItemId) {
    fn write(&self, out: &mut Vec<u8>) {
        self.0.write(out);
        self.1.write(out);
    }
    fn read(from: &mut ByteReader<'_>) -> Option<Self> {
        Some((LeaseSessionId::read(from)?, ItemId::read(from)?))
    }
    fn owning_message(&self) -> Option<Ulid> {
        Some(self.1.message)
    }
}

impl Key for LeaseSessionId {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0.to_be_bytes());
    }
    fn read(from: &mut ByteReader<'_>) -> Option<LeaseSessionId> {
        read_be_u64(from).map(LeaseSessionId)
    }
}

impl Key for TimerKey {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.at.0.to_be_bytes());
        self.item.write(out);
    }
    fn read(from: &mut ByteReader<'_>) -> Option<TimerKey> {
        Some(TimerKey {
            at: Timestamp(read_be_u64(from)?),
            item: ItemId::read(from)?,
        })
    }
    fn owning_message(&self) -> Option<Ulid> {
        Some(self.item.message)
    }
}

impl Key for DedupeExpiryKey {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.at.0.to_be_bytes());
        self.message.write(out);
    }
    fn read(from: &mut ByteReader<'_>) -> Option<DedupeExpiryKey> {
        Some(DedupeExpiryKey {
            at: Timestamp(read_be_u64(from)?),
            message: Ulid::read(from)?,
        })
    }
}

/// A message and the number of one part of its annotations.
impl Key for (Ulid, u32) {
    fn write(&self, out: &mut Vec<u8>) {
        self.0.write(out);
        out.extend_from_slice(&self.1.to_be_bytes());
    }
    fn read(from: &mut ByteReader<'_>) -> Option<Self> {
        Some((
            Ulid::read(from)?,
            from.read_array().map(u32::from_be_bytes)?,
        ))
    }
    fn owning_message(&self) -> Option<Ulid> {
        Some(self.0)
    }
}

impl Key for IdempotencyKey {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0);
    }
    fn read(from: &mut ByteReader<'_>) -> Option<IdempotencyKey> {
        from.read_array().map(IdempotencyKey)
    }
}

impl Key for (Timestamp, IdempotencyKey) {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0.0.to_be_bytes());
        self.1.write(out);
    }
    fn read(from: &mut ByteReader<'_>) -> Option<Self> {
        Some((Timestamp(read_be_u64(from)?), IdempotencyKey::read(from)?))
    }
}

/// A destination is always the last part of a key, so it needs no terminator.
impl Key for Destination {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.as_str().as_bytes());
    }
    fn read(from: &mut ByteReader<'_>) -> Option<Destination> {
        std::str::from_utf8(from.read_remaining())
            .ok()
            .map(intern::destination)
    }
}
