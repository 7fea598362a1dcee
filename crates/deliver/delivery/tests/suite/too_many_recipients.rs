//! Tests of next hops that limit the number of recipients per transaction (RFC 5321 section
//! 4.5.3.1.10).

use std::time::Duration;

use proto::v1::RecipientResult;

use crate::support::remote::{AcceptedMessage, ServerAction, reply_with};
use crate::support::{TestEnv, eventually};

/// Formats each result as verdict and reply code, with `?` if the result is ambiguous.
fn summarize_results(results: &[RecipientResult]) -> Vec<String> {
    let word = |result: &RecipientResult| {
        let ambiguous = if result.ambiguous { "?" } else { "" };
        format!("{:?}{ambiguous} {}", result.verdict(), result.code)
    };
    results.iter().map(word).collect()
}

/// Returns a script that replies with `line` to the given RCPT commands, counted across
/// transactions, and accepts everything else.
fn reject_rcpts(
    numbers: &'static [usize],
    line: &'static str,
) -> impl Fn(&str, usize) -> ServerAction {
    move |verb, nth| {
        if verb == "RCPT" && numbers.contains(&nth) {
            reply_with(line)
        } else {
            ServerAction::Normal
        }
    }
}

const TOO_MANY_RECIPIENTS_REPLY: &str = "452 4.5.3 too many recipients";
const SAMPLE_MESSAGE: &str = "Subject: x\r\n\r\n.\r\n";

#[tokio::test]
async fn excess_recipients_are_sent_at_once_on_same_connection() {
    let mut env = TestEnv::new().await;
    // Each host accepts two recipients per transaction, so five recipients need three transactions.
    // The hosts differ in their reply: some omit the enhanced code, and some use the obsolete 552.
    let mut remotes = Vec::new();
    for (number, line) in [
        TOO_MANY_RECIPIENTS_REPLY,
        "452 too many",
        "552 too many",
        "552 5.5.3 too many",
        // Less common replies that also mean "too many recipients". Few hosts accept fewer than the
        // 50 recipients that Postfix sends at once.
        "554 5.7.1 Error: too many recipients",
        "451 4.5.3 one at a time",
    ]
    .into_iter()
    .enumerate()
    {
        let domain = format!("d{number}.test");
        let remote = env
            .start_mx_host(&domain, reject_rcpts(&[2, 3, 4, 7], line))
            .await;
        let to = ["a", "b", "c", "d", "e"];
        let id = env.queue.append(&domain, &to, SAMPLE_MESSAGE);
        remotes.push((domain, remote, id));
    }
    let node = env.start_node(env.node_config()).await;
    for (domain, remote, id) in remotes {
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(
            summarize_results(&results),
            ["Delivered 250"; 5],
            "{results:?}"
        );
        let numbers: Vec<_> = results.iter().map(|result| result.recipient).collect();
        assert_eq!(numbers, [0, 1, 2, 3, 4]);
        let taken = remote.accepted_messages();
        let at = format!("@{domain}");
        let to = |taken: &AcceptedMessage| taken.to.join(" ").replace(&at, "");
        let to: Vec<_> = taken.iter().map(to).collect();
        assert_eq!(to, ["a b", "c d", "e"]);
        assert!(taken.iter().all(|taken| taken.connection == 0));
        assert!(
            taken
                .iter()
                .all(|taken| taken.body == SAMPLE_MESSAGE.as_bytes())
        );
        assert_eq!(remote.step_count("EHLO"), 1);
    }
    assert_eq!(env.queue.state.lock().settled.len(), 6);
    node.shut_down().await;
}

#[tokio::test]
async fn remaining_recipients_are_deferred_without_progress() {
    let mut env = TestEnv::new().await;
    // Rejected RCPT commands, their reply, expected results, and expected transaction count.
    let table: [(&[usize], &str, [&str; 3], usize); 5] = [
        // The second transaction accepts no recipient.
        (
            &[1, 2, 3, 4],
            TOO_MANY_RECIPIENTS_REPLY,
            ["Delivered 250", "Deferred 452", "Deferred 452"],
            2,
        ),
        // The rejection is not about the number of recipients.
        (
            &[1, 2],
            "452 4.2.2 mailbox full",
            ["Delivered 250", "Deferred 452", "Deferred 452"],
            1,
        ),
        (
            &[1, 2],
            "452 mailbox is full",
            ["Delivered 250", "Deferred 452", "Deferred 452"],
            1,
        ),
        (
            &[1, 2],
            "450 4.7.1 greylisted",
            ["Delivered 250", "Deferred 450", "Deferred 450"],
            1,
        ),
        // The first transaction accepts no recipient, so no second one is started.
        (
            &[0, 1, 2],
            TOO_MANY_RECIPIENTS_REPLY,
            ["Deferred 452", "Deferred 452", "Deferred 452"],
            1,
        ),
    ];
    let mut cases = Vec::new();
    for (number, (refused, line, expected, transactions)) in table.into_iter().enumerate() {
        let domain = format!("d{number}.test");
        let remote = env
            .start_mx_host(&domain, reject_rcpts(refused, line))
            .await;
        let id = env.queue.append(&domain, &["a", "b", "c"], "x\r\n");
        cases.push((id, remote, expected, transactions));
    }
    let node = env.start_node(env.node_config()).await;
    for (id, remote, expected, transactions) in cases {
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(summarize_results(&results), expected, "{results:?}");
        assert_eq!(remote.step_count("MAIL"), transactions, "{results:?}");
    }
    node.shut_down().await;
}

#[tokio::test]
async fn second_transaction_failure_keeps_first_result() {
    let mut env = TestEnv::new().await;
    // Command in the second transaction, the host's action, and the result for the excess
    // recipient.
    let table = [
        ("MAIL", reply_with("451 4.3.0 busy"), "Deferred 451"),
        ("MAIL", reply_with("421 4.3.2 closing"), "Deferred 421"),
        // The host has just accepted mail from this sender, so a 5xx reply to MAIL is deferred
        // instead of bounced.
        ("MAIL", reply_with("550 5.7.1 not you"), "Deferred 550"),
        ("DATA", reply_with("451 4.3.0 busy"), "Deferred 451"),
        ("DOT", reply_with("554 5.7.1 spam"), "Failed 554"),
        ("MAIL", ServerAction::Disconnect, "Deferred 0"),
        ("DATA", ServerAction::Hang, "Deferred 0"),
        ("DOT", ServerAction::Disconnect, "Deferred? 0"),
    ];
    let mut cases = Vec::new();
    for (number, (verb, action, expected)) in table.into_iter().enumerate() {
        let domain = format!("d{number}.test");
        let case = format!("{verb} {action:?}");
        // The second MX would accept the message, but is not tried because the first already
        // accepted a recipient.
        let (first, second) = (format!("mx0.{domain}"), format!("mx1.{domain}"));
        env.set_mx(&domain, &[(1, &first), (2, &second)]);
        let script = move |at: &str, nth: usize| match (at, nth) {
            ("RCPT", 1) => reply_with(TOO_MANY_RECIPIENTS_REPLY),
            (at, 1) if at == verb => action.clone(),
            _ => ServerAction::Normal,
        };
        let remote = env.start_host(&first, script).await;
        let other = env.start_host(&second, |_, _| ServerAction::Normal).await;
        let id = env.queue.append(&domain, &["a", "b"], "x\r\n");
        cases.push((case, expected, id, remote, other));
    }
    let node = env.start_node(env.config_with_reply_timeouts()).await;
    for (case, expected, id, remote, other) in cases {
        let results = env.queue.wait_for_results(id, 0).await;
        let got = summarize_results(&results);
        assert_eq!(got, ["Delivered 250", expected], "{case}: {results:?}");
        assert_eq!(remote.accepted_messages().len(), 1, "{case}");
        assert_eq!(other.step_count("CONNECT"), 0, "{case}");
    }
    assert!(env.queue.state.lock().released.is_empty());
    node.shut_down().await;
}

#[tokio::test]
async fn no_second_transaction_after_data_failure() {
    let mut env = TestEnv::new().await;
    let script = |verb: &str, nth: usize| match (verb, nth) {
        ("RCPT", 1) => reply_with(TOO_MANY_RECIPIENTS_REPLY),
        ("DATA", _) => reply_with("451 4.3.0 busy"),
        _ => ServerAction::Normal,
    };
    let remote = env.start_mx_host("d.test", script).await;
    let node = env.start_node(env.node_config()).await;
    let id = env.queue.append("d.test", &["a", "b"], "x\r\n");
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(
        summarize_results(&results),
        ["Deferred 451", "Deferred 452"]
    );
    assert_eq!(remote.step_count("MAIL"), 1);
    node.shut_down().await;
}

/// Returns a script that accepts one recipient, then performs `action` at `verb` in the second
/// transaction.
fn accept_one_recipient_then(
    verb: &'static str,
    action: ServerAction,
) -> impl Fn(&str, usize) -> ServerAction {
    move |at, nth| match (at, nth) {
        ("RCPT", 1) => reply_with(TOO_MANY_RECIPIENTS_REPLY),
        (at, 1) if at == verb => action.clone(),
        _ => ServerAction::Normal,
    }
}

#[tokio::test]
async fn lease_loss_in_second_transaction_keeps_first_result() {
    let mut env = TestEnv::new().await;
    let script = accept_one_recipient_then("DATA", ServerAction::Wait);
    let remote = env.start_mx_host("d.test", script).await;
    let node = env.start_node(env.config_with_short_leases()).await;
    let id = env.queue.append("d.test", &["a", "b"], "x\r\n");
    eventually("DATA", || (remote.step_count("DATA") == 2).then_some(())).await;
    env.queue.state.lock().ignores_sessions = true;
    node.wait_until_fenced().await;
    remote.proceed();
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(summarize_results(&results), ["Delivered 250", "Deferred 0"]);
    assert_eq!(remote.step_count("DOT"), 1, "no second one");
    assert!(env.queue.state.lock().released.is_empty());
    node.shut_down().await;
}

#[tokio::test]
async fn crash_during_second_transaction_recovers_first_result() {
    let mut env = TestEnv::new().await;
    let mut cases = Vec::new();
    for (verb, expected) in [("DATA", "Deferred 452"), ("DOT", "Deferred? 0")] {
        let domain = format!("{}.test", verb.to_lowercase());
        let remote = env
            .start_mx_host(&domain, accept_one_recipient_then(verb, ServerAction::Hang))
            .await;
        cases.push((verb, domain, remote, expected));
    }
    let config = env.node_config();
    let node = env.start_node(config.clone()).await;
    let mut sent = Vec::new();
    for (verb, domain, remote, expected) in cases {
        let id = env.queue.append(&domain, &["a", "b"], "x\r\n");
        sent.push((verb, remote, id, expected));
    }
    for (verb, remote, ..) in &sent {
        eventually(verb, || (remote.step_count(verb) == 2).then_some(())).await;
    }
    // Simulate a crash: only the node's files survive.
    let data = env.dir.path().join("data-after");
    std::fs::create_dir(&data).unwrap();
    std::fs::copy(config.data_dir.join("journal"), data.join("journal")).unwrap();
    node.task.abort();
    let again = env
        .start_node(delivery::DeliveryNodeConfig {
            data_dir: data,
            ..config
        })
        .await;
    for (verb, remote, id, expected) in sent {
        let results = env.queue.wait_for_results(id, 0).await;
        let got = summarize_results(&results);
        assert_eq!(got, ["Delivered 250", expected], "{verb}: {results:?}");
        assert_eq!(remote.accepted_messages().len(), 1, "{verb}");
    }
    again.shut_down().await;
}

#[tokio::test]
async fn drain_timeout_settles_first_transaction() {
    let mut env = TestEnv::new().await;
    let script = accept_one_recipient_then("DATA", ServerAction::Hang);
    let remote = env.start_mx_host("d.test", script).await;
    let mut config = env.node_config();
    if let Some(settings) = &mut config.settings {
        settings.drain_timeout = Duration::from_millis(300);
    }
    let node = env.start_node(config).await;
    let id = env.queue.append("d.test", &["a", "b"], "x\r\n");
    eventually("DATA", || (remote.step_count("DATA") == 2).then_some(())).await;
    node.shut_down().await;
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(
        summarize_results(&results),
        ["Delivered 250", "Deferred 452"]
    );
    assert!(env.queue.state.lock().released.is_empty());
}
