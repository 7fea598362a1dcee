//! Tests for sending the next message's envelope directly behind a final dot.
//!
//! One connection carries four messages. It sends nothing ahead until the host has accepted one, so
//! the first envelope that is sent ahead is that of message 2, behind the dot of message 1.

use std::time::Duration;

use delivery::DeliveryNodeConfig;
use message::Ulid;
use proto::v1::Verdict::{self, Deferred, Delivered, Failed};

use crate::support::remote::{FakeSmtpServer, ServerAction, reply_with};
use crate::support::{RunningNode, TEST_TIMEOUT, TestEnv, eventually};

const MESSAGES: usize = 4;

struct Backlog {
    env: TestEnv,
    remote: FakeSmtpServer,
    node: RunningNode,
    ids: Vec<Ulid>,
}

fn body(number: usize) -> String {
    format!("Subject: {number}\r\n\r\nx\r\n")
}

/// Returns a script that performs `action` at the `nth` occurrence of `step`.
fn once(
    step: &'static str,
    nth: usize,
    action: ServerAction,
) -> impl Fn(&str, usize) -> ServerAction {
    move |verb, seen| {
        if (verb, seen) == (step, nth) {
            action.clone()
        } else {
            ServerAction::Normal
        }
    }
}

impl Backlog {
    async fn start(
        script: impl Fn(&str, usize) -> ServerAction + Send + Sync + 'static,
    ) -> Backlog {
        Backlog::start_with(script, |_| {}).await
    }

    async fn start_with(
        script: impl Fn(&str, usize) -> ServerAction + Send + Sync + 'static,
        change: impl FnOnce(&mut DeliveryNodeConfig),
    ) -> Backlog {
        let mut env = TestEnv::new().await;
        // The late greeting lets all items reach the node before the first is sent.
        let script = move |verb: &str, nth| match (verb, nth) {
            ("CONNECT", 0) => ServerAction::Late(Duration::from_millis(100)),
            _ => script(verb, nth),
        };
        let remote = env.start_mx_host("d.test", script).await;
        let mut config = env.long_timeout_config();
        config.settings.as_mut().unwrap().connections_per_site = 1;
        change(&mut config);
        let append = |number: usize| {
            let to = number.to_string();
            (env.queue).append_customized("d.test", &[&to], body(number), |handout| {
                handout.message.as_mut().unwrap().arrived_ms = 1 + number as u64;
            })
        };
        let ids = (0..MESSAGES).map(append).collect();
        let node = env.start_node(config).await;
        Backlog {
            env,
            remote,
            node,
            ids,
        }
    }

    /// Checks each message's first result, and that the host has exactly the delivered messages,
    /// each with its own envelope. Returns the numbers of the possibly delivered messages.
    async fn assert_verdicts(&self, wanted: [Verdict; MESSAGES]) -> Vec<usize> {
        let mut ambiguous = Vec::new();
        for (number, id) in self.ids.iter().enumerate() {
            let results = self.env.queue.wait_for_results(*id, 0).await;
            assert_eq!(
                results[0].verdict(),
                wanted[number],
                "{number}: {results:?}"
            );
            ambiguous.extend(results[0].ambiguous.then_some(number));
        }
        let accepted = self.remote.accepted_messages().into_iter();
        let mut accepted: Vec<_> = accepted.map(|one| (one.to, one.body)).collect();
        accepted.sort();
        let delivered = (0..MESSAGES).filter(|number| wanted[*number] == Delivered);
        let delivered = delivered.map(|n| (vec![format!("{n}@d.test")], body(n).into_bytes()));
        assert_eq!(accepted, delivered.collect::<Vec<_>>());
        ambiguous
    }

    /// Returns the number of connections, and of messages that a command followed directly.
    fn connections_and_envelopes_ahead(&self) -> (usize, usize) {
        let state = self.remote.state.lock();
        (state.connections, state.commands_behind_content)
    }

    async fn wait_for_second_dot(&self) {
        let has_arrived = || (self.remote.step_count("DOT") >= 2).then_some(());
        eventually("the second dot", has_arrived).await;
        assert_eq!(self.connections_and_envelopes_ahead(), (1, 1));
    }

    async fn wait_for_release(&self, number: usize) {
        let released = || {
            self.env
                .queue
                .state
                .lock()
                .released
                .contains(&self.ids[number])
        };
        eventually("released", || released().then_some(())).await;
    }
}

#[tokio::test]
async fn envelope_follows_the_dot_or_the_last_chunk() {
    let chunking = reply_with("250-remote.test\r\n250-PIPELINING\r\n250 CHUNKING");
    for (hello, chunks) in [(ServerAction::Normal, 0), (chunking, MESSAGES)] {
        let backlog = Backlog::start(once("EHLO", 0, hello)).await;
        backlog.assert_verdicts([Delivered; MESSAGES]).await;
        assert_eq!(backlog.connections_and_envelopes_ahead(), (1, 2));
        assert_eq!(backlog.remote.step_count("BDAT"), chunks);
        backlog.node.shut_down().await;
    }
}

#[tokio::test]
async fn no_envelope_exceeds_the_messages_per_connection() {
    let backlog = Backlog::start_with(
        |_, _| ServerAction::Normal,
        |config| config.settings.as_mut().unwrap().messages_per_connection = 3,
    )
    .await;
    backlog.assert_verdicts([Delivered; MESSAGES]).await;
    assert_eq!(backlog.connections_and_envelopes_ahead(), (2, 1));
    assert_eq!(backlog.remote.step_count("MAIL"), MESSAGES);
}

#[tokio::test]
async fn rejection_applies_only_to_its_own_message() {
    for (step, nth, reply, verdict) in [
        ("DOT", 1, "554 5.6.0 malformed content", Failed),
        ("DOT", 1, "451 4.3.0 try later", Deferred),
        ("RCPT", 2, "550 5.1.1 no such user", Failed),
    ] {
        let backlog = Backlog::start(once(step, nth, reply_with(reply))).await;
        let mut wanted = [Delivered; MESSAGES];
        wanted[nth] = verdict;
        assert!(backlog.assert_verdicts(wanted).await.is_empty());
        assert_eq!(backlog.connections_and_envelopes_ahead(), (1, 1));
    }
}

#[tokio::test]
async fn lost_reply_leaves_only_the_earlier_message_in_doubt() {
    let backlog = Backlog::start(once("DOT", 1, ServerAction::Disconnect)).await;
    let wanted = [Delivered, Deferred, Delivered, Delivered];
    assert_eq!(backlog.assert_verdicts(wanted).await, [1]);
    assert_eq!(backlog.connections_and_envelopes_ahead(), (2, 1));
}

#[tokio::test]
async fn mishandled_envelope_is_resent_in_the_same_attempt() {
    for (step, nth, action) in [
        ("DOT", 1, reply_with("554 SMTP synchronization error")),
        ("MAIL", 2, reply_with("500 5.5.2 unknown command")),
        ("MAIL", 2, ServerAction::Disconnect),
        ("DATA", 2, ServerAction::Disconnect),
    ] {
        let backlog = Backlog::start(once(step, nth, action)).await;
        backlog.assert_verdicts([Delivered; MESSAGES]).await;
        // After the rejected dot, the second connection has three messages and could send ahead.
        assert_eq!(backlog.connections_and_envelopes_ahead(), (2, 1), "{step}");
    }
}

#[tokio::test]
async fn slow_reply_does_not_hold_the_next_item() {
    let backlog = Backlog::start_with(once("DOT", 1, ServerAction::Hang), |config| {
        let settings = config.settings.as_mut().unwrap();
        settings.drain_timeout = 3 * TEST_TIMEOUT;
        settings.final_reply_timeout = 3 * TEST_TIMEOUT;
    })
    .await;
    backlog.wait_for_second_dot().await;
    // A draining node releases an item as soon as no connection has it. The drain timeout would
    // release it too, but must not be what ends the wait.
    backlog.node.shutdown.cancel();
    backlog.wait_for_release(2).await;
    assert_eq!(backlog.env.queue.settle_count(), 1);
}

#[tokio::test]
async fn connection_is_replaced_after_an_abandoned_envelope() {
    let late = ServerAction::Late(Duration::from_millis(2500));
    let backlog = Backlog::start(once("DOT", 1, late)).await;
    backlog.assert_verdicts([Delivered; MESSAGES]).await;
    assert_eq!(backlog.connections_and_envelopes_ahead(), (2, 1));
    assert_eq!(backlog.remote.accepted_messages()[2].connection, 1);
}

#[tokio::test]
async fn fenced_node_sends_no_dot_for_an_envelope_sent_ahead() {
    let late = ServerAction::Late(Duration::from_millis(1800));
    let backlog = Backlog::start_with(once("DATA", 2, late), |config| {
        config.keepalive_interval = Duration::from_millis(100);
        config.fence_after = Duration::from_secs(1);
    })
    .await;
    backlog.wait_for_second_dot().await;
    backlog.env.queue.state.lock().ignores_sessions = true;
    backlog.wait_for_release(2).await;
    assert_eq!(backlog.remote.step_count("DOT"), 2);
}
