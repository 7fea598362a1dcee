//! Runs the cases of [`crate::dane`] against a zone signed by knot and validated by unbound, and
//! compares with Postfix's `posttls-finger`.

use std::fmt::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use dns::{MxAnswer, Resolver};
use tokio::process::{Child, Command};

use crate::dane::{DaneCase, dane_cases, dane_config};
use crate::support::TEST_TIMEOUT;
use crate::support::policies::{Expected, TlsPolicyEnv};
use crate::support::remote::Remote;

/// `posttls-finger` asks only the name server of `/etc/resolv.conf`, which has no port.
const UNBOUND: &str = "127.0.53.1";
const KNOT: &str = "127.0.53.2";
/// A zone without signatures, whose parent says that it has a key.
const BOGUS: &str = "_tcp.mx-bogus.signed.test";

/// The records of one zone.
fn zone(name: &str, all: &[(DaneCase, Remote)], port: u16) -> String {
    let mut text = format!(
        "$ORIGIN {name}.\n$TTL 60\n@ SOA ns hostmaster 1 3600 600 86400 60\n@ NS ns\nns A {KNOT}\n"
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
            writeln!(text, "{BOGUS}. NS ns\n{BOGUS}. DS 1 13 2 {digest}").unwrap();
        }
        for record in one.records.iter().flatten() {
            let data: String = record
                .data
                .iter()
                .map(|octet| format!("{octet:02x}"))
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
async fn output(dir: &Path, program: &str, arguments: &[&str]) -> String {
    let mut command = Command::new(program);
    let out = command.args(arguments).current_dir(dir).output().await;
    let out = out.unwrap_or_else(|error| panic!("{program}: {error}"));
    String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned()
}

/// Starts both servers, which end when they are dropped.
async fn name_servers(dir: &Path, all: &[(DaneCase, Remote)], port: u16) -> [Child; 2] {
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
    for name in ["signed.test", "plain.test", BOGUS] {
        write(&format!("{name}.zone"), zone(name, all, port));
    }
    write(
        "knot.conf",
        format!(
            "server:\n  listen: {KNOT}@{port}\n  rundir: {place}\ndatabase:\n  storage: {place}\n\
             log:\n- target: stderr\n  any: warning\npolicy:\n- id: manual\n  manual: on\n\
             template:\n- id: default\n  storage: {place}\n\
             zone:\n- domain: plain.test\n- domain: {BOGUS}\n- domain: signed.test\n  dnssec-signing: on\n  dnssec-policy: manual\n"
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
    output(dir, "keymgr", &generate).await;
    let ds = output(dir, "keymgr", &["-c", "knot.conf", "signed.test", "ds"]).await;
    let ds = ds.lines().next().expect("a DS record");
    let mut unbound = format!(
        "server:\n interface: {UNBOUND}\n username: \"\"\n chroot: \"\"\n directory: \"{place}\"\n pidfile: \"\"\n use-syslog: no\n \
         do-not-query-localhost: no\n trust-anchor-signaling: no\n local-zone: \".\" refuse\n local-zone: \"test.\" transparent\n \
         trust-anchor: \"{ds}\"\n"
    );
    for zone in ["signed.test", "plain.test", BOGUS, "."] {
        writeln!(
            unbound,
            "stub-zone:\n name: \"{zone}\"\n stub-addr: {KNOT}@{port}"
        )
        .unwrap();
    }
    write("unbound.conf", unbound);
    write(
        "resolv.conf",
        format!("nameserver {UNBOUND}\noptions trust-ad\n"),
    );
    write(
        "main.cf",
        "compatibility_level = 3.6\nmyhostname = finger.test\ndnssec_probe =\n".into(),
    );
    let knot = start("knotd", &["-c", "knot.conf"]);
    wait_for_name_server(SocketAddr::new(KNOT.parse().unwrap(), port)).await;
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
    tokio::time::timeout(TEST_TIMEOUT, wait)
        .await
        .expect("the name server answers")
}

#[tokio::test]
#[ignore = "needs root, and the Debian packages knot, unbound and postfix"]
async fn postfix_verifies_the_same_hosts() {
    let mut all = TlsPolicyEnv::new().await;
    let mut hosts = Vec::new();
    for one in dane_cases() {
        let remote = all.host(&one.host, one.chain.as_ref()).await;
        hosts.push((one, remote));
    }
    let (dir, port) = (tempfile::tempdir().unwrap(), all.world.port);
    let _servers = name_servers(dir.path(), &hosts, port).await;
    all.world.resolver = wait_for_name_server(SocketAddr::new(UNBOUND.parse().unwrap(), 53)).await;
    let node = all.world.node(dane_config(&all)).await;
    for (one, remote) in &hosts {
        let result = all.send(&one.domain).await;
        one.expected.check(&one.domain, &result, remote);
        let script = format!(
            "mount --bind resolv.conf /etc/resolv.conf && MAIL_CONFIG=$PWD posttls-finger -c -l dane -L summary {}:{port}",
            one.domain
        );
        let finger_output = output(dir.path(), "unshare", &["--mount", "sh", "-c", &script]).await;
        println!(
            "{}: {} {} {}\n{finger_output}",
            one.domain, result.tls, result.enhanced, result.text
        );
        assert_eq!(
            finger_output.contains("TLSA lookup error"),
            one.records.is_none()
        );
        let is_verified = matches!(one.expected, Expected::Secured(end) if end.ends_with("DANE"));
        assert_eq!(
            finger_output.contains("Verified TLS connection"),
            is_verified,
            "{}",
            one.domain
        );
    }
    node.shut_down().await;
}
