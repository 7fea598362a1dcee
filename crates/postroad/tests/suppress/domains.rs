//! Tests of suppression entries for whole domains, and of entries that would have no effect.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use super::relay::{Relay, SENDER, eventually};

/// Runs a command, asserts that it succeeds and returns its standard error.
fn stderr_of(relay: &Relay, command: &str) -> String {
    let out = relay.place.run(&command.split(' ').collect::<Vec<_>>());
    assert!(out.status.success(), "{command}: {out:?}");
    String::from_utf8(out.stderr).unwrap()
}

#[test]
fn a_domain_is_suppressed_listed_exported_and_removed() {
    let relay = Relay::prepare();
    let _up = relay.up();
    assert_eq!(stderr_of(&relay, "suppress add *@[127.0.0.1]"), "");
    relay.send(SENDER, "Bob@[127.0.0.1]");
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
    let stderr = stderr_of(&relay, "suppress remove bob@[127.0.0.1]");
    assert!(
        stderr.contains("still suppressed by the entry '*@"),
        "{stderr}"
    );

    let file = relay.write_csv(&relay.run("suppress export"));
    relay.run("suppress remove *@[127.0.0.1]");
    relay.send(SENDER, "bob@[127.0.0.1]");
    assert_eq!(relay.receive().0, "bob@[127.0.0.1]");
    let stderr = stderr_of(&relay, &format!("suppress import {file}"));
    assert!(stderr.contains("whole domains: *@[127.0.0.1]"), "{stderr}");
    relay.send(SENDER, "eve@[127.0.0.1]");
    assert!(relay.next_bounce().contains("suppression list"));

    relay.run("suppress add *@Bücher.example");
    assert_eq!(
        relay.list_suppressions("bob@xn--bcher-kva.example").len(),
        1
    );
    assert_eq!(relay.list_suppressions("bob@shop.bücher.example").len(), 0);
}

#[test]
fn a_command_that_can_match_nothing_warns() {
    let relay = Relay::prepare();
    let _up = relay.up();
    let typo = "tenant defualt, so its list matches no mail; known tenants: default";
    // Retry, because the queue learns the list of tenants from the other nodes.
    eventually(|| stderr_of(&relay, "suppress list --tenant defualt").contains(typo));
    for (command, expected) in [
        ("export --tenant defualt", typo),
        ("remove a@else.example --tenant defualt", typo),
        ("add a@else.example --tenant defualt", typo),
        ("add no-reply*@else.example", "the only wildcard is"),
    ] {
        let stderr = stderr_of(&relay, &format!("suppress {command}"));
        assert!(stderr.contains(expected), "{command}: {stderr}");
    }
    assert_eq!(stderr_of(&relay, "suppress add a@else.example"), "");
    for pattern in ["@else.example", "else.example", "*@*.else.example", "*"] {
        let out = relay.place.run(&["suppress", "add", pattern]);
        assert_eq!(out.status.code(), Some(2), "{pattern}: {out:?}");
    }
}

#[test]
fn an_entry_stops_mail_that_already_waits_on_a_delivery_node() {
    let relay = Relay::prepare();
    assert!(relay.up().stop().success());
    let slow = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = slow.local_addr().unwrap().port().to_string();
    let _up = relay.place.up(&["--smtp-port", &port]);
    relay.send(SENDER, "bob@[127.0.0.1]");
    // Once the delivery node connects, the message has passed the suppression check and waits for
    // the greeting.
    let (mut socket, _) = slow.accept().unwrap();
    relay.run("suppress add *@[127.0.0.1]");
    // Wait until the delivery node has loaded the entry, which shows when it suppresses new mail.
    eventually(|| {
        relay.send(SENDER, "eve@[127.0.0.1]");
        relay.run("log --result suppressed").contains("eve@")
    });
    let mut lines = BufReader::new(socket.try_clone().unwrap()).lines();
    socket.write_all(b"220 next.example\r\n").unwrap();
    assert!(lines.next().unwrap().unwrap().starts_with("EHLO"));
    socket.write_all(b"250 next.example\r\n").unwrap();
    eventually(|| relay.run("log --result suppressed").contains("bob@"));
}
