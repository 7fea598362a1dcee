//! Tests mail with the null sender through a smart host that rejects that sender.

use proto::v1::Verdict::{self, Deferred, Delivered, Failed};

use crate::support::TestEnv;
use crate::support::remote::{AcceptedMessage, ScriptedHost, ServerAction, reply_with};

const POOL_AND_DOMAIN_YAML: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: DeliveryPool
metadata: {name: out}
spec: {egress: {smartHosts: [{host: one.test, port: PORT, tls: Opportunistic}]}}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: shop, namespace: default}
spec: {domain: shop.example, outbound: {networks: [10.0.0.0/8]}}
";

const NULL_SENDER_REJECTION: &str = "501 Invalid MAIL FROM address provided";

#[derive(Clone, Copy, Debug, PartialEq)]
enum MessageOrigin {
    Queue,
    Client,
    Unauthenticated,
}

async fn env_with_smart_host() -> (TestEnv, ScriptedHost) {
    let mut env = TestEnv::new().await;
    env.load_manifests(POOL_AND_DOMAIN_YAML);
    let remote = env
        .start_host("one.test", |_, _| ServerAction::Normal)
        .await;
    (env, remote)
}

/// Makes the host send `reply` at `step`, for the null sender only or for all senders.
fn set_rejection_rule(
    remote: &ScriptedHost,
    step: &'static str,
    reply: &'static str,
    only_null: bool,
) {
    remote.record().step_counts.clear();
    remote.state.lock().rules = Some(Box::new(move |verb: &str, taken: &AcceptedMessage| {
        (verb == step && (taken.from.is_empty() || !only_null)).then_some(reply)
    }));
}

async fn send_with_null_sender(env: &TestEnv, origin: MessageOrigin, from: &str) -> Verdict {
    let text = format!("From: {from}\r\n\r\nx\r\n");
    let id = env
        .queue
        .append_customized("d.test", &["a"], text, |handout| {
            let message = handout.message.as_mut().unwrap();
            message.return_path = Default::default();
            message.is_report = origin == MessageOrigin::Queue;
            message.has_principal = origin == MessageOrigin::Client;
        });
    env.queue.wait_for_results(id, 0).await[0].verdict()
}

#[tokio::test]
async fn rejected_bounce_is_resent_from_its_author_address() {
    let (env, remote) = env_with_smart_host().await;
    let node = env.start_node(env.node_config()).await;
    assert_eq!(
        send_with_null_sender(&env, MessageOrigin::Queue, "postmaster@relay.test").await,
        Delivered
    );
    assert_eq!(remote.accepted_messages()[0].from, "");
    for (step, reply) in [
        ("MAIL", NULL_SENDER_REJECTION),
        ("RCPT", "554 5.7.1 <>: Sender address rejected"),
        (
            "DOT",
            "550 5.7.60 SMTP; Client does not have permissions to send as this sender",
        ),
        (
            "DOT",
            "554 5.2.0 STOREDRV.Submission.Exception:SendAsDeniedException",
        ),
    ] {
        set_rejection_rule(&remote, step, reply, true);
        let verdict =
            send_with_null_sender(&env, MessageOrigin::Queue, "Mail <postmaster@relay.test>").await;
        assert_eq!(
            (verdict, remote.step_count("MAIL")),
            (Delivered, 2),
            "{reply}"
        );
        let taken = remote.accepted_messages().pop().unwrap();
        assert_eq!(taken.from, "postmaster@relay.test");
        assert!(taken.body.starts_with(b"Auto-Submitted: "));
    }
    node.shut_down().await;
}

#[tokio::test]
async fn only_the_tenants_own_address_replaces_the_null_sender() {
    let (env, remote) = env_with_smart_host().await;
    set_rejection_rule(&remote, "MAIL", NULL_SENDER_REJECTION, true);
    let node = env.start_node(env.node_config()).await;
    for (origin, from, expected) in [
        (MessageOrigin::Unauthenticated, "ceo@shop.example", Failed),
        (MessageOrigin::Client, "victim@else.example", Failed),
        (
            MessageOrigin::Client,
            "a@shop.example, victim@else.example",
            Failed,
        ),
        (MessageOrigin::Client, "nobody", Failed),
        (
            MessageOrigin::Client,
            "MAILER-DAEMON@host.shop.example",
            Delivered,
        ),
    ] {
        assert_eq!(
            send_with_null_sender(&env, origin, from).await,
            expected,
            "{origin:?} {from}"
        );
    }
    node.shut_down().await;
}

#[tokio::test]
async fn the_sender_is_replaced_once_and_only_if_it_may_be_the_cause() {
    let (env, remote) = env_with_smart_host().await;
    let node = env.start_node(env.node_config()).await;
    for (step, reply, verdict, transactions) in [
        ("MAIL", NULL_SENDER_REJECTION, Failed, 2),
        ("RCPT", "550 5.1.1 no such user", Failed, 1),
        ("DOT", "554 5.6.0 malformed content", Failed, 1),
        ("MAIL", "451 4.3.0 try later", Deferred, 1),
    ] {
        set_rejection_rule(&remote, step, reply, false);
        let got = send_with_null_sender(&env, MessageOrigin::Queue, "postmaster@relay.test").await;
        assert_eq!(
            (got, remote.step_count("MAIL")),
            (verdict, transactions),
            "{reply}"
        );
    }
    node.shut_down().await;
}

#[tokio::test]
async fn the_next_host_is_offered_the_null_sender_again() {
    let mut env = TestEnv::new().await;
    let both = "}, {host: two.test, port: PORT, tls: Opportunistic}]}}";
    env.load_manifests(&POOL_AND_DOMAIN_YAML.replacen("}]}}", both, 1));
    let script = |verb: &str, nth: usize| match (verb, nth) {
        ("MAIL", 0) => reply_with(NULL_SENDER_REJECTION),
        ("MAIL", _) => ServerAction::Disconnect,
        _ => ServerAction::Normal,
    };
    env.start_host("one.test", script).await;
    let second = env
        .start_host("two.test", |_, _| ServerAction::Normal)
        .await;
    let node = env.start_node(env.node_config()).await;
    let verdict = send_with_null_sender(&env, MessageOrigin::Queue, "postmaster@relay.test").await;
    assert_eq!(verdict, Delivered);
    assert_eq!(second.accepted_messages()[0].from, "");
    node.shut_down().await;
}
