//! Tests of opportunistic, failing and required TLS to next hops.

use std::time::Duration;

use proto::v1::Verdict;

use crate::support::remote::{Action, say};
use crate::support::{Certificate, TestEnv};

const BODY: &str = "Subject: x\r\n\r\nbody\r\n";

fn good(_: &str, _: usize) -> Action {
    Action::Normal
}

#[tokio::test]
async fn opportunistic_tls_accepts_any_certificate() {
    let mut world = TestEnv::new().await;
    let remote = world
        .tls_domain("a.test", &Certificate::of("else.test"), good)
        .await;
    let large = format!("Subject: x\r\n\r\n{}", "0123456789\r\n".repeat(200_000));
    let ids = [
        world.queue.append("a.test", &["a"], BODY),
        world.queue.append("a.test", &["b"], large.clone()),
    ];
    let node = world.node(world.config()).await;
    for id in ids {
        let results = world.queue.results(id, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
        let tls = &results[0].tls;
        assert!(tls.starts_with("TLSv1.3 TLS_"), "{tls}");
        assert!(tls.ends_with(", certificate not checked"), "{tls}");
    }
    let mut taken = remote.taken();
    taken.sort_by_key(|taken| taken.body.len());
    assert!(taken.iter().all(|taken| taken.tls));
    assert_eq!(taken[1].body, large.as_bytes());
    node.shut_down().await;
}

#[tokio::test]
async fn failed_handshake_falls_back_to_plaintext_for_one_connection() {
    // Ways in which the host fails to establish TLS.
    for (at, what) in [
        // The host advertises STARTTLS, then rejects the command or disconnects.
        ("STARTTLS", say("421 4.7.0 TLS not available")),
        ("STARTTLS", Action::Disconnect),
        // The host accepts STARTTLS, then disconnects.
        ("TLS", Action::Disconnect),
        // The host completes the handshake, then disconnects.
        ("EHLO", Action::Disconnect),
    ] {
        let mut world = TestEnv::new().await;
        let second = at == "EHLO";
        let remote = world
            .tls_domain("a.test", &Certificate::of("mx.a.test"), move |verb, nth| {
                // The first EHLO is sent in plaintext.
                match verb == at && nth == usize::from(second) {
                    true => what.clone(),
                    false => Action::Normal,
                }
            })
            .await;
        let node = world.node(world.config()).await;
        for (name, tls) in [("a", false), ("b", true)] {
            let id = world.queue.append("a.test", &[name], BODY);
            let results = world.queue.results(id, 0).await;
            assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
            assert_eq!(!results[0].tls.is_empty(), tls, "{at}, {name}");
        }
        let taken: Vec<bool> = remote.taken().iter().map(|taken| taken.tls).collect();
        assert_eq!(
            (remote.count("STARTTLS"), taken),
            (2, vec![false, true]),
            "{at}"
        );
        node.shut_down().await;
    }
}

#[tokio::test]
async fn defers_when_host_requires_unsupported_tls_version() {
    // A fatal `protocol_version` alert, the only response from a host limited to TLS 1.0.
    const ALERT: &str = "\x15\x03\x01\x00\x02\x02\x46";
    for refuses_at in ["EHLO", "MAIL", "RCPT"] {
        let mut world = TestEnv::new().await;
        let remote = world
            .tls_domain("a.test", &Certificate::of("mx.a.test"), move |verb, nth| {
                // The first EHLO is the one before STARTTLS.
                match verb {
                    "TLS" => say(ALERT),
                    "EHLO" if refuses_at == verb && nth > 0 => {
                        say("530 5.7.0 Must issue a STARTTLS command first")
                    }
                    "HELO" if refuses_at == "EHLO" => {
                        say("530 5.7.0 Must issue a STARTTLS command first")
                    }
                    _ if refuses_at == verb && verb != "EHLO" => {
                        say("550 5.7.1 Encryption required")
                    }
                    _ => Action::Normal,
                }
            })
            .await;
        let id = world.queue.append("a.test", &["a"], BODY);
        let node = world.node(world.config()).await;
        let results = world.queue.results(id, 0).await;
        let result = &results[0];
        assert_eq!(
            result.verdict(),
            Verdict::Deferred,
            "{refuses_at}: {result:?}"
        );
        assert_eq!(result.enhanced, "4.7.5", "{refuses_at}: {result:?}");
        for part in [
            "no TLS with mx.a.test [",
            "only TLS that Postroad does not speak",
            "in clear it takes no mail",
        ] {
            assert!(result.text.contains(part), "{refuses_at}: {result:?}");
        }
        assert!(remote.taken().is_empty());
        node.shut_down().await;
    }
}

#[tokio::test]
async fn rejected_starttls_continues_on_same_connection() {
    let mut world = TestEnv::new().await;
    let remote = world
        .tls_domain(
            "a.test",
            &Certificate::of("mx.a.test"),
            |verb, _| match verb {
                "STARTTLS" => say("454 4.7.0 no TLS today"),
                _ => Action::Normal,
            },
        )
        .await;
    let id = world.queue.append("a.test", &["a"], BODY);
    let node = world.node(world.config()).await;
    let results = world.queue.results(id, 0).await;
    assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
    assert_eq!(remote.count("CONNECT"), 1);
    node.shut_down().await;
}

#[tokio::test]
async fn tls_connection_is_reused() {
    let mut world = TestEnv::new().await;
    let remote = world
        .tls_domain("a.test", &Certificate::of("mx.a.test"), good)
        .await;
    let mut config = world.config();
    config.idle = Duration::from_secs(10);
    let node = world.node(config).await;
    for name in ["a", "b", "c"] {
        let id = world.queue.append("a.test", &[name], BODY);
        world.queue.results(id, 0).await;
    }
    assert_eq!(remote.count("CONNECT"), 1);
    node.shut_down().await;
}

#[tokio::test]
async fn encrypted_mode_accepts_any_certificate_but_not_plaintext() {
    let mut world = TestEnv::new().await;
    let port = world.port;
    let domain = |name: &str| {
        format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: {name}}}\nspec: {{domain: {name}.test, inbound: \
             {{targets: [{{host: mx.{name}.test, port: {port}, tls: Encrypted}}]}}}}\n---\n"
        )
    };
    let declared = ["any", "clear", "broken"].map(domain).concat();
    world.catalog = resource::load_dir(vec![("t.yaml".into(), declared)]).unwrap();
    let other = Certificate::of("else.test");
    let any = world.tls_domain("any.test", &other, good).await;
    let clear = world.domain("clear.test", good).await;
    let broken = world
        .tls_domain("broken.test", &other, |verb, _| match verb {
            "TLS" => Action::Disconnect,
            _ => Action::Normal,
        })
        .await;
    let node = world.node(world.config()).await;
    let id = world.queue.append("any.test", &["a"], BODY);
    let results = world.queue.results(id, 0).await;
    assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
    assert!(any.taken()[0].tls);
    for (domain, remote, enhanced) in [
        ("clear.test", clear, "4.7.4"),
        ("broken.test", broken, "4.7.5"),
    ] {
        let id = world.queue.append(domain, &["a"], BODY);
        let results = world.queue.results(id, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Deferred, "{results:?}");
        assert_eq!(results[0].enhanced, enhanced, "{results:?}");
        assert_eq!(remote.count("MAIL"), 0);
    }
    node.shut_down().await;
}

/// Relay domains whose targets require TLS, plus `off.test`, which disables it.
const RELAY_DOMAINS: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: required}
spec: {domain: required.test, inbound: {targets: [{host: mx.required.test, port: PORT, tls: Required}]}}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: wrong}
spec: {domain: wrong.test, inbound: {targets: [{host: mx.wrong.test, port: PORT, tls: Required}]}}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: unknown}
spec: {domain: unknown.test, inbound: {targets: [{host: mx.unknown.test, port: PORT, tls: Required}]}}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: clear}
spec: {domain: clear.test, inbound: {targets: [{host: mx.clear.test, port: PORT, tls: Required}]}}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: unoffered}
spec: {domain: off.test, inbound: {targets: [{host: mx.off.test, port: PORT, tls: 'Off'}]}}
";

#[tokio::test]
async fn required_tls_verifies_certificate_and_never_falls_back() {
    let mut world = TestEnv::new().await;
    let declared = RELAY_DOMAINS.replace("PORT", &world.port.to_string());
    world.catalog = resource::load_dir(vec![("t.yaml".into(), declared)]).unwrap();
    let known = Certificate::of("mx.required.test");
    let right = world.tls_domain("required.test", &known, good).await;
    // The certificate is trusted but names another host.
    let wrong = world.tls_domain("wrong.test", &known, good).await;
    let unknown = world
        .tls_domain("unknown.test", &Certificate::of("mx.unknown.test"), good)
        .await;
    let clear = world.domain("clear.test", good).await;
    let off = world.tls_domain("off.test", &known, good).await;
    let ca = world.dir.path().join("ca.pem");
    std::fs::write(&ca, known.0.cert.pem()).unwrap();
    let mut config = world.config();
    config.tls_ca = Some(ca);
    let node = world.node(config).await;

    let id = world.queue.append("required.test", &["a"], BODY);
    let results = world.queue.results(id, 0).await;
    assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
    assert!(results[0].tls.ends_with(", certificate checked"));
    assert!(right.taken()[0].tls);
    for (domain, remote, enhanced, says) in [
        (
            "wrong.test",
            wrong,
            "4.7.5",
            "for mx.required.test, and not for mx.wrong.test",
        ),
        (
            "unknown.test",
            unknown,
            "4.7.5",
            "signed by itself; put that certificate into the file that --tls-ca names",
        ),
        ("clear.test", clear, "4.7.4", "does not offer STARTTLS"),
    ] {
        let id = world.queue.append(domain, &["a"], BODY);
        let results = world.queue.results(id, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Deferred, "{results:?}");
        assert_eq!(results[0].enhanced, enhanced, "{results:?}");
        assert!(results[0].text.contains(says), "{results:?}");
        assert_eq!(remote.count("MAIL"), 0);
    }
    let id = world.queue.append("off.test", &["a"], BODY);
    let results = world.queue.results(id, 0).await;
    assert_eq!(results[0].tls, "", "{results:?}");
    assert_eq!(off.count("STARTTLS"), 0);
    node.shut_down().await;
}
