//! Tracks body locations and the live data in each log segment. This is local state: replicas may
//! keep the same body in different segments.

use std::collections::{BTreeMap, BTreeSet};

use queue::{BodyExtent, Table};
use wal::RecordLocation;

use super::codec::{ByteReader, Row, put_varint};
use super::table::OverlayTable;

/// The amount of referenced data in a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SegmentLiveData {
    /// Data bytes of the live entries. An entry holding several DSNs counts in full while any is
    /// live, because it is copied whole.
    pub bytes: u64,
    /// Number of log entries in the segment whose data is still referenced.
    pub count: u64,
}

impl SegmentLiveData {
    fn is_empty(&self) -> bool {
        *self == SegmentLiveData::default()
    }
}

impl Row for SegmentLiveData {
    fn write(&self, out: &mut Vec<u8>) {
        put_varint(out, self.bytes);
        put_varint(out, self.count);
    }

    fn read(from: &mut ByteReader<'_>) -> Option<SegmentLiveData> {
        Some(SegmentLiveData {
            bytes: from.read_varint()?,
            count: from.read_varint()?,
        })
    }
}

/// A log entry whose data (message bodies) is still referenced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct LiveBody {
    pub(super) location: RecordLocation,
    /// Number of byte ranges (extents) in the log entry's data that are still referenced. An entry
    /// that records delivery results has one for each DSN.
    pub(super) extents: u32,
    /// Total bytes of the live extents.
    pub(super) bytes: u64,
}

impl Row for LiveBody {
    fn write(&self, out: &mut Vec<u8>) {
        let RecordLocation {
            segment,
            offset,
            context_len,
            data_len,
        } = self.location;
        put_varint(out, segment);
        for n in [offset, context_len, data_len, self.extents] {
            put_varint(out, u64::from(n));
        }
        put_varint(out, self.bytes);
    }

    fn read(from: &mut ByteReader<'_>) -> Option<LiveBody> {
        let segment = from.read_varint()?;
        let location = RecordLocation {
            segment,
            offset: from.read_varint_u32()?,
            context_len: from.read_varint_u32()?,
            data_len: from.read_varint_u32()?,
        };
        Some(LiveBody {
            location,
            extents: from.read_varint_u32()?,
            bytes: from.read_varint()?,
        })
    }
}

/// One Raft group's body locations (table `loc`) and live data per segment (table `seg`).
pub(super) struct BodyLocationTracker {
    pub(super) live_bodies: OverlayTable<u64, LiveBody>,
    /// Live data by segment. At most a few hundred entries for a full disk.
    pub(super) segments: BTreeMap<u64, SegmentLiveData>,
    changed: BTreeSet<u64>,
}

impl BodyLocationTracker {
    pub(super) fn new(
        kept: OverlayTable<u64, LiveBody>,
        segments: BTreeMap<u64, SegmentLiveData>,
    ) -> BodyLocationTracker {
        BodyLocationTracker {
            live_bodies: kept,
            segments,
            changed: BTreeSet::new(),
        }
    }

    /// Returns the log segments whose amount of live data changed since the last call, with `None`
    /// for segments that no longer have any.
    pub(super) fn take_changed_segments(&mut self) -> Vec<(u64, Option<SegmentLiveData>)> {
        let changed = std::mem::take(&mut self.changed);
        changed
            .into_iter()
            .map(|segment| (segment, self.segments.get(&segment).copied()))
            .collect()
    }

    fn subtract_live_data(&mut self, location: RecordLocation) {
        self.update_live_data(location, |live| {
            live.count = live.count.saturating_sub(1);
            live.bytes = live.bytes.saturating_sub(u64::from(location.data_len));
        });
    }

    fn update_live_data(
        &mut self,
        location: RecordLocation,
        change: impl FnOnce(&mut SegmentLiveData),
    ) {
        let segment = location.segment;
        let live = self.segments.entry(segment).or_default();
        change(live);
        if live.is_empty() {
            self.segments.remove(&segment);
        }
        self.changed.insert(segment);
    }

    pub(super) fn add_extent(&mut self, extent: BodyExtent, location: RecordLocation) {
        let before = self.live_bodies.get(&extent.index).map(|kept| *kept);
        // If the entry is already tracked, keep its stored location, because garbage collection may
        // have moved it.
        let mut kept = before.unwrap_or(LiveBody {
            location,
            extents: 0,
            bytes: 0,
        });
        kept.extents += 1;
        kept.bytes += extent.length;
        if before.is_none() {
            self.update_live_data(kept.location, |live| {
                live.count += 1;
                live.bytes += u64::from(kept.location.data_len);
            });
        }
        self.live_bodies.put(extent.index, kept);
    }

    pub(super) fn remove_extent(&mut self, extent: BodyExtent) {
        let Some(mut kept) = self.live_bodies.get(&extent.index).map(|kept| *kept) else {
            return;
        };
        kept.extents = kept.extents.saturating_sub(1);
        kept.bytes = kept.bytes.saturating_sub(extent.length);
        if kept.extents == 0 {
            self.subtract_live_data(kept.location);
        }
        match kept.extents {
            0 => self.live_bodies.delete(&extent.index),
            _ => self.live_bodies.put(extent.index, kept),
        }
    }

    pub(super) fn relocate(
        &mut self,
        index: u64,
        from: RecordLocation,
        to: RecordLocation,
    ) -> bool {
        let Some(kept) = self
            .live_bodies
            .get(&index)
            .filter(|kept| kept.location == from)
        else {
            return false;
        };
        self.subtract_live_data(from);
        self.update_live_data(to, |live| {
            live.count += 1;
            live.bytes += u64::from(to.data_len);
        });
        self.live_bodies.put(
            index,
            LiveBody {
                location: to,
                ..*kept
            },
        );
        true
    }
}
