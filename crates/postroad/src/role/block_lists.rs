//! Watches DNS block lists for the relay's own addresses and domains. Queue nodes do it, because
//! they know all pools, and their number does not grow with the load.

use config::CatalogReceiver;
use dns::Resolver;
use doctor::{BLOCK_LIST_CHECK_GAP_MIN, BlockListReport, BlockListResolver};
use resource::BlockListPlan;
use tokio::sync::watch::error::RecvError;

/// Queries the block lists whenever the last result is too old or the configuration asks for other
/// lookups. Uses the resolver `given`, or else the DNS servers of the configuration. Runs until the
/// catalog's sender is dropped.
pub async fn watch_block_lists(mut catalog: CatalogReceiver, given: Option<Resolver>) {
    let mut report = BlockListReport::default();
    let mut configured = BlockListResolver::default();
    loop {
        let plan = current_plan(&mut catalog);
        let mut next = BlockListReport::default();
        if let Some(plan) = &plan {
            let resolver = given.clone().unwrap_or_else(|| configured.for_plan(plan));
            next = report.check_again(&resolver, plan).await;
        }
        publish_changes(&report, &next);
        report = next;
        if plan.is_some() {
            tokio::time::sleep(BLOCK_LIST_CHECK_GAP_MIN).await;
        }
        let changed = async {
            while current_plan(&mut catalog) == plan {
                catalog.changed().await?;
            }
            Ok::<_, RecvError>(())
        };
        if let Ok(Err(_)) = tokio::time::timeout(report.lifetime(), changed).await {
            return;
        }
    }
}

fn current_plan(catalog: &mut CatalogReceiver) -> Option<BlockListPlan> {
    let catalog = catalog.borrow_and_update().clone();
    catalog?.block_list_plan()
}

/// Updates the metrics, and logs what differs from the previous report.
fn publish_changes(before: &BlockListReport, after: &BlockListReport) {
    for listing in before.listings.keys().chain(after.listings.keys()) {
        let (list, subject) = (listing.list.clone(), listing.subject.clone());
        let detail = after.listings.get(listing);
        match (before.listings.contains_key(listing), detail) {
            (false, Some(detail)) => tracing::warn!(
                list,
                subject,
                detail,
                "an address or domain of this relay is on a DNS block list; stop the cause, then \
                 ask the list for removal"
            ),
            (true, None) => tracing::info!(
                list,
                subject,
                "an address or domain of this relay is no longer on a DNS block list"
            ),
            _ => {}
        }
        metrics::gauge!("postroad_block_listed", "list" => list, "subject" => subject)
            .set(f64::from(detail.is_some()));
    }
    for list in before
        .lists
        .keys()
        .filter(|it| !after.lists.contains_key(*it))
    {
        set_unusable(list, false);
    }
    for (list, failure) in &after.lists {
        set_unusable(list, failure.is_some());
        if let Some(why) = failure
            && before.lists.get(list) != Some(failure)
        {
            tracing::warn!(
                list,
                why,
                "cannot check this relay against a DNS block list, so a listing would go \
                 unnoticed; check `blockListChecks` and `dns.resolvers` in the RelayCluster"
            );
        }
    }
}

fn set_unusable(list: &str, is_unusable: bool) {
    metrics::gauge!("postroad_block_list_unusable", "list" => list.to_owned())
        .set(f64::from(is_unusable));
}
