//! Tests which requests the RelayDomain controller makes, against an API server in memory whose
//! watches deliver only when the test says so.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::Router;
use axum::http::{Method, StatusCode, Uri};
use futures::FutureExt;
use jiff::Timestamp;
use k8s_openapi::ByteString;
use kube::Client;
use kube::runtime::reflector::{self, store::Writer};
use kube::runtime::watcher::Event;
use parking_lot::Mutex;
use resource::{DkimKey, RelayCluster, RelayDomain};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::net::UdpSocket;

use crate::conditions::find;
use crate::config::test_context;
use crate::context::ControllerContext;
use crate::dkim_key::{KeyObjectCache, copy_original_endpoints};
use crate::lookup::RelayClusterCache;
use crate::{domain, names};

const CLUSTER: &str = "relayclusters/postroad";
const DOMAIN: &str = "relaydomains/shop";
const NAMESPACE: &str = "namespaces/mail";
const DNS_ENDPOINT: &str = "dnsendpoints/mail.shop";
/// The DNSEndpoint as release 3 named it.
const ORIGINAL_DNS_ENDPOINT: &str = "dnsendpoints/postroad-shop";

/// The objects of one namespace by `resource/name`, and the requests so far.
#[derive(Default)]
struct ApiServer {
    objects: BTreeMap<String, Value>,
    version: u64,
    requests: Vec<String>,
    has_external_dns: bool,
}

impl ApiServer {
    fn store(&mut self, path: &str, mut object: Value) -> Value {
        self.version += 1;
        let metadata = &mut object["metadata"];
        metadata["name"] = json!(path.split_once('/').unwrap().1);
        metadata["namespace"] = json!("mail");
        if metadata["uid"].is_null() {
            metadata["uid"] = json!(path);
        }
        metadata["resourceVersion"] = json!(self.version.to_string());
        self.objects.insert(path.into(), object.clone());
        object
    }

    fn change(&mut self, path: &str, change: impl FnOnce(&mut Value)) -> Value {
        let mut object = self.objects[path].clone();
        change(&mut object);
        self.store(path, object)
    }

    fn all<K: DeserializeOwned>(&self, resource: &str) -> Vec<K> {
        let objects = self.objects.iter();
        objects
            .filter(|(path, _)| path.starts_with(resource))
            .map(|(_, object)| serde_json::from_value(object.clone()).unwrap())
            .collect()
    }

    fn respond(&mut self, method: &str, uri: &Uri, body: &str) -> Result<Value, StatusCode> {
        let path = uri.path().split_once("/namespaces/mail/");
        let path = path.map_or(NAMESPACE, |(_, path)| path);
        let path = path.trim_end_matches("/status");
        let resource = path.split('/').next().unwrap();
        let verb = if method == "GET" && path == resource {
            "LIST"
        } else {
            method
        };
        self.requests.push(format!("{verb} {resource}"));
        let mut body: Value = serde_json::from_str(body).unwrap_or_default();
        if resource == "dnsendpoints" && !self.has_external_dns {
            return Err(StatusCode::NOT_FOUND);
        }
        if verb == "LIST" {
            let mut items: Vec<Value> = self.all(resource);
            let query = uri
                .query()
                .unwrap_or_default()
                .replace("%2F", "/")
                .replace("%3D", "=");
            if let Some((_, selector)) = query.split_once("labelSelector=") {
                let (label, value) = selector.split_once('=').unwrap_or((selector, ""));
                items.retain(|item| item["metadata"]["labels"][label] == value);
            }
            return Ok(json!({"metadata": {}, "items": items}));
        }
        if verb == "POST" {
            let path = format!("{resource}/{}", body["metadata"]["name"].as_str().unwrap());
            if self.objects.contains_key(&path) {
                return Err(StatusCode::CONFLICT);
            }
            let created = Timestamp::from_second(self.version.try_into().unwrap());
            body["metadata"]["creationTimestamp"] = json!(created.unwrap().to_string());
            if let Some(pem) = body["stringData"][names::PRIVATE_KEY_SECRET_ENTRY].as_str() {
                body["data"] = json!({names::PRIVATE_KEY_SECRET_ENTRY: ByteString(pem.into())});
            }
            return Ok(self.store(&path, body));
        }
        let found = self.objects.get(path).ok_or(StatusCode::NOT_FOUND)?.clone();
        Ok(match (verb, resource) {
            ("GET", _) => found,
            ("DELETE", _) => self.objects.remove(path).unwrap(),
            ("PATCH", "events" | "secrets") => found,
            ("PATCH", "dnsendpoints") => self.store(path, crate::ssa::without_nulls(body)),
            _ => self.change(path, |object| {
                object["status"] = body["status"].clone();
                if path == DOMAIN {
                    let conditions = object["status"]["conditions"].as_array_mut().unwrap();
                    conditions.push(accepted_condition());
                }
            }),
        })
    }
}

fn accepted_condition() -> Value {
    json!({
        "type": "Accepted", "status": "True", "reason": "AsDeclared", "message": "",
        "lastTransitionTime": "2026-01-01T00:00:00Z",
    })
}

/// Starts a resolver that answers NXDOMAIN, and returns its address.
async fn start_empty_resolver() -> String {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let mut packet = [0; 512];
        while let Ok((size, peer)) = socket.recv_from(&mut packet).await {
            packet[2..4].copy_from_slice(&[0x81, 0x83]);
            socket.send_to(&packet[..size], peer).await.unwrap();
        }
    });
    address
}

struct Fixture {
    server: Arc<Mutex<ApiServer>>,
    context: Arc<ControllerContext>,
    key_index: Writer<DkimKey>,
    /// The domain as the controller's watch last delivered it.
    domain: Arc<RelayDomain>,
}

impl Fixture {
    /// Returns an accepted domain without keys. The index is not synced yet.
    async fn new(algorithms: &[&str]) -> Fixture {
        let dns = json!({
            "keyCheck": "Resolver", "resolvers": [start_empty_resolver().await],
            "publishZones": ["example.com"], "delegationZone": "relay.example",
        });
        let mut server = ApiServer::default();
        server.store(NAMESPACE, json!({}));
        server.store(
            CLUSTER,
            json!({"spec": {"access": {"domainOwnership": "Trust"}, "dns": dns}}),
        );
        let spec = json!({
            "clusterRef": {"name": "postroad"}, "domain": "shop.example.com",
            "outbound": {"dkim": {"algorithms": algorithms}},
        });
        let status = json!({"conditions": [accepted_condition()]});
        let domain = server.store(DOMAIN, json!({"spec": spec, "status": status}));
        let server = Arc::new(Mutex::new(server));
        let shared = server.clone();
        let respond = move |method: Method, uri: Uri, body: String| async move {
            match shared.lock().respond(method.as_str(), &uri, &body) {
                Ok(object) => (StatusCode::OK, object.to_string()),
                Err(code) => {
                    let reason = code.canonical_reason().unwrap().replace(' ', "");
                    let status =
                        json!({"status": "Failure", "code": code.as_u16(), "reason": reason});
                    (code, status.to_string())
                }
            }
        };
        let router: Router = Router::new().fallback(respond);
        let mut context = test_context(Client::new(router, "mail"));
        let (store, key_index) = reflector::store();
        context.index.keys = store;
        let zones = ["example.com=mail", "relay.example=tenants-of:mail"];
        context.dns_namespace = "mail".into();
        context.dns_zones = zones.map(|zone| zone.parse().unwrap()).into();
        Fixture {
            server,
            context: Arc::new(context),
            key_index,
            domain: Arc::new(serde_json::from_value(domain).unwrap()),
        }
    }

    /// Returns a domain with one pending key, and the key's path. The watches are up to date.
    async fn with_pending_key() -> (Fixture, String) {
        let mut fixture = Fixture::new(&["Ed25519"]).await;
        fixture.deliver_watches();
        fixture.reconcile().await;
        fixture.deliver_watches();
        let key = fixture.server.lock().all::<DkimKey>("dkimkeys").remove(0);
        (fixture, format!("dkimkeys/{}", key.metadata.name.unwrap()))
    }

    /// Returns a domain whose key and DMARC record are published, and the key's path.
    async fn with_published_records() -> (Fixture, String) {
        let (mut fixture, key) = Fixture::with_pending_key().await;
        fixture.server.lock().has_external_dns = true;
        fixture.set_dns(json!({"dmarc": "v=DMARC1; p=none"}));
        assert_eq!(fixture.reconcile_records().await.unwrap(), "AsDeclared");
        (fixture, key)
    }

    /// Returns the records in a DNSEndpoint.
    fn records(&self, path: &str) -> Option<Value> {
        Some(self.server.lock().objects.get(path)?["spec"].clone())
    }

    fn deliver_domain(&mut self) {
        self.domain = Arc::new(self.server.lock().all(DOMAIN).remove(0));
    }

    fn deliver_watches(&mut self) {
        self.deliver_domain();
        let server = self.server.lock();
        self.key_index.apply_watcher_event(&Event::Init);
        for key in server.all("dkimkeys") {
            self.key_index.apply_watcher_event(&Event::InitApply(key));
        }
        self.key_index.apply_watcher_event(&Event::InitDone);
        let versions = &self.context.index.secrets;
        versions.record_watch_event(&Event::Init);
        for secret in server.all("secrets") {
            versions.record_watch_event(&Event::InitApply(secret));
        }
    }

    /// Sets `outbound.dns`, and delivers the change.
    fn set_dns(&mut self, dns: Value) {
        self.server.lock().change(DOMAIN, |domain| {
            domain["spec"]["outbound"]["dns"] = dns;
        });
        self.deliver_watches();
    }

    /// Reconciles the domain, delivers the result and returns the reason of `RecordsPublished`.
    async fn reconcile_records(&mut self) -> Option<String> {
        self.reconcile().await;
        self.deliver_watches();
        let conditions = &self.domain.status.as_ref()?.conditions;
        Some(find(conditions, "RecordsPublished")?.reason.clone())
    }

    /// Reconciles the domain and returns the requests.
    async fn reconcile(&self) -> Vec<String> {
        domain::reconcile(self.domain.clone(), self.context.clone())
            .await
            .unwrap();
        std::mem::take(&mut self.server.lock().requests)
    }
}

#[tokio::test]
async fn a_new_domain_needs_two_lists_and_eight_writes() {
    let mut fixture = Fixture::new(&["RSA2048", "Ed25519"]).await;
    fixture.deliver_watches();
    Arc::make_mut(&mut fixture.domain).status = None;
    assert_eq!(fixture.reconcile().await, ["GET relayclusters"]);
    fixture.deliver_domain();
    assert_eq!(
        fixture.reconcile().await.join(", "),
        "LIST dkimkeys, LIST secrets, POST secrets, POST dkimkeys, POST secrets, POST dkimkeys, \
         POST events, PATCH dkimkeys, PATCH dkimkeys, PATCH relaydomains"
    );
    assert_eq!(
        fixture.reconcile().await,
        [""; 0],
        "before the watches deliver"
    );
    fixture.deliver_watches();
    for _ in 0..2 {
        assert_eq!(fixture.reconcile().await, [""; 0]);
    }
    assert_eq!(fixture.domain.status.as_ref().unwrap().dns_records.len(), 2);
}

#[tokio::test]
async fn an_index_that_lacks_a_new_key_does_not_cause_another() {
    let mut fixture = Fixture::new(&["Ed25519"]).await;
    fixture.deliver_watches();
    fixture.reconcile().await;
    fixture.deliver_domain();
    for secret in fixture.server.lock().all("secrets") {
        fixture
            .context
            .index
            .secrets
            .record_watch_event(&Event::Apply(secret));
    }
    assert_eq!(fixture.reconcile().await, ["LIST dkimkeys", "LIST secrets"]);
}

#[tokio::test]
async fn a_revocation_takes_effect_before_the_index_has_it() {
    let (fixture, key) = Fixture::with_pending_key().await;
    let revoked = fixture
        .server
        .lock()
        .change(&key, |key| key["spec"]["revoked"] = json!(true));
    let cache = fixture.context.cache::<KeyObjectCache>();
    let triggered = cache.record_key_event(&serde_json::from_value(revoked).unwrap());
    assert_eq!(triggered.unwrap().name, "shop");
    assert!(
        fixture
            .reconcile()
            .await
            .contains(&"DELETE secrets".to_owned())
    );
    assert_eq!(
        fixture.server.lock().objects[&key]["status"]["phase"],
        "Revoked"
    );
}

#[tokio::test]
async fn a_changed_secret_is_read_again() {
    let (mut fixture, key) = Fixture::with_pending_key().await;
    let secret = key.replace("dkimkeys", "secrets");
    fixture
        .server
        .lock()
        .change(&secret, |secret| secret["data"] = json!({}));
    fixture.deliver_watches();
    fixture.reconcile().await;
    let status = fixture.server.lock().objects[&key]["status"].to_string();
    assert!(status.contains("KeyUnreadable"), "{status}");
}

/// A key that is missed would be treated as deleted, and its private key would be deleted too.
#[tokio::test]
async fn key_without_label_is_still_observed() {
    let (mut fixture, key) = Fixture::with_pending_key().await;
    fixture
        .server
        .lock()
        .change(&key, |key| key["metadata"]["labels"] = json!({}));
    // A new generation makes the controller list the keys.
    fixture
        .server
        .lock()
        .change(DOMAIN, |domain| domain["metadata"]["generation"] = json!(2));
    fixture.deliver_watches();
    assert_eq!(
        fixture.reconcile().await.join(", "),
        "LIST dkimkeys, GET dkimkeys, LIST secrets, PATCH relaydomains"
    );
}

#[tokio::test]
async fn a_foreign_secret_with_the_name_of_a_new_key_is_not_used() {
    let (mut fixture, key) = Fixture::with_pending_key().await;
    fixture.server.lock().objects.remove(&key);
    let secret = key.replace("dkimkeys", "secrets");
    fixture
        .server
        .lock()
        .change(&secret, |secret| secret["metadata"] = json!({}));
    fixture.deliver_watches();
    fixture.reconcile().await;
    let server = fixture.server.lock();
    assert!(!server.objects.contains_key(&key));
    let status = server.objects[DOMAIN]["status"].to_string();
    assert!(status.contains("choose another selectorPrefix"), "{status}");
}

#[tokio::test]
async fn a_changed_cluster_is_read_again() {
    let (fixture, _) = Fixture::with_pending_key().await;
    let cluster: RelayCluster = fixture.server.lock().all(CLUSTER).remove(0);
    fixture
        .context
        .cache::<RelayClusterCache>()
        .invalidate(&cluster);
    assert_eq!(fixture.reconcile().await, ["GET relayclusters"]);
}

#[tokio::test]
async fn every_task_that_waits_for_the_index_is_woken() {
    let mut fixture = Fixture::new(&["Ed25519"]).await;
    let waiters = [(); 2].map(|()| {
        let context = fixture.context.clone();
        tokio::spawn(async move { context.index.wait_until_synced().await })
    });
    tokio::task::yield_now().await;
    fixture.deliver_watches();
    // The runtime has one thread, so each yield runs the tasks that have been woken.
    for _ in 0..4 {
        tokio::task::yield_now().await;
    }
    assert!(
        waiters
            .map(FutureExt::now_or_never)
            .iter()
            .all(Option::is_some)
    );
}

#[tokio::test]
async fn records_are_published_revoked_and_withdrawn() {
    let (mut fixture, key) = Fixture::with_pending_key().await;
    fixture.set_dns(json!({"dmarc": "v=DMARC1; p=none"}));
    let reason = fixture.reconcile_records().await;
    assert_eq!(reason.unwrap(), "ExternalDNSMissing");

    fixture.server.lock().has_external_dns = true;
    assert_eq!(fixture.reconcile_records().await.unwrap(), "AsDeclared");
    let record = fixture.server.lock().objects[&key]["status"]["record"].clone();
    let published = |fixture: &Fixture| fixture.server.lock().objects[DNS_ENDPOINT].to_string();
    let public_key = record["value"].as_str().unwrap();
    for expected in [public_key, "_dmarc.shop.example.com"] {
        assert!(published(&fixture).contains(expected), "{expected}");
    }
    let reads = ["GET namespaces", "GET dnsendpoints", "GET dnsendpoints"];
    assert_eq!(fixture.reconcile().await, reads);

    let revoke = |key: &mut Value| key["spec"]["revoked"] = json!(true);
    fixture.server.lock().change(&key, revoke);
    fixture.deliver_watches();
    fixture.reconcile_records().await;
    assert!(!published(&fixture).contains(public_key));

    // The record of the revoked key's successor stays until that key is revoked too.
    fixture.set_dns(Value::Null);
    assert_eq!(fixture.reconcile_records().await.unwrap(), "AsDeclared");
    let successor = format!("{key}-2");
    let record = fixture.server.lock().objects[&successor]["status"]["record"].clone();
    assert!(published(&fixture).contains(record["value"].as_str().unwrap()));
    assert!(!published(&fixture).contains("_dmarc"));
    fixture.server.lock().change(&successor, revoke);
    fixture.deliver_watches();
    assert_eq!(fixture.reconcile_records().await, None);
    assert!(!fixture.server.lock().objects.contains_key(DNS_ENDPOINT));
}

#[tokio::test]
async fn without_a_grant_records_are_neither_published_nor_withdrawn() {
    let (mut fixture, _) = Fixture::with_pending_key().await;
    fixture.server.lock().has_external_dns = true;
    let grant = |fixture: &mut Fixture, zone: &str| {
        Arc::get_mut(&mut fixture.context).unwrap().dns_zones = vec![zone.parse().unwrap()];
    };
    let published = |fixture: &Fixture| fixture.server.lock().objects.get(DNS_ENDPOINT).cloned();
    for zone in [
        "example.com=other",
        "ample.com=mail",
        "a.shop.example.com=mail",
    ] {
        grant(&mut fixture, zone);
        for mode in ["Direct", "Delegated"] {
            fixture.set_dns(json!({"mode": mode}));
            assert_eq!(fixture.reconcile_records().await.unwrap(), "ZoneNotAllowed");
            assert_eq!(published(&fixture), None);
        }
    }
    grant(&mut fixture, "shop.example.com=mail");
    fixture.set_dns(json!({"dmarc": "v=DMARC1; p=none"}));
    assert_eq!(fixture.reconcile_records().await.unwrap(), "AsDeclared");
    let before = published(&fixture);

    grant(&mut fixture, "relay.example=mail");
    for dns in [json!({}), json!({"mode": "Delegated"}), Value::Null] {
        fixture.set_dns(dns);
        assert_eq!(fixture.reconcile_records().await.unwrap(), "ZoneNotAllowed");
        assert_eq!(published(&fixture), before);
    }
    let status = fixture.server.lock().objects[DOMAIN]["status"].to_string();
    assert!(
        status.contains("{name: shop.example.com, namespaces: [mail]}"),
        "{status}"
    );
}

#[tokio::test]
async fn keys_that_a_deletion_removes_first_keep_their_records() {
    for deleted in [NAMESPACE, DOMAIN] {
        let (mut fixture, key) = Fixture::with_published_records().await;
        let before = fixture.records(DNS_ENDPOINT);
        fixture.server.lock().objects.remove(&key);
        fixture.deliver_watches();
        fixture.server.lock().change(deleted, |object| {
            object["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        });
        fixture.reconcile().await;
        assert_eq!(fixture.records(DNS_ENDPOINT), before, "{deleted}");
    }
}

#[tokio::test]
async fn a_new_namespace_of_the_same_name_needs_a_handover() {
    let (mut fixture, _) = Fixture::with_published_records().await;
    let before = fixture.records(DNS_ENDPOINT);
    fixture
        .server
        .lock()
        .store(NAMESPACE, json!({"metadata": {"uid": "new"}}));
    fixture.set_dns(json!({}));
    assert_eq!(fixture.reconcile_records().await.unwrap(), "RecordConflict");
    fixture.set_dns(Value::Null);
    assert_eq!(fixture.reconcile_records().await, None);
    assert_eq!(fixture.records(DNS_ENDPOINT), before);

    let hand_over = |object: &mut Value| object["metadata"]["annotations"] = json!({});
    fixture.server.lock().change(DNS_ENDPOINT, hand_over);
    fixture.set_dns(json!({}));
    assert_eq!(fixture.reconcile_records().await.unwrap(), "AsDeclared");
    assert_ne!(fixture.records(DNS_ENDPOINT), before);
}

#[tokio::test]
async fn a_domain_is_shared_only_within_a_namespace_and_with_equal_records() {
    for (namespace, policy, reason) in [
        ("other", "none", "RecordConflict"),
        ("mail", "reject", "RecordConflict"),
        ("mail", "none", "AsDeclared"),
    ] {
        let (mut fixture, _) = Fixture::with_published_records().await;
        let mut left = fixture.server.lock().objects.remove(DNS_ENDPOINT).unwrap();
        left["metadata"]["labels"][names::DOMAIN_NAMESPACE_LABEL] = json!(namespace);
        fixture.server.lock().store("dnsendpoints/left", left);
        fixture.set_dns(json!({"dmarc": format!("v=DMARC1; p={policy}")}));
        assert_eq!(fixture.reconcile_records().await.unwrap(), reason);
        assert_eq!(
            fixture.records(DNS_ENDPOINT).is_some(),
            reason == "AsDeclared"
        );
    }
}

#[tokio::test]
async fn an_original_is_copied_once_if_it_is_in_dns_and_stays_up_to_date() {
    for status in [json!({}), json!({"observedGeneration": 1})] {
        let (mut fixture, _) = Fixture::with_published_records().await;
        let before = fixture.records(DNS_ENDPOINT);
        let mut original = fixture.server.lock().objects.remove(DNS_ENDPOINT).unwrap();
        let owner = json!({"apiVersion": "v1", "kind": "A", "name": "a", "uid": "1"});
        original["metadata"]["ownerReferences"] = json!([owner]);
        original["status"] = status.clone();
        fixture
            .server
            .lock()
            .store(ORIGINAL_DNS_ENDPOINT, original.clone());
        copy_original_endpoints(&fixture.context, Some("mail")).await;
        assert_eq!(fixture.records(DNS_ENDPOINT) == before, status != json!({}));
        let updated = fixture.server.lock().objects[ORIGINAL_DNS_ENDPOINT].clone();
        assert_eq!(updated["metadata"]["ownerReferences"], json!([]));

        fixture.server.lock().objects.remove(DNS_ENDPOINT);
        fixture.server.lock().store(ORIGINAL_DNS_ENDPOINT, original);
        copy_original_endpoints(&fixture.context, Some("mail")).await;
        assert_eq!(fixture.records(DNS_ENDPOINT), None);

        fixture.set_dns(json!({"dmarc": "v=DMARC1; p=reject"}));
        assert_eq!(fixture.reconcile_records().await.unwrap(), "AsDeclared");
        assert_ne!(fixture.records(ORIGINAL_DNS_ENDPOINT), before);
        assert_eq!(
            fixture.records(ORIGINAL_DNS_ENDPOINT),
            fixture.records(DNS_ENDPOINT)
        );
    }
}

#[tokio::test]
async fn a_foreign_dns_endpoint_is_neither_changed_nor_deleted() {
    let (mut fixture, _) = Fixture::with_pending_key().await;
    fixture.server.lock().has_external_dns = true;
    let foreign = fixture.server.lock().store(DNS_ENDPOINT, json!({}));
    fixture.set_dns(json!({}));
    assert_eq!(fixture.reconcile_records().await.unwrap(), "RecordConflict");
    fixture.set_dns(Value::Null);
    assert_eq!(fixture.reconcile_records().await, None);
    assert_eq!(fixture.server.lock().objects[DNS_ENDPOINT], foreign);
}

#[tokio::test]
async fn a_delegated_domain_reuses_its_selectors_with_new_keys() {
    let (mut fixture, dated) = Fixture::with_pending_key().await;
    fixture.server.lock().has_external_dns = true;
    fixture.set_dns(json!({"mode": "Delegated"}));
    let mut public_keys = BTreeSet::new();
    for selector in ["pr1e", "pr2e", "pr3e", "pr1e"] {
        assert_eq!(fixture.reconcile_records().await.unwrap(), "AsDeclared");
        let path = format!("dkimkeys/shop-{selector}");
        let key = fixture.server.lock().objects[&path].clone();
        assert_eq!(key["status"]["phase"], "Pending");
        assert!(public_keys.insert(key["status"]["record"]["value"].to_string()));
        let revoke = |key: &mut Value| key["spec"]["revoked"] = json!(true);
        fixture.server.lock().change(&path, revoke);
        fixture.deliver_watches();
    }
    assert!(!fixture.server.lock().objects.contains_key(&dated));
    let records = &fixture.domain.status.as_ref().unwrap().dns_records;
    let types: Vec<&str> = records.iter().map(|one| one.type_.as_str()).collect();
    assert_eq!(types, ["CNAME"; 3]);
}
