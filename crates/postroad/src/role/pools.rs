//! Delivery nodes of a configuration with several DeliveryPools: a node follows one of them, and
//! `up` runs a node for each.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use config::CatalogReceiver;
use resource::Catalog;
use terminal::Failure;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::{ReadinessProbe, Role};

/// Returns the catalog as the nodes of the pool `name` see it.
pub fn follow_delivery_pool(mut all: CatalogReceiver, name: String) -> CatalogReceiver {
    let select = move |all: &mut CatalogReceiver| {
        let catalog = all.borrow_and_update().clone()?;
        let mut pools = catalog.delivery_pools().iter();
        if !pools.any(|pool| pool.assignment.name == name) {
            tracing::warn!(
                pool = name,
                "the configuration has no DeliveryPool with this name, so this node gets no mail; \
                 add the pool, or correct --delivery-pool"
            );
        }
        Some(Arc::new(catalog.for_delivery_pool(&name)))
    };
    let (sender, own) = watch::channel(select(&mut all));
    tokio::spawn(async move {
        loop {
            tokio::select! {
                Ok(()) = all.changed() => {}
                () = sender.closed() => return,
            }
            sender.send_replace(config::run_blocking(|| select(&mut all)));
        }
    });
    own
}

/// Returns the names of the pools other than the one that a node without `--delivery-pool` joins.
fn further_pool_names(catalog: &Catalog) -> BTreeSet<String> {
    let (default, _) = catalog.pool_name_and_limits();
    let names = catalog.delivery_pools().iter();
    let names = names.map(|pool| pool.assignment.name.clone());
    names.filter(|name| name != default).collect()
}

/// Builds a role that runs one delivery node for each pool of [`further_pool_names`], for as long
/// as that pool is declared. `build_node` builds the node of a pool. The role fails if one of the
/// nodes does.
pub fn build_further_pools_role(
    mut catalog: CatalogReceiver,
    build_node: impl Fn(&str) -> Role + Send + 'static,
) -> Role {
    let stop = CancellationToken::new();
    let stopping = stop.clone();
    let task = Box::pin(async move {
        // A node stays in this map until it has drained, because it locks its data directory until
        // then.
        let mut running: BTreeMap<String, CancellationToken> = BTreeMap::new();
        let mut tasks = JoinSet::new();
        let mut outcome = Ok(());
        loop {
            let is_stopping = stopping.is_cancelled() || outcome.is_err();
            let declared = catalog.borrow_and_update().clone().filter(|_| !is_stopping);
            let wanted = declared.map_or_else(BTreeSet::new, |all| further_pool_names(&all));
            for (_, stop) in running.iter().filter(|(name, _)| !wanted.contains(*name)) {
                stop.cancel();
            }
            for name in wanted {
                running.entry(name.clone()).or_insert_with(|| {
                    let Role { stop, task, .. } = build_node(&name);
                    tasks.spawn(async move { (name, task.await) });
                    stop
                });
            }
            if is_stopping && tasks.is_empty() {
                return outcome;
            }
            tokio::select! {
                () = stopping.cancelled(), if !is_stopping => {}
                Ok(()) = catalog.changed(), if !is_stopping => {}
                Some(ended) = tasks.join_next() => {
                    let (name, result) = ended.map_err(Failure::failed)?;
                    running.remove(&name);
                    if let Err(error) = &result {
                        tracing::error!(pool = name, %error, "the delivery node of a pool failed");
                    }
                    outcome = outcome.and(result);
                }
            }
        }
    });
    let probe = ReadinessProbe::new("delivery pools", || Ok(()));
    Role { probe, stop, task }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_node_of_a_removed_pool_takes_no_mail() {
        let pool = "apiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {name: bulk}\n\
                    spec: {serves: {classes: [bulk]}, egress: {hostname: bulk.test}}\n";
        let catalog = resource::compile_files_to_catalog(vec![("a.yaml".into(), pool.into())]);
        let (sender, all) = watch::channel(Some(Arc::new(catalog.unwrap())));
        let mut own = follow_delivery_pool(all, "bulk".into());
        sender.send_replace(Some(Arc::default()));
        own.changed().await.unwrap();
        let catalog = own.borrow().clone().unwrap();
        assert!(!catalog.pool_assignments().divides_mail());
        assert!(catalog.needs_pool_assignment());
    }
}
