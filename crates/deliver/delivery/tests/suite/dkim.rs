//! Tests DKIM signing at a delivery node. The cluster suite checks signatures with a third-party
//! verifier (`tests/cluster/suite/signed.rs`).

use std::sync::Arc;

use bytes::Bytes;
use delivery::{MissingKeyPolicy, SigningKey, SigningKeys};
use proto::v1::Verdict;
use rand::{RngExt, SeedableRng};
use test_support::log::LogCapture;

use crate::support::TestEnv;
use crate::support::remote::{AcceptedMessage, ServerAction, reply_with};

const DKIM_SIGNATURE_PREFIX: &[u8] = b"DKIM-Signature: ";

fn accept_all_commands(_: &str, _: usize) -> ServerAction {
    ServerAction::Normal
}

/// Returns keys of both algorithms for `shop.example`, owned by the default tenant. `wait.example`
/// has none, and its mail is deferred.
fn sample_signing_keys() -> Arc<SigningKeys> {
    let mut keys = SigningKeys::default();
    for (selector, algorithm) in [
        ("r1", &rcgen::PKCS_RSA_SHA256),
        ("e1", &rcgen::PKCS_ED25519),
    ] {
        let made = rcgen::KeyPair::generate_for(algorithm).unwrap();
        let key = SigningKey::from_pem(selector, &made.serialize_der()).unwrap();
        assert!(keys.add_key("default", "shop.example", key));
    }
    keys.add_domain("default", "wait.example", MissingKeyPolicy::Defer);
    keys.add_domain("default", "send.example", MissingKeyPolicy::SendUnsigned);
    keys.add_domain("other", "other.example", MissingKeyPolicy::Defer);
    Arc::new(keys)
}

/// Splits a message into its leading DKIM-Signature fields and the rest.
fn split_off_dkim_signatures(taken: &AcceptedMessage) -> (Vec<&[u8]>, &[u8]) {
    let mut rest = &taken.body[..];
    let mut fields = Vec::new();
    while rest.starts_with(DKIM_SIGNATURE_PREFIX) {
        let end = rest
            .windows(3)
            .position(|w| w[..2] == *b"\r\n" && w[2] != b'\t');
        let (field, after) = rest.split_at(end.unwrap() + 2);
        fields.push(field);
        rest = after;
    }
    (fields, rest)
}

#[tokio::test]
async fn signatures_are_prepended_without_changing_message() {
    let mut env = TestEnv::new().await;
    env.keys = sample_signing_keys();
    let mut random = rand::rngs::SmallRng::seed_from_u64(7);
    let pieces = [
        "\r\n",
        " ",
        "\t",
        ".",
        "..",
        "word",
        "\r\n\r\n",
        "  \r\n",
        "From: x\r\n",
    ];
    let mut sent = Vec::new();
    for n in 0..40 {
        let domain = format!("d{n}.test");
        let count = random.random_range(0..60);
        let mut text = format!(
            "Received: x\r\n\tby y\r\nFrom: Shop, Inc. <a@shop.example>\r\nX-N: {n}\r\n\r\n"
        );
        text.extend((0..count).map(|_| pieces[random.random_range(0..pieces.len())]));
        // End the message with CRLF, as the edge node guarantees for all queued mail.
        text.push_str("\r\n");
        if n == 39 {
            text.push_str(&"a line of a large message \r\n".repeat(100_000));
        }
        let remote = env.start_mx_host(&domain, accept_all_commands).await;
        let id = env.queue.append(&domain, &["b"], Bytes::from(text.clone()));
        sent.push((remote, id, text));
    }
    let node = env.start_node(env.node_config()).await;
    for (remote, id, text) in sent {
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
        assert_eq!(results[0].dkim_selectors, ["r1", "e1"]);
        let taken = remote.accepted_messages().remove(0);
        let (fields, rest) = split_off_dkim_signatures(&taken);
        assert_eq!(fields.len(), 2);
        assert!(
            rest == text.as_bytes(),
            "octets were changed: {:?}",
            rest.escape_ascii().to_string()
        );
    }
    node.shut_down().await;
}

#[tokio::test]
async fn large_message_is_fetched_once_and_signed_only_if_intact() {
    let mut env = TestEnv::new().await;
    env.keys = sample_signing_keys();
    let remote = env.start_mx_host("a.test", accept_all_commands).await;
    let node = env.start_node(env.node_config()).await;
    let line = format!("{}\r\n", "x".repeat(900));
    let text = format!("From: a@shop.example\r\n\r\n{}", line.repeat(1_500));
    let id = env.queue.append("a.test", &["b"], text.clone());
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
    let taken = remote.accepted_messages().remove(0);
    let (fields, rest) = split_off_dkim_signatures(&taken);
    assert!(fields.len() == 2 && rest == text.as_bytes());
    assert_eq!(env.queue.state.lock().fetches, 2, "one fetch per MiB");

    let id = env
        .queue
        .append_customized("a.test", &["b"], text, |handout| {
            handout.message.as_mut().unwrap().digest = Bytes::from_static(&[0; 16]);
        });
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(results[0].verdict(), Verdict::Deferred, "{results:?}");
    assert!(results[0].text.contains("corrupt"), "{results:?}");
    assert_eq!(remote.accepted_messages().len(), 1);
    node.shut_down().await;
}

#[tokio::test]
async fn only_the_tenants_own_domain_in_from_is_signed() {
    let mut env = TestEnv::new().await;
    env.keys = sample_signing_keys();
    let remote = env.start_mx_host("a.test", accept_all_commands).await;
    let unsigned = [
        "From: a@else.example\r\n\r\nx\r\n",
        "From: a@other.example\r\n\r\nx\r\n",
        "From: a@shop.example, b@else.example\r\n\r\nx\r\n",
        "From: a@sub.shop.example\r\n\r\nx\r\n",
        "From: a@send.example\r\n\r\nx\r\n",
        "Subject: nobody\r\n\r\nx\r\n",
        "no header at all\r\n",
    ];
    let mut ids: Vec<_> = unsigned
        .iter()
        .map(|text| env.queue.append("a.test", &["b"], *text))
        .collect();
    // Mail from another tenant with this tenant's domain in From must not be signed.
    ids.push(env.queue.append_customized(
        "a.test",
        &["b"],
        "From: a@shop.example\r\n\r\nx\r\n",
        |handout| {
            handout.message.as_mut().unwrap().tenant = "other".into();
        },
    ));
    // Unauthenticated inbound mail with the tenant's domain in From must not be signed.
    ids.push(env.queue.append_customized(
        "a.test",
        &["b"],
        "From: a@shop.example\r\n\r\nx\r\n",
        |handout| {
            handout.message.as_mut().unwrap().has_principal = false;
        },
    ));
    let node = env.start_node(env.node_config()).await;
    for id in ids {
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
        assert!(results[0].dkim_selectors.is_empty());
    }
    for taken in remote.accepted_messages() {
        assert!(
            !taken.body.starts_with(DKIM_SIGNATURE_PREFIX),
            "{}",
            taken.body.escape_ascii()
        );
    }
    node.shut_down().await;
}

/// The reason for a missing signature is logged exactly once.
#[tokio::test]
async fn a_missing_signature_is_logged_with_its_reason() {
    let mut env = TestEnv::new().await;
    env.keys = sample_signing_keys();
    let lines = LogCapture::start();
    env.start_mx_host("a.test", accept_all_commands).await;
    let append = |from: &str, attempts, has_principal| {
        let text = format!("{from}Subject: x\r\n\r\nx\r\n");
        env.queue
            .append_customized("a.test", &["b"], text, |handout| {
                handout.attempts = attempts;
                handout.message.as_mut().unwrap().has_principal = has_principal;
            })
    };
    let ids = [
        append("From: a@else.example\r\n", 0, true),
        append("From: a@send.example\r\n", 0, true),
        append("", 0, true),
        // These three messages must not be logged as unsigned: a retry, unauthenticated mail, and a
        // message that is signed.
        append("", 1, true),
        append("", 0, false),
        append("From: a@shop.example\r\n", 0, true),
    ];
    let node = env.start_node(env.node_config()).await;
    for id in ids {
        env.queue.wait_for_results(id, 0).await;
    }
    node.shut_down().await;
    let log = lines.text();
    let unsigned_lines = log
        .lines()
        .filter(|line| line.contains("without a DKIM signature"));
    assert_eq!(unsigned_lines.count(), 3, "{log}");
    for (id, reason) in ids.iter().zip([
        "configures DKIM for the domain in the From header",
        "the domain has no usable DKIM key",
        "no From header with an address",
    ]) {
        let is_expected_line = |line: &str| line.contains(&id.to_string()) && line.contains(reason);
        assert!(log.lines().any(is_expected_line), "{reason}: {log}");
    }
}

#[tokio::test]
async fn missing_key_defers_when_signing_is_required() {
    let mut env = TestEnv::new().await;
    env.keys = sample_signing_keys();
    let remote = env.start_mx_host("a.test", accept_all_commands).await;
    let waits = env
        .queue
        .append("a.test", &["b"], "From: a@wait.example\r\n\r\nx\r\n");
    let goes = env
        .queue
        .append("a.test", &["c"], "From: a@shop.example\r\n\r\nx\r\n");
    let node = env.start_node(env.node_config()).await;
    let results = env.queue.wait_for_results(waits, 0).await;
    assert_eq!(results[0].verdict(), Verdict::Deferred, "{results:?}");
    assert!(
        results[0].text == "no usable DKIM key for the sender's domain" && results[0].never_reached
    );
    // After the deferral, the connection must still deliver the next message.
    let results = env.queue.wait_for_results(goes, 0).await;
    assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
    assert_eq!(remote.accepted_messages().len(), 1);
    node.shut_down().await;
}

#[tokio::test]
async fn the_declared_size_counts_the_signatures() {
    let mut env = TestEnv::new().await;
    env.keys = sample_signing_keys();
    let body = "From: a@shop.example\r\n\r\nx\r\n";
    let offer = format!("250-remote.test\r\n250 SIZE {}", body.len() + 10);
    let script = move |verb: &str, _: usize| match verb {
        "EHLO" => reply_with(&offer),
        _ => ServerAction::Normal,
    };
    env.start_mx_host("a.test", script).await;
    let id = env.queue.append("a.test", &["b"], body);
    let node = env.start_node(env.node_config()).await;
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(results[0].enhanced, "5.3.4", "{results:?}");
    node.shut_down().await;
}

/// A DSN from the relay's own host name is signed with its parent domain's key. If the relay has no
/// name, DSNs come from a tenant's domain and use that domain's key.
#[tokio::test]
async fn dsn_is_signed_for_its_from_domain() {
    let mut env = TestEnv::new().await;
    env.keys = sample_signing_keys();
    let remote = env.start_mx_host("a.test", accept_all_commands).await;
    let report = |from: &str, tenant: &'static str, is_report| {
        let text = format!("From: Mail Delivery System <postmaster@{from}>\r\n\r\nx\r\n");
        let adjust = move |handout: &mut proto::v1::Handout| {
            let message = handout.message.as_mut().unwrap();
            message.tenant = tenant.into();
            (message.has_principal, message.is_report) = (false, is_report);
        };
        env.queue.append_customized("a.test", &["b"], text, adjust)
    };
    let sent = [
        (report("shop.example", "default", true), "shop.example"),
        (report("mx.eu.shop.example", "other", true), "shop.example"),
        // Without a key, the DSN is sent unsigned instead of deferred.
        (report("wait.example", "default", true), ""),
        (report("else.example", "default", true), ""),
        // Unauthenticated mail that only looks like a DSN is not signed.
        (report("shop.example", "default", false), ""),
    ];
    let node = env.start_node(env.node_config()).await;
    for (id, domain) in sent {
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
        let signed = results[0].dkim_selectors.len();
        assert_eq!(signed, if domain.is_empty() { 0 } else { 2 }, "{domain}");
    }
    for taken in remote.accepted_messages() {
        let (fields, _) = split_off_dkim_signatures(&taken);
        let names = |field: &&[u8]| field.windows(15).any(|w| w == b"d=shop.example;");
        assert!(fields.iter().all(names), "{}", taken.body.escape_ascii());
    }
    node.shut_down().await;
}

/// A DSN from a domain that a wildcard covers must be signed with the wildcard's DKIM keys, like
/// other mail from that domain.
#[tokio::test]
async fn dsn_is_signed_with_wildcard_keys() {
    let mut env = TestEnv::new().await;
    let mut keys = SigningKeys::default();
    let made = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    let key = SigningKey::from_pem("e1", &made.serialize_der()).unwrap();
    assert!(keys.add_key("default", "*.shop.example", key));
    env.keys = Arc::new(keys);
    let remote = env.start_mx_host("a.test", accept_all_commands).await;
    let node = env.start_node(env.node_config()).await;
    for from in ["mx.shop.example", "shop.example"] {
        let text = format!("From: Mail Delivery System <postmaster@{from}>\r\n\r\nx\r\n");
        let id = env
            .queue
            .append_customized("a.test", &["b"], text, |handout| {
                let message = handout.message.as_mut().unwrap();
                (message.has_principal, message.is_report) = (false, true);
            });
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(results[0].dkim_selectors, ["e1"], "{from}");
    }
    for taken in remote.accepted_messages() {
        let (fields, _) = split_off_dkim_signatures(&taken);
        let names = fields[0].windows(15).any(|w| w == b"d=shop.example;");
        assert!(names, "{}", taken.body.escape_ascii());
    }
    node.shut_down().await;
}

#[tokio::test]
async fn fields_that_the_provider_rewrites_are_not_signed() {
    let pool = "\
apiVersion: postroad.dev/v1alpha1
kind: DeliveryPool
metadata: {name: out}
spec: {egress: {smartHosts: [{host: one.test, port: PORT, tls: Opportunistic, provider: PROVIDER}]}}
";
    let text = "From: a@shop.example\r\nDate: Thu, 1 Jan 2026 00:00:00 +0000\r\nMessage-ID: <1@shop.example>\r\nSubject: x\r\n\r\nx\r\n";
    let keys = sample_signing_keys();
    for (provider, is_signed, count) in [("AmazonSES", false, 1), ("SendGrid", true, 2)] {
        let mut env = TestEnv::new().await;
        env.keys = keys.clone();
        env.load_manifests(&pool.replace("PROVIDER", provider));
        let remote = env.start_host("one.test", accept_all_commands).await;
        let node = env.start_node(env.node_config()).await;
        let id = env.queue.append("a.test", &["b"], text);
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
        let taken = remote.accepted_messages().remove(0);
        let (fields, _) = split_off_dkim_signatures(&taken);
        assert_eq!(fields.len(), count);
        for field in fields {
            let field = String::from_utf8_lossy(field).to_lowercase();
            let names = field
                .split(';')
                .find_map(|tag| tag.trim().strip_prefix("h="));
            let names: Vec<&str> = names.unwrap().split(':').map(str::trim).collect();
            let found = ["subject", "date", "message-id"].map(|name| names.contains(&name));
            assert_eq!(found, [true, is_signed, is_signed], "{field}");
        }
        node.shut_down().await;
    }
}

#[tokio::test]
async fn signature_is_not_shared_across_tenants_or_senders() {
    let mut env = TestEnv::new().await;
    env.keys = sample_signing_keys();
    let remote = env.start_mx_host("a.test", accept_all_commands).await;
    let text = "From: a@shop.example\r\n\r\nx\r\n";
    // Queue all items before the node starts, so that it leases them at the same time.
    let id = env.queue.append("a.test", &["own"], text);
    for (number, tenant, has_principal) in [(1, "other", true), (2, "default", false)] {
        env.queue
            .append_customized("a.test", &["b"], text, |handout| {
                let item = handout.item.as_mut().unwrap();
                item.message = Bytes::copy_from_slice(&id.to_bytes());
                item.number = number;
                let message = handout.message.as_mut().unwrap();
                message.tenant = tenant.into();
                message.has_principal = has_principal;
            });
    }
    let node = env.start_node(env.node_config()).await;
    env.queue.wait_for_results(id, 2).await;
    assert_eq!(remote.accepted_messages().len(), 3);
    for taken in remote.accepted_messages() {
        let is_own = taken.to == ["own@a.test"];
        assert_eq!(
            taken.body.starts_with(DKIM_SIGNATURE_PREFIX),
            is_own,
            "{:?}",
            taken.to
        );
    }
    node.shut_down().await;
}
