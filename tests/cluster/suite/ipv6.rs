//! Mail over IPv6, in dual-stack and IPv6-only clusters.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, ensure};
use harness::kubernetes::{HOST, HOST_V6};

use crate::machines::Machines;
use crate::relay::{MAIL_NAMESPACE, OPERATOR_NAMESPACE, Relay, SERVICE_PORT, SHORT_TIMEOUT};
use crate::smtp;
use crate::traffic::Traffic;

/// Longest allowed gap between 250 replies: one or two leader elections.
const MAX_ACCEPT_GAP: Duration = Duration::from_secs(20);

fn parse_addresses(words: &str) -> Result<Vec<IpAddr>> {
    let parsed = words.split_whitespace().map(str::parse::<IpAddr>);
    Ok(parsed.collect::<Result<_, _>>()?)
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn dual_stack_pods_accept_and_deliver_over_both_families() {
    crate::with_diagnostics(MAIL_NAMESPACE, |cluster| {
        let relay = Relay::ready(cluster)?;
        let service =
            parse_addresses(&relay.field("service/postroad-edge", "{.spec.clusterIPs[*]}")?)?;
        ensure!(
            matches!(service[..], [IpAddr::V4(_), IpAddr::V6(_)]),
            "the edges' Service has {service:?}"
        );
        for (name, address, next_hop) in [
            ("four-to-six", service[0], HOST_V6),
            ("six-to-four", service[1], HOST),
        ] {
            let edge = SocketAddr::new(address, SERVICE_PORT);
            relay.until(&format!("{edge} greets"), SHORT_TIMEOUT, || {
                smtp::Session::open(edge)
            })?;
            Traffic::start_with_addresses(&relay, name, edge, next_hop)?
                .stop_and_verify(MAX_ACCEPT_GAP)?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs a new cluster of tests/cluster/up --ipv6-only"]
fn ipv6_only_pods_on_two_machines_accept_and_deliver() {
    crate::with_diagnostics(MAIL_NAMESPACE, |cluster| {
        let api = parse_addresses(&cluster.field(
            "default",
            "service/kubernetes",
            "{.spec.clusterIP}",
        )?)?;
        ensure!(
            matches!(api[..], [IpAddr::V6(_)]),
            "this cluster has IPv4; run: tests/cluster/run ipv6_only"
        );
        let machines = Machines::add(1);
        let relay = Relay::ready(cluster)?;
        for namespace in [OPERATOR_NAMESPACE, MAIL_NAMESPACE] {
            let found = parse_addresses(&cluster.field(
                namespace,
                "pods",
                "{.items[*].status.podIPs[*].ip}",
            )?)?;
            ensure!(
                !found.is_empty() && found.iter().all(IpAddr::is_ipv6),
                "pods of {namespace} have {found:?}"
            );
        }
        let mut used = BTreeSet::new();
        for pod in relay.pods("queuepool")? {
            used.insert(relay.field(&format!("pod/{pod}"), "{.spec.nodeName}")?);
        }
        ensure!(
            used == BTreeSet::from_iter(machines.names()),
            "the queue runs only on {used:?}"
        );

        let traffic = Traffic::start_with_addresses(&relay, "six", relay.edge_address()?, HOST_V6)?;
        relay.wait("relaydomain/six", "condition=Programmed", SHORT_TIMEOUT)?;
        traffic.wait_for_acks(100)?;
        // Removing the extra node drains it, so its pods get new addresses. Their peers must find
        // those through AAAA records.
        drop(machines);
        relay.wait_until_ready()?;
        traffic.stop_and_verify(MAX_ACCEPT_GAP)
    });
}
