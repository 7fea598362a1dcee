//! Tests next hops that reject this relay's configuration (login, TLS, IP address) rather than the
//! message: which mail is deferred, and which tenants the backoff affects.

use std::time::Duration;

use message::Ulid;
use proto::v1::{RecipientResult, Verdict};

use crate::support::remote::{ScriptedHost, ServerAction, reply_with};
use crate::support::{TestEnv, eventually};

/// Routes `d.test` to a configured target.
const INBOUND_TARGET_YAML: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: declared}
spec: {domain: d.test, inbound: {targets: [{host: next.test, port: PORT}]}}
";

async fn env_with_inbound_target() -> TestEnv {
    let mut env = TestEnv::new().await;
    let declared = INBOUND_TARGET_YAML.replace("PORT", &env.free_loopback_port.to_string());
    env.catalog = resource::compile_files_to_catalog(vec![("t.yaml".into(), declared)]).unwrap();
    env
}

fn append_for_tenant(env: &TestEnv, domain: &str, tenant: &str) -> Ulid {
    let change = |handout: &mut proto::v1::Handout| {
        handout.message.as_mut().unwrap().tenant = tenant.into();
    };
    env.queue.append_customized(domain, &["a"], "x\r\n", change)
}

fn verdict_and_codes(result: &RecipientResult) -> (Verdict, u32, &str) {
    (result.verdict(), result.code, &result.enhanced)
}

#[tokio::test]
async fn setup_rejection_by_configured_target_defers() {
    // Each case has the SMTP step, the host's reply and the expected result.
    let table = [
        (
            "MAIL",
            "530 5.7.0 Authentication required",
            (Verdict::Deferred, 530, "4.7.0"),
        ),
        (
            "MAIL",
            "530 5.7.0 Must issue a STARTTLS command first",
            (Verdict::Deferred, 530, "4.7.0"),
        ),
        (
            "RCPT",
            "554 5.7.1 <a@d.test>: Relay access denied",
            (Verdict::Deferred, 554, "4.7.1"),
        ),
        (
            "RCPT",
            "504 5.5.2 <relay>: Helo command rejected",
            (Verdict::Deferred, 504, "4.5.2"),
        ),
        (
            "CONNECT",
            "554 5.7.1 your IP is blocked",
            (Verdict::Deferred, 554, "4.7.1"),
        ),
        ("RCPT", "550 5.1.1 nobody", (Verdict::Failed, 550, "5.1.1")),
        ("DOT", "554 5.7.1 spam", (Verdict::Failed, 554, "5.7.1")),
    ];
    for (verb, line, expected) in table {
        let mut env = env_with_inbound_target().await;
        let script = move |at: &str, _: usize| {
            if at == verb {
                reply_with(line)
            } else {
                ServerAction::Normal
            }
        };
        env.start_host("next.test", script).await;
        let node = env.start_node(env.node_config()).await;
        let id = env.queue.append("d.test", &["a"], "x\r\n");
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(
            verdict_and_codes(&results[0]),
            expected,
            "{line}: {results:?}"
        );
        // Check that the result quotes the host's reply verbatim.
        assert!(line.ends_with(&results[0].text), "{line}: {results:?}");
        node.shut_down().await;
    }
}

#[tokio::test]
async fn backoff_starts_when_all_tenants_are_rejected() {
    let mut env = env_with_inbound_target().await;
    let script = |verb: &str, nth: usize| match (verb, nth) {
        ("MAIL", 1..) => reply_with("535 5.7.8 wrong password"),
        _ => ServerAction::Normal,
    };
    let remote = env.start_host("next.test", script).await;
    let node = env.start_node(env.node_config()).await;
    let busy = || env.queue.state.lock().busy.len();
    env.queue
        .wait_for_results(append_for_tenant(&env, "d.test", "two"), 0)
        .await;
    // One tenant's rejections, however many, cause no backoff for others.
    for _ in 0..7 {
        let id = append_for_tenant(&env, "d.test", "one");
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(
            verdict_and_codes(&results[0]),
            (Verdict::Deferred, 535, "4.7.8")
        );
    }
    assert_eq!((remote.step_count("MAIL"), busy()), (8, 0));
    let id = append_for_tenant(&env, "d.test", "two");
    env.queue.wait_for_results(id, 0).await;
    eventually("held back", || (busy() > 0).then_some(())).await;
    let id = append_for_tenant(&env, "d.test", "four");
    eventually("handed back", || {
        let state = env.queue.state.lock();
        state.released.contains(&id).then_some(())
    })
    .await;
    assert_eq!(remote.step_count("MAIL"), 9);
    node.shut_down().await;
}

/// Waiting items must not inherit another item's result, which may contain another tenant's
/// address.
#[tokio::test]
async fn waiting_items_do_not_inherit_other_results() {
    // Each case has the reply to MAIL and how many items get that reply before the backoff starts.
    for (line, refused) in [
        ("421 4.3.0 <sender@example.com> cannot be looked up", 1),
        ("554 5.7.1 your IP is blocked", 3),
    ] {
        let mut env = TestEnv::new().await;
        let script = move |verb: &str, _: usize| match verb {
            "MAIL" => reply_with(line),
            _ => ServerAction::Normal,
        };
        env.start_mx_host("d.test", script).await;
        let mut config = env.node_config();
        if let Some(settings) = &mut config.settings {
            settings.connections_per_site = 1;
        }
        let tenants = ["one", "two", "three", "four", "five", "six"];
        let ids = tenants.map(|tenant| append_for_tenant(&env, "d.test", tenant));
        let node = env.start_node(config).await;
        eventually("settled or handed back", || {
            let state = env.queue.state.lock();
            let done = state.settled.len() + state.released.len();
            (done >= ids.len()).then_some(())
        })
        .await;
        node.shut_down().await;
        let state = env.queue.state.lock();
        let (settled, back) = ids.split_at(refused);
        assert_eq!(state.settled.len(), settled.len(), "{line}");
        let is_back = |id| state.released.contains(id);
        assert!(back.iter().all(is_back), "{line}");
    }
}

#[tokio::test]
async fn message_verdict_resets_setup_rejection_count() {
    let mut env = env_with_inbound_target().await;
    let script = |verb: &str, nth: usize| match (verb, nth) {
        ("MAIL", 2) => reply_with("550 5.7.1 not this sender"),
        ("MAIL", _) => reply_with("530 5.7.0 Authentication required"),
        _ => ServerAction::Normal,
    };
    let remote = env.start_host("next.test", script).await;
    let node = env.start_node(env.node_config()).await;
    for tenant in ["one", "two", "three", "four", "five"] {
        let id = append_for_tenant(&env, "d.test", tenant);
        env.queue.wait_for_results(id, 0).await;
    }
    assert_eq!(remote.step_count("MAIL"), 5);
    assert!(env.queue.state.lock().busy.is_empty());
    node.shut_down().await;
}

#[tokio::test]
async fn host_with_low_connection_limit_gets_all_mail() {
    for full_at_mail in [false, true] {
        check_connection_limited_host(full_at_mail).await;
    }
}

async fn check_connection_limited_host(full_at_mail: bool) {
    const MESSAGE_COUNT: usize = 100;
    let mut env = TestEnv::new().await;
    let slow = |verb: &str, _: usize| match verb {
        "DOT" => ServerAction::Late(Duration::from_millis(10)),
        _ => ServerAction::Normal,
    };
    let remote = env.start_mx_host("d.test", slow).await;
    {
        let mut seen = remote.state.lock();
        (seen.max_connections, seen.reject_excess_at_mail) = (Some(2), full_at_mail);
    }
    let append = |_| env.queue.append("d.test", &["a"], "x\r\n");
    let ids: Vec<_> = (0..MESSAGE_COUNT).map(append).collect();
    let node = env.start_node(env.node_config()).await;
    for id in ids {
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(
            verdict_and_codes(&results[0]).0,
            Verdict::Delivered,
            "{results:?}"
        );
    }
    assert_eq!(remote.accepted_messages().len(), MESSAGE_COUNT);
    let refused = remote.state.lock().excess_connections.len();
    assert!((1..30).contains(&refused), "{refused} connections too many");
    assert!(env.queue.state.lock().busy.is_empty());
    node.shut_down().await;
}

#[tokio::test]
async fn deferral_applies_to_all_addresses_of_a_host() {
    let mut env = TestEnv::new().await;
    let mut cases = Vec::new();
    for (number, (verb, line, expected_connections)) in [
        ("CONNECT", "421 4.7.0 too many connections", 1),
        ("CONNECT", "450 busy", 1),
        ("EHLO", "451 4.3.2 busy", 1),
        ("MAIL", "421 4.3.2 closing", 1),
        // A 5xx may be address-specific: large receivers reject addresses without reverse DNS.
        ("CONNECT", "554 5.7.1 no", 2),
    ]
    .into_iter()
    .enumerate()
    {
        let domain = format!("d{number}.test");
        let host = format!("mx.{domain}");
        env.set_mx(&domain, &[(1, &host)]);
        let script = move |at: &str, _: usize| {
            if at == verb {
                reply_with(line)
            } else {
                ServerAction::Normal
            }
        };
        let both = [
            env.start_host(&host, script).await,
            env.start_host(&host, script).await,
        ];
        let ips = both.iter().map(|remote| remote.address.ip()).collect();
        let found = dns::AddressAnswer::Found(ips);
        env.dns.set_addresses(&host, found);
        cases.push((
            line,
            expected_connections,
            env.queue.append(&domain, &["a"], "x\r\n"),
            both,
        ));
    }
    let node = env.start_node(env.node_config()).await;
    for (line, expected_connections, id, both) in cases {
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(
            verdict_and_codes(&results[0]).0,
            Verdict::Deferred,
            "{line}"
        );
        let connections = both.iter().map(|remote| remote.step_count("CONNECT"));
        assert_eq!(connections.sum::<usize>(), expected_connections, "{line}");
    }
    node.shut_down().await;
}

#[tokio::test]
async fn ipv6_rejection_falls_back_to_ipv4() {
    const IPV6_REPLIES_AND_VERDICTS: [(&str, Verdict); 3] = [
        (
            "550 5.7.25 the sending address has no PTR record",
            Verdict::Delivered,
        ),
        ("550 5.7.1 spam", Verdict::Failed),
        ("451 4.7.1 greylisted", Verdict::Deferred),
    ];
    let mut env = TestEnv::new().await;
    let six =
        std::net::SocketAddr::new(std::net::Ipv6Addr::LOCALHOST.into(), env.free_loopback_port);
    if tokio::net::TcpListener::bind(six).await.is_err() {
        // Many containers have no IPv6 and cannot get it, so this is never a failure.
        return eprintln!("skipped: needs IPv6 on loopback");
    }
    let script = |verb: &str, nth: usize| match verb {
        "DOT" => reply_with(IPV6_REPLIES_AND_VERDICTS[nth].0),
        // Handle the two recipients of the final message, which follows one single-recipient
        // message per entry of `IPV6_REPLIES_AND_VERDICTS`.
        "RCPT" if nth == IPV6_REPLIES_AND_VERDICTS.len() => reply_with("550 5.1.1 nobody"),
        "RCPT" if nth > IPV6_REPLIES_AND_VERDICTS.len() => {
            reply_with(IPV6_REPLIES_AND_VERDICTS[0].0)
        }
        _ => ServerAction::Normal,
    };
    let remote = ScriptedHost::start(six, script).await;
    let node = env.start_node(env.node_config()).await;
    for (number, (line, verdict)) in IPV6_REPLIES_AND_VERDICTS.into_iter().enumerate() {
        let domain = format!("d{number}.test");
        let four = env
            .start_mx_host(&domain, |_, _| ServerAction::Normal)
            .await;
        let found = dns::AddressAnswer::Found(vec![six.ip(), four.address.ip()]);
        env.dns.set_addresses(&format!("mx.{domain}"), found);
        let id = env.queue.append(&domain, &["a"], "x\r\n");
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(results[0].verdict(), verdict, "{line}: {results:?}");
        assert_eq!(remote.step_count("DOT"), number + 1, "{line}");
    }
    // Send to two recipients. The IPv6 host rejects the first as unknown, which is final, and the
    // second because of the sending address, so that one is delivered over IPv4.
    let four = env
        .start_mx_host("each.test", |_, _| ServerAction::Normal)
        .await;
    let found = dns::AddressAnswer::Found(vec![six.ip(), four.address.ip()]);
    env.dns.set_addresses("mx.each.test", found);
    let id = env.queue.append("each.test", &["nobody", "b"], "x\r\n");
    let results = env.queue.wait_for_results(id, 0).await;
    let verdicts = [Verdict::Failed, Verdict::Delivered];
    assert_eq!(
        [0, 1].map(|n| results[n].verdict()),
        verdicts,
        "{results:?}"
    );
    node.shut_down().await;
}
