//! Tests the results reported to the queue when next hops accept, reject, hang or disconnect at
//! each command.

use proto::v1::{RecipientResult, Verdict};

use crate::support::remote::{ServerAction, reply_with};
use crate::support::{TestEnv, eventually};

/// Summarizes a result: verdict, `?` if ambiguous, `-` if no host was offered the mail, and the
/// code.
fn summarize_result(result: &RecipientResult) -> String {
    let verdict = match result.verdict() {
        Verdict::Delivered => "delivered",
        Verdict::Deferred => "deferred",
        Verdict::Failed => "failed",
        Verdict::Unspecified => "nothing",
    };
    let ambiguous = if result.ambiguous { "?" } else { "" };
    let unreached = if result.never_reached { "-" } else { "" };
    format!("{verdict}{ambiguous}{unreached} {}", result.code)
}

#[tokio::test]
async fn host_behavior_at_each_command_maps_to_result() {
    let mut env = TestEnv::new().await;
    // Each case has the SMTP step, the host's action at that step, and the expected result.
    let mut table = vec![
        // Permanent rejections of the message.
        ("MAIL", reply_with("550 5.7.1 not you"), "failed 550"),
        ("RCPT", reply_with("550 5.1.1 nobody"), "failed 550"),
        ("DATA", reply_with("554 5.6.0 no"), "failed 554"),
        ("DOT", reply_with("554 5.7.1 spam"), "failed 554"),
        // Temporary rejections, or rejections of the session.
        ("CONNECT", reply_with("554 no mail here"), "deferred- 554"),
        ("CONNECT", reply_with("421 4.3.2 busy"), "deferred- 421"),
        ("CONNECT", reply_with("450 busy"), "deferred- 450"),
        ("EHLO", reply_with("451 busy"), "deferred- 451"),
        ("MAIL", reply_with("451 4.3.0 busy"), "deferred 451"),
        ("RCPT", reply_with("450 4.7.1 greylisted"), "deferred 450"),
        ("DATA", reply_with("451 4.3.0 busy"), "deferred 451"),
        ("DOT", reply_with("452 4.3.1 full"), "deferred 452"),
        ("MAIL", reply_with("421 4.3.2 closing"), "deferred 421"),
        // If the host disconnects or hangs after the final dot, the message may have been
        // delivered, so the deferral is marked ambiguous.
        ("DOT", ServerAction::Disconnect, "deferred? 0"),
        ("DOT", ServerAction::Hang, "deferred? 0"),
    ];
    // The host disconnects or hangs. If that happens before MAIL, the result is marked as never
    // having reached a host.
    for (verb, expected) in [
        ("CONNECT", "deferred- 0"),
        ("EHLO", "deferred- 0"),
        ("MAIL", "deferred 0"),
        ("RCPT", "deferred 0"),
        ("DATA", "deferred 0"),
    ] {
        table.push((verb, ServerAction::Disconnect, expected));
        table.push((verb, ServerAction::Hang, expected));
    }
    let mut appended = Vec::new();
    for (number, (verb, action, expected)) in table.into_iter().enumerate() {
        let domain = format!("d{number}.test");
        let case = format!("{verb} {action:?}");
        let remote = env
            .start_mx_host(&domain, move |at, _| {
                if at == verb {
                    action.clone()
                } else {
                    ServerAction::Normal
                }
            })
            .await;
        appended.push((
            case,
            expected,
            env.queue
                .append(&domain, &["a"], "Subject: x\r\n\r\nbody\r\n"),
            remote,
        ));
    }
    let node = env.start_node(env.config_with_reply_timeouts()).await;
    for (case, expected, id, remote) in appended {
        let results = env.queue.wait_for_results(id, 0).await;
        let got: Vec<_> = results.iter().map(summarize_result).collect();
        assert_eq!(got, [expected], "{case}: {results:?}");
        if case.starts_with("RCPT ") && expected == "failed 550" {
            // The reply is kept verbatim, because a DSN quotes it (RFC 3464 2.3.6).
            assert_eq!(results[0].text, "5.1.1 nobody");
        }
        assert!(remote.accepted_messages().is_empty(), "{case}");
        assert!(
            !results[0].remote_host.is_empty() && !results[0].text.is_empty(),
            "{case}: {results:?}"
        );
    }
    node.shut_down().await;
}

#[tokio::test]
async fn early_failure_fails_over_to_next_host() {
    let mut env = TestEnv::new().await;
    let mut cases = vec![
        ("CONNECT", reply_with("421 busy")),
        ("CONNECT", reply_with("554 not here")),
        ("MAIL", reply_with("421 closing")),
    ];
    for verb in ["CONNECT", "EHLO", "MAIL", "RCPT", "DATA"] {
        cases.push((verb, ServerAction::Disconnect));
        cases.push((verb, ServerAction::Hang));
    }
    let mut appended = Vec::new();
    for (number, (verb, action)) in cases.into_iter().enumerate() {
        let domain = format!("d{number}.test");
        let (first, second) = (format!("a.{domain}"), format!("b.{domain}"));
        env.set_mx(&domain, &[(10, &first), (20, &second)]);
        let case = format!("{verb} {action:?}");
        env.start_host(&first, move |at, _| {
            if at == verb {
                action.clone()
            } else {
                ServerAction::Normal
            }
        })
        .await;
        let remote = env.start_host(&second, |_, _| ServerAction::Normal).await;
        appended.push((
            case,
            env.queue.append(&domain, &["a"], "x\r\n"),
            remote,
            second,
        ));
    }
    let node = env.start_node(env.config_with_reply_timeouts()).await;
    for (case, id, remote, second) in appended {
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(
            summarize_result(&results[0]),
            "delivered 250",
            "{case}: {results:?}"
        );
        assert_eq!(results[0].remote_host, second, "{case}");
        assert_eq!(remote.accepted_messages().len(), 1, "{case}");
    }
    node.shut_down().await;
}

#[tokio::test]
async fn dns_failures_map_to_distinct_status_codes() {
    let env = TestEnv::new().await;
    env.set_mx("null.test", &[(0, ".")]);
    env.dns
        .set_mx("broken.test", dns::MxAnswer::TempFail("SERVFAIL".into()));
    env.set_mx("loop.test", &[(10, "relay.test")]);
    env.set_mx("dark.test", &[(10, "mx.dark.test")]);
    env.dns.set_addresses(
        "mx.dark.test",
        dns::AddressAnswer::Found(vec!["127.0.0.250".parse().unwrap()]),
    );
    let node = env.start_node(env.node_config()).await;
    let table = [
        ("nowhere.test", "failed- 0", "5.1.2"),
        ("null.test", "failed- 0", "5.1.10"),
        ("broken.test", "deferred- 0", "4.4.3"),
        ("loop.test", "failed- 0", "5.4.6"),
        ("dark.test", "deferred- 0", "4.4.1"),
        ("[127.0.0.251]", "deferred- 0", "4.4.1"),
    ];
    for (domain, expected, enhanced) in table {
        let id = env.queue.append(domain, &["a", "b"], "x\r\n");
        let results = env.queue.wait_for_results(id, 0).await;
        let got: Vec<_> = results
            .iter()
            .map(|result| (result.recipient, summarize_result(result)))
            .collect();
        assert_eq!(
            got,
            [(0, expected.to_string()), (1, expected.to_string())],
            "{domain}: {results:?}"
        );
        assert_eq!(results[0].enhanced, enhanced, "{domain}");
    }
    node.shut_down().await;
}

#[tokio::test]
async fn several_recipients_share_a_transaction_and_each_has_its_result() {
    let mut env = TestEnv::new().await;
    let remote = env
        .start_mx_host("d.test", |verb, nth| match (verb, nth) {
            ("RCPT", 1) => reply_with("550 5.1.1 nobody"),
            ("RCPT", 2) => reply_with("450 4.2.2 full"),
            _ => ServerAction::Normal,
        })
        .await;
    let node = env.start_node(env.node_config()).await;
    let body = "Subject: x\r\n\r\n.dots\r\n..more\r\n";
    let id = env.queue.append("d.test", &["a", "b", "c", "d..e."], body);
    let results = env.queue.wait_for_results(id, 0).await;
    let got: Vec<_> = results.iter().map(summarize_result).collect();
    assert_eq!(
        got,
        [
            "delivered 250",
            "failed 550",
            "deferred 450",
            "delivered 250"
        ]
    );
    let taken = remote.accepted_messages();
    assert_eq!(taken[0].to, ["a@d.test", "d..e.@d.test"]);
    assert_eq!(taken[0].from, "sender@example.com");
    assert_eq!(taken[0].body, body.as_bytes());
    node.shut_down().await;
}

#[tokio::test]
async fn greylisting_is_passed_at_the_second_attempt() {
    let mut env = TestEnv::new().await;
    let greylist = |verb: &str, nth| match (verb, nth) {
        ("RCPT", 0) => reply_with("450 4.7.1 come back later"),
        _ => ServerAction::Normal,
    };
    let remote = env.start_mx_host("d.test", greylist).await;
    let node = env.start_node(env.node_config()).await;
    let id = env.queue.append("d.test", &["a"], "x\r\n");
    assert_eq!(
        summarize_result(&env.queue.wait_for_results(id, 0).await[0]),
        "deferred 450"
    );
    env.queue.lease_again(id);
    assert_eq!(
        summarize_result(&env.queue.wait_for_results(id, 1).await[0]),
        "delivered 250"
    );
    assert_eq!(remote.accepted_messages().len(), 1);
    node.shut_down().await;
}

#[tokio::test]
async fn connections_are_reused_and_limited() {
    const MESSAGE_COUNT: usize = 400;
    const MESSAGES_PER_CONNECTION: usize = 50;
    let mut env = TestEnv::new().await;
    let remote = env
        .start_mx_host("d.test", |_, _| ServerAction::Normal)
        .await;
    let mut config = env.node_config();
    if let Some(settings) = &mut config.settings {
        settings.connections_per_site = 3;
        settings.messages_per_connection = MESSAGES_PER_CONNECTION;
    }
    let node = env.start_node(config).await;
    let ids: Vec<_> = (0..MESSAGE_COUNT)
        .map(|n| {
            env.queue
                .append("d.test", &["a"], format!("n: {n}\r\n\r\n"))
        })
        .collect();
    for id in &ids {
        assert_eq!(
            summarize_result(&env.queue.wait_for_results(*id, 0).await[0]),
            "delivered 250"
        );
    }
    assert_eq!(remote.accepted_messages().len(), MESSAGE_COUNT);
    {
        let seen = remote.record();
        assert!(seen.peak_open <= 3, "{}", seen.peak_open);
        assert!(
            seen.peers.len() <= MESSAGE_COUNT / MESSAGES_PER_CONNECTION + 3,
            "{} connections",
            seen.peers.len()
        );
        let busiest = (0..seen.peers.len())
            .map(|c| seen.accepted.iter().filter(|t| t.connection == c).count())
            .max();
        assert!(busiest <= Some(MESSAGES_PER_CONNECTION));
    }
    node.shut_down().await;
}

#[tokio::test]
async fn closed_reused_connection_is_replaced_without_deferral() {
    let mut env = TestEnv::new().await;
    // Drop the connection at the second MAIL command, as a host that closed a reused connection
    // would.
    let remote = env
        .start_mx_host("d.test", |verb, nth| {
            if (verb, nth) == ("MAIL", 1) {
                ServerAction::Disconnect
            } else {
                ServerAction::Normal
            }
        })
        .await;
    let node = env.start_node(env.node_config()).await;
    for _ in 0..2 {
        let id = env.queue.append("d.test", &["a"], "x\r\n");
        assert_eq!(
            summarize_result(&env.queue.wait_for_results(id, 0).await[0]),
            "delivered 250"
        );
    }
    assert_eq!(remote.accepted_messages().len(), 2);
    node.shut_down().await;
}

#[tokio::test]
async fn large_body_is_fetched_in_ranges_and_verified() {
    let mut env = TestEnv::new().await;
    let remote = env
        .start_mx_host("d.test", |_, _| ServerAction::Normal)
        .await;
    let node = env.start_node(env.node_config()).await;
    let line = format!("{}\r\n", "x".repeat(70));
    let body = line.repeat(3_000_000 / line.len());
    let id = env.queue.append("d.test", &["a"], body.clone());
    assert_eq!(
        summarize_result(&env.queue.wait_for_results(id, 0).await[0]),
        "delivered 250"
    );
    assert!(remote.accepted_messages()[0].body == body.as_bytes());
    // Each of the three ranges is fetched once.
    assert_eq!(env.queue.state.lock().fetches, 3);
    // Queue a small and a large body with a wrong digest. Both must be deferred. The large one
    // fails while it is loaded, so it is never offered to a host.
    for (body, expected) in [
        ("small\r\n".to_string(), "deferred 0"),
        (body, "deferred- 0"),
    ] {
        let id = env
            .queue
            .append_customized("d.test", &["a"], body, |handout| {
                handout.message.as_mut().unwrap().digest = bytes::Bytes::from_static(&[0; 16]);
            });
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(summarize_result(&results[0]), expected, "{results:?}");
        assert!(results[0].text.contains("corrupt"), "{results:?}");
    }
    assert_eq!(
        remote.accepted_messages().len(),
        1,
        "no final dot for a damaged body"
    );
    node.shut_down().await;
}

#[tokio::test]
async fn backoff_from_unavailable_host_is_reported_to_queue() {
    let mut env = TestEnv::new().await;
    let remote = env
        .start_mx_host("d.test", |verb, _| {
            if verb == "CONNECT" {
                reply_with("421 4.3.2 not today")
            } else {
                ServerAction::Normal
            }
        })
        .await;
    let node = env.start_node(env.node_config()).await;
    let ids: Vec<_> = (0..30)
        .map(|_| env.queue.append("d.test", &["a"], "x\r\n"))
        .collect();
    eventually("told", || env.queue.state.lock().busy.first().cloned()).await;
    eventually("all settled or handed back", || {
        let state = env.queue.state.lock();
        (state.settled.len() + state.released.len() >= ids.len()).then_some(())
    })
    .await;
    let tried = remote.step_count("CONNECT");
    assert!(tried < ids.len(), "{tried} connections for a dead next hop");
    let hint = env.queue.state.lock().busy[0].clone();
    assert_eq!(hint.destination, "d.test");
    assert_eq!(
        hint.reason,
        "mx.d.test did not accept the SMTP session: 421 4.3.2 not today"
    );
    // During the backoff, new items are returned to the queue without an attempt.
    let id = env.queue.append("d.test", &["a"], "x\r\n");
    eventually("handed back", || {
        env.queue.state.lock().released.contains(&id).then_some(())
    })
    .await;
    node.shut_down().await;
}

#[tokio::test]
async fn a_leaving_node_finishes_what_is_begun_and_hands_back_the_rest() {
    let mut env = TestEnv::new().await;
    let slow = |verb: &str, _| match verb {
        "DOT" => ServerAction::Wait,
        _ => ServerAction::Normal,
    };
    let remote = env.start_mx_host("d.test", slow).await;
    let mut config = env.node_config();
    if let Some(settings) = &mut config.settings {
        settings.connections_per_site = 1;
    }
    let ids: Vec<_> = (0..5)
        .map(|_| env.queue.append("d.test", &["a"], "x\r\n"))
        .collect();
    let node = env.start_node(config).await;
    eventually("begun", || (remote.step_count("DOT") == 1).then_some(())).await;
    node.shutdown.cancel();
    let released = || env.queue.state.lock().released.len();
    eventually("handed back", || (released() == 4).then_some(())).await;
    remote.proceed();
    node.shut_down().await;
    let state = env.queue.state.lock();
    assert_eq!((state.settled.len(), state.released.len()), (1, 4));
    assert_eq!(
        summarize_result(&state.settled[0].results[0]),
        "delivered 250"
    );
    assert!(ids.iter().skip(1).all(|id| state.released.contains(id)));
}
