//! A cluster with a next hop and the manual's example webhook.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use harness::process::{Cluster, ClusterSpec, FakeNextHop, LoadGenerator, MailWorkload};
use harness::wait::{eventually, hang_timeout};
use serde_json::Value;

/// The programs with which the manual creates the webhook's secret.
pub const SETUP_PROGRAMS: [&str; 2] = ["bash", "openssl"];
pub const RECIPIENT_DOMAIN: &str = "hooks.test";

pub fn read_webhooks_doc() -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/guides/webhooks.md"))
        .unwrap()
}

/// Returns the first `language` code block in a section of `docs/guides/webhooks.md`.
pub fn webhooks_doc_code_block(section: &str, language: &str) -> String {
    let page = read_webhooks_doc();
    let (_, rest) = page.split_once(&format!("\n## {section}\n")).unwrap();
    let (_, rest) = rest.split_once(&format!("```{language}\n")).unwrap();
    rest.split_once("```").unwrap().0.to_owned()
}

pub struct WebhookTestRelay {
    pub cluster: Cluster,
    pub next_hop: FakeNextHop,
}

impl WebhookTestRelay {
    /// Starts the cluster and creates the webhook's secret, but no EventSink yet.
    pub async fn start(queues: u32, deliveries: u32, shards: u32) -> WebhookTestRelay {
        let next_hop = FakeNextHop::start().await.unwrap();
        let spec = ClusterSpec {
            queues,
            deliveries,
            shards,
            edges: 1,
            ..ClusterSpec::with_default_nodes(&[(RECIPIENT_DOMAIN, next_hop.port)])
        };
        let cluster = Cluster::start(spec).await.unwrap();
        let made = Command::new("bash")
            .arg("-ec")
            .arg(webhooks_doc_code_block("Add a webhook", "sh"))
            .current_dir(cluster.resources_dir())
            .status();
        assert!(made.unwrap().success());
        WebhookTestRelay { cluster, next_hop }
    }

    pub fn secret_file_path(&self, file: &str) -> PathBuf {
        self.cluster
            .resources_dir()
            .join("secrets/orders-hook")
            .join(file)
    }

    /// Atomically replaces a resource file.
    pub fn write_resource_file(&self, file: &str, text: &str) {
        let staged = self.cluster.resources_dir().with_file_name("staged");
        fs::write(&staged, text).unwrap();
        fs::rename(staged, self.cluster.resources_dir().join(file)).unwrap();
    }

    pub fn allow_webhooks_to_loopback(&self) {
        let all = fs::read_to_string(self.cluster.resources_dir().join("all.yaml")).unwrap();
        self.write_resource_file(
            "all.yaml",
            &all.replace(
                "{retry:",
                "{access: {sinkNetworks: [127.0.0.1/32], allowedNamespaces: {from: All}, domainOwnership: Trust}, retry:",
            ),
        );
    }

    /// Creates the EventSink `orders` with an extra spec line, and waits until it is listed.
    pub async fn declare_webhook(&self, url: &str, line: &str) {
        let sink =
            webhooks_doc_code_block("Add a webhook", "yaml").replace("https://shop.example", url);
        assert!(sink.contains(url));
        self.write_resource_file("sink.yaml", &format!("{sink}  {line}\n"));
        eventually("the sink", async || self.webhook_status().await.is_object()).await;
    }

    /// Runs a command line; returns its output, or its error text if it fails.
    pub async fn run_cli(&self, line: &str) -> Result<String, String> {
        let args: Vec<&str> = line.split(' ').skip(1).collect();
        let output = self.cluster.run_cli(&args).await.unwrap();
        if output.status.success() {
            Ok(String::from_utf8(output.stdout).unwrap())
        } else {
            Err(String::from_utf8(output.stderr).unwrap())
        }
    }

    /// Returns the first webhook's entry in `postroad webhook list`, or JSON null if there is none or
    /// the command fails.
    pub async fn webhook_status(&self) -> Value {
        let listed = self.run_cli("postroad webhook list -o json").await;
        listed.map_or(Value::Null, |text| {
            serde_json::from_str::<Value>(&text).unwrap()[0].clone()
        })
    }

    /// Sends further messages, and waits until the next hop has them. Message N goes to `rN@`.
    pub async fn send_and_await_delivery(&self, count: u64) {
        let (began, first) = (
            Instant::now(),
            self.next_hop.distinct_message_count() as u64,
        );
        let load = MailWorkload {
            first_id: first,
            connections: 32,
            ..MailWorkload::new(count, &[RECIPIENT_DOMAIN])
        };
        LoadGenerator::start(&self.cluster.edges, load)
            .wait_until_done()
            .await
            .unwrap();
        while (self.next_hop.distinct_message_count() as u64) < first + count {
            assert!(
                began.elapsed() < hang_timeout(),
                "the mail was not delivered"
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }
}
