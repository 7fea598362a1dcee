//! Which entries of a log stay in RAM.

use bytes::Bytes;
use wal::EntryKind;

use super::GroupLog;
use super::budget::weight;

impl GroupLog {
    /// Keeps entries from `index` on cached. A leader's proposals must keep their data until
    /// dispatched, when raft-rs subtracts it from the uncommitted size; otherwise it would accept
    /// ever fewer proposals.
    pub(crate) fn pin_from(&mut self, index: u64) {
        self.pinned_from = index;
    }

    /// Returns whether incoming entries must be dropped until some are persisted. See
    /// [`super::CacheBudget`].
    pub(crate) fn is_exhausted(&self) -> bool {
        self.budget.is_exhausted()
    }

    /// Makes room, from the oldest on, if the node's budget is used up.
    pub(crate) fn evict(&mut self) {
        let mut over = self.budget.excess();
        if over == 0 {
            return;
        }
        let mut gone = Vec::new();
        for (&index, (context, data)) in self.cached.range(..self.pinned_from) {
            if over == 0 {
                break;
            }
            if self.is_evictable(index) {
                over = over.saturating_sub(weight(context, data));
                gone.push(index);
            }
        }
        self.uncache(gone);
    }

    /// Evicts the payloads of entries up to `upto`. The entries stay in the log.
    pub(crate) fn evict_to(&mut self, upto: u64) {
        let old = self.cached.range(..self.pinned_from.min(upto + 1));
        let old = old.map(|(&index, _)| index);
        self.uncache(old.filter(|&index| self.is_evictable(index)).collect());
    }

    fn is_evictable(&self, index: u64) -> bool {
        self.slot(index)
            .is_none_or(|slot| slot.location.is_some() && slot.kind == EntryKind::Normal)
    }

    fn uncache(&mut self, indexes: Vec<u64>) {
        for index in indexes {
            if let Some((context, data)) = self.cached.remove(&index) {
                self.uncount(&context, &data);
            }
        }
    }

    pub(super) fn cache(&mut self, index: u64, context: Bytes, data: Bytes) {
        if context.is_empty() && data.is_empty() {
            return;
        }
        self.cached_bytes += weight(&context, &data);
        self.budget.take(weight(&context, &data));
        if let Some((context, data)) = self.cached.insert(index, (context, data)) {
            self.uncount(&context, &data);
        }
    }

    pub(super) fn uncount(&mut self, context: &Bytes, data: &Bytes) {
        self.cached_bytes -= weight(context, data);
        self.budget.release(weight(context, data));
    }
}
