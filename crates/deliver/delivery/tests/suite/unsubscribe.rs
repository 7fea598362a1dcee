//! Tests the unsubscribe links that a delivery node adds.

use proto::v1::{HandoutMessage, Verdict};
use rpc::client::ClusterKeyKind;
use suppression::UnsubscribeKey;

use crate::forms::{assert_valid_dkim_and_strip, env_with_dkim_key};
use crate::support::remote::{ServerAction, reply_with};
use crate::support::{TestEnv, eventually, verdicts};

const DOMAIN: &str = "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {name: d}\n\
    spec: {domain: shop.example, outbound: {archive: archive@a.test, \
    unsubscribe: {url: 'https://u.shop.example', classes: [default]}}}\n";
const HEADER: &str = "Received: x\r\nFrom: news@shop.example\r\n";

#[tokio::test]
async fn each_recipient_gets_a_signed_link_in_its_own_transaction() {
    let (mut env, dkim_key) = env_with_dkim_key().await;
    env.load_manifests(DOMAIN);
    env.queue.enable_key_value_records();
    let rejects_second = |verb: &str, n: usize| match (verb, n) {
        ("RCPT", 1) => reply_with("550 5.1.1 no such user"),
        _ => ServerAction::Normal,
    };
    let remote = env.start_mx_host("a.test", rejects_second).await;
    let node = env.start_node(env.node_config()).await;
    // The body is too large to come with the lease.
    let body = format!("{}\r\n", "x".repeat(900)).repeat(1_200);
    let recipients = ["Ann", "gone", "bob"];
    let id = env
        .queue
        .append("a.test", &recipients, format!("{HEADER}\r\n{body}"));
    let results = env.queue.wait_for_results(id, 0).await;
    let expected = [Verdict::Delivered, Verdict::Failed, Verdict::Delivered];
    assert_eq!(verdicts(&results), expected, "{results:?}");

    let record = env.queue.state.lock().records[UnsubscribeKey::RECORD_NAME.as_bytes()].clone();
    let key = UnsubscribeKey::from_secret(&record.0);
    let messages = remote.accepted_messages();
    assert_eq!(messages.len(), 2);
    for (taken, address) in messages.iter().zip(["ann@a.test", "bob@a.test"]) {
        assert_eq!(taken.to.len(), 1);
        assert!(
            taken.to[0].to_lowercase().contains(address),
            "{:?}",
            taken.to
        );
        let rest = assert_valid_dkim_and_strip(taken, &dkim_key).await;
        let signature = String::from_utf8_lossy(&taken.body[..taken.body.len() - rest.len()]);
        assert_eq!(
            signature.matches("List-Unsubscribe").count(),
            2,
            "{signature}"
        );
        let start = format!("{HEADER}List-Unsubscribe: <https://u.shop.example/unsubscribe/");
        let rest = str::from_utf8(rest).unwrap().strip_prefix(&start).unwrap();
        let end = ">\r\nList-Unsubscribe-Post: List-Unsubscribe=One-Click\r\n\r\n";
        let (token, rest) = rest.split_once(end).unwrap();
        assert!(rest == body, "the body was changed");
        let link = key.open(token).unwrap();
        assert_eq!((link.message, &*link.address), (id, address));
        assert_eq!((&*link.tenant, &*link.class), ("default", "default"));
    }
    node.shut_down().await;
}

#[tokio::test]
async fn recipients_that_do_not_fit_on_a_connection_are_retried_at_once() {
    // The limit of messages per connection, and the host's reaction to a third MAIL command.
    let cases: [(usize, fn() -> ServerAction); 4] = [
        (2, || ServerAction::Normal),
        (100, || ServerAction::Disconnect),
        (100, || reply_with("421 closing the connection")),
        (100, || reply_with("503 5.5.1 nested MAIL command")),
    ];
    for (n, (limit, third_mail)) in cases.into_iter().enumerate() {
        let mut env = TestEnv::new().await;
        env.load_manifests(DOMAIN);
        env.queue.enable_key_value_records();
        env.queue.state.lock().retry_requests = Some(0);
        let script = move |verb: &str, nth: usize| match (verb, nth) {
            ("MAIL", 2) => third_mail(),
            _ => ServerAction::Normal,
        };
        let remote = env.start_mx_host("a.test", script).await;
        let mut config = env.node_config();
        config.settings.as_mut().unwrap().messages_per_connection = limit;
        let node = env.start_node(config).await;
        let text = format!("{HEADER}\r\nx\r\n");
        let id = env.queue.append("a.test", &["a", "b", "c", "d"], text);
        let results = env.queue.wait_for_results(id, 0).await;
        let expected = [[Verdict::Delivered; 2], [Verdict::Deferred; 2]].concat();
        assert_eq!(verdicts(&results), expected, "case {n}: {results:?}");
        let is_requested = || env.queue.state.lock().retry_requests == Some(1);
        eventually("a retry request", || is_requested().then_some(())).await;

        env.queue.retry_deferred(id, &results);
        let results = env.queue.wait_for_results(id, 1).await;
        assert_eq!(verdicts(&results), [Verdict::Delivered; 2], "case {n}");
        let messages = remote.accepted_messages();
        assert_eq!(messages.len(), 4, "case {n}");
        assert!(limit > 2 || messages[1].connection != messages[2].connection);
        node.shut_down().await;
    }
}

#[tokio::test]
async fn other_mail_is_sent_unchanged() {
    let mut env = TestEnv::new().await;
    env.load_manifests(DOMAIN);
    env.queue.enable_key_value_records();
    let remote = env
        .start_mx_host("a.test", |_, _| ServerAction::Normal)
        .await;
    let node = env.start_node(env.node_config()).await;
    let own_link = format!("{HEADER}list-unsubscribe: <mailto:u@shop.example>\r\n");
    let own_signature = format!("DKIM-Signature: h=From:\r\n\tList-Unsubscribe; b=x\r\n{HEADER}");
    type Change = fn(&mut HandoutMessage);
    let two = &["a", "b"][..];
    let cases: [(&str, &[&str], Change); 8] = [
        (&own_link, two, |_| {}),
        (&own_signature, two, |_| {}),
        ("From: a@else.example\r\n", two, |_| {}),
        (HEADER, two, |it| it.class = "receipts".into()),
        (HEADER, two, |it| it.tenant = "other".into()),
        (HEADER, two, |it| it.has_principal = false),
        (HEADER, &["archive"], |_| {}),
        (HEADER, &["*"], |_| {}),
    ];
    for (n, (header, recipients, change)) in cases.into_iter().enumerate() {
        let text = format!("{header}\r\nx\r\n");
        let id = env
            .queue
            .append_customized("a.test", recipients, text.clone(), |handout| {
                change(handout.message.as_mut().unwrap());
            });
        env.queue.wait_for_results(id, 0).await;
        let taken = &remote.accepted_messages()[n];
        assert_eq!(String::from_utf8_lossy(&taken.body), text, "case {n}");
        assert_eq!(taken.to.len(), recipients.len(), "case {n}");
    }
    node.shut_down().await;
}

#[tokio::test]
async fn mail_has_no_link_before_version_6_and_waits_for_the_key_after() {
    for is_upgraded in [false, true] {
        let mut env = TestEnv::new().await;
        env.load_manifests(DOMAIN);
        env.queue.state.lock().refuses_records = true;
        if is_upgraded {
            env.queue.enable_key_value_records();
        }
        let remote = env
            .start_mx_host("a.test", |_, _| ServerAction::Normal)
            .await;
        let node = env.start_node(env.node_config()).await;
        let text = format!("{HEADER}\r\nx\r\n");
        let id = env.queue.append("a.test", &["a"], text.clone());
        let results = env.queue.wait_for_results(id, 0).await;
        if is_upgraded {
            assert_eq!(verdicts(&results), [Verdict::Deferred]);
            assert!(results[0].text.contains("unsubscribe links"), "{results:?}");
        } else {
            assert_eq!(remote.accepted_messages()[0].body, text.as_bytes());
        }
        node.shut_down().await;
    }
}
