//! Tests smart host authentication with passwords and OAuth tokens.

use delivery::SmartHostCredential;
use message::Ulid;
use proto::v1::{RecipientResult, Verdict};
use sasl::Mechanism;

use crate::support::login::FakeAuthConfig;
use crate::support::remote::{ScriptedHost, ServerAction, reply_with};
use crate::support::tokens::FakeTokenEndpoint;
use crate::support::{RunningNode, SelfSignedCert, TestEnv, eventually};

pub const SAMPLE_MESSAGE: &str = "From: <ann@shop.example>\r\nSubject: x\r\n\r\nbody\r\n";

/// Returns a DeliveryPool manifest with these smart hosts, each with its own Secret.
pub fn pool_manifest(hosts: &[(&str, &str)], port: u16) -> String {
    let host = |(host, secret): &(&str, &str)| {
        format!("      - {{host: {host}, port: {port}, auth: {{secretName: {secret}}}}}\n")
    };
    let hosts: String = hosts.iter().map(host).collect();
    format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {{name: out}}\nspec:\n  egress:\n    smartHosts:\n{hosts}"
    )
}

/// A test environment whose smart hosts have a trusted certificate.
pub struct SmartHostFixture {
    pub env: TestEnv,
    pub certificate: SelfSignedCert,
}

impl SmartHostFixture {
    pub async fn new() -> SmartHostFixture {
        let names = ["one.test", "two.test", "localhost"].map(String::from);
        let certificate = SelfSignedCert(rcgen::generate_simple_self_signed(names).unwrap());
        let world = TestEnv::new().await;
        std::fs::write(world.dir.path().join("ca.pem"), certificate.0.cert.pem()).unwrap();
        SmartHostFixture {
            env: world,
            certificate,
        }
    }

    pub async fn start_host(
        &mut self,
        name: &str,
        accounts: FakeAuthConfig,
        script: impl Fn(&str, usize) -> ServerAction + Send + Sync + 'static,
    ) -> ScriptedHost {
        let remote = self
            .env
            .start_tls_host(name, &self.certificate, script)
            .await;
        remote.state.lock().accounts = accounts;
        remote
    }

    pub fn load_manifests(&mut self, text: String) {
        self.env.catalog =
            resource::compile_files_to_catalog(vec![("t.yaml".into(), text)]).unwrap();
    }

    pub fn node_config(&self) -> delivery::DeliveryNodeConfig {
        let mut config = self.env.node_config();
        config.tls_ca = Some(self.env.dir.path().join("ca.pem"));
        config
    }

    pub async fn start_node(&self) -> RunningNode {
        self.env.start_node(self.node_config()).await
    }

    pub fn set_secret(&self, name: &str, username: &str, password: &str) {
        self.env
            .set_secret(self.namespaced_secret_name(name), username, password);
    }

    /// Returns a Secret's namespaced name.
    pub fn namespaced_secret_name(&self, name: &str) -> &str {
        let all = self.env.catalog.smart_host_credential_names();
        let mut all = all.into_iter();
        all.find(|one| one.ends_with(&format!("/{name}"))).unwrap()
    }

    pub async fn wait_for_first_recipient_result(&self, id: Ulid, nth: usize) -> RecipientResult {
        self.env.queue.wait_for_results(id, nth).await.remove(0)
    }
}

fn accept_all_commands(_: &str, _: usize) -> ServerAction {
    ServerAction::Normal
}

#[tokio::test]
async fn login_uses_best_mechanism_over_verified_tls() {
    for (offered, used) in [
        ("LOGIN PLAIN SCRAM-SHA-256", Mechanism::ScramSha256),
        ("LOGIN PLAIN", Mechanism::Plain),
        ("LOGIN", Mechanism::Login),
    ] {
        let mut hosts = SmartHostFixture::new().await;
        hosts.load_manifests(pool_manifest(
            &[("one.test", "ses")],
            hosts.env.free_loopback_port,
        ));
        hosts.set_secret("ses", "relay", "pässword");
        let accounts = FakeAuthConfig::new(offered, [("relay", "pässword")]);
        let remote = hosts
            .start_host("one.test", accounts, accept_all_commands)
            .await;
        let node = hosts.start_node().await;
        let ids = ["a", "b"].map(|to| hosts.env.queue.append("d.test", &[to], SAMPLE_MESSAGE));
        for id in ids {
            let result = hosts.wait_for_first_recipient_result(id, 0).await;
            assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
            assert!(result.tls.ends_with(", certificate checked"), "{result:?}");
        }
        assert!(
            remote
                .accepted_messages()
                .iter()
                .all(|taken| taken.username == "relay")
        );
        let tried = remote.state.lock().accounts.attempts.clone();
        let expected = ("relay".to_owned(), used, true);
        assert!(tried.iter().all(|one| *one == expected), "{tried:?}");
        node.shut_down().await;
    }
}

#[tokio::test]
async fn password_is_not_sent_on_certificate_mismatch() {
    let mut hosts = SmartHostFixture::new().await;
    hosts.load_manifests(pool_manifest(
        &[("three.test", "ses")],
        hosts.env.free_loopback_port,
    ));
    hosts.set_secret("ses", "relay", "password");
    let accounts = FakeAuthConfig::new("PLAIN", [("relay", "password")]);
    let remote = hosts
        .start_host("three.test", accounts, accept_all_commands)
        .await;
    let node = hosts.start_node().await;
    let id = hosts.env.queue.append("d.test", &["a"], SAMPLE_MESSAGE);
    let result = hosts.wait_for_first_recipient_result(id, 0).await;
    assert_eq!(result.verdict(), Verdict::Deferred, "{result:?}");
    assert!(result.text.contains("not for three.test"), "{result:?}");
    assert!(!result.text.contains("Encrypted"), "{result:?}");
    assert_eq!(remote.step_count("AUTH"), 0);
    node.shut_down().await;
}

#[tokio::test]
async fn mail_is_retried_when_secret_is_corrected() {
    let mut hosts = SmartHostFixture::new().await;
    hosts.load_manifests(pool_manifest(
        &[("one.test", "ses")],
        hosts.env.free_loopback_port,
    ));
    let accounts = FakeAuthConfig::new("PLAIN", [("relay", "new")]);
    let remote = hosts
        .start_host("one.test", accounts, accept_all_commands)
        .await;
    let node = hosts.start_node().await;
    let first = hosts.env.queue.append("d.test", &["a"], SAMPLE_MESSAGE);
    let result = hosts.wait_for_first_recipient_result(first, 0).await;
    assert_eq!(result.verdict(), Verdict::Deferred, "{result:?}");
    assert!(result.text.contains("/ses"), "{result:?}");
    assert!(result.never_reached && remote.step_count("CONNECT") == 0);

    hosts.set_secret("ses", "relay", "old");
    let result = hosts.wait_for_first_recipient_result(first, 1).await;
    assert_eq!((result.verdict(), result.code), (Verdict::Deferred, 535));
    assert_eq!(result.text, "5.7.8 authentication failed");
    // Later mail gets the cached failure, and the host sees no second wrong password.
    let second = hosts.env.queue.append("d.test", &["b"], SAMPLE_MESSAGE);
    let result = hosts.wait_for_first_recipient_result(second, 0).await;
    assert_eq!(result.code, 535, "{result:?}");
    assert_eq!(remote.step_count("AUTH"), 1);

    hosts.set_secret("ses", "relay", "new");
    let result = hosts.wait_for_first_recipient_result(first, 2).await;
    assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    let result = hosts.wait_for_first_recipient_result(second, 1).await;
    assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    node.shut_down().await;
}

#[tokio::test]
async fn changed_secret_closes_open_connections() {
    let mut hosts = SmartHostFixture::new().await;
    hosts.load_manifests(pool_manifest(
        &[("one.test", "ses")],
        hosts.env.free_loopback_port,
    ));
    hosts.set_secret("ses", "relay", "old");
    let accounts = FakeAuthConfig::new("PLAIN", [("relay", "old")]);
    let remote = hosts
        .start_host("one.test", accounts, accept_all_commands)
        .await;
    let node = hosts.start_node().await;
    let id = hosts.env.queue.append("d.test", &["a"], SAMPLE_MESSAGE);
    hosts.wait_for_first_recipient_result(id, 0).await;
    let new = FakeAuthConfig::new("PLAIN", [("relay", "new")]);
    remote.state.lock().accounts = new;
    hosts.set_secret("ses", "relay", "new");
    eventually("an idle connection ends", || {
        (remote.record().open == 0).then_some(())
    })
    .await;
    let id = hosts.env.queue.append("d.test", &["b"], SAMPLE_MESSAGE);
    let result = hosts.wait_for_first_recipient_result(id, 0).await;
    assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    let connections: Vec<usize> = remote
        .accepted_messages()
        .iter()
        .map(|one| one.connection)
        .collect();
    assert_eq!(connections, [0, 1]);
    node.shut_down().await;
}

#[tokio::test]
async fn rejected_login_fails_over_to_next_host() {
    let mut hosts = SmartHostFixture::new().await;
    let both = [("one.test", "ses"), ("two.test", "other")];
    hosts.load_manifests(pool_manifest(&both, hosts.env.free_loopback_port));
    hosts.set_secret("ses", "relay", "wrong");
    hosts.set_secret("other", "relay", "right");
    let accounts = || FakeAuthConfig::new("PLAIN", [("relay", "right")]);
    let first = hosts
        .start_host("one.test", accounts(), accept_all_commands)
        .await;
    let second = hosts
        .start_host("two.test", accounts(), accept_all_commands)
        .await;
    let node = hosts.start_node().await;
    for to in ["a", "b"] {
        let id = hosts.env.queue.append("d.test", &[to], SAMPLE_MESSAGE);
        let result = hosts.wait_for_first_recipient_result(id, 0).await;
        assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
        assert_eq!(result.remote_host, "two.test");
    }
    assert_eq!(
        (first.step_count("AUTH"), second.accepted_messages().len()),
        (1, 2)
    );
    node.shut_down().await;
}

/// Manifests for two tenants that each have an account at the same smart host. The `default` tenant
/// has none.
const TENANT_MANIFESTS: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: shop, namespace: shop}
spec: {domain: shop.example, outbound: {networks: [10.0.0.0/8], smartHosts: [{host: one.test, port: PORT, auth: {secretName: ses}}]}}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: club, namespace: club}
spec: {domain: club.example, outbound: {networks: [10.0.0.0/8], smartHosts: [{host: one.test, port: PORT, auth: {secretName: ses}}]}}
";

#[tokio::test]
async fn tenant_accounts_share_no_connection_or_backoff() {
    let mut hosts = SmartHostFixture::new().await;
    hosts.load_manifests(
        TENANT_MANIFESTS.replace("PORT", &hosts.env.free_loopback_port.to_string()),
    );
    hosts.env.set_secret("shop/ses", "shop", "right");
    hosts.env.set_secret("club/ses", "club", "right");
    let accounts = [("shop", "right"), ("club", "right")];
    let accounts = FakeAuthConfig::new("PLAIN", accounts);
    let remote = hosts
        .start_host("one.test", accounts, accept_all_commands)
        .await;
    let mx = hosts.env.start_mx_host("d.test", accept_all_commands).await;
    let node = hosts.start_node().await;
    let append = |tenant: &str, from: &str| {
        let body = format!("From: <ann@{from}>\r\n\r\nx\r\n");
        let change = |handout: &mut proto::v1::Handout| {
            handout.message.as_mut().unwrap().tenant = tenant.into();
        };
        hosts
            .env
            .queue
            .append_customized("d.test", &["a"], body, change)
    };
    let mut ids = Vec::new();
    for _ in 0..5 {
        ids.extend(["shop", "club"].map(|one| append(one, &format!("{one}.example"))));
        // The `default` tenant has no smart host, so its mail goes to the MX host even with another
        // tenant's domain in From.
        ids.push(append("default", "shop.example"));
    }
    for id in ids {
        let result = hosts.wait_for_first_recipient_result(id, 0).await;
        assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    }
    assert_eq!(mx.accepted_messages().len(), 5);
    let taken = remote.accepted_messages();
    assert_eq!(taken.len(), 10);
    for one in &taken {
        let others = taken
            .iter()
            .filter(|other| other.connection == one.connection);
        assert!(
            others
                .into_iter()
                .all(|other| other.username == one.username)
        );
        assert!(String::from_utf8_lossy(&one.body).contains(&format!("@{}.example", one.username)));
    }

    hosts.env.set_secret("shop/ses", "shop", "wrong");
    for _ in 0..7 {
        let result = hosts
            .wait_for_first_recipient_result(append("shop", "shop.example"), 0)
            .await;
        // Once the smart host is in backoff, its 535 reply appears in the result's text and not in
        // its code, so search both.
        let reply = format!("{} {}", result.code, result.text);
        assert!(reply.contains("535 5.7.8 authentication failed"), "{reply}");
        let result = hosts
            .wait_for_first_recipient_result(append("club", "club.example"), 0)
            .await;
        assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    }
    assert!(hosts.env.queue.state.lock().busy.is_empty());
    node.shut_down().await;
}

/// Returns manifests for a pool whose smart host accepts only OAuth tokens.
pub fn oauth_manifests(
    hosts: &SmartHostFixture,
    endpoint: &FakeTokenEndpoint,
    private: bool,
) -> String {
    let port = hosts.env.free_loopback_port;
    let url = &endpoint.url;
    format!(
        "apiVersion: postroad.dev/v1alpha1
kind: DeliveryPool
metadata: {{name: out}}
spec:
  egress:
    smartHost:
      host: one.test
      port: {port}
      auth:
        secretName: office
        username: relay@shop.example
        oauth: {{tokenURL: \"{url}\", clientId: postroad, scope: \"https://outlook.office365.com/.default\"}}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayCluster
metadata: {{name: relay}}
spec: {{access: {{privateTokenEndpoints: {private}}}}}
"
    )
}

pub async fn oauth_fixture(
    script: impl Fn(&str, usize) -> ServerAction + Send + Sync + 'static,
) -> (SmartHostFixture, FakeTokenEndpoint, ScriptedHost) {
    let mut hosts = SmartHostFixture::new().await;
    let endpoint = FakeTokenEndpoint::start(&hosts.certificate).await;
    let loopback = dns::AddressAnswer::Found(vec!["127.0.0.1".parse().unwrap()]);
    hosts.env.dns.set_addresses("localhost", loopback);
    hosts.load_manifests(oauth_manifests(&hosts, &endpoint, true));
    // Store both a password and a client secret, to check that OAuth uses the client secret.
    let credential = SmartHostCredential {
        password: "of another host".into(),
        client_secret: Some("s&cret".into()),
        ..SmartHostCredential::default()
    };
    hosts
        .env
        .set_credential(hosts.namespaced_secret_name("office"), credential);
    let accounts = FakeAuthConfig::new("LOGIN XOAUTH2", [("relay@shop.example", "t1")]);
    let remote = hosts.start_host("one.test", accounts, script).await;
    (hosts, endpoint, remote)
}

#[tokio::test]
async fn token_is_cached_and_refreshed_on_mid_session_expiry() {
    let script = |verb: &str, nth: usize| match (verb, nth) {
        ("MAIL", 1) => reply_with("535 5.7.3 Authentication unsuccessful"),
        _ => ServerAction::Normal,
    };
    let (hosts, endpoint, remote) = oauth_fixture(script).await;
    endpoint.set_token("t1");
    let node = hosts.start_node().await;
    let id = hosts.env.queue.append("d.test", &["a"], SAMPLE_MESSAGE);
    let result = hosts.wait_for_first_recipient_result(id, 0).await;
    assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    let form = "grant_type=client_credentials&client_id=postroad&client_secret=s%26cret\
                &scope=https%3A%2F%2Foutlook.office365.com%2F.default";
    assert_eq!(endpoint.request_bodies(), [form]);

    endpoint.set_token("t2");
    let new = FakeAuthConfig::new("XOAUTH2", [("relay@shop.example", "t2")]);
    remote.state.lock().accounts = new;
    for to in ["b", "c", "d"] {
        let id = hosts.env.queue.append("d.test", &[to], SAMPLE_MESSAGE);
        let result = hosts.wait_for_first_recipient_result(id, 0).await;
        assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    }
    assert_eq!(endpoint.request_bodies().len(), 2);
    node.shut_down().await;
}

#[tokio::test]
async fn mail_waits_with_the_reason_while_there_is_no_token() {
    let (hosts, endpoint, remote) = oauth_fixture(accept_all_commands).await;
    let consent = r#"{"error":"invalid_grant","error_description":"AADSTS65001: The user or administrator has not consented.\r\nTrace ID: 1"}"#;
    endpoint.set_response("400 Bad Request", consent);
    let node = hosts.start_node().await;
    let id = hosts.env.queue.append("d.test", &["a"], SAMPLE_MESSAGE);
    let result = hosts.wait_for_first_recipient_result(id, 0).await;
    assert_eq!(result.verdict(), Verdict::Deferred, "{result:?}");
    let expected =
        "invalid_grant: AADSTS65001: The user or administrator has not consented. Trace ID: 1";
    assert!(result.text.ends_with(expected), "{result:?}");
    endpoint.set_response("503 Service Unavailable", "<html>");
    hosts.set_secret("office", "", "second");
    let result = hosts.wait_for_first_recipient_result(id, 1).await;
    assert!(
        result.text.ends_with("rejected without a reason"),
        "{result:?}"
    );
    assert_eq!(remote.step_count("CONNECT"), 0);
    endpoint.set_token("t1");
    hosts.set_secret("office", "", "third");
    let result = hosts.wait_for_first_recipient_result(id, 2).await;
    assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    node.shut_down().await;
}

#[tokio::test]
async fn private_token_endpoint_is_not_contacted_by_default() {
    let (mut hosts, endpoint, _) = oauth_fixture(accept_all_commands).await;
    endpoint.set_token("t1");
    hosts.load_manifests(oauth_manifests(&hosts, &endpoint, false));
    let node = hosts.start_node().await;
    let id = hosts.env.queue.append("d.test", &["a"], SAMPLE_MESSAGE);
    let result = hosts.wait_for_first_recipient_result(id, 0).await;
    assert_eq!(result.verdict(), Verdict::Deferred, "{result:?}");
    assert!(result.text.contains("privateTokenEndpoints"), "{result:?}");
    assert_eq!(endpoint.state.lock().connections, 0);
    node.shut_down().await;
}

#[tokio::test]
async fn provider_quota_rejection_defers_mail() {
    let line = "554 5.2.0 STOREDRV.Submission.Exception:SubmissionQuotaExceededException; the sender's submission quota was exceeded";
    let script = move |verb: &str, _: usize| match verb {
        "DOT" => reply_with(line),
        _ => ServerAction::Normal,
    };
    let (hosts, endpoint, _) = oauth_fixture(script).await;
    endpoint.set_token("t1");
    let node = hosts.start_node().await;
    let id = hosts.env.queue.append("d.test", &["a"], SAMPLE_MESSAGE);
    let result = hosts.wait_for_first_recipient_result(id, 0).await;
    assert_eq!((result.verdict(), result.code), (Verdict::Deferred, 554));
    assert!(result.text.contains("quota was exceeded"), "{result:?}");
    node.shut_down().await;
}

#[tokio::test]
async fn fixed_sender_replaces_envelope_and_from() {
    let mut hosts = SmartHostFixture::new().await;
    let text = pool_manifest(&[("one.test", "ses")], hosts.env.free_loopback_port);
    let auth = "auth: {secretName: ses}";
    let with_sender = format!("{auth}, sender: relay@shop.example");
    hosts.load_manifests(text.replace(auth, &with_sender));
    hosts.set_secret("ses", "relay", "password");
    let accounts = FakeAuthConfig::new("PLAIN", [("relay", "password")]);
    let remote = hosts
        .start_host("one.test", accounts, accept_all_commands)
        .await;
    let node = hosts.start_node().await;
    let large = format!("{SAMPLE_MESSAGE}{}", "0123456789\r\n".repeat(200_000));
    for body in [SAMPLE_MESSAGE, &large] {
        let id = hosts.env.queue.append("d.test", &["a"], body.to_owned());
        let result = hosts.wait_for_first_recipient_result(id, 0).await;
        assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    }
    let from = "From: <ann@shop.example>\r\n";
    let as_account = "From: <relay@shop.example>\r\nReply-To: <ann@shop.example>\r\n";
    for (taken, body) in remote
        .accepted_messages()
        .iter()
        .zip([SAMPLE_MESSAGE, &large])
    {
        assert_eq!(taken.from, "relay@shop.example");
        let expected = body.replace(from, as_account);
        assert!(
            taken.body == expected.as_bytes(),
            "{} octets",
            taken.body.len()
        );
    }
    node.shut_down().await;
}

/// Sets up a smart host of the tenant `shop` with these limits, and queues `messages` for it.
async fn rate_limited_host_with_mail(
    limits: &str,
    messages: usize,
) -> (SmartHostFixture, ScriptedHost) {
    let mut hosts = SmartHostFixture::new().await;
    let auth = "auth: {secretName: ses}";
    let text = TENANT_MANIFESTS.replace("PORT", &hosts.env.free_loopback_port.to_string());
    hosts.load_manifests(text.replacen(auth, &format!("{auth}, limits: {limits}"), 1));
    hosts.env.set_secret("shop/ses", "shop", "right");
    let accounts = FakeAuthConfig::new("PLAIN", [("shop", "right")]);
    let remote = hosts
        .start_host("one.test", accounts, accept_all_commands)
        .await;
    let to_tenant = |handout: &mut proto::v1::Handout| {
        handout.message.as_mut().unwrap().tenant = "shop".into();
    };
    for _ in 0..messages {
        let queue = &hosts.env.queue;
        queue.append_customized("d.test", &["a"], SAMPLE_MESSAGE, to_tenant);
    }
    (hosts, remote)
}

#[tokio::test]
async fn mail_beyond_rate_limit_returns_to_queue() {
    // A node keeps only ten seconds' worth of mail leased, which is ten of these forty messages.
    let (hosts, remote) = rate_limited_host_with_mail("{messagesPerMinute: 60}", 40).await;
    let node = hosts.start_node().await;
    eventually("the surplus is back in the queue", || {
        let state = hosts.env.queue.state.lock();
        (state.released.len() + state.settled.len() >= 30).then_some(())
    })
    .await;
    assert!(remote.accepted_messages().len() < 10);
    node.shut_down().await;
}

#[tokio::test]
async fn smart_host_rate_limit_is_enforced() {
    const MESSAGE_COUNT: usize = 40;
    let (hosts, remote) =
        rate_limited_host_with_mail("{connections: 2, messagesPerMinute: 6000}", MESSAGE_COUNT)
            .await;
    let begun = std::time::Instant::now();
    let node = hosts.start_node().await;
    eventually("all are taken", || {
        (remote.accepted_messages().len() == MESSAGE_COUNT).then_some(())
    })
    .await;
    // At 6,000 messages per minute, messages start 10 ms apart, so check the total time.
    assert!(begun.elapsed() >= std::time::Duration::from_millis(10 * (MESSAGE_COUNT as u64 - 5)));
    assert!(remote.record().peak_open <= 2);
    node.shut_down().await;
    assert_eq!(remote.accepted_messages().len(), MESSAGE_COUNT);
}
