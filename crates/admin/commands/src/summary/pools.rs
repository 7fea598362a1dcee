//! Describes the division of mail among DeliveryPools, and the block list checks, as text and JSON.

use doctor::zone_without_customer_key;
use resource::{BlockListPlan, CheckedList, DeclaredDeliveryPool, PoolAssignment};
use serde_json::{Value, json};

use super::next_hop::describe_smart_hosts;

pub fn describe_assignment(pool: &DeclaredDeliveryPool) -> String {
    let hosts =
        describe_pool_smart_hosts(pool).map(|hosts| format!("; its outbound mail goes to {hosts}"));
    let (mail, hosts) = (&pool.assignment, hosts.unwrap_or_default());
    format!("DeliveryPool {} sends {mail}{hosts}", mail.name)
}

pub fn describe_pool_smart_hosts(pool: &DeclaredDeliveryPool) -> Option<String> {
    (!pool.smart_hosts.is_empty()).then(|| describe_smart_hosts(&pool.smart_hosts))
}

pub fn assignment_json(pool: &PoolAssignment) -> Value {
    let serves = json!({ "classes": pool.classes, "tenants": pool.tenants });
    json!({ "name": pool.name, "serves": pool.is_restricted.then_some(serves),
            "overflow_pool": pool.overflow_pool, "addresses": pool.addresses })
}

/// Returns the names of block lists, without customer keys.
pub fn list_names(lists: &[CheckedList]) -> Vec<&str> {
    let zones = lists.iter().map(|list| &*list.zone);
    zones.map(zone_without_customer_key).collect()
}

pub fn describe_block_list_plan(plan: &BlockListPlan) -> Vec<String> {
    let kinds = [
        (plan.addresses.len(), "address(es)", &plan.address_lists),
        (plan.domains.len(), "domain(s)", &plan.domain_lists),
    ];
    let checked = kinds.into_iter().filter(|(.., lists)| !lists.is_empty());
    let lines = checked.map(|(count, kind, lists)| {
        let lists = list_names(lists).join(", ");
        format!("{count} {kind} of this relay are looked up on the DNS block list {lists}")
    });
    lines.collect()
}

pub fn block_list_plan_json(plan: &BlockListPlan) -> Value {
    json!({ "address_lists": list_names(&plan.address_lists), "addresses": plan.addresses,
            "domain_lists": list_names(&plan.domain_lists), "domains": plan.domains })
}
