//! Mail over IPv6, in dual-stack and IPv6-only clusters.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Result, ensure};
use harness::kubernetes::{TEST_HOST_IP, TEST_HOST_IPV6};
use harness::wait::hang_timeout;

use crate::machines::ExtraKubernetesNodes;
use crate::relay::{EDGE_SERVICE_PORT, MAIL_NAMESPACE, OPERATOR_NAMESPACE, Relay};
use crate::smtp;
use crate::traffic::BackgroundMailTraffic;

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
        let relay = Relay::install_or_reset(cluster)?;
        let service = parse_addresses(
            &relay.get_jsonpath("service/postroad-edge", "{.spec.clusterIPs[*]}")?,
        )?;
        ensure!(
            matches!(service[..], [IpAddr::V4(_), IpAddr::V6(_)]),
            "the edges' Service has {service:?}"
        );
        for (name, address, next_hop) in [
            ("four-to-six", service[0], TEST_HOST_IPV6),
            ("six-to-four", service[1], TEST_HOST_IP),
        ] {
            let edge = SocketAddr::new(address, EDGE_SERVICE_PORT);
            relay.poll_until_ok(&format!("{edge} greets"), hang_timeout(), || {
                smtp::open(edge)
            })?;
            BackgroundMailTraffic::start_with_addresses(&relay, name, edge, next_hop)?
                .stop_and_verify(MAX_ACCEPT_GAP)?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs a new cluster of tests/cluster/up --ipv6-only"]
fn ipv6_only_pods_on_two_machines_accept_and_deliver() {
    crate::with_diagnostics(MAIL_NAMESPACE, |cluster| {
        let api = parse_addresses(&cluster.get_jsonpath(
            "default",
            "service/kubernetes",
            "{.spec.clusterIP}",
        )?)?;
        ensure!(
            matches!(api[..], [IpAddr::V6(_)]),
            "this cluster has IPv4; run: tests/cluster/run ipv6_only"
        );
        let machines = ExtraKubernetesNodes::start_nodes(1);
        let relay = Relay::install_or_reset(cluster)?;
        for namespace in [OPERATOR_NAMESPACE, MAIL_NAMESPACE] {
            let found = parse_addresses(&cluster.get_jsonpath(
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
        for pod in relay.pod_names("queuepool")? {
            used.insert(relay.get_jsonpath(&format!("pod/{pod}"), "{.spec.nodeName}")?);
        }
        ensure!(
            used == BTreeSet::from_iter(machines.all_node_names()),
            "the queue runs only on {used:?}"
        );

        let traffic = BackgroundMailTraffic::start_with_addresses(
            &relay,
            "six",
            relay.edge_address()?,
            TEST_HOST_IPV6,
        )?;
        relay.kubectl_wait("relaydomain/six", "condition=Programmed", hang_timeout())?;
        traffic.wait_for_acks(100)?;
        // Removing the extra node drains it, so its pods get new addresses. Their peers must find
        // those through AAAA records.
        drop(machines);
        relay.wait_until_ready()?;
        traffic.stop_and_verify(MAX_ACCEPT_GAP)
    });
}
