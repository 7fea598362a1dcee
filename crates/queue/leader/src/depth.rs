//! Queue depth metrics for a shard. Only the leader reports them, so summing over nodes counts
//! nothing twice.

use queue::ShardState;

/// One leader's queue depth gauges. They are reset to zero on drop.
pub(super) struct QueueDepthGauges {
    is_leader: metrics::Gauge,
    messages: metrics::Gauge,
    records: metrics::Gauge,
    items: [metrics::Gauge; 3],
}

impl QueueDepthGauges {
    pub(super) fn new(group: u32) -> QueueDepthGauges {
        let group = group.to_string();
        let items = |state: &'static str| metrics::gauge!("postroad_queue_items", "group" => group.clone(), "state" => state);
        QueueDepthGauges {
            is_leader: metrics::gauge!("postroad_group_leader", "group" => group.clone()),
            messages: metrics::gauge!("postroad_queue_messages", "group" => group.clone()),
            records: metrics::gauge!("postroad_queue_records", "group" => group.clone()),
            items: [items("waiting"), items("leased"), items("held")],
        }
    }

    /// Updates the gauges, including the leader gauge, which another replica in this process may
    /// have reset.
    pub(super) fn update(&self, shard: &ShardState) {
        self.is_leader.set(1.0);
        self.set_counts(shard);
    }

    fn set_counts(&self, shard: &ShardState) {
        self.messages.set(shard.messages as f64);
        self.records.set(shard.records as f64);
        let counts = [shard.waiting, shard.leased, shard.held];
        for (gauge, count) in self.items.iter().zip(counts) {
            gauge.set(count as f64);
        }
    }
}

impl Drop for QueueDepthGauges {
    fn drop(&mut self) {
        self.is_leader.set(0.0);
        self.set_counts(&ShardState::default());
    }
}
