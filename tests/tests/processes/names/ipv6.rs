//! A cluster whose nodes know each other by IPv6 only, on a host where `[::]` alone would exclude
//! IPv4.

use harness::needs::can_use;
use harness::process::{Cluster, ClusterSpec, FakeNextHop, LoadGenerator, MailWorkload};
use harness::wait::hang_timeout;
use hickory_resolver::proto::op::ResponseCode;
use tokio::net::TcpStream;
use tokio::time::{Duration, Instant, sleep};

use super::{INSIDE_ENV_VAR, rerun_in_namespaces};
use test_support::fake_dns::{FakeNameServer, code, records};

/// Peer addresses of the queue nodes: a literal, and a name that has only an AAAA record.
const PEER_ADDRESSES: [&str; 3] = ["[::1]:7101", "six.test:7201", "[::1]:7301"];

async fn start_ipv6_cluster(sink: &FakeNextHop) -> Cluster {
    let spec = ClusterSpec {
        edges: 1,
        deliveries: 1,
        ..ClusterSpec::with_default_nodes(&[("d0.test", sink.port)])
    };
    let mut cluster = Cluster::new_unstarted(spec).unwrap();
    let mut set =
        |node: &str, flag: &str, value: &str| cluster.set_node_argument(node, flag, value).unwrap();
    let initial = format!(
        "1={},2={},3={}",
        PEER_ADDRESSES[0], PEER_ADDRESSES[1], PEER_ADDRESSES[2]
    );
    for (id, peer) in (1..).zip(PEER_ADDRESSES) {
        let node = format!("queue-{id}");
        set(&node, "--initial-cluster", &initial);
        set(&node, "--advertise", peer);
        set(&node, "--listen-peer", &format!("[::]:7{id}01"));
        set(&node, "--listen", &format!(":7{id}00"));
    }
    set("edge-1", "--queue", "[::1]:7100");
    set("edge-1", "--listen", "[::]:2525,0.0.0.0:2587,[::]:2587");
    set("delivery-1", "--queue", "six.test:7200");
    set("delivery-1", "--admin-listen", "[::]:9090");
    for node in cluster.node_names_with_prefix("") {
        cluster.spawn_node(&node).unwrap();
    }
    for node in ["queue-1", "queue-2", "queue-3", "edge-1"] {
        cluster.wait_until_ready(node).await.unwrap();
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ipv6_cluster_relays_for_clients_of_both_families() {
    if std::env::var_os(INSIDE_ENV_VAR).is_none() {
        rerun_in_namespaces("names::ipv6::an_ipv6_cluster_relays_for_clients_of_both_families");
        return;
    }
    // Make `[::]` sockets IPv6-only by default. The setting affects only this test's network
    // namespace.
    let setting = std::fs::write("/proc/sys/net/ipv6/bindv6only", "1");
    if !can_use("IPv6", setting.map_err(Into::into)) {
        return;
    }
    let _names = FakeNameServer::start_on_port(53, |question, _| match question {
        "six.test AAAA" => records(&["six.test AAAA ::1"]),
        "six.test A" => records(&[]),
        _ => code(ResponseCode::NXDomain),
    })
    .await;
    let sink = FakeNextHop::start().await.unwrap();
    let mut cluster = start_ipv6_cluster(&sink).await;
    for (id, edge, literal) in [
        (0, "127.0.0.1:2525", "[127.0.0.1]"),
        (1, "[::1]:2525", "[IPv6:::1]"),
    ] {
        let load = MailWorkload {
            first_id: id,
            ..MailWorkload::new(1, &["d0.test"])
        };
        let _client = LoadGenerator::start_with_addresses(vec![edge.parse().unwrap()], load);
        let until = Instant::now() + hang_timeout();
        while sink.first_accepted_at(id).is_none() {
            cluster.check_all_running().unwrap();
            assert!(Instant::now() < until, "mail sent to {edge} did not arrive");
            sleep(Duration::from_millis(20)).await;
        }
        let copies = sink.received_by_message_id();
        let header = String::from_utf8_lossy(&copies[&id][0].prefix);
        assert!(header.contains(literal), "{header}");
    }
    for host in ["127.0.0.1", "::1"] {
        for port in [2587_u16, 7100, 7101, 9090] {
            let connected = TcpStream::connect((host, port)).await;
            assert!(connected.is_ok(), "{host}, port {port}: {connected:?}");
        }
    }
    for node in cluster.node_names_with_prefix("") {
        let log = cluster.full_log(&node).unwrap();
        assert!(!log.contains("::ffff:"), "{log}");
    }
}
