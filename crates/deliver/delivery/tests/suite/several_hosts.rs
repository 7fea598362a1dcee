//! Tests failover between the hosts of a destination.

use proto::v1::{RecipientResult, Verdict};

use crate::support::TestEnv;
use crate::support::remote::{ScriptedHost, ServerAction, reply_with};

/// Starts one MX host of `domain` per entry of `scripts`, in order of preference. Each host
/// performs the entry's action at the entry's SMTP command.
async fn start_mx_hosts(
    env: &mut TestEnv,
    domain: &str,
    scripts: &[(&'static str, ServerAction)],
) -> Vec<ScriptedHost> {
    let names: Vec<_> = (0..scripts.len())
        .map(|n| format!("mx{n}.{domain}"))
        .collect();
    let records: Vec<_> = (1..).zip(names.iter().map(String::as_str)).collect();
    env.set_mx(domain, &records);
    let mut remotes = Vec::new();
    for (name, (verb, action)) in names.iter().zip(scripts) {
        let (verb, action) = (*verb, action.clone());
        let script = move |at: &str, _| {
            if at == verb {
                action.clone()
            } else {
                ServerAction::Normal
            }
        };
        remotes.push(env.start_host(name, script).await);
    }
    remotes
}

fn verdicts_codes_and_hosts(results: &[RecipientResult]) -> Vec<(Verdict, u32, &str)> {
    let host = |result: &RecipientResult| match result.remote_host.split_once('.') {
        Some(("mx0", _)) => "first",
        Some(("mx1", _)) => "second",
        _ => "none",
    };
    results
        .iter()
        .map(|result| (result.verdict(), result.code, host(result)))
        .collect()
}

#[tokio::test]
async fn deferral_fails_over_to_next_host() {
    let mut env = TestEnv::new().await;
    let mut cases = Vec::new();
    for (number, (verb, action)) in [
        ("MAIL", reply_with("451 4.3.0 queue file write error")),
        ("MAIL", reply_with("452 4.3.1 disk full")),
        ("RCPT", reply_with("450 4.7.1 greylisted")),
        ("RCPT", reply_with("421 4.3.2 shutting down")),
        ("DATA", reply_with("451 4.3.0 busy")),
        ("DOT", reply_with("451 4.3.0 scanner down")),
    ]
    .into_iter()
    .enumerate()
    {
        let domain = format!("d{number}.test");
        let case = format!("{verb} {action:?}");
        let remotes = start_mx_hosts(
            &mut env,
            &domain,
            &[(verb, action), ("", ServerAction::Normal)],
        )
        .await;
        let id = env.queue.append(&domain, &["a", "b"], "x\r\n");
        cases.push((case, id, remotes));
    }
    let node = env.start_node(env.node_config()).await;
    for (case, id, remotes) in cases {
        let results = env.queue.wait_for_results(id, 0).await;
        let second = (Verdict::Delivered, 250, "second");
        assert_eq!(
            verdicts_codes_and_hosts(&results),
            [second; 2],
            "{case}: {results:?}"
        );
        assert_eq!(remotes[0].step_count("MAIL"), 1, "{case}");
        assert_eq!(remotes[1].accepted_messages().len(), 1, "{case}");
    }
    node.shut_down().await;
}

#[tokio::test]
async fn each_host_is_tried_once_and_5xx_is_final() {
    let mut env = TestEnv::new().await;
    let busy = || reply_with("451 4.3.0 busy");
    let all_busy =
        start_mx_hosts(&mut env, "busy.test", &[("MAIL", busy()), ("RCPT", busy())]).await;
    let refused = start_mx_hosts(
        &mut env,
        "refused.test",
        &[
            ("RCPT", reply_with("550 5.1.1 nobody")),
            ("", ServerAction::Normal),
        ],
    )
    .await;
    // The first host defers and the second disconnects. The first host's reply must be reported.
    let broken = start_mx_hosts(
        &mut env,
        "broken.test",
        &[("MAIL", busy()), ("MAIL", ServerAction::Disconnect)],
    )
    .await;
    // One recipient gets a 5xx and one a 4xx. Only the latter goes to the next host, and both
    // results are settled together.
    env.set_mx(
        "mixed.test",
        &[(1, "mx0.mixed.test"), (2, "mx1.mixed.test")],
    );
    let first = |verb: &str, nth| match (verb, nth) {
        ("RCPT", 0) => reply_with("550 5.1.1 nobody"),
        ("RCPT", 1) => reply_with("450 4.2.0 later"),
        _ => ServerAction::Normal,
    };
    env.start_host("mx0.mixed.test", first).await;
    let mixed = env
        .start_host("mx1.mixed.test", |_, _| ServerAction::Normal)
        .await;
    // One recipient is accepted, so the attempt ends and the other is deferred.
    env.set_mx("part.test", &[(1, "mx0.part.test"), (2, "mx1.part.test")]);
    let first = |verb: &str, nth| match (verb, nth) {
        ("RCPT", 1) => reply_with("450 4.2.0 later"),
        _ => ServerAction::Normal,
    };
    env.start_host("mx0.part.test", first).await;
    let part = env
        .start_host("mx1.part.test", |_, _| ServerAction::Normal)
        .await;

    let node = env.start_node(env.node_config()).await;
    let results = |domain: &'static str| {
        let id = env.queue.append(domain, &["a", "b"], "x\r\n");
        env.queue.wait_for_results(id, 0)
    };
    // Send seven messages to the hosts that always defer, to show that such deferrals start no
    // backoff.
    for _ in 0..7 {
        let got = results("busy.test").await;
        assert_eq!(
            verdicts_codes_and_hosts(&got),
            [(Verdict::Deferred, 451, "second"); 2]
        );
    }
    assert_eq!(
        (
            all_busy[0].step_count("MAIL"),
            all_busy[1].step_count("MAIL")
        ),
        (7, 7)
    );
    let got = results("refused.test").await;
    assert_eq!(
        verdicts_codes_and_hosts(&got),
        [(Verdict::Failed, 550, "first"); 2]
    );
    assert_eq!(refused[1].step_count("CONNECT"), 0);
    let got = results("broken.test").await;
    assert_eq!(
        verdicts_codes_and_hosts(&got),
        [(Verdict::Deferred, 451, "first"); 2]
    );
    assert_eq!(broken[1].step_count("MAIL"), 1);
    let got = results("mixed.test").await;
    let expected = [
        (Verdict::Failed, 550, "first"),
        (Verdict::Delivered, 250, "second"),
    ];
    assert_eq!(verdicts_codes_and_hosts(&got), expected);
    assert_eq!(mixed.accepted_messages()[0].to, ["b@mixed.test"]);
    let got = results("part.test").await;
    let expected = [
        (Verdict::Delivered, 250, "first"),
        (Verdict::Deferred, 450, "first"),
    ];
    assert_eq!(verdicts_codes_and_hosts(&got), expected);
    assert_eq!(part.step_count("CONNECT"), 0);
    node.shut_down().await;
}

/// Starts two servers with the same script, as the two addresses of one host.
async fn start_host_with_two_addresses(
    env: &mut TestEnv,
    host: &str,
    script: impl Fn(&str, usize) -> ServerAction + Clone + Send + Sync + 'static,
) -> [ScriptedHost; 2] {
    let both = [
        env.start_host(host, script.clone()).await,
        env.start_host(host, script).await,
    ];
    let ips = both.iter().map(|remote| remote.address.ip()).collect();
    env.dns.set_addresses(host, dns::AddressAnswer::Found(ips));
    both
}

/// A host that deferred a message (greylisting, full disk) must not be retried at its other
/// addresses.
#[tokio::test]
async fn message_reply_applies_to_all_addresses_of_a_host() {
    let mut env = TestEnv::new().await;
    let mut cases = Vec::new();
    for (number, (verb, action)) in [
        ("MAIL", reply_with("451 4.3.0 busy")),
        ("RCPT", reply_with("450 4.7.1 greylisted")),
        ("DOT", reply_with("451 4.3.0 scanner down")),
    ]
    .into_iter()
    .enumerate()
    {
        let case = format!("{verb} {action:?}");
        let script = move |at: &str, _: usize| {
            if at == verb {
                action.clone()
            } else {
                ServerAction::Normal
            }
        };
        let (domain, alone) = (format!("d{number}.test"), format!("alone{number}.test"));
        env.set_mx(
            &domain,
            &[(1, &format!("mx0.{domain}")), (2, &format!("mx1.{domain}"))],
        );
        let first =
            start_host_with_two_addresses(&mut env, &format!("mx0.{domain}"), script.clone()).await;
        let second = env
            .start_host(&format!("mx1.{domain}"), |_, _| ServerAction::Normal)
            .await;
        let id = env.queue.append(&domain, &["a"], "x\r\n");
        env.set_mx(&alone, &[(1, &format!("mx0.{alone}"))]);
        let only = start_host_with_two_addresses(&mut env, &format!("mx0.{alone}"), script).await;
        let waits = env.queue.append(&alone, &["a"], "x\r\n");
        cases.push((case, id, first, second, waits, only));
    }
    let node = env.start_node(env.node_config()).await;
    for (case, id, first, second, waits, only) in cases {
        let results = env.queue.wait_for_results(id, 0).await;
        let expected = [(Verdict::Delivered, 250, "second")];
        assert_eq!(
            verdicts_codes_and_hosts(&results),
            expected,
            "{case}: {results:?}"
        );
        assert_eq!(second.accepted_messages().len(), 1, "{case}");
        let results = env.queue.wait_for_results(waits, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Deferred, "{case}");
        for host in [first, only] {
            let mail_counts = host.iter().map(|remote| remote.step_count("MAIL"));
            assert_eq!(mail_counts.sum::<usize>(), 1, "{case}");
        }
    }
    node.shut_down().await;
}

#[tokio::test]
async fn unreachable_address_fails_over_within_host() {
    let mut env = TestEnv::new().await;
    let unreachable: std::net::IpAddr = "127.0.0.250".parse().unwrap();
    let mut cases = Vec::new();
    // In each case the host's first address is unreachable, rejects the session or disconnects. Its
    // second address must get the message.
    for (number, (verb, action)) in [
        ("", ServerAction::Normal),
        ("CONNECT", reply_with("554 5.7.1 not from there")),
        ("CONNECT", ServerAction::Disconnect),
        ("MAIL", ServerAction::Disconnect),
        ("DATA", ServerAction::Disconnect),
    ]
    .into_iter()
    .enumerate()
    {
        let domain = format!("d{number}.test");
        let host = format!("mx0.{domain}");
        env.set_mx(&domain, &[(1, &host)]);
        let script = move |at: &str, _: usize| {
            if at == verb {
                action.clone()
            } else {
                ServerAction::Normal
            }
        };
        let bad = env.start_host(&host, script).await;
        let good = env.start_host(&host, |_, _| ServerAction::Normal).await;
        let first = if verb.is_empty() {
            unreachable
        } else {
            bad.address.ip()
        };
        let ips = vec![first, good.address.ip()];
        env.dns.set_addresses(&host, dns::AddressAnswer::Found(ips));
        let id = env.queue.append(&domain, &["a"], "x\r\n");
        cases.push((verb, id, good));
    }
    let node = env.start_node(env.node_config()).await;
    for (verb, id, good) in cases {
        let results = env.queue.wait_for_results(id, 0).await;
        let expected = [(Verdict::Delivered, 250, "first")];
        assert_eq!(
            verdicts_codes_and_hosts(&results),
            expected,
            "{verb}: {results:?}"
        );
        assert_eq!(good.accepted_messages().len(), 1, "{verb}");
    }
    node.shut_down().await;
}

/// One address is enough to learn that a message exceeds a host's size limit. The message bounces
/// even though the host's other address is unreachable.
#[tokio::test]
async fn host_counts_as_tried_after_one_address() {
    let mut env = TestEnv::new().await;
    env.set_mx("d.test", &[(1, "mx0.d.test")]);
    let plain = |verb: &str, _: usize| match verb {
        "EHLO" => reply_with("250-remote.test\r\n250 SIZE 14"),
        _ => ServerAction::Normal,
    };
    let remote = env.start_host("mx0.d.test", plain).await;
    let ips = vec!["127.0.0.250".parse().unwrap(), remote.address.ip()];
    env.dns
        .set_addresses("mx0.d.test", dns::AddressAnswer::Found(ips));
    let node = env.start_node(env.node_config()).await;
    let id = env.queue.append("d.test", &["a"], "Subject: long\r\n\r\n");
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(
        verdicts_codes_and_hosts(&results),
        [(Verdict::Failed, 0, "first")]
    );
    assert_eq!(results[0].enhanced, "5.3.4");
    node.shut_down().await;
}

#[tokio::test]
async fn size_limit_bounces_only_if_all_hosts_have_it() {
    let mut env = TestEnv::new().await;
    let plain = || ("EHLO", reply_with("250-remote.test\r\n250 SIZE 14"));
    let one = start_mx_hosts(&mut env, "one.test", &[plain(), ("", ServerAction::Normal)]).await;
    let none = start_mx_hosts(&mut env, "none.test", &[plain(), plain()]).await;
    let dead = start_mx_hosts(
        &mut env,
        "dead.test",
        &[plain(), ("CONNECT", ServerAction::Disconnect)],
    )
    .await;
    let later = start_mx_hosts(
        &mut env,
        "later.test",
        &[("MAIL", reply_with("451 busy")), plain()],
    )
    .await;
    let node = env.start_node(env.node_config()).await;
    let send = |domain: &'static str, body: &'static str| {
        let id = env.queue.append(domain, &["a"], body);
        env.queue.wait_for_results(id, 0)
    };
    let body = "Subject: long\r\n\r\n";
    let got = send("one.test", body).await;
    assert_eq!(
        verdicts_codes_and_hosts(&got),
        [(Verdict::Delivered, 250, "second")]
    );
    assert_eq!(one[0].step_count("MAIL"), 0);
    let got = send("none.test", body).await;
    assert_eq!(
        verdicts_codes_and_hosts(&got),
        [(Verdict::Failed, 0, "second")]
    );
    assert_eq!(got[0].enhanced, "5.3.4");
    assert_eq!(none[1].step_count("CONNECT"), 1);
    // If one host's size limit is too low but the other was unreachable or deferred, the message
    // must be deferred, not bounced.
    let got = send("dead.test", body).await;
    assert_eq!(
        verdicts_codes_and_hosts(&got),
        [(Verdict::Deferred, 0, "first")]
    );
    assert_eq!(got[0].enhanced, "4.3.4");
    assert_eq!(dead[1].step_count("CONNECT"), 1);
    let got = send("later.test", body).await;
    assert_eq!(
        verdicts_codes_and_hosts(&got),
        [(Verdict::Deferred, 451, "first")]
    );
    assert_eq!(later[1].step_count("CONNECT"), 1);
    // Check that the same hosts accept a message that is within their size limit.
    let got = send("none.test", "Subject: x\r\n\r\n").await;
    assert_eq!(
        verdicts_codes_and_hosts(&got),
        [(Verdict::Delivered, 250, "first")]
    );
    node.shut_down().await;
}

#[tokio::test]
async fn rejection_during_content_is_reported() {
    let mut env = TestEnv::new().await;
    let remote = env
        .start_mx_host("d.test", |verb, _| match verb {
            "CONTENT" => reply_with("552 5.3.4 too big for us"),
            _ => ServerAction::Normal,
        })
        .await;
    let node = env.start_node(env.node_config()).await;
    let line = format!("{}\r\n", "x".repeat(70));
    // Sizes range from one write to many fetches. The host closes without reading the rest.
    for size in [20 << 10, 200 << 10, 6 << 20] {
        let body = line.repeat(size / line.len());
        let id = env.queue.append("d.test", &["a"], body);
        let results = env.queue.wait_for_results(id, 0).await;
        let got = (results[0].verdict(), results[0].code);
        assert_eq!(got, (Verdict::Failed, 552), "{size}: {results:?}");
        assert_eq!(results[0].enhanced, "5.3.4");
    }
    assert_eq!(remote.step_count("CONTENT"), 3);
    node.shut_down().await;
}
