//! Makes room at the expense of the tenants that use the most, so that one tenant's events cannot
//! push out another's.
//!
//! A segment file holds the events of all tenants. It is rewritten without those of the largest
//! tenants, and each of them gets a retention boundary of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use super::HistoryWriter;
use crate::format::block::EventBlock;
use crate::format::export::RetentionFloor;
use crate::format::frame::FrameType;
use crate::format::row::TENANT_FIELD;
use crate::format::run::EventRun;
use crate::format::segment::{OpenSegmentFile, Segment};
use crate::format::usage::{TenantKey, TenantUsage};
use crate::shard::ShardHistory;

/// A tenant counts as large if it uses more than the largest one, divided by this value. Tenants of
/// similar size thus lose their events together, which saves rewriting a file for each.
const LARGE_TENANT_DIVISOR: u64 = 2;

fn large_tenants(shards: &[Arc<ShardHistory>]) -> BTreeSet<TenantKey> {
    let mut usage = TenantUsage::default();
    for segment in shards.iter().flat_map(|shard| &shard.segments) {
        usage.add(segment.tenant_usage());
    }
    let most = usage.0.values().max().copied().unwrap_or(0);
    usage
        .0
        .retain(|_, bytes| *bytes > most / LARGE_TENANT_DIVISOR);
    usage.0.into_keys().collect()
}

impl HistoryWriter {
    /// Deletes the oldest events of the large tenants, if deleting the file `oldest` would cost
    /// another tenant's events. Returns whether it has deleted any.
    pub(super) fn delete_events_of_large_tenants(
        &mut self,
        shards: &[Arc<ShardHistory>],
        oldest: &Segment,
    ) -> bool {
        let large = large_tenants(shards);
        let is_large = |tenant| large.contains(tenant);
        if oldest.tenant_usage().0.keys().all(is_large) {
            return false;
        }
        let firsts = shards.iter().filter_map(|shard| {
            let mut segments = shard.segments.iter();
            segments.find(|segment| segment.tenant_usage().0.keys().any(is_large))
        });
        let Some(segment) = firsts.min_by_key(|segment| segment.span.until_ms) else {
            return false;
        };
        let result = self.rewrite_without(segment, &large);
        if let Err(error) = &result {
            tracing::warn!(shard = segment.shard, %error, "failed to rewrite an event history file, \
                so the oldest events of all tenants are deleted; check the disk");
        }
        result.is_ok()
    }

    fn rewrite_without(
        &mut self,
        segment: &Arc<Segment>,
        tenants: &BTreeSet<TenantKey>,
    ) -> io::Result<()> {
        let file = OpenSegmentFile::open(segment)?;
        let (mut kept, mut last_deleted_ms) = (Vec::new(), BTreeMap::new());
        for (span, place) in &file.blocks {
            let run = file.read_frame(place, FrameType::Block, |bytes| {
                let block = EventBlock::decode(bytes)?;
                let mut rows = block.decode_rows()?;
                rows.retain(|row| {
                    let tenant = TenantKey::new(row.texts[TENANT_FIELD]);
                    let is_deleted = tenants.contains(&tenant);
                    if is_deleted {
                        last_deleted_ms.insert(tenant, row.time_ms());
                    }
                    !is_deleted
                });
                Some(EventRun::new(span.first, span.last, rows))
            })?;
            kept.push(Arc::new(run));
        }
        // The boundaries come first, so that no crash leaves a loss unrecorded.
        let index = segment.span.last;
        for (tenant, until_ms) in last_deleted_ms {
            self.raise_tenant_floor(segment.shard, tenant, RetentionFloor { index, until_ms })?;
        }
        let rewritten = self.write_runs_as_segment(segment.shard, &kept)?;
        self.shared.update_shard(segment.shard, |shard| {
            shard.replace_segments(std::slice::from_ref(segment), [rewritten])
        });
        Ok(())
    }

    pub(super) fn raise_tenant_floor(
        &self,
        number: u32,
        tenant: TenantKey,
        floor: RetentionFloor,
    ) -> io::Result<()> {
        let shard = self.shared.shard_snapshot(number);
        let old = shard
            .tenant_floors
            .get(&tenant)
            .copied()
            .unwrap_or_default();
        if floor.index > old.index.max(shard.floor.index) {
            (self.directory).update_tenant_floor_file(number, tenant, old, floor)?;
            (self.shared).update_shard(number, |shard| {
                _ = shard.tenant_floors.insert(tenant, floor)
            });
        }
        Ok(())
    }

    /// Removes the files of the tenants' boundaries that are not after the log entry `index`.
    pub(super) fn remove_tenant_floor_files(&self, shard: &ShardHistory, index: u64) {
        for (tenant, floor) in shard.tenant_floors.iter().filter(|it| it.1.index <= index) {
            (self.directory).remove_tenant_floor_file(shard.number, *tenant, *floor);
        }
    }
}
