//! Which SASL mechanism a delivery node uses at a smart host.

use proto::v1::Verdict;
use sasl::Mechanism;

use crate::logins::{BODY, SmartHostFixture, pool};
use crate::support::eventually;
use crate::support::login::Accounts;
use crate::support::remote::Action;

const OFFER: &str = "SCRAM-SHA-256 PLAIN LOGIN";

#[tokio::test]
async fn the_fallback_that_worked_is_used_first_on_the_next_connection() {
    let mut hosts = SmartHostFixture::new().await;
    hosts.declare(pool(&[("one.test", "hoster")], hosts.world.port));
    let accounts = Accounts::default();
    let remote = hosts
        .host("one.test", accounts, |_, _| Action::Normal)
        .await;
    let node = hosts.node().await;
    let scram = ("relay".to_owned(), Mechanism::ScramSha256, false);
    let plain = ("relay".to_owned(), Mechanism::Plain, true);
    // Changing the password closes the first connection.
    for (password, expected) in [("old", vec![scram, plain.clone()]), ("new", vec![plain])] {
        remote.seen.lock().accounts = Accounts {
            unusable: Some(Mechanism::ScramSha256),
            ..Accounts::of(OFFER, [("relay", password)])
        };
        hosts.secret("hoster", "relay", password);
        let is_closed = || (remote.seen.lock().open == 0).then_some(());
        eventually("no connection is open", is_closed).await;
        let id = hosts.world.queue.append("d.test", &["a"], BODY);
        let result = hosts.result(id, 0).await;
        assert_eq!(result.verdict(), Verdict::Delivered, "{result:?}");
        let tried = remote.seen.lock().accounts.tried.clone();
        assert_eq!(tried, expected);
    }
    node.shut_down().await;
}

#[tokio::test]
async fn a_fixed_mechanism_is_the_only_one_tried() {
    let mut hosts = SmartHostFixture::new().await;
    let text = pool(&[("one.test", "hoster")], hosts.world.port);
    hosts.declare(text.replace("hoster}", "hoster, mechanism: LOGIN}"));
    hosts.secret("hoster", "relay", "wrong");
    let accounts = Accounts::of(OFFER, [("relay", "right")]);
    let remote = hosts
        .host("one.test", accounts, |_, _| Action::Normal)
        .await;
    let node = hosts.node().await;
    let id = hosts.world.queue.append("d.test", &["a"], BODY);
    assert_eq!(hosts.result(id, 0).await.code, 535);
    let tried = remote.seen.lock().accounts.tried.clone();
    assert_eq!(tried, [("relay".to_owned(), Mechanism::Login, false)]);
    node.shut_down().await;
}
