//! Name resolution as in a pod. The program runs in namespaces where the test controls the network,
//! `resolv.conf` and port 53.

mod ipv6;

use std::process::Command;
use std::time::{Duration, Instant};

use harness::child::{Process, run};
use harness::needs::can_use;
use harness::process::{FakeNextHop, LoadGenerator, MailWorkload};
use harness::program::program;
use harness::relay::Relay;
use harness::wait::hang_timeout;
use hickory_resolver::proto::op::ResponseCode;

use test_support::fake_dns::{FakeNameServer, code, records};

/// Environment variable set for the test process inside the namespaces.
const INSIDE_ENV_VAR: &str = "POSTROAD_TEST_INSIDE";
/// Script that brings up loopback, mounts `resolv.conf` and reruns the test.
const NAMESPACE_SETUP_SCRIPT: &str = r#"ip link set lo up && mount --bind "$1/resolv.conf" /etc/resolv.conf && exec "$2" --exact "$3" --nocapture"#;
/// The `resolv.conf` of a pod in the namespace `mail`.
const POD_RESOLV_CONF: &str = "search mail.svc.cluster.local svc.cluster.local cluster.local\nnameserver 127.0.0.1\noptions ndots:5\n";

/// Reruns `test` in new mount and network namespaces.
fn rerun_in_namespaces(test: &str) {
    let namespaces = |command: &mut Command| {
        if !rustix::process::geteuid().is_root() {
            command.args(["--user", "--map-root-user"]);
        }
        command.args(["--mount", "--net"]);
    };
    let mut possible = Command::new("unshare");
    namespaces(&mut possible);
    let probe = "ip link set lo up && mount --bind /etc/resolv.conf /etc/resolv.conf";
    if !can_use(
        "root or user namespaces",
        run(possible.args(["sh", "-c", probe])),
    ) {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("resolv.conf"), POD_RESOLV_CONF).unwrap();
    let mut again = Command::new("unshare");
    namespaces(&mut again);
    let status = again
        .args(["sh", "-c", NAMESPACE_SETUP_SCRIPT, "sh"])
        .arg(folder.path())
        .arg(std::env::current_exe().unwrap())
        .arg(test)
        .env(INSIDE_ENV_VAR, "1")
        .env("POSTROAD_BIN", program().unwrap())
        .status()
        .unwrap();
    assert!(status.success(), "{test} failed in its own world");
}

/// Starts `postroad up` with the system resolver and one domain per target host, all on `port`.
fn start_relay(hosts: &[&str], port: u16) -> (Relay, Process) {
    let mut relay = Relay::new(program().unwrap(), "").unwrap();
    relay.flags.remove("--resolver");
    let domain = |(number, host): (usize, &&str)| {
        format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: d{number}}}\n\
             spec: {{domain: d{number}.example, inbound: {{targets: [{{host: {host}, port: {port}}}]}}}}\n---\n"
        )
    };
    let text: String = hosts.iter().enumerate().map(domain).collect();
    relay.write_file("all.yaml", text).unwrap();
    let process = relay.start(&["--hostname", "relay.example"]).unwrap();
    (relay, process)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_gets_its_mail_by_every_name_that_a_pod_knows_it_by() {
    if std::env::var_os(INSIDE_ENV_VAR).is_none() {
        rerun_in_namespaces("names::a_service_gets_its_mail_by_every_name_that_a_pod_knows_it_by");
        return;
    }
    let names = FakeNameServer::start_on_port(53, |question, _| match question {
        "mx.mail.svc.cluster.local A" => records(&["mx.mail.svc.cluster.local A 127.0.0.1"]),
        "mx.mail.svc.cluster.local AAAA" => records(&[]),
        _ => code(ResponseCode::NXDomain),
    })
    .await;
    let sink = FakeNextHop::start().await.unwrap();
    // Every name by which a pod can reach the Service `mx`. A `serviceRef` expands to the second
    // one.
    let hosts = [
        "mx.mail.svc.cluster.local",
        "mx.mail.svc",
        "mx.mail",
        "mx",
        "mx.mail.svc.cluster.local.",
    ];
    let (relay, mut process) = start_relay(&hosts, sink.port);
    let domains: Vec<String> = (0..hosts.len())
        .map(|number| format!("d{number}.example"))
        .collect();
    let domains: Vec<&str> = domains.iter().map(String::as_str).collect();

    let mut load = MailWorkload::new(hosts.len() as u64, &domains);
    load.connections = 1;
    let _client = LoadGenerator::start_with_addresses(vec![relay.smtp_address()], load);
    let until = Instant::now() + hang_timeout();
    while sink.distinct_message_count() < hosts.len() {
        process.check_running().unwrap();
        let came = sink.received_by_message_id();
        let missing: Vec<&str> = (0..)
            .zip(hosts)
            .filter(|(id, _)| !came.contains_key(id))
            .map(|(_, host)| host)
            .collect();
        assert!(
            Instant::now() < until,
            "nothing came to {missing:?}; asked: {:?}\n{}",
            names.take_queries(),
            relay.log_tail()
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
