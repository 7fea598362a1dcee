//! Tests for sending the next message's envelope directly behind a final dot.
//!
//! One connection carries four messages. It sends nothing ahead until the host has accepted one, so
//! the first envelope that is sent ahead is that of message 2, behind the dot of message 1.

use std::time::Duration;

use delivery::DeliveryNodeConfig;
use message::Ulid;
use proto::v1::Verdict::{self, Deferred, Delivered, Failed};

use crate::pacing::load_pacing_config;
use crate::support::remote::{ScriptedHost, ServerAction, reply_with};
use crate::support::{RunningNode, TestEnv, eventually, verdicts};

const MESSAGES: usize = 4;

struct Backlog {
    env: TestEnv,
    remote: ScriptedHost,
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
        Backlog::start_with(script, |_, _| {}).await
    }

    async fn start_with(
        script: impl Fn(&str, usize) -> ServerAction + Send + Sync + 'static,
        change: impl FnOnce(&mut TestEnv, &mut DeliveryNodeConfig),
    ) -> Backlog {
        let mut env = TestEnv::new().await;
        let remote = env.start_mx_host("d.test", script).await;
        let mut config = env.node_config();
        config.settings.as_mut().unwrap().connections_per_site = 1;
        change(&mut env, &mut config);
        let append = |number: usize| {
            let to = number.to_string();
            (env.queue).append_customized("d.test", &[&to], body(number), |handout| {
                handout.message.as_mut().unwrap().arrived_ms = 10 * (1 + number as u64);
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
        let ahead = self.remote.state.lock().commands_behind_content;
        (self.remote.connection_count(), ahead)
    }

    async fn wait_for_second_dot(&self) {
        let has_arrived = || (self.remote.step_count("DOT") >= 2).then_some(());
        eventually("the second dot", has_arrived).await;
        assert_eq!(self.connections_and_envelopes_ahead(), (1, 1));
    }

    /// Sends a message to a new host in the same domain, and returns its verdict.
    async fn send_to_other_host(&mut self, at_mail: ServerAction) -> Verdict {
        let script = once("MAIL", 0, at_mail);
        self.env.start_mx_host("other.d.test", script).await;
        let id = self.env.queue.append("other.d.test", &["x"], body(9));
        self.env.queue.wait_for_results(id, 0).await[0].verdict()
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
async fn envelope_follows_the_dot() {
    let chunking = reply_with("250-remote.test\r\n250-PIPELINING\r\n250 CHUNKING");
    for (hello, chunks) in [(ServerAction::Normal, 0), (chunking, 1)] {
        let backlog = Backlog::start(once("EHLO", 0, hello)).await;
        backlog.assert_verdicts([Delivered; MESSAGES]).await;
        assert_eq!(backlog.connections_and_envelopes_ahead(), (1, 2));
        assert_eq!(backlog.remote.step_count("BDAT"), chunks);
        backlog.node.shut_down().await;
    }
}

#[tokio::test]
async fn envelopes_are_sent_ahead_only_after_a_warm_up_is_complete() {
    for (is_complete, envelopes_ahead) in [(false, 0), (true, 2)] {
        let backlog = Backlog::start_with(
            |_, _| ServerAction::Normal,
            |env, _| {
                env.load_manifests(&crate::warm_up::pool_with_allowance(10));
                env.queue.state.lock().is_warm_up_complete = is_complete;
            },
        )
        .await;
        backlog.assert_verdicts([Delivered; MESSAGES]).await;
        let seen = backlog.connections_and_envelopes_ahead();
        assert_eq!(seen, (1, envelopes_ahead));
        backlog.node.shut_down().await;
    }
}

#[tokio::test]
async fn no_envelope_exceeds_the_messages_per_connection() {
    let backlog = Backlog::start_with(
        |_, _| ServerAction::Normal,
        |_, config| config.settings.as_mut().unwrap().messages_per_connection = 3,
    )
    .await;
    backlog.assert_verdicts([Delivered; MESSAGES]).await;
    assert_eq!(backlog.connections_and_envelopes_ahead(), (2, 1));
    assert_eq!(backlog.remote.step_count("MAIL"), MESSAGES);
}

#[tokio::test]
async fn unknown_recipient_bounces_without_a_retry() {
    let backlog = Backlog::start(once("RCPT", 2, reply_with("550 5.1.1 no such user"))).await;
    let wanted = [Delivered, Delivered, Failed, Delivered];
    assert!(backlog.assert_verdicts(wanted).await.is_empty());
    assert_eq!(backlog.connections_and_envelopes_ahead(), (1, 1));
}

#[tokio::test]
async fn repeated_rejection_is_final_and_sending_ahead_continues() {
    for (reply, verdict) in [
        ("554 5.6.0 malformed", Failed),
        ("451 4.3.0 later", Deferred),
    ] {
        let script = move |verb: &str, nth| match (verb, nth) {
            ("DOT", 1 | 2) => reply_with(reply),
            _ => ServerAction::Normal,
        };
        let backlog = Backlog::start_with(script, |env, _| {
            // This message is last, so its envelope follows the dot of message 3.
            (env.queue).append_customized("d.test", &["last"], body(9), |handout| {
                handout.message.as_mut().unwrap().arrived_ms = 100;
            });
        })
        .await;
        let results = backlog.env.queue.wait_for_results(backlog.ids[1], 0).await;
        assert_eq!(verdicts(&results), [verdict]);
        let is_done = || (backlog.remote.accepted_messages().len() == MESSAGES).then_some(());
        eventually("the other messages", is_done).await;
        assert_eq!(backlog.connections_and_envelopes_ahead(), (2, 2), "{reply}");
    }
}

#[tokio::test]
async fn recipient_rejected_ahead_is_retried_with_the_accepted_one() {
    let mut id = Ulid::nil();
    let script = once("RCPT", 2, reply_with("550 too early"));
    let backlog = Backlog::start_with(script, |env, _| {
        // The arrival time places this message between messages 1 and 2.
        id = (env.queue).append_customized("d.test", &["a", "b"], body(9), |handout| {
            handout.message.as_mut().unwrap().arrived_ms = 25;
        });
    })
    .await;
    let queue = &backlog.env.queue;
    assert_eq!(
        verdicts(&queue.wait_for_results(id, 0).await),
        [Delivered; 2]
    );
    queue.wait_for_results(backlog.ids[3], 0).await;
    assert_eq!(backlog.remote.accepted_messages().len(), MESSAGES + 1);
    assert_eq!(backlog.connections_and_envelopes_ahead(), (2, 1));
}

#[tokio::test]
async fn reply_rule_does_not_bounce_a_doubted_rejection() {
    let rule = "{replies: [{name: all, codes: ['554'], action: Return}]}";
    let script = once("DOT", 1, reply_with("554 one at a time"));
    let backlog = Backlog::start_with(script, |env, _| load_pacing_config(env, rule)).await;
    backlog.assert_verdicts([Delivered; MESSAGES]).await;
}

#[tokio::test]
async fn surplus_reply_changes_no_verdict() {
    for (step, nth, replies) in [
        ("DOT", 1, "250 taken\r\n250 taken"),
        ("MAIL", 2, "250 ok\r\n250 ok"),
        ("MAIL", 2, "250 ok\r\n550 5.1.1 no such user"),
        ("DATA", 2, "354 go on\r\n554 no"),
    ] {
        let backlog = Backlog::start(once(step, nth, reply_with(replies))).await;
        backlog.assert_verdicts([Delivered; MESSAGES]).await;
        assert_eq!(backlog.connections_and_envelopes_ahead(), (2, 1), "{step}");
    }
}

#[tokio::test]
async fn reply_to_mail_is_not_taken_for_a_missing_one() {
    // The client skips the empty line, and the host discards the message.
    let backlog = Backlog::start(once("DOT", 1, reply_with(""))).await;
    let wanted = [Delivered, Deferred, Delivered, Delivered];
    assert_eq!(backlog.assert_verdicts(wanted).await, [1]);
}

#[tokio::test]
async fn nothing_is_sent_ahead_to_an_excepted_host() {
    let target = "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {name: d}\n\
        spec: {domain: d.test, inbound: {targets: [{host: mx.d.test, port: PORT}]}}";
    let smart_host = "apiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\n\
        metadata: {name: out}\nspec: {egress: {smartHost: {host: mx.d.test, port: PORT}}}";
    for route in ["", target, smart_host] {
        for (entry, envelopes_ahead) in [("d.test", 0), ("127.0.0.2", 0), ("other.test", 2)] {
            let manifests = format!(
                "apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {{name: relay}}\n\
                 spec: {{pacing: {{sendAheadExceptions: [{entry}]}}}}\n---\n{route}"
            );
            let normal = |_: &str, _| ServerAction::Normal;
            let backlog =
                Backlog::start_with(normal, |env, _| env.load_manifests(&manifests)).await;
            backlog.assert_verdicts([Delivered; MESSAGES]).await;
            let seen = backlog.connections_and_envelopes_ahead();
            assert_eq!(seen, (1, envelopes_ahead), "{entry} {route}");
        }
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
        ("DOT", 1, reply_with("550 5.7.1 wait for your turn")),
        ("DOT", 1, reply_with("451 wait for your turn")),
        ("RCPT", 2, reply_with("550 wait for your turn")),
        ("DATA", 2, reply_with("554 wait for your turn")),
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
    let backlog = Backlog::start(once("DOT", 1, ServerAction::Hang)).await;
    backlog.wait_for_second_dot().await;
    // A draining node releases an item as soon as no connection has it.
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
async fn slow_reply_to_an_envelope_sent_ahead_keeps_the_connection() {
    let late = ServerAction::Late(Duration::from_millis(2500));
    let backlog = Backlog::start(once("RCPT", 2, late)).await;
    backlog.assert_verdicts([Delivered; MESSAGES]).await;
    assert_eq!(backlog.connections_and_envelopes_ahead().0, 1);
}

#[tokio::test]
async fn fenced_node_sends_no_dot_for_an_envelope_sent_ahead() {
    let backlog = Backlog::start_with(once("DATA", 2, ServerAction::Wait), |env, config| {
        let settings = config.settings.take();
        *config = DeliveryNodeConfig {
            settings,
            ..env.config_with_short_leases()
        };
    })
    .await;
    backlog.wait_for_second_dot().await;
    backlog.env.queue.state.lock().ignores_sessions = true;
    backlog.node.wait_until_fenced().await;
    backlog.remote.proceed();
    backlog.wait_for_release(2).await;
    assert_eq!(backlog.remote.step_count("DOT"), 2);
}

#[tokio::test]
async fn no_envelope_comes_between_the_batches_of_one_item() {
    let mut id = Ulid::nil();
    let normal = |_: &str, _| ServerAction::Normal;
    let backlog = Backlog::start_with(normal, |env, _| {
        env.load_manifests(
            "apiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {name: out}\n\
             spec: {egress: {smartHosts: [{host: mx.d.test, port: PORT, tls: Opportunistic, \
             limits: {recipientsPerMessage: 2}}]}}\n",
        );
        // The arrival time places this message between messages 0 and 1.
        id = (env.queue).append_customized("d.test", &["a", "b", "c"], body(9), |handout| {
            handout.message.as_mut().unwrap().arrived_ms = 15;
        });
    })
    .await;
    let queue = &backlog.env.queue;
    let results = queue.wait_for_results(id, 0).await;
    assert_eq!(verdicts(&results), [Delivered; 3], "{results:?}");
    queue.wait_for_results(backlog.ids[3], 0).await;
    assert_eq!(backlog.connections_and_envelopes_ahead(), (1, 3));
}

#[tokio::test]
async fn held_item_gets_no_content_after_its_envelope() {
    let mut backlog = Backlog::start(once("DOT", 1, ServerAction::Wait)).await;
    backlog.wait_for_second_dot().await;
    backlog.env.queue.withdraw(backlog.ids[2]);
    // This message follows the withdrawal on the lease stream, so the node has then seen both.
    let other = backlog.send_to_other_host(ServerAction::Normal).await;
    assert_eq!(other, Delivered);
    backlog.remote.proceed();
    backlog.wait_for_release(2).await;
    backlog.env.queue.wait_for_results(backlog.ids[3], 0).await;
    let accepted = backlog.remote.accepted_messages().into_iter();
    let accepted: Vec<_> = accepted.map(|one| (one.connection, one.body)).collect();
    let wanted = [(0, 0), (0, 1), (1, 3)].map(|(on, n)| (on, body(n).into_bytes()));
    assert_eq!(accepted, wanted);
}

#[tokio::test]
async fn paused_item_gets_no_content_after_its_envelope() {
    for action in ["PauseSender", "PauseProvider"] {
        let rule = format!("{{name: busy, text: [busy], action: {action}, pauseSeconds: 600}}");
        let pacing = format!("{{providers: [{{name: p, mx: [d.test]}}], replies: [{rule}]}}");
        let script = once("DOT", 1, ServerAction::Wait);
        let mut backlog =
            Backlog::start_with(script, |env, _| load_pacing_config(env, &pacing)).await;
        backlog.wait_for_second_dot().await;
        let busy = reply_with("451 4.7.0 busy");
        assert_eq!(backlog.send_to_other_host(busy).await, Deferred);
        backlog.wait_for_release(3).await;
        backlog.remote.proceed();
        backlog.wait_for_release(2).await;
        let results = backlog.env.queue.wait_for_results(backlog.ids[1], 0).await;
        assert_eq!(verdicts(&results), [Delivered], "{action}");
        assert_eq!(backlog.remote.step_count("DOT"), 2, "{action}");
    }
}

#[tokio::test]
async fn no_envelope_exceeds_a_rate_limit() {
    let normal = |_: &str, _| ServerAction::Normal;
    let backlog = Backlog::start_with(normal, |env, _| {
        load_pacing_config(
            env,
            "{tenants: [{name: slow, limits: {messagesPerHour: 1}}]}",
        );
        for _ in 0..2 {
            (env.queue).append_customized("d.test", &["slow"], body(9), |handout| {
                handout.message.as_mut().unwrap().tenant = "slow".into();
            });
        }
    })
    .await;
    for id in &backlog.ids {
        backlog.env.queue.wait_for_results(*id, 0).await;
    }
    let is_settled = || (backlog.env.queue.settle_count() > MESSAGES).then_some(());
    eventually("one limited message", is_settled).await;
    assert_ne!(backlog.connections_and_envelopes_ahead().1, 0);
    backlog.node.shut_down().await;
    // Another envelope may come twice: the node abandons one that it sent ahead if only limited
    // mail is left and it has no share of the limit yet.
    let commands = backlog.remote.state.lock().rcpt_commands.clone();
    let limited = commands.iter().filter(|line| line.contains("<slow@"));
    assert_eq!(limited.count(), 1, "{commands:?}");
    assert_eq!(backlog.remote.accepted_messages().len(), MESSAGES + 1);
}
