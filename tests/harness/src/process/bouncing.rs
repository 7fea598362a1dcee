//! A cluster that holds a sender domain after too many bounces, and whose next hop knows nobody.

use anyhow::Result;
use test_support::smtp_server::{ServerAction, SmtpServer, reply_with};

use super::{Cluster, ClusterSpec, LoadGenerator, MailWorkload};

/// The sender domain of all mail.
pub const SENDER_DOMAIN: &str = "origin.test";
/// Number of bounces at which the domain is held.
pub const MIN_RECIPIENTS: u64 = 20;

/// Starts the cluster with `queues` queue nodes, one edge and one delivery node.
pub async fn start_cluster(queues: u32) -> Result<Cluster> {
    let next_hop = SmtpServer::builder().script(|step| match step.name {
        "RCPT" => reply_with("550 5.1.1 no such user"),
        _ => ServerAction::Normal,
    });
    let port = next_hop.start().detach();
    let mut spec = ClusterSpec::with_default_nodes(&[]);
    (spec.queues, spec.edges, spec.deliveries, spec.shards) = (queues, 1, 1, 2);
    let mut cluster = Cluster::new_unstarted(spec)?;
    let resource = |kind: &str, spec: String| {
        let head = "---\napiVersion: postroad.dev/v1alpha1";
        format!("{head}\nkind: {kind}\nmetadata: {{name: chaos}}\nspec: {{{spec}}}\n")
    };
    let outbound = "{networks: [127.0.0.0/8], dkim: {mode: Off}}";
    // The node cannot bind to the first address, so sending also raises the alert about that.
    let sources = "[{address: 192.0.2.1}, {address: 127.0.0.1}]";
    let resources = [
        resource(
            "RelayCluster",
            format!("reputation: {{minRecipients: {MIN_RECIPIENTS}, holdDomains: true}}"),
        ),
        resource(
            "RelayDomain",
            format!("domain: {SENDER_DOMAIN}, outbound: {outbound}"),
        ),
        resource(
            "DeliveryPool",
            format!("egress: {{smartHost: {{host: 127.0.0.1, port: {port}}}, sources: {sources}}}"),
        ),
    ];
    std::fs::write(cluster.resources_dir().join("all.yaml"), resources.concat())?;
    let names = cluster.node_names_with_prefix("");
    cluster.start_nodes(&names).await?;
    Ok(cluster)
}

/// Sends `count` messages, each to another recipient, numbered from `first_id`.
pub async fn send(cluster: &Cluster, first_id: u64, count: u64) -> Result<()> {
    let load = MailWorkload {
        first_id,
        connections: 2,
        sender: format!("sender@{SENDER_DOMAIN}"),
        ..MailWorkload::new(count, &["nobody.test"])
    };
    let mut sending = LoadGenerator::start(&cluster.edges, load);
    sending.wait_until_done().await
}
