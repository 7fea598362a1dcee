//! Tests source addresses: their limits and pauses in a cluster, and what receivers in another
//! network namespace see, directly and through real gateways.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::time::{Duration, Instant};

use harness::child::{Process, run};
use harness::mailbox::{FakeInternet, Provider, ProviderResponse, ProviderScript, SmtpSessionStep};
use harness::needs::has_programs;
use harness::netns::NetworkNamespace;
use harness::process::{Cluster, LoadGenerator};
use harness::program::program;
use harness::wait::{check_time_limit, poll_until_ok};

use super::relay::{
    self, NEWS_SENDER, SHOP_SENDER, SingleProcessRelay, mail_load, pacing_field_yaml,
    provider_limits_yaml,
};
use super::{accepted_message_ids, wait_for_deliveries};
use crate::config::describe_output;

const GUIDE: &str = include_str!("../../../../docs/guides/source-addresses.md");
/// Shorter than the connect timeout and the first retry delay, either of which a delayed message
/// would wait for.
const UNDELAYED_TIME_LIMIT: Duration = Duration::from_secs(25);

fn pool_yaml(name: &str, sources: &str, field: &str) -> String {
    format!(
        "\n---\napiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {{name: {name}}}\n\
         spec:\n  egress: {{sources: [{sources}]}}\n  {field}"
    )
}

/// Submits messages and returns the queue ID of the first.
async fn submit(edges: &[u16], sender: &str, ids: Range<u64>, domain: &str) -> String {
    let mut client = LoadGenerator::start(edges, mail_load(sender, ids, &[domain]));
    client.wait_until_done().await.unwrap();
    let mut attempts = client.attempt_log.attempts().into_values().flatten();
    attempts.find_map(|attempt| attempt.queued_as).unwrap()
}

/// Returns each `ADDRESS EHLO-NAME` from which the provider got one of these messages.
fn senders_of(provider: &Provider, ids: Range<u64>) -> Vec<String> {
    let mut accepted = provider.activity_snapshot().accepted;
    accepted.retain(|one| ids.contains(&one.message_id().unwrap()));
    let all = accepted
        .iter()
        .map(|one| format!("{} {}", one.client, one.ehlo_name));
    Vec::from_iter(BTreeSet::from_iter(all))
}

/// Runs a command until its output contains `words`.
async fn wait_for_output(cluster: &Cluster, command: &str, words: &str) {
    let args = Vec::from_iter(command.split(' '));
    poll_until_ok(async || {
        let output = cluster.run_cli(&args).await.unwrap();
        let text = describe_output(&output);
        let is_found = output.status.success() && text.contains(words);
        is_found.then_some(()).ok_or(format!("{command}: {text}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_and_pauses_apply_to_each_address() {
    let internet = FakeInternet::start(["big", "slow"].map(ProviderScript::new).into()).unwrap();
    let (big, slow) = (&internet.providers[0], &internet.providers[1]);
    let (one, two) = ("127.0.0.81 one.test", "127.0.0.82 two.test");
    let sources =
        "{address: 127.0.0.81, hostname: one.test}, {address: 127.0.0.82, hostname: two.test}";
    let limit = pacing_field_yaml(&[provider_limits_yaml("slow", "messagesPerHour: 1")]);
    let cluster =
        relay::start_cluster(1, 1, &internet, &(limit + &pool_yaml("out", sources, ""))).await;

    wait_for_output(&cluster, "pause --source 127.0.0.99", "stops no mail").await;
    wait_for_output(&cluster, "pause --source 127.0.0.81", "is paused").await;
    let paused = "(one.test), 0 connection(s): mail from the address 127.0.0.81 is paused";
    wait_for_output(&cluster, "why big.test", paused).await;
    wait_for_output(
        &cluster,
        "why big.test",
        "(two.test), 0 connection(s): can send",
    )
    .await;
    let id = submit(&cluster.edges, SHOP_SENDER, 0..10, "big.test").await;
    wait_for_deliveries(big, 10).await;
    assert_eq!(senders_of(big, 0..10), [two]);
    wait_for_output(&cluster, &format!("trace {id}"), " 127.0.0.82 ").await;

    wait_for_output(&cluster, "pause big.test --source 127.0.0.82", "is paused").await;
    wait_for_output(&cluster, "why big.test", "address 127.0.0.82 is paused").await;
    submit(&cluster.edges, SHOP_SENDER, 10..15, "big.test").await;
    wait_for_output(
        &cluster,
        "queue list -o json",
        "no source address can send now",
    )
    .await;
    assert_eq!(big.accepted_message_count(), 10);
    wait_for_output(&cluster, "resume --source 127.0.0.81", "removed the pause").await;
    wait_for_deliveries(big, 15).await;
    assert_eq!(senders_of(big, 10..15), [one]);

    submit(&cluster.edges, SHOP_SENDER, 20..26, "slow.test").await;
    wait_for_deliveries(slow, 2).await;
    wait_for_output(&cluster, "why slow.test", "Waiting: 4 message(s)").await;
    assert_eq!(senders_of(slow, 20..26), [one, two]);
}

#[tokio::test(flavor = "multi_thread")]
async fn resume_ends_the_pause_that_a_provider_requested_for_one_address() {
    let mut script = ProviderScript::new("big");
    let mut is_first = true;
    script.behaviour = Box::new(move |step, _| {
        if step == SmtpSessionStep::Message && std::mem::take(&mut is_first) {
            ProviderResponse::Refuse("451 4.7.0 come back tomorrow")
        } else {
            ProviderResponse::Take
        }
    });
    let internet = FakeInternet::start(vec![script]).unwrap();
    let rule = "pacing: {replies: [{name: own, text: [tomorrow], action: PauseProvider}]}";
    // The node cannot bind to the second address.
    let pool = pool_yaml("out", "{address: 127.0.0.81}, {address: 192.0.2.1}", "");
    let cluster = relay::start_cluster(1, 1, &internet, &format!("{rule}{pool}")).await;
    submit(&cluster.edges, SHOP_SENDER, 0..1, "big.test").await;
    wait_for_output(&cluster, "why big.test", "asked this relay to pause").await;
    poll_until_ok(async || {
        let metrics = cluster.scrape_metrics("delivery-1").await.unwrap();
        let expected = [
            "postroad_source_address_down{source=\"127.0.0.81\"} 0",
            "postroad_source_address_down{source=\"192.0.2.1\"} 1",
        ];
        let missing = expected.iter().find(|line| !metrics.contains(*line));
        missing.map_or(Ok(()), |line| Err(format!("the metrics lack {line}")))
    })
    .await;
    for unrelated in ["--source 192.0.2.1", "gmail --source 127.0.0.81"] {
        wait_for_output(&cluster, &format!("resume {unrelated}"), "nothing changed").await;
    }
    wait_for_output(&cluster, "resume --source 127.0.0.81", "removed the pause").await;
    submit(&cluster.edges, SHOP_SENDER, 1..2, "big.test").await;
    let big = &internet.providers[0];
    poll_until_ok(async || match big.accepted_message_count() {
        0 => Err("the address is still paused".to_owned()),
        _ => Ok(()),
    })
    .await;
}

fn run_in(namespace: &NetworkNamespace, script: &str) {
    run(namespace.command("sh").args(["-ec", script])).unwrap();
}

/// Three network namespaces, each with a link to the other two and no route to anywhere else.
struct Hosts {
    relay: NetworkNamespace,
    gateway: NetworkNamespace,
    receiver: NetworkNamespace,
}

impl Hosts {
    fn new() -> Hosts {
        let [relay, gateway, receiver] = [(); 3].map(|()| NetworkNamespace::new().unwrap());
        relay.connect(&gateway, "private").unwrap();
        relay.connect(&receiver, "direct").unwrap();
        gateway.connect(&receiver, "public").unwrap();
        run_in(
            &relay,
            "ip address add 10.9.0.2/24 dev private
             for host in 10 11 12; do ip address add 192.0.2.$host/24 dev direct; done
             ip route add 198.18.0.0/16 dev direct",
        );
        run_in(
            &gateway,
            "ip address add 10.9.0.1/24 dev private
             for host in 9 10 11 12; do ip address add 203.0.113.$host/24 dev public; done
             ip route add 198.18.0.0/16 dev public",
        );
        run_in(
            &receiver,
            "for host in 1 2; do ip address add 198.18.0.$host/32 dev lo; done
             ip route add 192.0.2.0/24 dev direct
             ip route add 203.0.113.0/24 dev public",
        );
        Hosts {
            relay,
            gateway,
            receiver,
        }
    }
}

async fn send_each_class_from_its_addresses(hosts: &Hosts) {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("haproxy.cfg");
    let block = GUIDE.split("```haproxy\n").nth(1).unwrap();
    fs::write(&config, block.split("```").next().unwrap()).unwrap();
    let mut haproxy = hosts.gateway.command("/usr/sbin/haproxy");
    let haproxy = haproxy.args(["-db", "-n", "100", "-f"]).arg(&config);
    let _haproxy = Process::start("haproxy", haproxy).unwrap();
    let mut socks = hosts.gateway.command("microsocks");
    let socks = socks.args("-i 10.9.0.1 -p 1080 -b 203.0.113.10 -u relay -P secret".split(' '));
    let _socks = Process::start("microsocks", socks).unwrap();

    let scripts = vec![ProviderScript::new("far")];
    let internet = FakeInternet::start_in_namespace(&hosts.receiver, scripts).unwrap();
    let far = &internet.providers[0];
    let socks = "{protocol: SOCKS5, host: 10.9.0.1, port: 1080, secretName: gateway}";
    let proxy = "{protocol: PROXY, host: 10.9.0.1, port: 2525}";
    let direct =
        "{address: 192.0.2.11, hostname: out1.test}, {address: 192.0.2.12, hostname: out2.test}";
    let by_socks = format!("{{address: 203.0.113.10, hostname: out3.test, gateway: {socks}}}");
    let by_proxy = format!(
        "{{address: 203.0.113.11, hostname: out4.test, gateway: {proxy}}}, \
         {{address: 203.0.113.12, hostname: out5.test, gateway: {proxy}}}"
    );
    let resources = [
        pool_yaml("main", direct, ""),
        pool_yaml("bulk", &by_socks, "serves: {classes: [bulk]}"),
        pool_yaml("alerts", &by_proxy, "serves: {classes: [alerts]}"),
        "\n---\napiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {name: alerts}\n\
         spec: {domain: alerts.test, outbound: {networks: [127.0.0.0/8], class: alerts, \
         dkim: {mode: 'Off'}}}"
            .to_owned(),
    ];
    let login = [
        ("secrets/gateway/username", "relay"),
        ("secrets/gateway/password", "secret"),
    ];
    let relay = SingleProcessRelay::start_with_files(&internet, &resources.concat(), &login);
    let senders = [SHOP_SENDER, NEWS_SENDER, "on-call@alerts.test"];
    for (n, sender) in (0..).zip(senders) {
        submit(&[relay.edge], sender, 30 * n..30 * n + 30, "far.test").await;
    }
    wait_for_deliveries(far, 90).await;
    assert_eq!(
        senders_of(far, 0..30),
        ["192.0.2.11 out1.test", "192.0.2.12 out2.test"]
    );
    assert_eq!(senders_of(far, 30..60), ["203.0.113.10 out3.test"]);
    assert_eq!(
        senders_of(far, 60..90),
        ["203.0.113.11 out4.test", "203.0.113.12 out5.test"]
    );

    // Wait for all connections to close before blocking traffic. An open connection would hang in a
    // transaction until the reply timeout.
    poll_until_ok(async || match far.with_activity(|it| it.open) {
        0 => Ok(()),
        open => Err(format!("{open} connections are open")),
    })
    .await;
    run_in(
        &hosts.receiver,
        "nft add table ip block
         nft add chain ip block input '{ type filter hook input priority 0; }'
         nft add rule ip block input ip saddr '{ 192.0.2.11, 203.0.113.11 }' drop",
    );
    for (n, sender) in (3..).zip(senders) {
        submit(&[relay.edge], sender, 30 * n..30 * n + 30, "far.test").await;
    }
    let submitted = Instant::now();
    wait_for_deliveries(far, 180).await;
    check_time_limit(
        "avoiding blocked addresses",
        submitted.elapsed(),
        UNDELAYED_TIME_LIMIT,
    )
    .unwrap();
    assert_eq!(senders_of(far, 90..120), ["192.0.2.12 out2.test"]);
    assert_eq!(senders_of(far, 120..150), ["203.0.113.10 out3.test"]);
    assert_eq!(senders_of(far, 150..180), ["203.0.113.12 out5.test"]);
    assert_eq!(accepted_message_ids(far), Vec::from_iter(0..180));
}

#[test]
#[ignore = "needs root, haproxy and microsocks"]
fn receivers_see_each_class_from_its_own_addresses() {
    if !(NetworkNamespace::is_possible() && has_programs(&["haproxy", "microsocks", "nft"])) {
        return;
    }
    // Build before entering the namespace, because the build may need the network.
    program().unwrap();
    let hosts = Hosts::new();
    // Threads and processes inherit the namespace of the thread that starts them.
    let inside = || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(send_each_class_from_its_addresses(&hosts));
    };
    hosts.relay.run_inside(inside).unwrap();
}
