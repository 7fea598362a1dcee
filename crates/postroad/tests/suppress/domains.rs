//! Tests of suppression entries for whole domains, and of entries that would have no effect.

use harness::wait::wait_until;
use test_support::smtp_server::{ServerAction, SmtpServer};

use super::relay::{SENDER_ADDRESS, SuppressionTestRelay};

/// Runs a command, asserts that it succeeds and returns its standard error.
fn run_for_stderr(relay: &SuppressionTestRelay, command: &str) -> String {
    let out = relay
        .place
        .run_postroad(&command.split(' ').collect::<Vec<_>>());
    assert!(out.status.success(), "{command}: {out:?}");
    String::from_utf8(out.stderr).unwrap()
}

#[test]
fn a_domain_is_suppressed_listed_exported_and_removed() {
    let relay = SuppressionTestRelay::new();
    let _up = relay.start_and_wait_until_ready();
    assert_eq!(run_for_stderr(&relay, "suppress add *@[127.0.0.1]"), "");
    relay.send_message(SENDER_ADDRESS, "Bob@[127.0.0.1]");
    let report = relay.next_bounce();
    assert!(
        report.contains("domain is on the suppression list"),
        "{report}"
    );
    for query in ["bob@[127.0.0.1]", "*@[127.0.0.1]", "bob@[127.0.0.1] -A"] {
        assert_eq!(
            relay.list_suppressions(query)[0]["address"],
            "*@[127.0.0.1]",
            "{query}"
        );
    }
    let stderr = run_for_stderr(&relay, "suppress remove bob@[127.0.0.1]");
    assert!(
        stderr.contains("still suppressed by the entry '*@"),
        "{stderr}"
    );

    let file = relay.write_csv(&relay.run_command("suppress export"));
    relay.run_command("suppress remove *@[127.0.0.1]");
    relay.send_message(SENDER_ADDRESS, "bob@[127.0.0.1]");
    assert_eq!(relay.next_delivered_message().0, "bob@[127.0.0.1]");
    let stderr = run_for_stderr(&relay, &format!("suppress import {file}"));
    assert!(stderr.contains("entire domains: *@[127.0.0.1]"), "{stderr}");
    relay.send_message(SENDER_ADDRESS, "eve@[127.0.0.1]");
    assert!(relay.next_bounce().contains("suppression list"));

    relay.run_command("suppress add *@Bücher.example");
    assert_eq!(
        relay.list_suppressions("bob@xn--bcher-kva.example").len(),
        1
    );
    assert_eq!(relay.list_suppressions("bob@shop.bücher.example").len(), 0);
}

#[test]
fn unknown_tenant_or_unsupported_wildcard_warns() {
    let relay = SuppressionTestRelay::new();
    let _up = relay.start_and_wait_until_ready();
    let typo = "tenant defualt has no RelayDomain, so its suppression list does not apply to any mail; \
         known tenants: default";
    // Retry, because the queue learns the list of tenants from the other nodes.
    wait_until(|| run_for_stderr(&relay, "suppress list --tenant defualt").contains(typo));
    for (command, expected) in [
        ("export --tenant defualt", typo),
        ("remove a@else.example --tenant defualt", typo),
        ("add a@else.example --tenant defualt", typo),
        (
            "add no-reply*@else.example",
            "the only supported wildcard is",
        ),
    ] {
        let stderr = run_for_stderr(&relay, &format!("suppress {command}"));
        assert!(stderr.contains(expected), "{command}: {stderr}");
    }
    assert_eq!(run_for_stderr(&relay, "suppress add a@else.example"), "");
    for pattern in ["@else.example", "else.example", "*@*.else.example", "*"] {
        let out = relay.place.run_postroad(&["suppress", "add", pattern]);
        assert_eq!(out.status.code(), Some(2), "{pattern}: {out:?}");
    }
}

#[test]
fn an_entry_stops_mail_that_already_waits_on_a_delivery_node() {
    let relay = SuppressionTestRelay::new();
    relay.start_and_wait_until_ready().stop().unwrap();
    let slow = SmtpServer::builder()
        .script(|step| match (step.name, step.nth) {
            ("CONNECT", 0) => ServerAction::Wait,
            ("CONNECT" | "MAIL", _) => ServerAction::Hang,
            _ => ServerAction::Normal,
        })
        .start();
    let port = slow.port().to_string();
    let _up = relay.place.start(&["--smtp-port", &port]).unwrap();
    relay.send_message(SENDER_ADDRESS, "bob@[127.0.0.1]");
    // Once the delivery node connects, the message has passed the suppression check and waits for
    // the greeting.
    wait_until(|| slow.step_count("CONNECT") > 0);
    relay.run_command("suppress add *@[127.0.0.1]");
    // Wait until the delivery node has loaded the entry, which shows when it suppresses new mail.
    wait_until(|| {
        relay.send_message(SENDER_ADDRESS, "eve@[127.0.0.1]");
        relay
            .run_command("log --result suppressed")
            .contains("eve@")
    });
    slow.proceed();
    wait_until(|| slow.step_count("EHLO") > 0);
    wait_until(|| {
        relay
            .run_command("log --result suppressed")
            .contains("bob@")
    });
}
