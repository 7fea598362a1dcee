//! A watch-backed cache of all resources that reach nodes through the queue. Evaluating one domain
//! needs all of them, and listing them on every change would overload the API server.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, PartialObjectMeta};
use kube::runtime::WatchStreamExt;
use kube::runtime::reflector::{self, Store};
use kube::runtime::watcher::{self, Event};
use kube::{Resource, ResourceExt};
use parking_lot::Mutex;
use resource::{
    DeliveryPool, DkimKey, EventSink, KeyPhase, OnMissingKey, RelayDomain, SmartHostAuth,
    SubmissionAccount,
};
use serde::de::DeserializeOwned;
use tokio::sync::{OnceCell, mpsc};
use tokio::time::Instant;

mod secrets;

use crate::conditions::{find, is_true};
use secrets::SecretVersions;

/// Minimum interval between reconcile triggers. Each trigger restarts a controller's debounce
/// timer, so without this pause a tenant who keeps changing a resource could postpone every
/// reconcile forever.
pub const MIN_RECONCILE_TRIGGER_INTERVAL: Duration = Duration::from_millis(100);

/// The cache of watched resources.
#[derive(Clone)]
pub struct ResourceIndex {
    /// All RelayDomains.
    pub domains: Store<RelayDomain>,
    /// All DkimKeys.
    pub keys: Store<DkimKey>,
    /// All accounts.
    pub accounts: Store<SubmissionAccount>,
    /// Whether the SubmissionAccount CRD is available.
    pub has_accounts: bool,
    /// All EventSinks.
    pub sinks: Store<EventSink>,
    /// Whether the EventSink CRD is available.
    pub has_sinks: bool,
    /// All delivery pools, which are needed for their smart host credentials.
    pub pools: Store<DeliveryPool>,
    /// The versions of the Secrets that resources reference.
    pub secrets: Arc<SecretVersions>,
    /// Set once every kind has been listed.
    pub synced: Arc<OnceCell<()>>,
}

impl ResourceIndex {
    /// Waits until every kind has been listed once. Before that, conflicts between resources cannot
    /// be detected.
    pub async fn wait_until_synced(&self) {
        // Ignore the results: waiting fails only if a store's writer is dropped, and the watches
        // run as long as the program.
        let wait = || async {
            let _ = tokio::join!(
                self.domains.wait_until_ready(),
                self.keys.wait_until_ready(),
                self.accounts.wait_until_ready(),
                self.sinks.wait_until_ready(),
                self.pools.wait_until_ready()
            );
        };
        // A store wakes only the task that polled it last, so one task waits for all the others.
        self.synced.get_or_init(wait).await;
    }
}

/// The APIs of the watched kinds.
pub struct WatchedApis {
    /// RelayDomains.
    pub domains: Api<RelayDomain>,
    /// The API for DkimKeys.
    pub keys: Api<DkimKey>,
    /// Accounts, or `None` if the CRD is not available.
    pub accounts: Option<Api<SubmissionAccount>>,
    /// EventSinks, or `None` if the CRD is not available.
    pub sinks: Option<Api<EventSink>>,
    /// Delivery pools.
    pub pools: Api<DeliveryPool>,
}

/// Starts the watches. `secrets` is the metadata-only event stream of all Secrets. The returned
/// stream yields when something changes that affects the nodes or a domain's conditions. Changes
/// may be coalesced.
pub fn start_watches(
    kinds: WatchedApis,
    secrets: impl Stream<Item = watcher::Result<Event<PartialObjectMeta<Secret>>>> + Send + 'static,
    config: watcher::Config,
) -> (ResourceIndex, impl Stream<Item = ()> + Send + 'static) {
    // A capacity of one is enough, because each notification reconciles everything.
    let (wake, notifications) = mpsc::channel(1);
    let index = ResourceIndex {
        domains: watch_kind(kinds.domains, config.clone(), wake.clone(), hash_domain),
        keys: watch_kind(kinds.keys, config.clone(), wake.clone(), hash_dkim_key),
        has_accounts: kinds.accounts.is_some(),
        accounts: match kinds.accounts {
            Some(accounts) => watch_kind(accounts, config.clone(), wake.clone(), hash_generation),
            // The CRD is not installed, so use an empty store. Its writer is dropped, so waiting
            // for it returns immediately.
            None => reflector::store().0,
        },
        has_sinks: kinds.sinks.is_some(),
        sinks: match kinds.sinks {
            Some(sinks) => watch_kind(sinks, config.clone(), wake.clone(), hash_generation),
            None => reflector::store().0,
        },
        pools: watch_kind(kinds.pools, config, wake.clone(), hash_generation),
        secrets: Arc::default(),
        synced: Arc::default(),
    };
    let versions = index.secrets.clone();
    tokio::spawn(notify_on_relevant_events(
        "Secret",
        secrets,
        wake,
        move |event| versions.record_watch_event(event),
    ));
    (index, throttle_notifications(notifications))
}

/// Yields the change notifications from the channel, at least [`MIN_RECONCILE_TRIGGER_INTERVAL`]
/// apart.
fn throttle_notifications(
    notifications: mpsc::Receiver<()>,
) -> impl Stream<Item = ()> + Send + 'static {
    futures::stream::unfold(
        (notifications, Instant::now()),
        |(mut notifications, next)| async move {
            notifications.recv().await?;
            tokio::time::sleep_until(next).await;
            Some((
                (),
                (
                    notifications,
                    Instant::now() + MIN_RECONCILE_TRIGGER_INTERVAL,
                ),
            ))
        },
    )
}

fn watch_kind<K>(
    api: Api<K>,
    config: watcher::Config,
    wake: mpsc::Sender<()>,
    hash_relevant: fn(&K) -> Option<u64>,
) -> Store<K>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + DeserializeOwned
        + std::fmt::Debug
        + Send
        + Sync
        + 'static,
{
    let (reader, writer) = reflector::store();
    let changes = ChangeTracker(Arc::default(), hash_relevant);
    let events = reflector::reflector(writer, watcher::watcher(api, config).default_backoff());
    let kind = K::kind(&()).into_owned();
    tokio::spawn(notify_on_relevant_events(
        kind,
        events,
        wake,
        move |event| changes.record_event(event),
    ));
    reader
}

/// Sends a change notification on `wake` for each watch event that `is_relevant` accepts.
async fn notify_on_relevant_events<K>(
    kind: impl std::fmt::Display,
    events: impl Stream<Item = watcher::Result<Event<K>>>,
    wake: mpsc::Sender<()>,
    is_relevant: impl Fn(&Event<K>) -> bool,
) {
    let mut events = std::pin::pin!(events);
    while let Some(event) = events.next().await {
        match event {
            // If the channel is full, a notification is already pending.
            Ok(event) if is_relevant(&event) => drop(wake.try_send(())),
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(%kind, %error, "Kubernetes watch failed; retrying");
            }
        }
    }
}

/// Tracks a hash of each object's relevant fields. An object without a hash is irrelevant.
struct ChangeTracker<K>(Arc<Mutex<HashMap<String, u64>>>, fn(&K) -> Option<u64>);

impl<K: Resource<DynamicType = ()>> ChangeTracker<K> {
    /// Records an event and returns whether it changed a relevant field.
    fn record_event(&self, event: &Event<K>) -> bool {
        let mut seen = self.0.lock();
        let key = |object: &K| {
            format!(
                "{}/{}",
                object.namespace().unwrap_or_default(),
                object.name_any()
            )
        };
        match event {
            Event::Init => {
                seen.clear();
                false
            }
            Event::InitApply(object) => {
                seen.extend((self.1)(object).map(|hash| (key(object), hash)));
                false
            }
            Event::InitDone => true,
            Event::Apply(object) => match (self.1)(object) {
                Some(now) => seen.insert(key(object), now) != Some(now),
                None => seen.remove(&key(object)).is_some(),
            },
            Event::Delete(object) => {
                seen.remove(&key(object));
                true
            }
        }
    }
}

fn hash_value(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Hashes a domain's generation, its deletion state, and the conditions from other controllers that
/// its own conditions depend on.
fn hash_domain(domain: &RelayDomain) -> Option<u64> {
    let conditions = domain.status.as_ref().map(|status| &status.conditions[..]);
    let conditions = conditions.unwrap_or_default();
    let ownership = find(conditions, "OwnershipVerified").map(|one| format!("{:?}", one.status));
    let outbound = domain.spec.outbound.as_ref();
    let waits_for_key = outbound
        .is_some_and(|outbound| outbound.dkim.on_missing_key == OnMissingKey::Defer)
        && !is_true(conditions, "DKIMReady");
    Some(hash_value((
        hash_generation(domain),
        ownership,
        waits_for_key,
    )))
}

/// Hashes an object's generation and deletion state. The status is ignored, because the controller
/// that this hash triggers writes it.
fn hash_generation<K: Resource>(object: &K) -> Option<u64> {
    let meta = object.meta();
    Some(hash_value((
        &meta.uid,
        meta.generation,
        meta.deletion_timestamp.is_some(),
    )))
}

/// The login settings of a pool's smart hosts.
pub fn smart_host_logins(pool: &DeliveryPool) -> impl Iterator<Item = &SmartHostAuth> {
    pool.spec
        .smart_hosts()
        .filter_map(|host| host.auth.as_ref())
}

/// Hashes a DkimKey's generation (which covers revocation), deletion state, phase and record. A new
/// or pending key is not sent to the nodes, so it has no hash.
fn hash_dkim_key(key: &DkimKey) -> Option<u64> {
    let status = key.status.as_ref()?;
    let phase = status.phase.filter(|phase| *phase != KeyPhase::Pending)?;
    let record = status.record.as_ref().map(|record| &record.value);
    Some(hash_value((
        hash_generation(key),
        format!("{phase:?}"),
        record,
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn irrelevant_status_changes_cause_no_wakeup() {
        let spec = serde_json::from_value(serde_json::json!({"domain": "a.test", "inbound": {}}));
        let mut domain = RelayDomain::new("a", spec.expect("good"));
        let changes = ChangeTracker(Arc::default(), hash_domain);
        assert!(changes.record_event(&Event::Apply(domain.clone())));
        domain.status = Some(resource::RelayDomainStatus {
            active_selectors: vec!["x".into()],
            ..Default::default()
        });
        assert!(!changes.record_event(&Event::Apply(domain.clone())));
        domain.metadata.generation = Some(2);
        assert!(changes.record_event(&Event::Apply(domain.clone())));
        assert!(changes.record_event(&Event::Delete(domain.clone())));
        assert!(
            changes.record_event(&Event::Apply(domain)),
            "one that comes back is new"
        );
    }

    #[test]
    fn a_key_causes_wakeups_only_from_its_publication_until_it_is_pending_again() {
        let spec = serde_json::from_value(serde_json::json!({
            "domainRef": {"name": "a"}, "domain": "a.test", "selector": "s",
            "algorithm": "Ed25519", "secretName": "a-s", "source": "Generated",
        }));
        let mut key = DkimKey::new("a-s", spec.expect("good"));
        let changes = ChangeTracker(Arc::default(), hash_dkim_key);
        for (phase, wakes) in [
            (None, false),
            (Some(KeyPhase::Pending), false),
            (Some(KeyPhase::Published), true),
            (Some(KeyPhase::Pending), true),
            (Some(KeyPhase::Pending), false),
        ] {
            key.status.get_or_insert_default().phase = phase;
            assert_eq!(
                changes.record_event(&Event::Apply(key.clone())),
                wakes,
                "{phase:?}"
            );
        }
    }

    #[tokio::test]
    async fn a_flood_of_changes_leaves_pauses_for_reconciling() {
        let (wake, notifications) = mpsc::channel(1);
        tokio::spawn(async move { while wake.send(()).await.is_ok() {} });
        let start = Instant::now();
        assert_eq!(
            throttle_notifications(notifications).take(3).count().await,
            3
        );
        assert!(start.elapsed() >= MIN_RECONCILE_TRIGGER_INTERVAL * 2);
    }
}
