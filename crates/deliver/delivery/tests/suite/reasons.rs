//! Tests the fields of delivery results that feed the message history: the rejection's reason
//! class, and whether the host was a smart host.

use events::Reason;

use crate::support::TestEnv;
use crate::support::remote::{ServerAction, reply_with};

const SMART_HOST_AND_TARGET_YAML: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: DeliveryPool
metadata: {name: out}
spec: {egress: {smartHosts: [{host: one.test, port: PORT, tls: Opportunistic}]}}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: own}
spec: {domain: own.test, inbound: {targets: [{host: two.test, port: PORT}]}}
";

#[tokio::test]
async fn inbound_target_is_not_marked_as_smart_host() {
    let mut env = TestEnv::new().await;
    env.load_manifests(SMART_HOST_AND_TARGET_YAML);
    for host in ["one.test", "two.test"] {
        env.start_host(host, |_: &str, _: usize| ServerAction::Normal)
            .await;
    }
    let node = env.start_node(env.node_config()).await;
    for (domain, smart_host) in [("else.test", true), ("own.test", false)] {
        let id = env.queue.append(domain, &["a"], "x\r\n");
        let result = env.queue.wait_for_results(id, 0).await.remove(0);
        assert_eq!(
            (result.code, result.smart_host, result.reason),
            (250, smart_host, 0)
        );
    }
    node.shut_down().await;
}

#[tokio::test]
async fn unknown_recipient_reason_requires_rcpt_reply() {
    for (verb, line, reason) in [
        ("RCPT", "550 5.1.1 User unknown", Reason::UnknownRecipient),
        ("MAIL", "550 5.1.1 User unknown", Reason::Policy),
        ("DOT", "550 5.1.1 User unknown", Reason::Other),
        (
            "CONNECT",
            "554 5.7.1 your IP is blocked",
            Reason::Reputation,
        ),
    ] {
        let mut env = TestEnv::new().await;
        let script = move |at: &str, _: usize| {
            if at == verb {
                reply_with(line)
            } else {
                ServerAction::Normal
            }
        };
        env.start_mx_host("d.test", script).await;
        let node = env.start_node(env.node_config()).await;
        let id = env.queue.append("d.test", &["a", "b"], "x\r\n");
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(results[0].reason, reason as u32, "{verb}: {results:?}");
        node.shut_down().await;
    }
}
