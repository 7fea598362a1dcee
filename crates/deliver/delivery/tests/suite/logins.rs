//! Tests smart host authentication with passwords and OAuth tokens.

use delivery::Credential;
use message::Ulid;
use proto::v1::{RecipientResult, Verdict};
use sasl::Mechanism;

use crate::support::login::Accounts;
use crate::support::remote::{Action, Remote, say};
use crate::support::tokens::Endpoint;
use crate::support::{Certificate, RunningNode, TestEnv, eventually};

pub const BODY: &str = "From: <ann@shop.example>\r\nSubject: x\r\n\r\nbody\r\n";

/// Returns a DeliveryPool manifest with these smart hosts, each with its own Secret.
pub fn pool(hosts: &[(&str, &str)], port: u16) -> String {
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
    pub world: TestEnv,
    pub certificate: Certificate,
}

impl SmartHostFixture {
    pub async fn new() -> SmartHostFixture {
        let names = ["one.test", "two.test", "localhost"].map(String::from);
        let certificate = Certificate(rcgen::generate_simple_self_signed(names).unwrap());
        let world = TestEnv::new().await;
        std::fs::write(world.dir.path().join("ca.pem"), certificate.0.cert.pem()).unwrap();
        SmartHostFixture { world, certificate }
    }

    pub async fn host(
        &mut self,
        name: &str,
        accounts: Accounts,
        script: impl Fn(&str, usize) -> Action + Send + Sync + 'static,
    ) -> Remote {
        let remote = self.world.tls_remote(name, &self.certificate, script).await;
        remote.seen.lock().accounts = accounts;
        remote
    }

    pub fn declare(&mut self, text: String) {
        self.world.catalog = resource::load_dir(vec![("t.yaml".into(), text)]).unwrap();
    }

    pub fn config(&self) -> delivery::Config {
        let mut config = self.world.long_timeout_config();
        config.tls_ca = Some(self.world.dir.path().join("ca.pem"));
        config
    }

    pub async fn node(&self) -> RunningNode {
        self.world.node(self.config()).await
    }

    pub fn secret(&self, name: &str, username: &str, password: &str) {
        self.world.secret(self.secret_key(name), username, password);
    }

    /// Returns a Secret's namespaced name.
    pub fn secret_key(&self, name: &str) -> &str {
        let all = self.world.catalog.credentials();
        let mut all = all.into_iter();
        all.find(|one| one.ends_with(&format!("/{name}"))).unwrap()
    }

    pub async fn result(&self, id: Ulid, nth: usize) -> RecipientResult {
        self.world.queue.results(id, nth).await.remove(0)
    }
}

fn good(_: &str, _: usize) -> Action {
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
        hosts.declare(pool(&[("one.test", "ses")], hosts.world.port));
        hosts.secret("ses", "relay", "pässword");
        let accounts = Accounts::of(offered, [("relay", "pässword")]);
        let remote = hosts.host("one.test", accounts, good).await;
        let node = hosts.node().await;
        let ids = ["a", "b"].map(|to| hosts.world.queue.append("d.test", &[to], BODY));
        for id in ids {
            let result = hosts.result(id, 0).await;
            assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
            assert!(result.tls.ends_with(", certificate checked"), "{result:?}");
        }
        assert!(remote.taken().iter().all(|taken| taken.username == "relay"));
        let tried = remote.seen.lock().accounts.tried.clone();
        let expected = ("relay".to_owned(), used, true);
        assert!(tried.iter().all(|one| *one == expected), "{tried:?}");
        node.shut_down().await;
    }
}

#[tokio::test]
async fn password_is_not_sent_on_certificate_mismatch() {
    let mut hosts = SmartHostFixture::new().await;
    hosts.declare(pool(&[("three.test", "ses")], hosts.world.port));
    hosts.secret("ses", "relay", "password");
    let accounts = Accounts::of("PLAIN", [("relay", "password")]);
    let remote = hosts.host("three.test", accounts, good).await;
    let node = hosts.node().await;
    let id = hosts.world.queue.append("d.test", &["a"], BODY);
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
    hosts.declare(pool(&[("one.test", "ses")], hosts.world.port));
    let accounts = Accounts::of("PLAIN", [("relay", "new")]);
    let remote = hosts.host("one.test", accounts, good).await;
    let node = hosts.node().await;
    let first = hosts.world.queue.append("d.test", &["a"], BODY);
    let result = hosts.result(first, 0).await;
    assert_eq!(result.verdict(), Verdict::Deferred, "{result:?}");
    assert!(result.text.contains("/ses"), "{result:?}");
    assert!(result.never_reached && remote.count("CONNECT") == 0);

    hosts.secret("ses", "relay", "old");
    let result = hosts.result(first, 1).await;
    assert_eq!((result.verdict(), result.code), (Verdict::Deferred, 535));
    assert_eq!(result.text, "5.7.8 authentication failed");
    // Later mail gets the cached failure, and the host sees no second wrong password.
    let second = hosts.world.queue.append("d.test", &["b"], BODY);
    let result = hosts.result(second, 0).await;
    assert_eq!(result.code, 535, "{result:?}");
    assert_eq!(remote.count("AUTH"), 1);

    hosts.secret("ses", "relay", "new");
    let result = hosts.result(first, 2).await;
    assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    let result = hosts.result(second, 1).await;
    assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    node.shut_down().await;
}

#[tokio::test]
async fn changed_secret_closes_open_connections() {
    let mut hosts = SmartHostFixture::new().await;
    hosts.declare(pool(&[("one.test", "ses")], hosts.world.port));
    hosts.secret("ses", "relay", "old");
    let accounts = Accounts::of("PLAIN", [("relay", "old")]);
    let remote = hosts.host("one.test", accounts, good).await;
    let node = hosts.node().await;
    let id = hosts.world.queue.append("d.test", &["a"], BODY);
    hosts.result(id, 0).await;
    let new = Accounts::of("PLAIN", [("relay", "new")]);
    remote.seen.lock().accounts = new;
    hosts.secret("ses", "relay", "new");
    eventually("an idle connection ends", || {
        (remote.seen.lock().open == 0).then_some(())
    })
    .await;
    let id = hosts.world.queue.append("d.test", &["b"], BODY);
    let result = hosts.result(id, 0).await;
    assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    let connections: Vec<usize> = remote.taken().iter().map(|one| one.connection).collect();
    assert_eq!(connections, [0, 1]);
    node.shut_down().await;
}

#[tokio::test]
async fn rejected_login_fails_over_to_next_host() {
    let mut hosts = SmartHostFixture::new().await;
    let both = [("one.test", "ses"), ("two.test", "other")];
    hosts.declare(pool(&both, hosts.world.port));
    hosts.secret("ses", "relay", "wrong");
    hosts.secret("other", "relay", "right");
    let accounts = || Accounts::of("PLAIN", [("relay", "right")]);
    let first = hosts.host("one.test", accounts(), good).await;
    let second = hosts.host("two.test", accounts(), good).await;
    let node = hosts.node().await;
    for to in ["a", "b"] {
        let id = hosts.world.queue.append("d.test", &[to], BODY);
        let result = hosts.result(id, 0).await;
        assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
        assert_eq!(result.remote_host, "two.test");
    }
    assert_eq!((first.count("AUTH"), second.taken().len()), (1, 2));
    node.shut_down().await;
}

/// Two tenants with accounts at one provider, and a third without any.
const TENANTS: &str = "\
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
    hosts.declare(TENANTS.replace("PORT", &hosts.world.port.to_string()));
    hosts.world.secret("shop/ses", "shop", "right");
    hosts.world.secret("club/ses", "club", "right");
    let accounts = [("shop", "right"), ("club", "right")];
    let accounts = Accounts::of("PLAIN", accounts);
    let remote = hosts.host("one.test", accounts, good).await;
    let mx = hosts.world.domain("d.test", good).await;
    let node = hosts.node().await;
    let append = |tenant: &str, from: &str| {
        let body = format!("From: <ann@{from}>\r\n\r\nx\r\n");
        let change = |handout: &mut proto::v1::Handout| {
            handout.message.as_mut().unwrap().tenant = tenant.into();
        };
        hosts
            .world
            .queue
            .append_with("d.test", &["a"], body, change)
    };
    let mut ids = Vec::new();
    for _ in 0..5 {
        ids.extend(["shop", "club"].map(|one| append(one, &format!("{one}.example"))));
        // This tenant has no smart host, whatever its From field claims.
        ids.push(append("default", "shop.example"));
    }
    for id in ids {
        let result = hosts.result(id, 0).await;
        assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    }
    assert_eq!(mx.taken().len(), 5);
    let taken = remote.taken();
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

    hosts.world.secret("shop/ses", "shop", "wrong");
    for _ in 0..7 {
        let result = hosts.result(append("shop", "shop.example"), 0).await;
        // During backoff, the reply appears in the backoff's text.
        let reply = format!("{} {}", result.code, result.text);
        assert!(reply.contains("535 5.7.8 authentication failed"), "{reply}");
        let result = hosts.result(append("club", "club.example"), 0).await;
        assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    }
    assert!(hosts.world.queue.state.lock().busy.is_empty());
    node.shut_down().await;
}

/// Returns manifests for a pool whose smart host accepts only OAuth tokens.
pub fn with_tokens(hosts: &SmartHostFixture, endpoint: &Endpoint, private: bool) -> String {
    let port = hosts.world.port;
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
) -> (SmartHostFixture, Endpoint, Remote) {
    let mut hosts = SmartHostFixture::new().await;
    let endpoint = Endpoint::start(&hosts.certificate).await;
    let loopback = dns::AddressAnswer::Found(vec!["127.0.0.1".parse().unwrap()]);
    hosts.world.dns.set_addresses("localhost", loopback);
    hosts.declare(with_tokens(&hosts, &endpoint, true));
    // The same Secret may also hold a password for another host.
    let credential = Credential {
        password: "of another host".into(),
        client_secret: Some("s&cret".into()),
        ..Credential::default()
    };
    hosts
        .world
        .credential(hosts.secret_key("office"), credential);
    let accounts = Accounts::of("LOGIN XOAUTH2", [("relay@shop.example", "t1")]);
    let remote = hosts.host("one.test", accounts, script).await;
    (hosts, endpoint, remote)
}

#[tokio::test]
async fn token_is_cached_and_refreshed_on_mid_session_expiry() {
    let script = |verb: &str, nth: usize| match (verb, nth) {
        ("MAIL", 1) => say("535 5.7.3 Authentication unsuccessful"),
        _ => Action::Normal,
    };
    let (hosts, endpoint, remote) = oauth_fixture(script).await;
    endpoint.set_token("t1");
    let node = hosts.node().await;
    let id = hosts.world.queue.append("d.test", &["a"], BODY);
    let result = hosts.result(id, 0).await;
    assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    let form = "grant_type=client_credentials&client_id=postroad&client_secret=s%26cret\
                &scope=https%3A%2F%2Foutlook.office365.com%2F.default";
    assert_eq!(endpoint.requests(), [form]);

    endpoint.set_token("t2");
    let new = Accounts::of("XOAUTH2", [("relay@shop.example", "t2")]);
    remote.seen.lock().accounts = new;
    for to in ["b", "c", "d"] {
        let id = hosts.world.queue.append("d.test", &[to], BODY);
        let result = hosts.result(id, 0).await;
        assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    }
    assert_eq!(endpoint.requests().len(), 2);
    node.shut_down().await;
}

#[tokio::test]
async fn mail_waits_with_the_reason_while_there_is_no_token() {
    let (hosts, endpoint, remote) = oauth_fixture(good).await;
    let consent = r#"{"error":"invalid_grant","error_description":"AADSTS65001: The user or administrator has not consented.\r\nTrace ID: 1"}"#;
    endpoint.set_response("400 Bad Request", consent);
    let node = hosts.node().await;
    let id = hosts.world.queue.append("d.test", &["a"], BODY);
    let result = hosts.result(id, 0).await;
    assert_eq!(result.verdict(), Verdict::Deferred, "{result:?}");
    let says =
        "invalid_grant: AADSTS65001: The user or administrator has not consented. Trace ID: 1";
    assert!(result.text.ends_with(says), "{result:?}");
    endpoint.set_response("503 Service Unavailable", "<html>");
    hosts.secret("office", "", "second");
    let result = hosts.result(id, 1).await;
    assert!(result.text.ends_with("does not say why"), "{result:?}");
    assert_eq!(remote.count("CONNECT"), 0);
    endpoint.set_token("t1");
    hosts.secret("office", "", "third");
    let result = hosts.result(id, 2).await;
    assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    node.shut_down().await;
}

#[tokio::test]
async fn private_token_endpoint_is_not_contacted_by_default() {
    let (mut hosts, endpoint, _) = oauth_fixture(good).await;
    endpoint.set_token("t1");
    hosts.declare(with_tokens(&hosts, &endpoint, false));
    let node = hosts.node().await;
    let id = hosts.world.queue.append("d.test", &["a"], BODY);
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
        "DOT" => say(line),
        _ => Action::Normal,
    };
    let (hosts, endpoint, _) = oauth_fixture(script).await;
    endpoint.set_token("t1");
    let node = hosts.node().await;
    let id = hosts.world.queue.append("d.test", &["a"], BODY);
    let result = hosts.result(id, 0).await;
    assert_eq!((result.verdict(), result.code), (Verdict::Deferred, 554));
    assert!(result.text.contains("quota was exceeded"), "{result:?}");
    node.shut_down().await;
}

#[tokio::test]
async fn fixed_sender_replaces_envelope_and_from() {
    let mut hosts = SmartHostFixture::new().await;
    let text = pool(&[("one.test", "ses")], hosts.world.port);
    let auth = "auth: {secretName: ses}";
    let with_sender = format!("{auth}, sender: relay@shop.example");
    hosts.declare(text.replace(auth, &with_sender));
    hosts.secret("ses", "relay", "password");
    let accounts = Accounts::of("PLAIN", [("relay", "password")]);
    let remote = hosts.host("one.test", accounts, good).await;
    let node = hosts.node().await;
    let large = format!("{BODY}{}", "0123456789\r\n".repeat(200_000));
    for body in [BODY, &large] {
        let id = hosts.world.queue.append("d.test", &["a"], body.to_owned());
        let result = hosts.result(id, 0).await;
        assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
    }
    let from = "From: <ann@shop.example>\r\n";
    let as_account = "From: <relay@shop.example>\r\nReply-To: <ann@shop.example>\r\n";
    for (taken, body) in remote.taken().iter().zip([BODY, &large]) {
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
async fn limited_host(limits: &str, messages: usize) -> (SmartHostFixture, Remote) {
    let mut hosts = SmartHostFixture::new().await;
    let auth = "auth: {secretName: ses}";
    let text = TENANTS.replace("PORT", &hosts.world.port.to_string());
    hosts.declare(text.replacen(auth, &format!("{auth}, limits: {limits}"), 1));
    hosts.world.secret("shop/ses", "shop", "right");
    let accounts = Accounts::of("PLAIN", [("shop", "right")]);
    let remote = hosts.host("one.test", accounts, good).await;
    let to_tenant = |handout: &mut proto::v1::Handout| {
        handout.message.as_mut().unwrap().tenant = "shop".into();
    };
    for _ in 0..messages {
        let queue = &hosts.world.queue;
        queue.append_with("d.test", &["a"], BODY, to_tenant);
    }
    (hosts, remote)
}

#[tokio::test]
async fn mail_beyond_rate_limit_returns_to_queue() {
    // A node leases ten seconds' worth of mail: ten of the forty.
    let (hosts, remote) = limited_host("{messagesPerMinute: 60}", 40).await;
    let node = hosts.node().await;
    eventually("the surplus is back in the queue", || {
        let state = hosts.world.queue.state.lock();
        (state.released.len() + state.settled.len() >= 30).then_some(())
    })
    .await;
    assert!(remote.taken().len() < 10);
    node.shut_down().await;
}

#[tokio::test]
async fn a_smart_host_gets_mail_at_its_declared_pace() {
    const MESSAGES: usize = 40;
    let (hosts, remote) = limited_host("{connections: 2, messagesPerMinute: 6000}", MESSAGES).await;
    let begun = std::time::Instant::now();
    let node = hosts.node().await;
    eventually("all are taken", || {
        (remote.taken().len() == MESSAGES).then_some(())
    })
    .await;
    // The first message starts immediately, the others 10 ms apart.
    assert!(begun.elapsed() >= std::time::Duration::from_millis(10 * (MESSAGES as u64 - 5)));
    assert!(remote.seen.lock().open_max <= 2);
    node.shut_down().await;
    assert_eq!(remote.taken().len(), MESSAGES);
}
