//! Upgrades a cluster of each earlier release node by node under load, rolls back while the storage
//! format is held, then completes the upgrade.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use harness::child::run;
use harness::process::api::{ApiConnection, ApiRequest};
use harness::process::cluster::ApiAccess;
use harness::process::{
    Cluster, ClusterSpec, FakeNextHop, LoadGenerator, MailWorkload, check_delivery,
    check_queued_once,
};
use harness::program::program;
use harness::wait::hang_timeout;

const RECIPIENT_DOMAINS: [&str; 3] = ["d0.test", "d1.test", "d2.test"];
/// Messages that each mix of versions must accept before the next node is replaced.
const MESSAGES_BETWEEN_STEPS: u64 = 100;
/// The first ID of the messages that are sent by HTTP. It lies above all that are sent by SMTP.
const FIRST_HTTP_ID: u64 = 1_000_000;

/// Returns RelayDomain manifests that put each test domain in its own tenant namespace and route it
/// to `port`.
fn tenant_domains_yaml(port: u16) -> String {
    let domain = |(n, domain)| {
        format!(
            "---\napiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: d, namespace: team-{n}}}\n\
             spec: {{domain: {domain}, inbound: {{targets: [{{host: 127.0.0.1, port: {port}}}]}}}}\n"
        )
    };
    RECIPIENT_DOMAINS.iter().enumerate().map(domain).collect()
}

/// Repeats a `run_cli` command until it succeeds and its output contains `words`.
async fn wait_for_output(cluster: &Cluster, command: &[&str], words: &str) -> Result<()> {
    let until = Instant::now() + hang_timeout();
    loop {
        let output = cluster.run_cli(command).await?;
        if output.status.success() && String::from_utf8_lossy(&output.stdout).contains(words) {
            return Ok(());
        }
        ensure!(
            Instant::now() < until,
            "{command:?} does not say {words:?}: {output:?}"
        );
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
}

async fn rolling_restart(
    cluster: &mut Cluster,
    client: &LoadGenerator,
    roles: [&str; 3],
    program: &Path,
) -> Result<()> {
    for name in roles
        .map(|role| cluster.node_names_with_prefix(role))
        .concat()
    {
        cluster.terminate(&name).await?;
        cluster.spawn_node_with_binary(&name, program)?;
        cluster.wait_until_ready(&name).await?;
        wait_for_output(cluster, &["status"], "").await?;
        client
            .wait_for_acks(client.attempt_log.acked_count() + MESSAGES_BETWEEN_STEPS)
            .await?;
        cluster.check_all_running()?;
    }
    Ok(())
}

async fn apply_resources(cluster: &Cluster) -> Result<()> {
    let files = cluster.resources_dir();
    wait_for_output(cluster, &["apply", "-f", &files.to_string_lossy()], "").await
}

/// Checks that an idempotency key is refused, with advice, while the old format cannot store it.
async fn check_idempotency_key_is_refused(api: &ApiAccess) -> Result<()> {
    let request = ApiRequest::json(ApiAccess::SENDER, "r@d0.test", FIRST_HTTP_ID, "Too early")
        .with_idempotency_key("too-early".to_owned());
    let mut connection = ApiConnection::open(api.edges[0], &api.key).await?;
    let answer = connection.send(request).await?;
    ensure!(
        answer
            .as_ref()
            .is_err_and(|text| text.starts_with("503") && text.contains("upgrade")),
        "{answer:?}"
    );
    Ok(())
}

/// Sends the same requests to each edge in turn.
async fn send_to_each_edge(api: &ApiAccess) -> Result<Vec<LoadGenerator>> {
    let load = MailWorkload {
        first_id: FIRST_HTTP_ID,
        api_key: Some(api.key.clone()),
        ..MailWorkload::new(MESSAGES_BETWEEN_STEPS, &RECIPIENT_DOMAINS)
    };
    let mut clients = Vec::new();
    for edge in &api.edges {
        let mut client = LoadGenerator::start_with_addresses(vec![*edge], load.clone());
        client.wait_until_done().await?;
        clients.push(client);
    }
    Ok(clients)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "builds the first release, which takes ten minutes once"]
async fn first_release_upgrades_and_rolls_back_under_load() {
    upgrade_and_roll_back_under_load("f4e3126", 3).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "builds the second release, which takes ten minutes once"]
async fn second_release_upgrades_and_rolls_back_under_load() {
    upgrade_and_roll_back_under_load("dca5622d", 5).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "builds the third release, which takes ten minutes once"]
async fn third_release_upgrades_and_rolls_back_under_load() {
    upgrade_and_roll_back_under_load("f4aed01e", 6).await;
}

/// `version` is the newest version of the state machine that the release of `commit` supports.
async fn upgrade_and_roll_back_under_load(commit: &str, version: u32) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("first-release");
    let old = PathBuf::from(run(Command::new(script).arg(commit)).unwrap().trim());
    let new = program().unwrap();
    let sink = FakeNextHop::start().await.unwrap();
    let spec = ClusterSpec {
        config_from_queue: true,
        ..ClusterSpec::with_default_nodes(&[])
    };
    let mut cluster = Cluster::new_unstarted(spec).unwrap();
    let edges = cluster.separate_edge_addresses().unwrap();
    std::fs::write(
        cluster.resources_dir().join("all.yaml"),
        tenant_domains_yaml(sink.port),
    )
    .unwrap();
    for name in cluster.node_names_with_prefix("") {
        cluster.spawn_node_with_binary(&name, &old).unwrap();
    }
    apply_resources(&cluster).await.unwrap();
    for name in cluster.node_names_with_prefix("") {
        cluster.wait_until_ready(&name).await.unwrap();
    }
    let begun = Instant::now();
    let load = MailWorkload {
        pause: Duration::from_millis(50),
        // The domain of the default sender gets an account later, and then needs a login.
        sender: "sender@elsewhere.test".to_owned(),
        ..MailWorkload::new(200_000, &RECIPIENT_DOMAINS)
    };
    let mut client = LoadGenerator::start_with_addresses(edges, load);
    client.wait_for_acks(1).await.unwrap();
    let mut attempts = client.attempt_log.attempts().into_values().flatten();
    let id = attempts.find_map(|attempt| attempt.queued_as).unwrap();
    // First-release nodes keep no event history, so check the delivery with `queue show`.
    wait_for_output(&cluster, &["queue", "show", &id], "finished: delivered")
        .await
        .unwrap();
    let (outwards, inwards) = (["queue", "delivery", "edge"], ["edge", "delivery", "queue"]);

    rolling_restart(&mut cluster, &client, outwards, new)
        .await
        .unwrap();
    wait_for_output(&cluster, &["upgrade", "hold"], "is on hold")
        .await
        .unwrap();
    rolling_restart(&mut cluster, &client, inwards, &old)
        .await
        .unwrap();
    rolling_restart(&mut cluster, &client, outwards, new)
        .await
        .unwrap();
    wait_for_output(&cluster, &["upgrade"], "is on hold")
        .await
        .unwrap();
    let api = cluster.declare_api(new).unwrap();
    apply_resources(&cluster).await.unwrap();
    api.wait_until_listening().await.unwrap();
    if version < proto::version::SEND_OPTIONS {
        check_idempotency_key_is_refused(&api).await.unwrap();
    }
    wait_for_output(&cluster, &["upgrade", "finish"], "latest")
        .await
        .unwrap();
    let http_clients = send_to_each_edge(&api).await.unwrap();
    client
        .wait_for_acks(client.attempt_log.acked_count() + 10 * MESSAGES_BETWEEN_STEPS)
        .await
        .unwrap();

    client.stop().await;
    let admin = cluster.admin_client().unwrap();
    cluster.wait_until_drained(&admin).await.unwrap();
    wait_for_output(&cluster, &["status"], "").await.unwrap();
    let tally = check_delivery(&client, &[&sink], &[]);
    let silence = client.attempt_log.longest_ack_gap(begun, Instant::now());
    println!("{tally}; longest time without a 250: {silence:.2?}");
    tally.assert_ok();
    let queued = check_queued_once(&Vec::from_iter(&http_clients), &sink).unwrap();
    assert_eq!(queued as u64, MESSAGES_BETWEEN_STEPS);
    assert_eq!(
        sink.messages_without_id(),
        Vec::<String>::new(),
        "no mail is returned"
    );
}
