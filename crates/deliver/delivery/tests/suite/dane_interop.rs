//! Runs the cases of [`crate::dane`] against a zone signed by knot and validated by unbound, and
//! compares with Postfix's `posttls-finger`.

use std::fmt::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use dns::{MxAnswer, Resolver};
use test_support::DEADLINE;
use tokio::process::{Child, Command};

use crate::dane::{DaneCase, config_with_dane_enabled, dane_cases};
use crate::support::policies::{ExpectedDelivery, TlsPolicyEnv};
use crate::support::remote::ScriptedHost;

/// Address of the validating resolver. It listens on port 53 because `posttls-finger` uses only the
/// name server in `/etc/resolv.conf`, which cannot specify a port.
const UNBOUND_ADDRESS: &str = "127.0.53.1";
const KNOT_ADDRESS: &str = "127.0.53.2";
/// An unsigned zone whose parent publishes a DS record for it, so DNSSEC validation fails.
const DNSSEC_BOGUS_ZONE: &str = "_tcp.mx-bogus.signed.test";

/// Returns the zone file for `name`, with the MX, A and TLSA records of the test cases.
fn build_zone_file(name: &str, all: &[(DaneCase, ScriptedHost)], port: u16) -> String {
    let mut text = format!(
        "$ORIGIN {name}.\n$TTL 60\n@ SOA ns hostmaster 1 3600 600 86400 60\n@ NS ns\nns A {KNOT_ADDRESS}\n"
    );
    for (one, remote) in all {
        let (domain, host) = (&one.domain, &one.host);
        if domain.ends_with(name) {
            writeln!(text, "{domain}. MX 10 {host}.").unwrap();
        }
        if !host.ends_with(name) {
            continue;
        }
        writeln!(text, "{host}. A {}", remote.address.ip()).unwrap();
        if one.records.is_none() {
            let digest = "0".repeat(64);
            writeln!(
                text,
                "{DNSSEC_BOGUS_ZONE}. NS ns\n{DNSSEC_BOGUS_ZONE}. DS 1 13 2 {digest}"
            )
            .unwrap();
        }
        for record in one.records.iter().flatten() {
            let data: String = record
                .data
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect();
            let (usage, selector, matching) = (record.usage, record.selector, record.matching);
            writeln!(
                text,
                "_{port}._tcp.{host}. TLSA {usage} {selector} {matching} {data}"
            )
            .unwrap();
        }
    }
    text
}

/// Runs a program and returns its stdout and stderr.
async fn run_command(dir: &Path, program: &str, arguments: &[&str]) -> String {
    let mut command = Command::new(program);
    let out = command.args(arguments).current_dir(dir).output().await;
    let out = out.unwrap_or_else(|error| panic!("{program}: {error}"));
    String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned()
}

/// Starts knot and unbound. Both are killed when the returned handles are dropped.
async fn start_name_servers(dir: &Path, all: &[(DaneCase, ScriptedHost)], port: u16) -> [Child; 2] {
    let write = |name: &str, text: String| std::fs::write(dir.join(name), text).unwrap();
    let start = |program: &str, arguments: &[&str]| {
        let mut command = Command::new(program);
        let started = command
            .args(arguments)
            .current_dir(dir)
            .kill_on_drop(true)
            .spawn();
        started.unwrap_or_else(|error| panic!("{program}: {error}"))
    };
    let place = dir.display();
    for name in ["signed.test", "plain.test", DNSSEC_BOGUS_ZONE] {
        write(&format!("{name}.zone"), build_zone_file(name, all, port));
    }
    write(
        "knot.conf",
        format!(
            "server:\n  listen: {KNOT_ADDRESS}@{port}\n  rundir: {place}\ndatabase:\n  storage: {place}\n\
             log:\n- target: stderr\n  any: warning\npolicy:\n- id: manual\n  manual: on\n\
             template:\n- id: default\n  storage: {place}\n\
             zone:\n- domain: plain.test\n- domain: {DNSSEC_BOGUS_ZONE}\n- domain: signed.test\n  dnssec-signing: on\n  dnssec-policy: manual\n"
        ),
    );
    let generate = [
        "-c",
        "knot.conf",
        "signed.test",
        "generate",
        "algorithm=13",
        "ksk=yes",
        "zsk=yes",
    ];
    run_command(dir, "keymgr", &generate).await;
    let ds = run_command(dir, "keymgr", &["-c", "knot.conf", "signed.test", "ds"]).await;
    let ds = ds.lines().next().expect("a DS record");
    let mut unbound = format!(
        "server:\n interface: {UNBOUND_ADDRESS}\n username: \"\"\n chroot: \"\"\n directory: \"{place}\"\n pidfile: \"\"\n use-syslog: no\n \
         do-not-query-localhost: no\n trust-anchor-signaling: no\n local-zone: \".\" refuse\n local-zone: \"test.\" transparent\n \
         trust-anchor: \"{ds}\"\n"
    );
    for zone in ["signed.test", "plain.test", DNSSEC_BOGUS_ZONE, "."] {
        writeln!(
            unbound,
            "stub-zone:\n name: \"{zone}\"\n stub-addr: {KNOT_ADDRESS}@{port}"
        )
        .unwrap();
    }
    write("unbound.conf", unbound);
    write(
        "resolv.conf",
        format!("nameserver {UNBOUND_ADDRESS}\noptions trust-ad\n"),
    );
    write(
        "main.cf",
        "compatibility_level = 3.6\nmyhostname = finger.test\ndnssec_probe =\n".into(),
    );
    let knot = start("knotd", &["-c", "knot.conf"]);
    wait_for_name_server(SocketAddr::new(KNOT_ADDRESS.parse().unwrap(), port)).await;
    [knot, start("unbound", &["-d", "-c", "unbound.conf"])]
}

/// Waits until a name server has the signed zone.
async fn wait_for_name_server(server: SocketAddr) -> Resolver {
    let wait = async {
        loop {
            let resolver = Resolver::with_name_servers(&[server]).unwrap();
            if let MxAnswer::Hosts(_) = resolver.mx("ee.signed.test").await {
                return resolver;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(DEADLINE, wait)
        .await
        .expect("the name server answers")
}

#[tokio::test]
#[ignore = "needs root, and the Debian packages knot, unbound and postfix"]
async fn postfix_verifies_the_same_hosts() {
    let mut all = TlsPolicyEnv::new().await;
    let mut hosts = Vec::new();
    for one in dane_cases() {
        let remote = all.start_host(&one.host, one.chain.as_ref()).await;
        hosts.push((one, remote));
    }
    let (dir, port) = (tempfile::tempdir().unwrap(), all.base.free_loopback_port);
    let _servers = start_name_servers(dir.path(), &hosts, port).await;
    all.base.resolver =
        wait_for_name_server(SocketAddr::new(UNBOUND_ADDRESS.parse().unwrap(), 53)).await;
    let node = all.base.start_node(config_with_dane_enabled(&all)).await;
    for (one, remote) in &hosts {
        let result = all.send_and_get_result(&one.domain).await;
        one.expected.assert_matches(&one.domain, &result, remote);
        let script = format!(
            "mount --bind resolv.conf /etc/resolv.conf && MAIL_CONFIG=$PWD posttls-finger -c -l dane -L summary {}:{port}",
            one.domain
        );
        let finger_output =
            run_command(dir.path(), "unshare", &["--mount", "sh", "-c", &script]).await;
        println!(
            "{}: {} {} {}\n{finger_output}",
            one.domain, result.tls, result.enhanced, result.text
        );
        assert_eq!(
            finger_output.contains("TLSA lookup error"),
            one.records.is_none()
        );
        let is_verified = matches!(one.expected, ExpectedDelivery::DeliveredOverTls(end) if end.ends_with("DANE"));
        assert_eq!(
            finger_output.contains("Verified TLS connection"),
            is_verified,
            "{}",
            one.domain
        );
    }
    node.shut_down().await;
}
