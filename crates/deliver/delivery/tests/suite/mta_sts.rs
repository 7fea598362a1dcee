//! Tests how MTA-STS policies affect delivery, and which policy host responses are valid.

use dns::{Answer, Resolver};
use net::sts::fetch_policy;
use net::tls::TlsClientConfigs;
use resource::MtaSts;

use crate::support::chains::TestCa;
use crate::support::policies::ExpectedDelivery::{Clear, DeliveredOverTls, Waits};
use crate::support::policies::{TlsPolicyEnv, http_ok_response, mta_sts_policy_text};
use crate::support::remote::{ScriptedHost, ServerAction, reply_with};

const STS_ERROR_PREFIX: &str = "the domain's MTA-STS policy forbids delivery to this host: ";
const ENFORCED_TLS_DESCRIPTION: &str = "certificate checked, MTA-STS enforce";

#[tokio::test]
async fn policy_mode_patterns_and_certificate_determine_outcome() {
    let mut env = TlsPolicyEnv::new().await;
    let (ca, other) = (&env.ca, TestCa::new("unknown"));
    // Each case has the domain's label, the policy's mode and MX pattern, the certificate chain of
    // `mx.LABEL.test`, and the expected outcome.
    let situations = [
        (
            "good",
            "enforce",
            "mx.good.test",
            Some(ca.issue("mx.good.test")),
            DeliveredOverTls(ENFORCED_TLS_DESCRIPTION),
        ),
        (
            "wild",
            "enforce",
            "*.wild.test",
            Some(ca.issue("*.wild.test")),
            DeliveredOverTls(ENFORCED_TLS_DESCRIPTION),
        ),
        (
            "deep",
            "enforce",
            "*.test",
            Some(ca.issue("mx.deep.test")),
            Waits(
                "4.7.5",
                &["the MTA-STS policy of deep.test does not list its MX host mx.deep.test"],
            ),
        ),
        (
            "unlisted",
            "enforce",
            "mail.unlisted.test",
            Some(ca.issue("mx.unlisted.test")),
            Waits("4.7.5", &["does not list its MX host mx.unlisted.test"]),
        ),
        (
            "clear",
            "enforce",
            "mx.clear.test",
            None,
            Waits("4.7.4", &[STS_ERROR_PREFIX, "does not offer STARTTLS"]),
        ),
        (
            "name",
            "enforce",
            "mx.name.test",
            Some(ca.issue("name.test")),
            Waits("4.7.5", &[STS_ERROR_PREFIX, "not for mx.name.test"]),
        ),
        (
            "old",
            "enforce",
            "mx.old.test",
            Some(ca.issue_expired("mx.old.test")),
            Waits("4.7.5", &[STS_ERROR_PREFIX, "expired"]),
        ),
        (
            "issuer",
            "enforce",
            "mx.issuer.test",
            Some(other.issue("mx.issuer.test")),
            Waits("4.7.5", &[STS_ERROR_PREFIX, "issued by the untrusted CA"]),
        ),
        (
            "copy",
            "enforce",
            "mx.copy.test",
            Some(ca.issue("mx.copy.test").with_wrong_key()),
            Waits("4.7.5", &[STS_ERROR_PREFIX]),
        ),
        (
            "t-good",
            "testing",
            "mx.t-good.test",
            Some(ca.issue("mx.t-good.test")),
            DeliveredOverTls("not checked, MTA-STS testing"),
        ),
        (
            "t-issuer",
            "testing",
            "mx.t-issuer.test",
            Some(other.issue("mx.t-issuer.test")),
            DeliveredOverTls("would fail the MTA-STS policy (testing mode): certificate not valid"),
        ),
        (
            "t-unlisted",
            "testing",
            "else.test",
            Some(ca.issue("mx.t-unlisted.test")),
            DeliveredOverTls(
                "would fail the MTA-STS policy (testing mode): MX host not listed in the policy",
            ),
        ),
        (
            "t-clear",
            "testing",
            "mx.t-clear.test",
            None,
            Clear("would forbid plaintext, but is in testing mode)"),
        ),
        ("none", "none", "else.test", None, Clear("taken")),
    ];
    let node = env.base.start_node(env.node_config()).await;
    for (label, mode, pattern, chain, expected) in situations {
        let (domain, host) = (format!("{label}.test"), format!("mx.{label}.test"));
        env.base.set_mx(&domain, &[(10, &host)]);
        env.publish_policy(&domain, mode, pattern).await;
        let remote = env.start_host(&host, chain.as_ref()).await;
        let result = env.send_and_get_result(&domain).await;
        expected.assert_matches(label, &result, &remote);
        assert!(!result.text.contains("tls: Encrypted"), "{result:?}");
    }
    node.shut_down().await;
}

#[tokio::test]
async fn pre_tls_replies_cause_no_downgrade_or_bounce() {
    let mut env = TlsPolicyEnv::new().await;
    let node = env.base.start_node(env.node_config()).await;
    let tricks = [
        ("CONNECT", reply_with("554 5.7.1 go away")),
        ("EHLO", reply_with("502 5.5.1 say HELO")),
        ("STARTTLS", reply_with("454 4.7.0 not now")),
        ("STARTTLS", reply_with("554 5.7.0 never")),
        ("STARTTLS", ServerAction::Disconnect),
        ("TLS", ServerAction::Disconnect),
    ];
    for (n, (at, what)) in tricks.into_iter().enumerate() {
        let (domain, host) = (format!("d{n}.test"), format!("mx.d{n}.test"));
        env.base.set_mx(&domain, &[(10, &host)]);
        env.publish_policy(&domain, "enforce", &host).await;
        let script = move |verb: &str, _| {
            if verb == at {
                what.clone()
            } else {
                ServerAction::Normal
            }
        };
        let acceptor = Some(env.ca.issue(&host).tls_acceptor());
        let remote =
            ScriptedHost::start_with_tls(env.base.allocate_address(&host), acceptor, script).await;
        let result = env.send_and_get_result(&domain).await;
        assert_eq!(
            result.verdict(),
            proto::v1::Verdict::Deferred,
            "{n}: {result:?}"
        );
        assert_eq!(
            result.text.starts_with(STS_ERROR_PREFIX),
            n > 0,
            "{n}: {result:?}"
        );
        assert_eq!(remote.step_count("MAIL"), 0, "{n}");
    }
    node.shut_down().await;
}

#[tokio::test]
async fn hosts_failing_the_policy_are_skipped() {
    let mut env = TlsPolicyEnv::new().await;
    env.base.set_mx(
        "a.test",
        &[(1, "forged.test"), (2, "one.a.test"), (3, "two.a.test")],
    );
    env.publish_policy("a.test", "enforce", "*.a.test").await;
    let forged = env
        .start_host("forged.test", Some(&env.ca.issue("forged.test")))
        .await;
    let clear = env.start_host("one.a.test", None).await;
    let good = env
        .start_host("two.a.test", Some(&env.ca.issue("two.a.test")))
        .await;
    let node = env.base.start_node(env.node_config()).await;
    DeliveredOverTls(ENFORCED_TLS_DESCRIPTION).assert_matches(
        "a.test",
        &env.send_and_get_result("a.test").await,
        &good,
    );
    assert_eq!(
        (
            forged.step_count("CONNECT"),
            clear.step_count("EHLO"),
            clear.step_count("MAIL")
        ),
        (0, 1, 0)
    );
    node.shut_down().await;
}

#[tokio::test]
async fn ip_certificate_is_rejected_for_invalid_host_name() {
    let mut env = TlsPolicyEnv::new().await;
    // The policy's pattern matches this host name, but the name is not valid in a certificate.
    env.base.set_mx("a.test", &[(10, "mx-.a.test")]);
    env.publish_policy("a.test", "enforce", "*.a.test").await;
    let address = env.base.allocate_address("mx-.a.test");
    let acceptor = env.ca.issue(&address.ip().to_string()).tls_acceptor();
    let remote =
        ScriptedHost::start_with_tls(address, Some(acceptor), |_, _| ServerAction::Normal).await;
    let node = env.base.start_node(env.node_config()).await;
    let waits = Waits(
        "4.7.5",
        &[
            STS_ERROR_PREFIX,
            "the hostname is not a valid TLS server name",
        ],
    );
    waits.assert_matches("a.test", &env.send_and_get_result("a.test").await, &remote);
    node.shut_down().await;
}

#[tokio::test]
async fn a_domain_without_mx_records_has_its_policy_too() {
    let mut env = TlsPolicyEnv::new().await;
    env.publish_policy("a.test", "enforce", "a.test").await;
    let remote = env.start_host("a.test", None).await;
    let node = env.base.start_node(env.node_config()).await;
    Waits("4.7.4", &[STS_ERROR_PREFIX]).assert_matches(
        "a.test",
        &env.send_and_get_result("a.test").await,
        &remote,
    );
    node.shut_down().await;
}

#[tokio::test]
async fn policy_applies_only_to_its_announced_domain() {
    let mut env = TlsPolicyEnv::new().await;
    env.publish_policy("parent.test", "enforce", "else.test")
        .await;
    let twice = env
        .publish_policy("twice.test", "enforce", "else.test")
        .await;
    let records = vec![b"v=STSv1; id=1".to_vec(), b"v=STSv1; id=2".to_vec()];
    env.base
        .dns
        .set_txt("_mta-sts.twice.test", Answer::Found(records));
    let failing = env
        .publish_policy("failing.test", "enforce", "else.test")
        .await;
    env.base
        .dns
        .set_txt("_mta-sts.failing.test", Answer::TempFail("SERVFAIL".into()));
    let missing = env
        .publish_policy("missing.test", "enforce", "else.test")
        .await;
    missing.set_response("HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n");
    let node = env.base.start_node(env.node_config()).await;
    for domain in [
        "sub.parent.test",
        "twice.test",
        "failing.test",
        "missing.test",
    ] {
        let remote = env
            .base
            .start_mx_host(domain, |_, _| ServerAction::Normal)
            .await;
        Clear("taken").assert_matches(domain, &env.send_and_get_result(domain).await, &remote);
    }
    assert_eq!(
        [twice, failing, missing].map(|host| host.fetch_count()),
        [0, 0, 1]
    );
    node.shut_down().await;
}

#[tokio::test]
async fn no_policy_fetch_for_configured_targets_or_when_disabled() {
    for is_declared in [true, false] {
        let mut env = TlsPolicyEnv::new().await;
        let host = env.publish_policy("a.test", "enforce", "else.test").await;
        let remote = env
            .base
            .start_mx_host("a.test", |_, _| ServerAction::Normal)
            .await;
        let mut config = env.node_config();
        if is_declared {
            env.base.load_manifests(
                "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {name: a}\n\
                 spec: {domain: a.test, inbound: {targets: [{host: mx.a.test, port: PORT}]}}\n",
            )
        } else {
            config.settings.as_mut().unwrap().mta_sts = MtaSts::Disabled
        }
        let node = env.base.start_node(config).await;
        Clear("taken").assert_matches("a.test", &env.send_and_get_result("a.test").await, &remote);
        assert_eq!(host.fetch_count(), 0);
        node.shut_down().await;
    }
}

#[tokio::test]
async fn policy_fetch_rejects_invalid_responses() {
    let mut env = TlsPolicyEnv::new().await;
    let tls = TlsClientConfigs::new(env.node_config().tls_ca.as_deref()).unwrap();
    let (resolver, port) = (
        Resolver::scripted(env.base.dns.clone()),
        env.base.free_loopback_port,
    );
    let direct = net::http::ProxyConfig::default();
    let host = env.publish_policy("a.test", "enforce", "mx.a.test").await;
    let found = fetch_policy("a.test", &resolver, &direct, &tls, port)
        .await
        .unwrap();
    assert_eq!(
        found.to_string(),
        mta_sts_policy_text("enforce", "mx.a.test")
    );
    let request = host.requests.lock()[0].clone();
    assert!(
        request.starts_with("GET /.well-known/mta-sts.txt HTTP/1.1\r\nhost: mta-sts.a.test\r\n"),
        "{request}"
    );

    let text = mta_sts_policy_text("enforce", "mx.a.test");
    let good = http_ok_response(&text);
    let moved = "301 Moved\r\nLocation: https://mta-sts.a.test/other";
    // Each case has the HTTP response, whether the error is permanent, and a substring of the error
    // message.
    let answers = [
        (good.replace("200 OK", moved), true, "redirect"),
        (good.replace("200 OK", "404 Not Found"), true, "404"),
        (good.replace("200 OK", "503 Busy"), false, "503"),
        (good.replace("text/plain", "text/html"), true, "text/plain"),
        (
            http_ok_response(&(text.clone() + &"x: y\r\n".repeat(11_000))),
            true,
            "larger than 65536 bytes",
        ),
        (
            good[..good.len() - 4].to_owned(),
            false,
            "truncated response",
        ),
        (http_ok_response("<html>"), true, "version: STSv1"),
        ("220 mail\r\n".to_owned(), true, "invalid HTTP response"),
        (String::new(), false, "without responding"),
    ];
    for (n, (answer, is_permanent, part)) in answers.into_iter().enumerate() {
        host.set_response(&answer);
        let error = fetch_policy("a.test", &resolver, &direct, &tls, port)
            .await
            .unwrap_err();
        assert_eq!(!error.is_temporary(), is_permanent, "{error:?}");
        assert!(error.to_string().contains(part), "{error:?}");
        assert_eq!(host.fetch_count(), n + 2);
    }
    let chains = [
        ("b.test", env.ca.issue("b.test")),
        ("c.test", env.ca.issue_expired("mta-sts.c.test")),
        ("d.test", TestCa::new("unknown").issue("mta-sts.d.test")),
    ];
    for (domain, chain) in chains {
        let host = env.start_policy_server(domain, &chain, &good).await;
        let error = fetch_policy(domain, &resolver, &direct, &tls, port)
            .await
            .unwrap_err();
        assert!(
            !error.is_temporary() && error.to_string().contains("certificate"),
            "{error:?}"
        );
        assert_eq!(host.fetch_count(), 0);
    }
}
