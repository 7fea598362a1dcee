//! Tests DeliveryPools that serve only certain tenants or classes, and the block list checks of
//! queue nodes. The provider tells the pools apart by their EHLO names.

use std::ops::Range;

use harness::mailbox::{FakeInternet, Provider, ProviderScript};
use harness::process::{Cluster, ClusterSpec, LoadGenerator};
use harness::wait::poll_until_ok;
use test_support::fake_dns::{self, FakeNameServer};

use super::relay::{self, BANK_SENDER, NEWS_SENDER, SHOP_SENDER, SingleProcessRelay, mail_load};
use super::wait_for_deliveries;
use crate::config::describe_output;

/// Returns a DeliveryPool whose EHLO name is `NAME.pool.test`, to append to other resources.
fn pool_yaml(name: &str, field: &str) -> String {
    format!(
        "\n---\napiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {{name: {name}}}\n\
         spec:\n  egress: {{hostname: {name}.pool.test}}\n  {field}"
    )
}

async fn submit(edges: &[u16], sender: &str, ids: Range<u64>) {
    let mut client = LoadGenerator::start(edges, mail_load(sender, ids, &["a.big.test"]));
    client.wait_until_done().await.unwrap();
}

/// Returns the pool of each accepted message, in the order of the message IDs.
fn pools_by_message(provider: &Provider) -> Vec<String> {
    let mut accepted = provider.activity_snapshot().accepted;
    accepted.sort_by_key(|one| one.message_id());
    let names = accepted.iter().map(|one| &one.ehlo_name);
    names.map(|name| name.replace(".pool.test", "")).collect()
}

async fn wait_for_output(cluster: &Cluster, args: &[&str], words: &str) {
    poll_until_ok(async || {
        let output = cluster.run_cli(args).await.unwrap();
        let found = String::from_utf8_lossy(&output.stdout).contains(words);
        found.then_some(()).ok_or_else(|| describe_output(&output))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn up_sends_each_class_and_tenant_from_its_own_pool() {
    let internet = FakeInternet::start(vec![ProviderScript::new("big")]).unwrap();
    let pools = [
        pool_yaml("main", ""),
        pool_yaml("bulk", "serves: {classes: [bulk]}"),
        pool_yaml("bank", "serves: {tenants: [bank]}"),
    ];
    let relay = SingleProcessRelay::start(&internet, &pools.concat());
    for (n, sender) in (0..).zip([SHOP_SENDER, NEWS_SENDER, BANK_SENDER]) {
        submit(&[relay.edge], sender, 2 * n..2 * n + 2).await;
    }
    wait_for_deliveries(&internet.providers[0], 6).await;
    assert_eq!(
        pools_by_message(&internet.providers[0]),
        ["main", "main", "bulk", "bulk", "bank", "bank"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn mail_waits_for_its_pool_and_queue_nodes_report_listings() {
    let internet = FakeInternet::start(vec![ProviderScript::new("big")]).unwrap();
    let big = &internet.providers[0];
    let lists = FakeNameServer::start(|query, _| {
        let mut listed = ["2.0.0.127.bl.test", "7.2.0.192.bl.test"].into_iter();
        match listed.find(|name| query == format!("{name} A")) {
            Some(name) => fake_dns::records(&[&format!("{name} A 127.0.0.2")]),
            None => fake_dns::records(&[]),
        }
    })
    .await;
    let checks = format!(
        "dns: {{resolvers: ['{}']}}\n  blockListChecks: {{addresses: [192.0.2.7], \
         addressLists: [{{zone: bl.test}}], domainLists: [{{zone: gone.test}}]}}",
        lists.address
    );
    let resources = |main: &str| {
        let bulk = pool_yaml("bulk", "serves: {classes: [bulk]}");
        [checks.clone(), pool_yaml("main", main), bulk].concat()
    };
    let mut spec = ClusterSpec::with_default_nodes(&[]);
    (spec.queues, spec.edges, spec.deliveries) = (1, 1, 2);
    let port = internet.smtp_port.to_string();
    for (node, pool) in [("delivery-1", "main"), ("delivery-2", "bulk")] {
        spec = spec.with_node_args(node, &["--smtp-port", &port, "--delivery-pool", pool]);
    }
    let mut cluster = Cluster::new_unstarted(spec).unwrap();
    let main = "serves: {tenants: [shop], classes: [default]}";
    relay::write_resources(&cluster.resources_dir(), &resources(main));
    for node in cluster.node_names_with_prefix("delivery-") {
        let resolver = internet.resolver.to_string();
        let set = cluster.set_node_argument(&node, "--resolver", &resolver);
        set.unwrap();
    }
    let first = ["queue-1", "edge-1", "delivery-1"].map(String::from);
    cluster.start_nodes(&first).await.unwrap();

    submit(&cluster.edges, NEWS_SENDER, 0..1).await;
    submit(&cluster.edges, BANK_SENDER, 1..2).await;
    submit(&cluster.edges, SHOP_SENDER, 2..3).await;
    wait_for_deliveries(big, 1).await;
    let unserved = "no DeliveryPool serves class default of tenant bank";
    wait_for_output(&cluster, &["queue", "list"], unserved).await;
    let why = ["why", "a.big.test", "--class", "bulk"];
    wait_for_output(&cluster, &why, "node of DeliveryPool bulk is connected").await;

    // The pool without `serves` takes the unassigned mail. It does not take the mail of the pool
    // `bulk`, even though that pool has no running node.
    relay::write_resources(&cluster.resources_dir(), &resources(""));
    wait_for_deliveries(big, 2).await;
    cluster.start_nodes(&["delivery-2".into()]).await.unwrap();
    wait_for_deliveries(big, 3).await;
    assert_eq!(pools_by_message(big), ["bulk", "main", "main"]);

    // `why` shows a pool's smart host only for the mail that this pool sends.
    let field = resources("").replace(
        "egress: {hostname: bulk.pool.test}",
        "egress: {smartHost: {host: smart.bulk.test}}",
    );
    relay::write_resources(&cluster.resources_dir(), &field);
    wait_for_output(&cluster, &why, "smart.bulk.test").await;
    let why = ["why", "a.big.test", "--class", "default"];
    let output = describe_output(&cluster.run_cli(&why).await.unwrap());
    assert!(
        output.contains("(hosts: ") && !output.contains("smart.bulk.test"),
        "{output}"
    );

    poll_until_ok(async || {
        let metrics = cluster.scrape_metrics("queue-1").await.unwrap();
        let expected = [
            "postroad_block_listed{list=\"bl.test\",subject=\"192.0.2.7\"} 1",
            "postroad_block_list_unusable{list=\"bl.test\"} 0",
            "postroad_block_list_unusable{list=\"gone.test\"} 1",
        ];
        let missing = expected.iter().find(|line| !metrics.contains(*line));
        missing.map_or(Ok(()), |line| Err(format!("the metrics lack {line}")))
    })
    .await;
}
