//! Decides which DeliveryPools share a cluster's mail, and sets the RelayCluster's conditions about
//! outgoing mail: whether a pool serves all of it, and whether the relay is on a DNS block list.

use std::collections::HashMap;
use std::sync::Arc;

use doctor::{BLOCK_LIST_CHECK_GAP_MIN, BlockListReport, BlockListResolver};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::ResourceExt;
use kube::api::{Api, ListParams};
use parking_lot::Mutex;
use resource::{
    BlockListChecksSpec, BlockListPlan, Catalog, ConfigDocumentStore, DeliveryPool, Document,
    DocumentKind, PoolAssignment, PoolAssignments, RelayCluster, describe_unserved_mail,
};
use tokio::time::Instant;

use crate::conditions::{ConditionsBuilder, Reason};
use crate::context::ControllerContext;
use crate::error::Error;
use crate::names::{PoolIdentity, PoolRole};

const MAIL_SERVED: &str = "MailServed";
const NOT_BLOCK_LISTED: &str = "NotBlockListed";
/// The conditions that a RelayCluster has only while it uses their features.
pub const SENDING_CONDITIONS: [&str; 2] = [MAIL_SERVED, NOT_BLOCK_LISTED];

/// Returns which of the pools sends which mail.
pub fn pool_assignments(pools: &[&DeliveryPool]) -> PoolAssignments {
    let assignment = |pool: &&DeliveryPool| PoolAssignment::new(&pool.name_any(), &pool.spec);
    pools.iter().map(assignment).collect()
}

/// Returns the deleted DeliveryPools that must keep their share of the mail.
///
/// The nodes of a deleted pool keep running while a queue may have to be emptied before its volumes
/// are deleted. Unless a `declared` pool takes all remaining mail, the queue can be emptied only if
/// it still assigns mail to those nodes.
pub async fn deleted_pools_still_sending(
    context: &ControllerContext,
    namespace: &str,
    cluster: &str,
    declared: &[Arc<DeliveryPool>],
) -> Result<Vec<Arc<DeliveryPool>>, Error> {
    if declared.iter().any(|pool| pool.spec.serves.is_none()) {
        return Ok(Vec::new());
    }
    let any_pool = PoolIdentity {
        namespace: namespace.to_owned(),
        cluster: cluster.to_owned(),
        pool: String::new(),
        component: PoolRole::Delivery,
    };
    let selected = ListParams::default().labels(&any_pool.role_pods_selector());
    let config_maps: Api<ConfigMap> = Api::namespaced(context.client.clone(), namespace);
    let config_maps = config_maps.list(&selected).await?.items;
    Ok(deleted_pools_in(&config_maps, declared))
}

/// Reads the pools that are no longer declared from the ConfigMaps of their nodes. Returns none if
/// no pool has `serves`, because every node then gets mail anyway.
fn deleted_pools_in(
    config_maps: &[ConfigMap],
    declared: &[Arc<DeliveryPool>],
) -> Vec<Arc<DeliveryPool>> {
    let read_newest_file = |config_map: &ConfigMap| {
        let data = config_map.data.as_ref()?;
        let mut names = resource::POOL_FILES.into_iter().rev();
        let file: DeliveryPool =
            serde_json::from_str(names.find_map(|name| data.get(name))?).ok()?;
        // Users can write ConfigMaps, so the file must not choose the namespace from which the
        // operator reads the pool's Secrets.
        let mut pool = DeliveryPool::new(&file.name_any(), file.spec);
        pool.metadata.namespace = config_map.namespace();
        Some(Arc::new(pool))
    };
    // Nodes whose objects have an owner are deleted together with their pool.
    let kept = config_maps
        .iter()
        .filter(|one| one.owner_references().is_empty());
    let mut deleted: Vec<Arc<DeliveryPool>> = Vec::new();
    for pool in kept.filter_map(read_newest_file) {
        let mut known = declared.iter().chain(&deleted);
        if !known.any(|one| one.metadata.name == pool.metadata.name) {
            deleted.push(pool);
        }
    }
    if declared
        .iter()
        .chain(&deleted)
        .all(|pool| pool.spec.serves.is_none())
    {
        deleted.clear();
    }
    deleted
}

/// The pool problems and block list results that one RelayCluster's conditions report.
#[derive(Debug, Default)]
pub struct SendingStatus {
    /// One text for each reason why mail would wait for a pool. `None` if no pool has `serves` or
    /// `overflowPool`.
    pool_problems: Option<Vec<String>>,
    /// The latest block list report. It is `None` without `blockListChecks`, and `Some(None)` until
    /// the first check has finished.
    block_lists: Option<Option<Arc<BlockListReport>>>,
}

impl SendingStatus {
    /// Evaluates a cluster's documents. Starts a block list check if one is due, without waiting
    /// for it.
    pub fn evaluate(
        context: &ControllerContext,
        cluster: &RelayCluster,
        pools: &[&DeliveryPool],
        documents: &[Document],
    ) -> SendingStatus {
        let checks = context.cache::<BlockListCheckCache>();
        let key = (cluster.namespace(), cluster.name_any());
        let has_checks = cluster.spec.block_list_checks != BlockListChecksSpec::default();
        if !has_checks {
            checks.0.lock().remove(&key);
        }
        let mut specs = pools.iter().map(|pool| &pool.spec);
        let divides = specs.any(|spec| spec.serves.is_some() || spec.overflow_pool.is_some());
        if !has_checks && !divides {
            return SendingStatus::default();
        }
        let catalog = build_catalog(documents);
        let plan = catalog.block_list_plan();
        SendingStatus {
            pool_problems: divides.then(|| pool_problems(&catalog)),
            block_lists: plan.map(|plan| checks.report(key, plan)),
        }
    }

    /// Returns whether the first block list check has not finished.
    pub fn is_pending(&self) -> bool {
        matches!(self.block_lists, Some(None))
    }

    /// Sets the conditions of the features in use.
    pub fn set_conditions(&self, conditions: &mut ConditionsBuilder<'_>) {
        match self.pool_problems.as_deref() {
            None => {}
            Some([]) => {
                let text = "a DeliveryPool serves the mail of every domain and account";
                conditions.set(MAIL_SERVED, true, Reason::AsDeclared, text);
            }
            Some(all) => conditions.set(MAIL_SERVED, false, Reason::NoPoolServes, all.join("; ")),
        }
        match &self.block_lists {
            None => {}
            Some(None) => {
                let text = "the block lists are being queried";
                conditions.set_unknown(NOT_BLOCK_LISTED, Reason::Working, text);
            }
            Some(Some(report)) => set_block_list_condition(report, conditions),
        }
    }
}

fn set_block_list_condition(report: &BlockListReport, conditions: &mut ConditionsBuilder<'_>) {
    let listings = report.listings.iter();
    let listings = listings.map(|(listing, detail)| format!("{listing} ({detail})"));
    let problems = Vec::from_iter(listings.chain(report.failures().map(str::to_owned)));
    let text = problems.join("; ");
    if problems.is_empty() {
        let text = "no address or domain of the relay is on one of the block lists";
        conditions.set(NOT_BLOCK_LISTED, true, Reason::AsDeclared, text);
    } else if report.listings.is_empty() {
        conditions.set_unknown(NOT_BLOCK_LISTED, Reason::BlockListUnusable, text);
    } else {
        conditions.set(NOT_BLOCK_LISTED, false, Reason::BlockListed, text);
    }
}

/// Builds a catalog of the documents that say who sends which mail.
fn build_catalog(documents: &[Document]) -> Catalog {
    use DocumentKind::{RelayCluster, RelayDomain, SubmissionAccount};
    let documents = documents.iter();
    let senders = documents
        .filter(|one| matches!(one.key.kind, RelayCluster | RelayDomain | SubmissionAccount));
    let mut store = ConfigDocumentStore::default();
    store.apply_changes(senders.map(|one| (one.key.clone(), one.body.clone())), []);
    store.build_catalog(&Catalog::default())
}

fn pool_problems(catalog: &Catalog) -> Vec<String> {
    let unserved = catalog.unserved_mail().into_iter();
    let unserved = unserved.map(|(tenant, class)| describe_unserved_mail(tenant, class));
    let invalid = catalog.pool_assignments().pools_with_invalid_overflow();
    let invalid = invalid.map(|pool| {
        let name = &pool.name;
        format!("the overflowPool of DeliveryPool {name} is not another pool of this cluster")
    });
    unserved.chain(invalid).collect()
}

/// The latest block list check of each cluster, by namespace and name.
#[derive(Default)]
struct BlockListCheckCache(Mutex<HashMap<(Option<String>, String), BlockListCheck>>);

#[derive(Default)]
struct BlockListCheck {
    /// The lookups of the latest check.
    plan: BlockListPlan,
    resolver: BlockListResolver,
    is_running: bool,
    finished: Option<(Instant, Arc<BlockListReport>)>,
}

impl BlockListCheckCache {
    /// Returns the latest report, and starts another check if it is outdated.
    fn report(
        self: &Arc<Self>,
        key: (Option<String>, String),
        plan: BlockListPlan,
    ) -> Option<Arc<BlockListReport>> {
        let mut all = self.0.lock();
        let check = all.entry(key.clone()).or_default();
        let is_due = check.finished.as_ref().is_none_or(|(at, report)| {
            let lifetime = if plan == check.plan {
                report.lifetime()
            } else {
                BLOCK_LIST_CHECK_GAP_MIN
            };
            at.elapsed() >= lifetime
        });
        let report = check.finished.as_ref().map(|(_, report)| report.clone());
        if is_due && !check.is_running {
            (check.plan, check.is_running) = (plan.clone(), true);
            let resolver = check.resolver.for_plan(&plan);
            let (cache, before) = (self.clone(), report.clone().unwrap_or_default());
            tokio::spawn(async move {
                let report = before.check_again(&resolver, &plan).await;
                if let Some(check) = cache.0.lock().get_mut(&key) {
                    check.is_running = false;
                    check.finished = Some((Instant::now(), Arc::new(report)));
                }
            });
        }
        report
    }
}

#[cfg(test)]
mod tests {
    use doctor::Listing;
    use jiff::Timestamp;
    use resource::ConditionStatus;
    use serde_json::json;

    use super::*;

    const RESOURCES: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayCluster
metadata: {name: postroad}
spec: {}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: shop}
spec: {domain: shop.example, outbound: {networks: [10.0.0.0/8], class: receipts}}
";

    fn condition_of(status: &SendingStatus) -> (ConditionStatus, String) {
        let mut conditions = ConditionsBuilder::new(&[], None, Timestamp::UNIX_EPOCH);
        status.set_conditions(&mut conditions);
        let only = conditions.finish(&[]).remove(0);
        (only.status, only.message)
    }

    #[test]
    fn mail_served_names_the_mail_that_no_pool_takes() {
        let served = |spec| {
            let pool = DeliveryPool::new("out", serde_json::from_value(spec).expect("a pool"));
            let compiled = resource::compile_dir(vec![("a.yaml".into(), RESOURCES.into())]);
            let mut documents = compiled.expect("valid resources").documents;
            let mut all = documents.iter_mut();
            let own = all.find(|one| one.key.kind == DocumentKind::RelayCluster);
            let pools = pool_assignments(&[&pool]);
            let added = pools.add_to_cluster_document(own.expect("a cluster"));
            added.expect("a small document");
            condition_of(&SendingStatus {
                pool_problems: Some(pool_problems(&build_catalog(&documents))),
                block_lists: None,
            })
        };
        let (status, _) = served(json!({"serves": {"classes": ["receipts"]}}));
        assert_eq!(status, ConditionStatus::True);
        let (status, text) = served(json!({"serves": {"classes": ["bulk"]}}));
        assert_eq!(status, ConditionStatus::False);
        assert!(text.contains("class receipts of tenant default"), "{text}");
        let (status, text) = served(json!({"overflowPool": "spare"}));
        assert_eq!(status, ConditionStatus::False);
        assert!(text.contains("overflowPool of DeliveryPool out"), "{text}");
    }

    #[test]
    fn deleted_pools_keep_their_mail_while_their_nodes_run() {
        use crate::pool::build::{pool_config_map, serialize_pool_resource};

        let config_map = |pool: &str, owners, specs: &[serde_json::Value]| -> ConfigMap {
            let name = PoolIdentity {
                namespace: "mail".into(),
                cluster: "relay".into(),
                pool: pool.into(),
                component: PoolRole::Delivery,
            };
            let file = |spec| serialize_pool_resource("DeliveryPool", "mail", pool, spec);
            let files = Vec::from_iter(specs.iter().map(file));
            serde_json::from_value(pool_config_map(&name, &owners, &files)).expect("a ConfigMap")
        };
        let owners = json!([{"apiVersion": "v1", "kind": "DeliveryPool", "name": "a", "uid": "1"}]);
        let bulk = json!({"serves": {"classes": ["bulk"]}});
        let all = [
            config_map("main", json!([]), &[json!({})]),
            config_map("owned", owners, &[json!({})]),
            config_map("bulk", json!([]), &[json!({}), bulk]),
        ];
        let names =
            |pools: &[Arc<DeliveryPool>]| Vec::from_iter(pools.iter().map(|it| it.name_any()));
        let deleted = deleted_pools_in(&all, &[]);
        assert_eq!(names(&deleted), ["main", "bulk"]);
        assert!(deleted[1].spec.serves.is_some());
        assert_eq!(names(&deleted_pools_in(&all, &deleted[1..])), ["main"]);
        assert!(deleted_pools_in(&all[..1], &[]).is_empty());
    }

    #[test]
    fn a_pool_file_cannot_name_the_secrets_of_another_namespace() {
        use serde_json::json;

        let host = json!({"host": "smtp.example", "auth": {"secretName": "login"}});
        let spec = json!({"serves": {"classes": ["bulk"]}, "egress": {"smartHost": host}});
        let file = json!({"metadata": {"name": "bulk", "namespace": "mail"}, "spec": spec});
        let config_map =
            json!({"metadata": {"namespace": "shop"}, "data": {"pool.yaml": file.to_string()}});
        let pools = deleted_pools_in(&[serde_json::from_value(config_map).unwrap()], &[]);
        let secrets = crate::config::logins::pool_smart_host_logins(&pools[0]);
        assert_eq!(Vec::from_iter(secrets), [("shop", "login")]);
    }

    #[test]
    fn an_unusable_block_list_is_not_reported_as_clean() {
        let status_for = |report: &BlockListReport| {
            condition_of(&SendingStatus {
                pool_problems: None,
                block_lists: Some(Some(Arc::new(report.clone()))),
            })
        };
        let mut report = BlockListReport::default();
        assert_eq!(status_for(&report).0, ConditionStatus::True);
        report.lists.insert("a.test".into(), Some("timeout".into()));
        assert_eq!(status_for(&report).0, ConditionStatus::Unknown);
        let (list, subject) = ("b.test".into(), "192.0.2.1".into());
        let listing = Listing { list, subject };
        report.listings.insert(listing, "127.0.0.2".into());
        let text = "192.0.2.1 is listed on b.test (127.0.0.2); timeout";
        assert_eq!(status_for(&report), (ConditionStatus::False, text.into()));
    }
}
