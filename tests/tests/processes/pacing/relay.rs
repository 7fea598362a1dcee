//! Starts the relay for the rate-limit tests, as a cluster or as `postroad up`, and builds the mail
//! that is sent through it.

use std::path::Path;

use harness::child::Process;
use harness::mailbox::{FakeInternet, ProviderScript};
use harness::process::{Cluster, ClusterSpec, MailWorkload};
use harness::program::program;
use harness::relay::Relay;

/// A sender of the tenant `shop`, class `default`.
pub const SHOP_SENDER: &str = "orders@shop.test";
/// A sender of the tenant `shop`, class `bulk`.
pub const NEWS_SENDER: &str = "news@news.test";
/// A sender of the tenant `bank`, class `default`.
pub const BANK_SENDER: &str = "alerts@bank.test";

/// Returns the YAML for an entry of `spec.pacing.providers` that applies `limits` to the hosts of
/// [`ProviderScript::new`].
pub fn provider_limits_yaml(name: &str, limits: &str) -> String {
    let suffix = ProviderScript::mx_host_suffix(name);
    format!("{{name: {name}, mx: [{suffix}], limits: {{{limits}}}}}")
}

/// Returns the YAML for the RelayCluster's `spec.pacing` field, with these provider entries.
pub fn pacing_field_yaml(providers: &[String]) -> String {
    format!("pacing: {{providers: [{}]}}", providers.join(", "))
}

/// Writes the three sender domains, and a RelayCluster with the optional extra `field`.
pub fn write_resources(dir: &Path, field: &str) {
    let mut all = format!(
        "\
apiVersion: postroad.dev/v1alpha1
kind: RelayCluster
metadata: {{name: relay}}
spec:
  access: {{allowedNamespaces: {{from: All}}, domainOwnership: Trust, networks: [127.0.0.0/8]}}
  {field}
---
apiVersion: postroad.dev/v1alpha1
kind: EdgePool
metadata: {{name: edge}}
spec: {{limits: {{connectionsPerSource: 1000}}}}
"
    );
    for (name, tenant, class) in [
        ("shop", "shop", "default"),
        ("news", "shop", "bulk"),
        ("bank", "bank", "default"),
    ] {
        all += &format!(
            "---\napiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: {name}, namespace: {tenant}}}\n\
             spec: {{domain: {name}.test, outbound: {{networks: [127.0.0.0/8], class: {class}, dkim: {{mode: 'Off'}}}}}}\n"
        );
    }
    std::fs::write(dir.join("all.yaml"), all).unwrap();
}

/// Returns a load of bodyless messages with these IDs, sent round-robin to `domains`.
pub fn mail_load(sender: &str, ids: std::ops::Range<u64>, domains: &[&str]) -> MailWorkload {
    MailWorkload {
        first_id: ids.start,
        sender: sender.to_owned(),
        size_range: (0, 0),
        ..MailWorkload::new(ids.end - ids.start, domains)
    }
}

/// Starts queue nodes, one edge, and delivery nodes that use only the name server of `internet`.
pub async fn start_cluster(
    queues: u32,
    deliveries: u32,
    internet: &FakeInternet,
    field: &str,
) -> Cluster {
    let mut spec = ClusterSpec {
        queues,
        edges: 1,
        deliveries,
        ..ClusterSpec::with_default_nodes(&[])
    };
    let port = internet.smtp_port.to_string();
    for number in 1..=deliveries {
        spec = spec.with_node_args(&format!("delivery-{number}"), &["--smtp-port", &port]);
    }
    let mut cluster = Cluster::new_unstarted(spec).unwrap();
    write_resources(&cluster.resources_dir(), field);
    let resolver = internet.resolver.to_string();
    for name in cluster.node_names_with_prefix("delivery-") {
        cluster
            .set_node_argument(&name, "--resolver", &resolver)
            .unwrap();
    }
    start_all_nodes(&mut cluster).await;
    cluster
}

/// Starts every node, and waits until each is ready.
pub async fn start_all_nodes(cluster: &mut Cluster) {
    let names = cluster.node_names_with_prefix("");
    cluster.start_nodes(&names).await.unwrap();
}

/// A running `postroad up`.
pub struct SingleProcessRelay {
    // Declared before the directory, so that the process stops before it is deleted.
    pub process: Process,
    pub edge: u16,
    _relay: Relay,
}

impl SingleProcessRelay {
    /// Starts a relay that uses only the name server of `internet`.
    pub fn start(internet: &FakeInternet, field: &str) -> SingleProcessRelay {
        SingleProcessRelay::start_with_files(internet, field, &[])
    }

    /// Like `start`, with these further paths and contents in the configuration directory.
    pub fn start_with_files(
        internet: &FakeInternet,
        field: &str,
        more: &[(&str, &str)],
    ) -> SingleProcessRelay {
        let relay = Relay::new(program().unwrap(), &internet.resolver.to_string()).unwrap();
        write_resources(&relay.resource_dir(), field);
        for (path, content) in more {
            relay.write_file(path, content).unwrap();
        }
        let port = internet.smtp_port.to_string();
        let flags = ["--smtp-port", &port, "--hostname", "relay.test"];
        SingleProcessRelay {
            process: relay.start(&flags).unwrap(),
            edge: relay.smtp_address().port(),
            _relay: relay,
        }
    }
}
