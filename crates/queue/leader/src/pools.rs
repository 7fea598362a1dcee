//! Applies the configuration's DeliveryPools to the scheduler, and reports why mail is waiting when
//! no pool can send it.

use std::sync::Arc;

use proto::WAITING_FOR_POOL;
use queue::LaneKey;
use queue::scheduler::{PoolMembership, PoolRouting, Scheduler};
use resource::{BOUNCE_MAIL_CLASS, PoolAssignments, describe_unserved_mail};

use crate::DsnSettings;

/// The configuration's DeliveryPools, in the form that the scheduler queries.
#[derive(Debug)]
struct ConfiguredPools(Arc<DsnSettings>);

impl ConfiguredPools {
    /// Returns true for bounces that no pool serves and that any node can deliver without lending
    /// them its pool's addresses or logins.
    fn is_for_any_pool(&self, lane: &LaneKey) -> bool {
        let DsnSettings { pools, router, .. } = &*self.0;
        &*lane.class == BOUNCE_MAIL_CLASS
            && (pools.pools_serving(&lane.tenant, &lane.class).next()).is_none()
            && (router.as_ref()).is_some_and(|it| it.has_own_servers(lane.destination.as_str()))
    }
}

impl PoolRouting for ConfiguredPools {
    fn serves(&self, pool: &PoolMembership, lane: &LaneKey) -> bool {
        let pools = &self.0.pools;
        if pools.divides_mail() {
            pools.serves(&pool.name, &lane.tenant, &lane.class) || self.is_for_any_pool(lane)
        } else {
            !pool.needs_assignment
        }
    }

    fn overflow_pool(&self, pool: &str) -> Option<&str> {
        self.0.pools.pool(pool)?.overflow_pool.as_deref()
    }
}

/// Makes the scheduler divide the mail as `settings` say.
pub(crate) fn apply_to_scheduler(settings: &Arc<DsnSettings>, scheduler: &mut Scheduler) {
    let routing = || Arc::new(ConfiguredPools(settings.clone())) as Arc<dyn PoolRouting>;
    scheduler.set_pool_routing((!settings.pools.pools().is_empty()).then(routing));
}

/// Returns why the lane's mail waits, if no DeliveryPool serves it or no node of its pool is
/// connected.
pub(crate) fn explain_missing_pool(
    pools: &PoolAssignments,
    scheduler: &Scheduler,
    lane: &LaneKey,
) -> Option<Arc<str>> {
    if scheduler.has_session_for(lane) {
        return None;
    }
    let serving = Vec::from_iter(pools.pools_serving(&lane.tenant, &lane.class));
    let text = if !pools.divides_mail() && scheduler.has_session_needing_assignment() {
        "the configuration of the queue nodes lacks the DeliveryPool of the delivery nodes; check \
         --delivery-pool, and that all nodes have the same configuration"
            .to_owned()
    } else if pools.pools().is_empty() {
        return None;
    } else if serving.is_empty() {
        describe_unserved_mail(&lane.tenant, &lane.class)
    } else {
        format!(
            "no up-to-date delivery node of DeliveryPool {} is connected to the queue",
            serving.join(" or ")
        )
    };
    Some(format!("{WAITING_FOR_POOL}{text}").into())
}
