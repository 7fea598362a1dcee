//! Tests smart host authentication with passwords and OAuth tokens.

use delivery::Credential;
use message::Ulid;
use proto::v1::{RecipientResult, Verdict};
use sasl::Mechanism;

use crate::support::login::Accounts;
use crate::support::remote::{Action, FakeSmtpServer, reply_with};
use crate::support::tokens::TokenEndpoint;
use crate::support::{Certificate, RunningNode, TestEnv, eventually};

pub const BODY: &str = "From: <ann@shop.example>\r\nSubject: x\r\n\r\nbody\r\n";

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
    pub certificate: Certificate,
}

impl SmartHostFixture {
    pub async fn new() -> SmartHostFixture {
        let names = ["one.test", "two.test", "localhost"].map(String::from);
        let certificate = Certificate(rcgen::generate_simple_self_signed(names).unwrap());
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
        accounts: Accounts,
        script: impl Fn(&str, usize) -> Action + Send + Sync + 'static,
    ) -> FakeSmtpServer {
        let remote = self
            .env
            .start_tls_host(name, &self.certificate, script)
            .await;
        remote.state.lock().accounts = accounts;
        remote
    }

    pub fn declare(&mut self, text: String) {
        self.env.catalog = resource::load_dir(vec![("t.yaml".into(), text)]).unwrap();
    }

    pub fn config(&self) -> delivery::Config {
        let mut config = self.env.long_timeout_config();
        config.tls_ca = Some(self.env.dir.path().join("ca.pem"));
        config
    }

    pub async fn start_node(&self) -> RunningNode {
        self.env.start_node(self.config()).await
    }

    pub fn set_secret(&self, name: &str, username: &str, password: &str) {
        self.env
            .set_secret(self.secret_key(name), username, password);
    }

    /// Returns a Secret's namespaced name.
    pub fn secret_key(&self, name: &str) -> &str {
        let all = self.env.catalog.credentials();
        let mut all = all.into_iter();
        all.find(|one| one.ends_with(&format!("/{name}"))).unwrap()
    }

    pub async fn result(&self, id: Ulid, nth: usize) -> RecipientResult {
        self.env.queue.results(id, nth).await.remove(0)
    }
}

fn accept_all(_: &str, _: usize) -> Action {
    Action::Normal
}

#[tokio::test]
async fn login_uses_best_mechanism_over_verified_tls() {
    for (offered, used) in [
        ("LOGIN PLAIN SCRAM-SHA-256", Mechanism::ScramSha256),
        ("LOGIN PLAIN", Mechanism::Plain),
        ("LOGIN", Mechanism::Login),
    ] {
        let mut hosts = SmartHostFixture::new().await;
        hosts.declare(pool_manifest(&[("one.test", "ses")], hosts.env.port));
        hosts.set_secret("ses", "relay", "pässword");
        let accounts = Accounts::new(offered, [("relay", "pässword")]);
        let remote = hosts.start_host("one.test", accounts, accept_all).await;
        let node = hosts.start_node().await;
        let ids = ["a", "b"].map(|to| hosts.env.queue.append("d.test", &[to], BODY));
        for id in ids {
            let result = hosts.result(id, 0).await;
            assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
            assert!(result.tls.ends_with(", certificate checked"), "{result:?}");
        }
        assert!(
            remote
                .accepted()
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
    hosts.declare(pool_manifest(&[("three.test", "ses")], hosts.env.port));
    hosts.set_secret("ses", "relay", "password");
    let accounts = Accounts::new("PLAIN", [("relay", "password")]);
    let remote = hosts.start_host("three.test", accounts, accept_all).await;
    let node = hosts.start_node().await;
    let id = hosts.env.queue.append("d.test", &["a"], BODY);
    let result = hosts.result(id, 0).await;
    assert_eq!(result.verdict(), Verdict::Deferred, "{result:?}");
    assert!(result.text.contains("not for three.test"), "{result:?}");
    assert!(!result.text.contains("Encrypted"), "{result:?}");
    assert_eq!(remote.count("AUTH"), 0);
    node.shut_down().await;
}

#[tokio::test]
async fn mail_is_retried_when_secret_is_corrected() {
    let mut hosts = SmartHostFixture::new().await;
    hosts.declare(pool_manifest(&[("one.test", "ses")], hosts.env.port));
    let accounts = Accounts::new("PLAIN", [("relay", "new")]);
    let remote = hosts.start_host("one.test", accounts, accept_all).await;
    let node = hosts.start_node().await;
    let first = hosts.env.queue.append("d.test", &["a"], BODY);
    let result = hosts.result(first, 0).await;
    assert_eq!(result.verdict(), Verdict::Deferred, "{result:?}");
    assert!(result.text.contains("/ses"), "{result:?}");
    assert!(result.never_reached && remote.count("CONNECT") == 0);

    hosts.set_secret("ses", "relay", "old");
    let result = hosts.result(first, 1).await;
    assert_eq!((result.verdict(), result.code), (Verdict::Deferred, 535));
    assert_eq!(result.text, "5.7.8 authentication failed");
    // Later mail gets the cached failure, and the host sees no second wrong password.
    let second = hosts.env.queue.append("d.test", &["b"], BODY);
    let result = hosts.result(second, 0).await;
    assert_eq!(result.code, 535, "{result:?}");
    assert_eq!(remote.count("AUTH"), 1);

    hosts.set_secret("ses", "relay", "new");
    let result = hosts.result(first, 2).await;
    assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    let result = hosts.result(second, 1).await;
    assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    node.shut_down().await;
}

#[tokio::test]
async fn changed_secret_closes_open_connections() {
    let mut hosts = SmartHostFixture::new().await;
    hosts.declare(pool_manifest(&[("one.test", "ses")], hosts.env.port));
    hosts.set_secret("ses", "relay", "old");
    let accounts = Accounts::new("PLAIN", [("relay", "old")]);
    let remote = hosts.start_host("one.test", accounts, accept_all).await;
    let node = hosts.start_node().await;
    let id = hosts.env.queue.append("d.test", &["a"], BODY);
    hosts.result(id, 0).await;
    let new = Accounts::new("PLAIN", [("relay", "new")]);
    remote.state.lock().accounts = new;
    hosts.set_secret("ses", "relay", "new");
    eventually("an idle connection ends", || {
        (remote.state.lock().open == 0).then_some(())
    })
    .await;
    let id = hosts.env.queue.append("d.test", &["b"], BODY);
    let result = hosts.result(id, 0).await;
    assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    let connections: Vec<usize> = remote.accepted().iter().map(|one| one.connection).collect();
    assert_eq!(connections, [0, 1]);
    node.shut_down().await;
}

#[tokio::test]
async fn rejected_login_fails_over_to_next_host() {
    let mut hosts = SmartHostFixture::new().await;
    let both = [("one.test", "ses"), ("two.test", "other")];
    hosts.declare(pool_manifest(&both, hosts.env.port));
    hosts.set_secret("ses", "relay", "wrong");
    hosts.set_secret("other", "relay", "right");
    let accounts = || Accounts::new("PLAIN", [("relay", "right")]);
    let first = hosts.start_host("one.test", accounts(), accept_all).await;
    let second = hosts.start_host("two.test", accounts(), accept_all).await;
    let node = hosts.start_node().await;
    for to in ["a", "b"] {
        let id = hosts.env.queue.append("d.test", &[to], BODY);
        let result = hosts.result(id, 0).await;
        assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
        assert_eq!(result.remote_host, "two.test");
    }
    assert_eq!((first.count("AUTH"), second.accepted().len()), (1, 2));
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
    hosts.declare(TENANT_MANIFESTS.replace("PORT", &hosts.env.port.to_string()));
    hosts.env.set_secret("shop/ses", "shop", "right");
    hosts.env.set_secret("club/ses", "club", "right");
    let accounts = [("shop", "right"), ("club", "right")];
    let accounts = Accounts::new("PLAIN", accounts);
    let remote = hosts.start_host("one.test", accounts, accept_all).await;
    let mx = hosts.env.start_mx_host("d.test", accept_all).await;
    let node = hosts.start_node().await;
    let append = |tenant: &str, from: &str| {
        let body = format!("From: <ann@{from}>\r\n\r\nx\r\n");
        let change = |handout: &mut proto::v1::Handout| {
            handout.message.as_mut().unwrap().tenant = tenant.into();
        };
        hosts.env.queue.append_with("d.test", &["a"], body, change)
    };
    let mut ids = Vec::new();
    for _ in 0..5 {
        ids.extend(["shop", "club"].map(|one| append(one, &format!("{one}.example"))));
        // The `default` tenant has no smart host, so its mail goes to the MX host even with another
        // tenant's domain in From.
        ids.push(append("default", "shop.example"));
    }
    for id in ids {
        let result = hosts.result(id, 0).await;
        assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    }
    assert_eq!(mx.accepted().len(), 5);
    let taken = remote.accepted();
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
        let result = hosts.result(append("shop", "shop.example"), 0).await;
        // During backoff, the reply appears in the backoff's text.
        let reply = format!("{} {}", result.code, result.text);
        assert!(reply.contains("535 5.7.8 authentication failed"), "{reply}");
        let result = hosts.result(append("club", "club.example"), 0).await;
        assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    }
    assert!(hosts.env.queue.state.lock().busy.is_empty());
    node.shut_down().await;
}

/// Returns manifests for a pool whose smart host accepts only OAuth tokens.
pub fn oauth_manifests(
    hosts: &SmartHostFixture,
    endpoint: &TokenEndpoint,
    private: bool,
) -> String {
    let port = hosts.env.port;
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
    script: impl Fn(&str, usize) -> Action + Send + Sync + 'static,
) -> (SmartHostFixture, TokenEndpoint, FakeSmtpServer) {
    let mut hosts = SmartHostFixture::new().await;
    let endpoint = TokenEndpoint::start(&hosts.certificate).await;
    let loopback = dns::AddressAnswer::Found(vec!["127.0.0.1".parse().unwrap()]);
    hosts.env.dns.set_addresses("localhost", loopback);
    hosts.declare(oauth_manifests(&hosts, &endpoint, true));
    // The same Secret may also hold a password for another host.
    let credential = Credential {
        password: "of another host".into(),
        client_secret: Some("s&cret".into()),
        ..Credential::default()
    };
    hosts
        .env
        .set_credential(hosts.secret_key("office"), credential);
    let accounts = Accounts::new("LOGIN XOAUTH2", [("relay@shop.example", "t1")]);
    let remote = hosts.start_host("one.test", accounts, script).await;
    (hosts, endpoint, remote)
}

#[tokio::test]
async fn token_is_cached_and_refreshed_on_mid_session_expiry() {
    let script = |verb: &str, nth: usize| match (verb, nth) {
        ("MAIL", 1) => reply_with("535 5.7.3 Authentication unsuccessful"),
        _ => Action::Normal,
    };
    let (hosts, endpoint, remote) = oauth_fixture(script).await;
    endpoint.set_token("t1");
    let node = hosts.start_node().await;
    let id = hosts.env.queue.append("d.test", &["a"], BODY);
    let result = hosts.result(id, 0).await;
    assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    let form = "grant_type=client_credentials&client_id=postroad&client_secret=s%26cret\
                &scope=https%3A%2F%2Foutlook.office365.com%2F.default";
    assert_eq!(endpoint.requests(), [form]);

    endpoint.set_token("t2");
    let new = Accounts::new("XOAUTH2", [("relay@shop.example", "t2")]);
    remote.state.lock().accounts = new;
    for to in ["b", "c", "d"] {
        let id = hosts.env.queue.append("d.test", &[to], BODY);
        let result = hosts.result(id, 0).await;
        assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    }
    assert_eq!(endpoint.requests().len(), 2);
    node.shut_down().await;
}

#[tokio::test]
async fn mail_waits_with_the_reason_while_there_is_no_token() {
    let (hosts, endpoint, remote) = oauth_fixture(accept_all).await;
    let consent = r#"{"error":"invalid_grant","error_description":"AADSTS65001: The user or administrator has not consented.\r\nTrace ID: 1"}"#;
    endpoint.set_response("400 Bad Request", consent);
    let node = hosts.start_node().await;
    let id = hosts.env.queue.append("d.test", &["a"], BODY);
    let result = hosts.result(id, 0).await;
    assert_eq!(result.verdict(), Verdict::Deferred, "{result:?}");
    let expected =
        "invalid_grant: AADSTS65001: The user or administrator has not consented. Trace ID: 1";
    assert!(result.text.ends_with(expected), "{result:?}");
    endpoint.set_response("503 Service Unavailable", "<html>");
    hosts.set_secret("office", "", "second");
    let result = hosts.result(id, 1).await;
    assert!(result.text.ends_with("does not say why"), "{result:?}");
    assert_eq!(remote.count("CONNECT"), 0);
    endpoint.set_token("t1");
    hosts.set_secret("office", "", "third");
    let result = hosts.result(id, 2).await;
    assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    node.shut_down().await;
}

#[tokio::test]
async fn private_token_endpoint_is_not_contacted_by_default() {
    let (mut hosts, endpoint, _) = oauth_fixture(accept_all).await;
    endpoint.set_token("t1");
    hosts.declare(oauth_manifests(&hosts, &endpoint, false));
    let node = hosts.start_node().await;
    let id = hosts.env.queue.append("d.test", &["a"], BODY);
    let result = hosts.result(id, 0).await;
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
        _ => Action::Normal,
    };
    let (hosts, endpoint, _) = oauth_fixture(script).await;
    endpoint.set_token("t1");
    let node = hosts.start_node().await;
    let id = hosts.env.queue.append("d.test", &["a"], BODY);
    let result = hosts.result(id, 0).await;
    assert_eq!((result.verdict(), result.code), (Verdict::Deferred, 554));
    assert!(result.text.contains("quota was exceeded"), "{result:?}");
    node.shut_down().await;
}

#[tokio::test]
async fn fixed_sender_replaces_envelope_and_from() {
    let mut hosts = SmartHostFixture::new().await;
    let text = pool_manifest(&[("one.test", "ses")], hosts.env.port);
    let auth = "auth: {secretName: ses}";
    let with_sender = format!("{auth}, sender: relay@shop.example");
    hosts.declare(text.replace(auth, &with_sender));
    hosts.set_secret("ses", "relay", "password");
    let accounts = Accounts::new("PLAIN", [("relay", "password")]);
    let remote = hosts.start_host("one.test", accounts, accept_all).await;
    let node = hosts.start_node().await;
    let large = format!("{BODY}{}", "0123456789\r\n".repeat(200_000));
    for body in [BODY, &large] {
        let id = hosts.env.queue.append("d.test", &["a"], body.to_owned());
        let result = hosts.result(id, 0).await;
        assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    }
    let from = "From: <ann@shop.example>\r\n";
    let as_account = "From: <relay@shop.example>\r\nReply-To: <ann@shop.example>\r\n";
    for (taken, body) in remote.accepted().iter().zip([BODY, &large]) {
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
async fn limited_host(limits: &str, messages: usize) -> (SmartHostFixture, FakeSmtpServer) {
    let mut hosts = SmartHostFixture::new().await;
    let auth = "auth: {secretName: ses}";
    let text = TENANT_MANIFESTS.replace("PORT", &hosts.env.port.to_string());
    hosts.declare(text.replacen(auth, &format!("{auth}, limits: {limits}"), 1));
    hosts.env.set_secret("shop/ses", "shop", "right");
    let accounts = Accounts::new("PLAIN", [("shop", "right")]);
    let remote = hosts.start_host("one.test", accounts, accept_all).await;
    let to_tenant = |handout: &mut proto::v1::Handout| {
        handout.message.as_mut().unwrap().tenant = "shop".into();
    };
    for _ in 0..messages {
        let queue = &hosts.env.queue;
        queue.append_with("d.test", &["a"], BODY, to_tenant);
    }
    (hosts, remote)
}

#[tokio::test]
async fn mail_beyond_rate_limit_returns_to_queue() {
    // A node keeps only ten seconds' worth of mail leased, which is ten of these forty messages.
    let (hosts, remote) = limited_host("{messagesPerMinute: 60}", 40).await;
    let node = hosts.start_node().await;
    eventually("the surplus is back in the queue", || {
        let state = hosts.env.queue.state.lock();
        (state.released.len() + state.settled.len() >= 30).then_some(())
    })
    .await;
    assert!(remote.accepted().len() < 10);
    node.shut_down().await;
}

#[tokio::test]
async fn smart_host_rate_limit_is_enforced() {
    const MESSAGES: usize = 40;
    let (hosts, remote) = limited_host("{connections: 2, messagesPerMinute: 6000}", MESSAGES).await;
    let begun = std::time::Instant::now();
    let node = hosts.start_node().await;
    eventually("all are taken", || {
        (remote.accepted().len() == MESSAGES).then_some(())
    })
    .await;
    // The first message starts immediately, the others 10 ms apart.
    assert!(begun.elapsed() >= std::time::Duration::from_millis(10 * (MESSAGES as u64 - 5)));
    assert!(remote.state.lock().peak_connections <= 2);
    node.shut_down().await;
    assert_eq!(remote.accepted().len(), MESSAGES);
}
