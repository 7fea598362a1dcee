//! Tests of opportunistic, failing and required TLS to next hops.

use proto::v1::Verdict;

use crate::support::remote::{ServerAction, reply_with};
use crate::support::{SelfSignedCert, TestEnv};

const SAMPLE_MESSAGE: &str = "Subject: x\r\n\r\nbody\r\n";

fn accept_all_commands(_: &str, _: usize) -> ServerAction {
    ServerAction::Normal
}

#[tokio::test]
async fn opportunistic_tls_accepts_any_certificate() {
    let mut env = TestEnv::new().await;
    let remote = env
        .start_tls_mx_host(
            "a.test",
            &SelfSignedCert::self_signed("else.test"),
            accept_all_commands,
        )
        .await;
    let large = format!("Subject: x\r\n\r\n{}", "0123456789\r\n".repeat(200_000));
    let ids = [
        env.queue.append("a.test", &["a"], SAMPLE_MESSAGE),
        env.queue.append("a.test", &["b"], large.clone()),
    ];
    let node = env.start_node(env.node_config()).await;
    for id in ids {
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
        let tls = &results[0].tls;
        assert!(tls.starts_with("TLSv1.3 TLS_"), "{tls}");
        assert!(tls.ends_with(", certificate not checked"), "{tls}");
    }
    let mut taken = remote.accepted_messages();
    taken.sort_by_key(|taken| taken.body.len());
    assert!(taken.iter().all(|taken| taken.tls));
    assert_eq!(taken[1].body, large.as_bytes());
    node.shut_down().await;
}

#[tokio::test]
async fn failed_handshake_falls_back_to_plaintext_for_one_connection() {
    // Each case is one way in which the host fails to establish TLS: the SMTP step and the host's
    // action there.
    for (at, action) in [
        // The host advertises STARTTLS, then rejects the command or disconnects.
        ("STARTTLS", reply_with("421 4.7.0 TLS not available")),
        ("STARTTLS", ServerAction::Disconnect),
        // The host accepts STARTTLS, then disconnects.
        ("TLS", ServerAction::Disconnect),
        // The host completes the handshake, then disconnects.
        ("EHLO", ServerAction::Disconnect),
    ] {
        let mut env = TestEnv::new().await;
        let second = at == "EHLO";
        let remote = env
            .start_tls_mx_host(
                "a.test",
                &SelfSignedCert::self_signed("mx.a.test"),
                move |verb, nth| {
                    // To fail after the handshake, act on the second EHLO, since the first one is
                    // sent in plaintext.
                    if verb == at && nth == usize::from(second) {
                        action.clone()
                    } else {
                        ServerAction::Normal
                    }
                },
            )
            .await;
        let node = env.start_node(env.node_config()).await;
        for (name, tls) in [("a", false), ("b", true)] {
            let id = env.queue.append("a.test", &[name], SAMPLE_MESSAGE);
            let results = env.queue.wait_for_results(id, 0).await;
            assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
            assert_eq!(!results[0].tls.is_empty(), tls, "{at}, {name}");
        }
        let taken: Vec<bool> = remote
            .accepted_messages()
            .iter()
            .map(|taken| taken.tls)
            .collect();
        assert_eq!(
            (remote.step_count("STARTTLS"), taken),
            (2, vec![false, true]),
            "{at}"
        );
        node.shut_down().await;
    }
}

#[tokio::test]
async fn defers_when_host_requires_unsupported_tls_version() {
    // A fatal `protocol_version` alert, the only response from a host limited to TLS 1.0.
    const TLS_PROTOCOL_VERSION_ALERT: &str = "\x15\x03\x01\x00\x02\x02\x46";
    for refuses_at in ["EHLO", "MAIL", "RCPT"] {
        let mut env = TestEnv::new().await;
        let remote = env
            .start_tls_mx_host(
                "a.test",
                &SelfSignedCert::self_signed("mx.a.test"),
                move |verb, nth| {
                    // Accept the first EHLO, which precedes STARTTLS, so that only the plaintext
                    // retry is rejected.
                    match verb {
                        "TLS" => reply_with(TLS_PROTOCOL_VERSION_ALERT),
                        "EHLO" if refuses_at == verb && nth > 0 => {
                            reply_with("530 5.7.0 Must issue a STARTTLS command first")
                        }
                        "HELO" if refuses_at == "EHLO" => {
                            reply_with("530 5.7.0 Must issue a STARTTLS command first")
                        }
                        _ if refuses_at == verb && verb != "EHLO" => {
                            reply_with("550 5.7.1 Encryption required")
                        }
                        _ => ServerAction::Normal,
                    }
                },
            )
            .await;
        let id = env.queue.append("a.test", &["a"], SAMPLE_MESSAGE);
        let node = env.start_node(env.node_config()).await;
        let results = env.queue.wait_for_results(id, 0).await;
        let result = &results[0];
        assert_eq!(
            result.verdict(),
            Verdict::Deferred,
            "{refuses_at}: {result:?}"
        );
        assert_eq!(result.enhanced, "4.7.5", "{refuses_at}: {result:?}");
        for part in [
            "TLS handshake with mx.a.test [",
            "no TLS version or cipher in common with the server",
            "the server also rejected mail without TLS",
        ] {
            assert!(result.text.contains(part), "{refuses_at}: {result:?}");
        }
        assert!(remote.accepted_messages().is_empty());
        node.shut_down().await;
    }
}

#[tokio::test]
async fn rejected_starttls_continues_on_same_connection() {
    let mut env = TestEnv::new().await;
    let remote = env
        .start_tls_mx_host(
            "a.test",
            &SelfSignedCert::self_signed("mx.a.test"),
            |verb, _| match verb {
                "STARTTLS" => reply_with("454 4.7.0 no TLS today"),
                _ => ServerAction::Normal,
            },
        )
        .await;
    let id = env.queue.append("a.test", &["a"], SAMPLE_MESSAGE);
    let node = env.start_node(env.node_config()).await;
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
    assert_eq!(remote.step_count("CONNECT"), 1);
    node.shut_down().await;
}

#[tokio::test]
async fn tls_connection_is_reused() {
    let mut env = TestEnv::new().await;
    let remote = env
        .start_tls_mx_host(
            "a.test",
            &SelfSignedCert::self_signed("mx.a.test"),
            accept_all_commands,
        )
        .await;
    let node = env.start_node(env.node_config()).await;
    for name in ["a", "b", "c"] {
        let id = env.queue.append("a.test", &[name], SAMPLE_MESSAGE);
        env.queue.wait_for_results(id, 0).await;
    }
    assert_eq!(remote.step_count("CONNECT"), 1);
    node.shut_down().await;
}

#[tokio::test]
async fn encrypted_mode_accepts_any_certificate_but_not_plaintext() {
    let mut env = TestEnv::new().await;
    let port = env.free_loopback_port;
    let domain = |name: &str| {
        format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: {name}}}\nspec: {{domain: {name}.test, inbound: \
             {{targets: [{{host: mx.{name}.test, port: {port}, tls: Encrypted}}]}}}}\n---\n"
        )
    };
    let declared = ["any", "clear", "broken"].map(domain).concat();
    env.catalog = resource::compile_files_to_catalog(vec![("t.yaml".into(), declared)]).unwrap();
    let other = SelfSignedCert::self_signed("else.test");
    let any = env
        .start_tls_mx_host("any.test", &other, accept_all_commands)
        .await;
    let clear = env.start_mx_host("clear.test", accept_all_commands).await;
    let broken = env
        .start_tls_mx_host("broken.test", &other, |verb, _| match verb {
            "TLS" => ServerAction::Disconnect,
            _ => ServerAction::Normal,
        })
        .await;
    let node = env.start_node(env.node_config()).await;
    let id = env.queue.append("any.test", &["a"], SAMPLE_MESSAGE);
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
    assert!(any.accepted_messages()[0].tls);
    for (domain, remote, enhanced) in [
        ("clear.test", clear, "4.7.4"),
        ("broken.test", broken, "4.7.5"),
    ] {
        let id = env.queue.append(domain, &["a"], SAMPLE_MESSAGE);
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Deferred, "{results:?}");
        assert_eq!(results[0].enhanced, enhanced, "{results:?}");
        assert_eq!(remote.step_count("MAIL"), 0);
    }
    node.shut_down().await;
}

/// Relay domains whose targets require TLS, plus `off.test`, which disables it.
const TLS_TARGET_DOMAINS_YAML: &str = "\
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
    let mut env = TestEnv::new().await;
    let declared = TLS_TARGET_DOMAINS_YAML.replace("PORT", &env.free_loopback_port.to_string());
    env.catalog = resource::compile_files_to_catalog(vec![("t.yaml".into(), declared)]).unwrap();
    let known = SelfSignedCert::self_signed("mx.required.test");
    let right = env
        .start_tls_mx_host("required.test", &known, accept_all_commands)
        .await;
    // The certificate is trusted but names another host.
    let wrong = env
        .start_tls_mx_host("wrong.test", &known, accept_all_commands)
        .await;
    let unknown = env
        .start_tls_mx_host(
            "unknown.test",
            &SelfSignedCert::self_signed("mx.unknown.test"),
            accept_all_commands,
        )
        .await;
    let clear = env.start_mx_host("clear.test", accept_all_commands).await;
    let off = env
        .start_tls_mx_host("off.test", &known, accept_all_commands)
        .await;
    let ca = env.dir.path().join("ca.pem");
    std::fs::write(&ca, known.0.cert.pem()).unwrap();
    let mut config = env.node_config();
    config.tls_ca = Some(ca);
    let node = env.start_node(config).await;

    let id = env.queue.append("required.test", &["a"], SAMPLE_MESSAGE);
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
    assert!(results[0].tls.ends_with(", certificate checked"));
    assert!(right.accepted_messages()[0].tls);
    for (domain, remote, enhanced, expected_text) in [
        (
            "wrong.test",
            wrong,
            "4.7.5",
            "for mx.required.test, not for mx.wrong.test",
        ),
        (
            "unknown.test",
            unknown,
            "4.7.5",
            "self-signed; add the certificate to the --tls-ca file",
        ),
        ("clear.test", clear, "4.7.4", "does not offer STARTTLS"),
    ] {
        let id = env.queue.append(domain, &["a"], SAMPLE_MESSAGE);
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Deferred, "{results:?}");
        assert_eq!(results[0].enhanced, enhanced, "{results:?}");
        assert!(results[0].text.contains(expected_text), "{results:?}");
        assert_eq!(remote.step_count("MAIL"), 0);
    }
    let id = env.queue.append("off.test", &["a"], SAMPLE_MESSAGE);
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(results[0].tls, "", "{results:?}");
    assert_eq!(off.step_count("STARTTLS"), 0);
    node.shut_down().await;
}
