//! Tests that a tenant cannot escape isolation through its resources or its From field, and cannot
//! take all connections.

use std::sync::Arc;

use delivery::{SigningKey, SigningKeys};
use proto::v1::Verdict::{Deferred, Delivered};
use resource::{Catalog, ConfigDocumentStore};

use crate::support::remote::{ServerAction, reply_with};
use crate::support::{TestEnv, eventually, verdicts};

const SAMPLE_MESSAGE: &str = "From: <sender@example.com>\r\n\r\nbody\r\n";

fn accept_all_commands(_: &str, _: usize) -> ServerAction {
    ServerAction::Normal
}

fn resource_yaml(kind: &str, namespace: &str, name: &str, spec: &str) -> String {
    format!(
        "---\napiVersion: postroad.dev/v1alpha1\nkind: {kind}\nmetadata: {{name: {name}, namespace: {namespace}}}\nspec: {{{spec}}}\n"
    )
}

/// Returns a RelayDomain with a smart host for the fake queue's default return path.
fn smart_host_manifest(more: &str) -> String {
    let spec = format!(
        "domain: example.com, outbound: {{smartHosts: [{{host: one.test, port: PORT{more}}}]}}"
    );
    resource_yaml("RelayDomain", "default", "shop", &spec)
}

fn catalog_from_yaml(text: String) -> Catalog {
    resource::compile_files_to_catalog(vec![("t.yaml".into(), text)]).unwrap()
}

#[tokio::test]
async fn a_key_signs_only_what_its_tenant_owned_at_acceptance() {
    const DOMAINS_REMOVED_AT_MS: u64 = 1_000_000;
    let domain = |namespace, name, spec| resource_yaml("RelayDomain", namespace, name, spec);
    let kept = domain("default", "all", "domain: '*.shop.example', outbound: {}")
        + &domain("other", "pay", "domain: pay.shop.example, inbound: {}");
    let removed = domain("default", "old", "domain: old.example, outbound: {}")
        + &domain("other", "was", "domain: was.shop.example, inbound: {}");
    let mut env = TestEnv::new().await;
    env.catalog = catalog_from_yaml(kept.clone())
        .carry_over_from(&catalog_from_yaml(kept + &removed), DOMAINS_REMOVED_AT_MS);
    let mut keys = SigningKeys::default();
    for domain in ["*.shop.example", "old.example"] {
        let made = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let key = SigningKey::from_pem("e1", &made.serialize_der()).unwrap();
        assert!(keys.add_key("default", domain, key));
    }
    env.keys = Arc::new(keys);
    env.start_mx_host("a.test", accept_all_commands).await;
    let node = env.start_node(env.node_config()).await;
    let (before, after, late) = (
        DOMAINS_REMOVED_AT_MS - 1,
        DOMAINS_REMOVED_AT_MS + 1,
        2 * DOMAINS_REMOVED_AT_MS,
    );
    // Each case has the From domain, the envelope sender's domain (empty for a bounce), the arrival
    // time, and whether the message is signed.
    for (author, sender, arrived_ms, is_signed) in [
        ("eu.shop.example", "eu.shop.example", late, true),
        ("pay.shop.example", "eu.shop.example", late, false),
        ("x.pay.shop.example", "eu.shop.example", late, false),
        ("was.shop.example", "eu.shop.example", before, false),
        ("was.shop.example", "eu.shop.example", after, true),
        ("old.example", "eu.shop.example", before, true),
        ("old.example", "eu.shop.example", after, false),
        // This message arrived just after its domain was removed, at an edge node that had not yet
        // seen the removal, so it is still signed.
        ("old.example", "old.example", after, true),
        ("old.example", "old.example", late, false),
        ("eu.shop.example", "", late, true),
        ("pay.shop.example", "", late, false),
        ("old.example", "", late, false),
    ] {
        let text = format!("From: x@{author}\r\n\r\nx\r\n");
        let id = env
            .queue
            .append_customized("a.test", &["b"], text, |handout| {
                let message = handout.message.as_mut().unwrap();
                message.arrived_ms = arrived_ms;
                message.is_report = sender.is_empty();
                if !message.is_report {
                    message.return_path = format!("x@{sender}");
                }
            });
        let result = env.queue.wait_for_results(id, 0).await.remove(0);
        assert_eq!(result.verdict(), Delivered);
        let signed = !result.dkim_selectors.is_empty();
        assert_eq!(signed, is_signed, "{author} from {sender} at {arrived_ms}");
    }
    node.shut_down().await;
}

#[tokio::test]
async fn smart_host_sender_in_another_tenants_domain_defers() {
    let mut env = TestEnv::new().await;
    let provider = env.start_host("one.test", accept_all_commands).await;
    // Apply the resources separately, so that no validation sees both.
    let mut documents = ConfigDocumentStore::default();
    for text in [
        smart_host_manifest(", sender: ceo@bank.example")
            .replace("PORT", &env.free_loopback_port.to_string()),
        resource_yaml(
            "RelayDomain",
            "bank",
            "bank",
            "domain: bank.example, inbound: {}",
        ),
    ] {
        let compiled = resource::compile_dir(vec![("t.yaml".into(), text)]).unwrap();
        let all = compiled.documents.into_iter();
        assert_eq!(
            documents.apply_changes(all.map(|one| (one.key, one.body)), []),
            []
        );
    }
    env.catalog = documents.build_catalog(&Catalog::default());
    let node = env.start_node(env.node_config()).await;
    let id = env.queue.append("d.test", &["a"], SAMPLE_MESSAGE);
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(verdicts(&results), [Deferred]);
    assert!(results[0].text.contains("another tenant"), "{results:?}");
    assert_eq!(provider.step_count("MAIL"), 0);
    node.shut_down().await;
}

#[tokio::test]
async fn next_hop_networks_exempts_only_pool_smart_hosts() {
    let cluster = resource_yaml(
        "RelayCluster",
        "default",
        "c",
        "access: {nextHopNetworks: []}",
    );
    let target = "domain: d.test, inbound: {targets: [{host: one.test, port: PORT}]}";
    let pool = "egress: {smartHosts: [{host: one.test, port: PORT}]}";
    for (route, verdict) in [
        (String::new(), Deferred),
        (smart_host_manifest(""), Deferred),
        (
            resource_yaml("RelayDomain", "default", "d", target),
            Deferred,
        ),
        (
            resource_yaml("DeliveryPool", "default", "out", pool),
            Delivered,
        ),
    ] {
        let mut env = TestEnv::new().await;
        env.load_manifests(&format!("{cluster}{route}"));
        env.set_mx("d.test", &[(10, "one.test")]);
        let server = env.start_host("one.test", accept_all_commands).await;
        let node = env.start_node(env.node_config()).await;
        let id = env.queue.append("d.test", &["a"], SAMPLE_MESSAGE);
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(verdicts(&results), [verdict], "{route}: {results:?}");
        if verdict == Deferred {
            assert!(results[0].text.contains("nextHopNetworks"), "{results:?}");
            assert_eq!(server.connection_count(), 0);
        }
        node.shut_down().await;
    }
}

#[tokio::test]
async fn loop_detection_blocks_own_cluster_but_not_others() {
    // The first cluster ID is the fake queue's own. An empty ID is what an edge node sends while it
    // is still starting.
    let clusters = [
        (vec![9; 16], Deferred),
        (Vec::new(), Deferred),
        (vec![1; 16], Delivered),
    ];
    let target = "domain: d.test, inbound: {targets: [{host: one.test, port: PORT}]}";
    let routes = [
        (String::new(), "EHLO"),
        (smart_host_manifest(""), "EHLO"),
        (smart_host_manifest(""), "HELO"),
        (resource_yaml("RelayDomain", "default", "d", target), "EHLO"),
    ];
    for (cluster_id, verdict) in clusters {
        for (route, known_verb) in routes.clone() {
            let mut env = TestEnv::new().await;
            env.load_manifests(&route);
            env.set_mx("d.test", &[(10, "one.test")]);
            let mark = message::LoopDetectionMarker::new(&cluster_id);
            let hello = format!("250 one.test greets relay.test {}", mark.as_str());
            let script = move |verb: &str, _: usize| match verb {
                _ if verb == known_verb => reply_with(&hello),
                "EHLO" => reply_with("502 unknown command"),
                _ => ServerAction::Normal,
            };
            let server = env.start_host("one.test", script).await;
            let node = env.start_node(env.node_config()).await;
            let id = env.queue.append("d.test", &["a"], SAMPLE_MESSAGE);
            let results = env.queue.wait_for_results(id, 0).await;
            assert_eq!(verdicts(&results), [verdict], "{route}: {results:?}");
            if verdict == Deferred {
                assert_eq!(results[0].enhanced, "4.4.6", "{route}");
                assert_eq!(server.step_count("MAIL"), 0, "{route}");
            }
            node.shut_down().await;
        }
    }
}

#[tokio::test]
async fn silent_hosts_of_one_tenant_leave_a_connection_for_another() {
    let mut env = TestEnv::new().await;
    let domain = |tenant| {
        let spec = format!("domain: {tenant}.example, outbound: {{}}");
        resource_yaml("RelayDomain", tenant, "d", &spec)
    };
    env.load_manifests(&(domain("default") + &domain("bank")));
    let mut silent = Vec::new();
    for domain in ["a.test", "b.test"] {
        silent.push(env.start_mx_host(domain, |_, _| ServerAction::Ignore).await);
    }
    env.start_mx_host("c.test", accept_all_commands).await;
    let mut config = env.node_config();
    config.settings.as_mut().unwrap().connections = 8;
    let _node = env.start_node(config).await;
    for domain in ["a.test", "b.test"].repeat(10) {
        env.queue.append(domain, &["x"], SAMPLE_MESSAGE);
    }
    let open = || silent.iter().map(|it| it.connection_count()).sum::<usize>();
    eventually("connected", || (open() >= 7).then_some(())).await;

    let id = (env.queue).append_customized("c.test", &["y"], SAMPLE_MESSAGE, |handout| {
        handout.message.as_mut().unwrap().tenant = "bank".into();
    });
    assert_eq!(
        verdicts(&env.queue.wait_for_results(id, 0).await),
        [Delivered]
    );
    assert_eq!(open(), 7);
}

#[tokio::test]
async fn inbound_mail_waits_rather_than_reach_the_new_owner_of_its_domain() {
    let mut env = TestEnv::new().await;
    let spec = "domain: moved.test, inbound: {targets: [{host: store.test, port: PORT}]}";
    env.load_manifests(&resource_yaml("RelayDomain", "new", "moved", spec));
    env.start_host("store.test", accept_all_commands).await;
    let node = env.start_node(env.node_config()).await;
    for (tenant, has_principal, expected) in [
        ("old", false, Deferred),
        ("new", false, Delivered),
        ("old", true, Delivered),
    ] {
        let id = env
            .queue
            .append_customized("moved.test", &["x"], SAMPLE_MESSAGE, |it| {
                let message = it.message.as_mut().unwrap();
                (message.tenant, message.has_principal) = (tenant.into(), has_principal);
            });
        assert_eq!(
            verdicts(&env.queue.wait_for_results(id, 0).await),
            [expected]
        );
    }
    node.shut_down().await;
}

#[tokio::test]
async fn one_tenant_leaves_a_part_of_the_pools_daily_quota_to_another() {
    let mut env = TestEnv::new().await;
    let domain = |tenant| {
        let spec = format!("domain: {tenant}.example, outbound: {{}}");
        resource_yaml("RelayDomain", tenant, "d", &spec)
    };
    let host = "{host: one.test, port: PORT, tls: Opportunistic, limits: {recipientsPerDay: 8}}";
    let egress = format!("egress: {{smartHost: {host}}}");
    let pool = resource_yaml("DeliveryPool", "default", "out", &egress);
    env.load_manifests(&(domain("default") + &domain("bank") + &pool));
    env.start_host("one.test", accept_all_commands).await;
    let _node = env.start_node(env.node_config()).await;
    let send = async |tenant: &'static str, recipients: &[&str]| {
        let id = (env.queue).append_customized("d.test", recipients, SAMPLE_MESSAGE, |handout| {
            handout.message.as_mut().unwrap().tenant = tenant.into();
        });
        env.queue.wait_for_results(id, 0).await
    };

    let results = send("default", &["a", "b", "c", "d", "e", "f", "g", "h"]).await;
    assert_eq!(verdicts(&results[..7]), [Delivered; 7]);
    assert_eq!(verdicts(&results[7..]), [Deferred]);
    let results = send("default", &["i"]).await;
    assert!(results[0].text.contains("share of 7"), "{results:?}");
    // The host's own limit still holds.
    let results = send("bank", &["x", "y"]).await;
    assert_eq!(verdicts(&results), [Delivered, Deferred]);
}
