//! Tests which SASL mechanism a delivery node uses with a smart host.

use proto::v1::Verdict;
use sasl::Mechanism;

use crate::logins::{BODY, SmartHostFixture, pool_manifest};
use crate::support::eventually;
use crate::support::login::Accounts;
use crate::support::remote::Action;

const ADVERTISED_MECHANISMS: &str = "SCRAM-SHA-256 PLAIN LOGIN";

#[tokio::test]
async fn last_successful_mechanism_is_tried_first() {
    let mut hosts = SmartHostFixture::new().await;
    hosts.declare(pool_manifest(&[("one.test", "hoster")], hosts.env.port));
    let accounts = Accounts::default();
    let remote = hosts
        .start_host("one.test", accounts, |_, _| Action::Normal)
        .await;
    let node = hosts.start_node().await;
    let scram = ("relay".to_owned(), Mechanism::ScramSha256, false);
    let plain = ("relay".to_owned(), Mechanism::Plain, true);
    // Changing the password closes the first connection.
    for (password, expected) in [("old", vec![scram, plain.clone()]), ("new", vec![plain])] {
        remote.state.lock().accounts = Accounts {
            unusable: Some(Mechanism::ScramSha256),
            ..Accounts::new(ADVERTISED_MECHANISMS, [("relay", password)])
        };
        hosts.set_secret("hoster", "relay", password);
        let is_closed = || (remote.state.lock().open == 0).then_some(());
        eventually("no connection is open", is_closed).await;
        let id = hosts.env.queue.append("d.test", &["a"], BODY);
        let result = hosts.result(id, 0).await;
        assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
        let tried = remote.state.lock().accounts.attempts.clone();
        assert_eq!(tried, expected);
    }
    node.shut_down().await;
}

#[tokio::test]
async fn a_fixed_mechanism_is_the_only_one_tried() {
    let mut hosts = SmartHostFixture::new().await;
    let text = pool_manifest(&[("one.test", "hoster")], hosts.env.port);
    hosts.declare(text.replace("hoster}", "hoster, mechanism: LOGIN}"));
    hosts.set_secret("hoster", "relay", "wrong");
    let accounts = Accounts::new(ADVERTISED_MECHANISMS, [("relay", "right")]);
    let remote = hosts
        .start_host("one.test", accounts, |_, _| Action::Normal)
        .await;
    let node = hosts.start_node().await;
    let id = hosts.env.queue.append("d.test", &["a"], BODY);
    assert_eq!(hosts.result(id, 0).await.code, 535);
    let tried = remote.state.lock().accounts.attempts.clone();
    assert_eq!(tried, [("relay".to_owned(), Mechanism::Login, false)]);
    node.shut_down().await;
}
