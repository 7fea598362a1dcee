//! Tests which SASL mechanism a delivery node uses with a smart host.

use proto::v1::Verdict;
use sasl::Mechanism;

use crate::logins::{SAMPLE_MESSAGE, SmartHostFixture, pool_manifest};
use crate::support::eventually;
use crate::support::login::FakeAuthConfig;
use crate::support::remote::ServerAction;

const ADVERTISED_SASL_MECHANISMS: &str = "SCRAM-SHA-256 PLAIN LOGIN";

#[tokio::test]
async fn last_successful_mechanism_is_tried_first() {
    let mut hosts = SmartHostFixture::new().await;
    hosts.load_manifests(pool_manifest(
        &[("one.test", "hoster")],
        hosts.env.free_loopback_port,
    ));
    let accounts = FakeAuthConfig::default();
    let remote = hosts
        .start_host("one.test", accounts, |_, _| ServerAction::Normal)
        .await;
    let node = hosts.start_node().await;
    let scram = ("relay".to_owned(), Mechanism::ScramSha256, false);
    let plain = ("relay".to_owned(), Mechanism::Plain, true);
    // Send one message with each password. Changing the password closes the open connection, so the
    // second message needs a new login.
    for (password, expected) in [("old", vec![scram, plain.clone()]), ("new", vec![plain])] {
        remote.state.lock().accounts = FakeAuthConfig {
            unusable: Some(Mechanism::ScramSha256),
            ..FakeAuthConfig::new(ADVERTISED_SASL_MECHANISMS, [("relay", password)])
        };
        hosts.set_secret("hoster", "relay", password);
        let is_closed = || (remote.record().open == 0).then_some(());
        eventually("no connection is open", is_closed).await;
        let id = hosts.env.queue.append("d.test", &["a"], SAMPLE_MESSAGE);
        let result = hosts.wait_for_first_recipient_result(id, 0).await;
        assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
        let tried = remote.state.lock().accounts.attempts.clone();
        assert_eq!(tried, expected);
    }
    node.shut_down().await;
}

#[tokio::test]
async fn a_fixed_mechanism_is_the_only_one_tried() {
    let mut hosts = SmartHostFixture::new().await;
    let text = pool_manifest(&[("one.test", "hoster")], hosts.env.free_loopback_port);
    hosts.load_manifests(text.replace("hoster}", "hoster, mechanism: LOGIN}"));
    hosts.set_secret("hoster", "relay", "wrong");
    let accounts = FakeAuthConfig::new(ADVERTISED_SASL_MECHANISMS, [("relay", "right")]);
    let remote = hosts
        .start_host("one.test", accounts, |_, _| ServerAction::Normal)
        .await;
    let node = hosts.start_node().await;
    let id = hosts.env.queue.append("d.test", &["a"], SAMPLE_MESSAGE);
    assert_eq!(hosts.wait_for_first_recipient_result(id, 0).await.code, 535);
    let tried = remote.state.lock().accounts.attempts.clone();
    assert_eq!(tried, [("relay".to_owned(), Mechanism::Login, false)]);
    node.shut_down().await;
}
