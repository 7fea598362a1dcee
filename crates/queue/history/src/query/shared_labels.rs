//! Builds the events of a query's result so that those of one message share its labels.

use std::collections::HashMap;
use std::sync::Arc;

use events::{Event, EventLabels};
use foldhash::fast::RandomState;

use crate::format::row::EventRow;

/// Approximate bytes that one message's labels need in addition to their texts.
const OVERHEAD_BYTES: usize = 128;

/// The labels that one query has decoded, by queue ID.
#[derive(Default)]
pub struct SharedLabels {
    by_message: HashMap<[u8; 16], Arc<EventLabels>, RandomState>,
    bytes: usize,
}

impl SharedLabels {
    pub fn event(&mut self, row: &EventRow<'_>, shard: u32) -> Event {
        let labels = row.extras.packed_labels().map(|packed| {
            let known = self.by_message.get(&row.message);
            if let Some(known) = known.filter(|known| known.packed() == packed) {
                return known.clone();
            }
            let labels = Arc::new(EventLabels::from_packed(packed));
            self.bytes += OVERHEAD_BYTES + labels.bytes();
            self.by_message.insert(row.message, labels.clone());
            labels
        });
        row.event(shard, labels)
    }

    /// Returns the memory that the labels use, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Frees the labels of events that no longer exist.
    pub fn drop_unused(&mut self) {
        self.by_message
            .retain(|_, labels| Arc::strong_count(labels) > 1);
        let sizes = self
            .by_message
            .values()
            .map(|it| OVERHEAD_BYTES + it.bytes());
        self.bytes = sizes.sum();
    }
}
