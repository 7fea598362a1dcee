//! Keeps the count of tenants' shares of the disk, and reports it as metrics and to the commands.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use leader::shares::{DiskRoom, TICK_INTERVAL};
use proto::v1::{ShareUsage, SummaryResponse};
use queue::Rows;
use queue::control::raft_group_of_shard;

use super::StateThread;
use crate::event::ShardRequest;

/// Items that are counted at a time after a start. They take a few milliseconds.
const ITEMS_PER_COUNT: usize = 1024;
/// Pause after each such page, which leaves most of the thread's time to mail.
const COUNT_PAUSE: Duration = Duration::from_millis(5);

/// When the periodic work is due, and what it has published.
pub(super) struct SharesUpkeep {
    next_count: Instant,
    next_tick: Instant,
    /// The tenants and shares whose gauges are not zero.
    published: BTreeSet<(String, String)>,
}

impl SharesUpkeep {
    pub(super) fn new(now: Instant) -> SharesUpkeep {
        SharesUpkeep {
            next_count: now,
            next_tick: now,
            published: BTreeSet::new(),
        }
    }

    fn publish(&mut self, shares: Vec<ShareUsage>) {
        let mut unused = std::mem::take(&mut self.published);
        for it in shares {
            let name = (it.tenant, it.share);
            set_gauges(&name, it.used_bytes, it.limit_bytes);
            unused.remove(&name);
            self.published.insert(name);
        }
        unused.iter().for_each(|name| set_gauges(name, 0, 0));
    }
}

fn set_gauges((tenant, share): &(String, String), used_bytes: u64, limit_bytes: u64) {
    let labels = [("tenant", tenant.clone()), ("share", share.clone())];
    metrics::gauge!("postroad_queue_share_used_bytes", &labels).set(used_bytes as f64);
    metrics::gauge!("postroad_queue_share_limit_bytes", &labels).set(limit_bytes as f64);
}

impl StateThread {
    /// Returns what decides the limits for a group's mail, or `None` before the disk is measured.
    pub(super) fn room(&self, group: u32) -> Option<DiskRoom<'_>> {
        Some(DiskRoom {
            free_bytes: self.directory.majority_free_bytes(group)?,
            fixed_limits: &self.policy.reports.queue_limits,
        })
    }

    pub(super) fn recount_shares(&mut self) {
        let groups = self.shards.iter().map(|(group, it)| (*group, &it.rows));
        self.shares.stored.recount(groups);
    }

    /// Returns the next group whose stored mail is to be counted.
    fn group_to_count(&self) -> Option<u32> {
        let mut groups = self.shares.stored.uncounted_groups();
        groups.find(|group| !self.installing.contains_key(group))
    }

    pub(super) fn next_count_time(&self) -> Option<Instant> {
        self.group_to_count().map(|_| self.shares_upkeep.next_count)
    }

    pub(super) fn maintain_shares(&mut self) {
        let now = Instant::now();
        if now >= self.shares_upkeep.next_count
            && let Some(group) = self.group_to_count()
            && let Some(shard) = self.shards.get_mut(&group)
        {
            (self.shares.stored).count_page(group, &mut shard.rows, ITEMS_PER_COUNT);
            self.shares_upkeep.next_count = Instant::now() + COUNT_PAUSE;
        }
        if now >= self.shares_upkeep.next_tick {
            self.shares_upkeep.next_tick = now + TICK_INTERVAL;
            self.shares.tick(now, |group, id| {
                let shard = self.shards.get_mut(&group);
                shard.is_some_and(|it| it.rows.uploads().get(&id).is_some())
            });
            let group = self.shards.keys().next();
            let shares = group.map(|group| self.share_usage(*group));
            self.shares_upkeep.publish(shares.unwrap_or_default());
        }
    }

    fn share_usage(&self, group: u32) -> Vec<ShareUsage> {
        (self.room(group)).map_or_else(Vec::new, |room| self.shares.usage(room))
    }

    /// Answers a request for the shares, limited to `tenant` if that is set. Returns any other
    /// request, and one for a shard that this node does not lead.
    pub(super) fn answer_if_about_shares(
        &self,
        query: ShardRequest,
        tenant: Option<&str>,
    ) -> Option<ShardRequest> {
        let group = raft_group_of_shard(query.shard());
        let leads = self
            .shards
            .get(&group)
            .is_some_and(|it| it.leader.is_some());
        match query {
            ShardRequest::Summary(request, to) if request.only_shares && leads => {
                let mut shares = self.share_usage(group);
                shares.retain(|it| tenant.is_none_or(|tenant| it.tenant == tenant));
                let _ = to.send(SummaryResponse {
                    shares,
                    ..SummaryResponse::default()
                });
                None
            }
            ShardRequest::TenantScoped(tenant, asked) => {
                let asked = self.answer_if_about_shares(*asked, Some(&tenant))?;
                Some(ShardRequest::TenantScoped(tenant, Box::new(asked)))
            }
            other => Some(other),
        }
    }
}
