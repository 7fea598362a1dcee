//! Tests the output of `postroad why DOMAIN` for given delivery node responses.

use proto::v1::ConstraintKind::{
    self, Connections, HostsDown, Paused, ProviderPause, Rate, SlowedDown,
};
use proto::v1::{
    Constraint, DestinationSummary, NodeExplanation, SharedLimit, WhyRequest, WhyResponse,
};
use serde_json::Value;

use super::finding::Finding;
use super::shown::{text, to_json};

/// A node that holds mail for gmail, which allows 10 messages a second.
fn node(accepted: u32) -> NodeExplanation {
    NodeExplanation {
        provider: "gmail".into(),
        hosts: vec!["mx1.google.com".into(), "mx2.google.com".into()],
        limits: vec![SharedLimit {
            key: "provider gmail".into(),
            field: "spec.pacing".into(),
            connections: 5,
            per_second: 10,
            ..SharedLimit::default()
        }],
        connections: 2,
        in_hand: 10,
        accepted,
        ..NodeExplanation::default()
    }
}

fn bound(kind: ConstraintKind, left_ms: u64, per_hour: u32, accepted: u32) -> NodeExplanation {
    NodeExplanation {
        binding: Some(Constraint {
            kind: kind.into(),
            text: format!("{kind:?}"),
            set_by: "a rule".into(),
            left_ms,
            per_hour,
        }),
        ..node(accepted)
    }
}

fn answer(nodes: Vec<NodeExplanation>) -> WhyResponse {
    WhyResponse {
        destinations: nodes.iter().map(|_| "b.example".to_owned()).collect(),
        nodes,
        ..WhyResponse::default()
    }
}

/// Returns the finding for a.example. It, b.example and a domain of another provider have 3,000
/// messages each.
fn find(answer: &WhyResponse) -> Finding {
    let queued = ["a.example", "b.example", "other.example"].map(|name| DestinationSummary {
        destination: name.into(),
        waiting: 2_900,
        leased: 100,
        held: 0,
    });
    let request = WhyRequest {
        destination: "a.example".into(),
        ..WhyRequest::default()
    };
    Finding::new(&request, answer, &queued)
}

#[track_caller]
fn assert_output_contains(found: &Finding, parts: &[&str]) {
    let output = text(found, 0);
    assert_eq!(output.lines().count(), 9, "{output}");
    for part in parts {
        assert!(output.contains(part), "{part:?} is not in:\n{output}");
    }
}

#[test]
fn a_rate_binds_and_gives_the_forecast() {
    let found = find(&answer(vec![
        bound(Rate, 0, 36_000, 50),
        bound(Rate, 0, 36_000, 48),
    ]));
    assert_eq!(
        text(&found, 0),
        "Provider: gmail (hosts: mx1.google.com, mx2.google.com)\n\
         Held by: Rate\n\
         Set by: a rule\n\
         Until: less mail waits, or the limit is raised\n\
         Last error: -\n\
         Limits: provider gmail: 5 connection(s), 10 a second (spec.pacing)\n\
         Now: 4 connection(s), 9.8 messages a second, on 2 delivery node(s)\n\
         Waiting: 3000 message(s) for a.example; 6000 for all domains of this provider\n\
         Empty: about 1970-01-01T00:10:00Z (in 10m 0s), at the allowed rate of 10 a second; \
         deferred mail waits for its own retry time\n"
    );
    let json = to_json(&found, 1_000);
    assert_eq!(json["constraint"]["kind"], "rate");
    assert_eq!(json["empty_ms"], 601_000);
}

#[test]
fn without_a_constraint_the_measured_rate_counts() {
    let mut found = find(&answer(vec![node(25)]));
    let rate = "(in 40m 0s), at the measured rate of 2.5 a second";
    assert_output_contains(&found, &["Held by: nothing\nSet by: -\nUntil: -\n", rate]);
    (found.waiting, found.provider_waiting) = (0, 0);
    assert_output_contains(&found, &["Empty: now\n"]);
}

#[test]
fn the_lowest_kind_binds_and_idle_nodes_do_not_count() {
    let idle = NodeExplanation {
        in_hand: 0,
        ..node(0)
    };
    let mut newer = bound(Rate, 0, 0, 0);
    newer.binding.as_mut().unwrap().kind = 0;
    let nodes = vec![
        newer,
        bound(Connections, 0, 0, 10),
        bound(HostsDown, 0, 0, 0),
        node(0),
        idle,
    ];
    // Another node delivers, so the queue drains all the same.
    let parts = [
        "Held by: HostsDown (on 1 of 4 delivery nodes)\n",
        "(in 1h 40m), at the measured",
    ];
    assert_output_contains(&find(&answer(nodes)), &parts);
}

#[test]
fn a_pause_adds_to_the_time_at_the_lowest_declared_rate() {
    let mut longer = bound(ProviderPause, 600_000, 0, 0);
    longer.limits.push(SharedLimit {
        key: "pool default".into(),
        per_minute: 50,
        ..SharedLimit::default()
    });
    let parts = [
        "Until: 1970-01-01T00:10:00Z (in 10m 0s)\n",
        "(spec.pacing); pool default: 50 a minute\n",
        "(in 2h 10m), after a pause of 10m 0s, at the declared rate of 3000 an hour",
    ];
    let nodes = vec![bound(ProviderPause, 1_000, 0, 0), longer];
    assert_output_contains(&find(&answer(nodes)), &parts);
}

#[test]
fn expiry_of_learned_rate_is_not_a_pause() {
    let found = find(&answer(vec![bound(SlowedDown, 900_000, 6_000, 0)]));
    assert_output_contains(
        &found,
        &["(in 15m 0s)\n", "(in 1h 0m), at the allowed rate"],
    );
}

#[test]
fn without_an_end_or_a_rate_there_is_no_forecast() {
    let endless = find(&answer(vec![bound(Paused, 0, 0, 50)]));
    assert_output_contains(
        &endless,
        &[
            "Until: it is resumed",
            "Empty: unknown, as delivery is stopped",
        ],
    );
    assert_eq!(to_json(&endless, 0)["empty_ms"], Value::Null);

    let mut unlimited = bound(Paused, 60_000, 0, 0);
    unlimited.limits.clear();
    let parts = [
        "Limits: none\n",
        "Empty: unknown, after a pause of 1m 0s: no rate",
    ];
    assert_output_contains(&find(&answer(vec![unlimited])), &parts);
}

#[test]
fn unresponsive_nodes_are_reported_as_the_cause() {
    let mut nobody = answer(Vec::new());
    let parts = [
        "Held by: no delivery node answered (none is connected",
        "Waiting: 3000 message(s) for a.example\n",
        "Empty: unknown, as no delivery node answered\n",
    ];
    assert_output_contains(&find(&nobody), &parts);
    nobody.silent_nodes = 2;
    assert_output_contains(&find(&nobody), &["(2 connected, but silent)"]);
}

#[test]
fn output_notes_incomplete_counts() {
    let mut found = find(&WhyResponse {
        more_destinations: true,
        silent_nodes: 1,
        ..answer(vec![node(10)])
    });
    found.has_all_tenants = true;
    found.held = 3;
    let parts = [
        "; 1 more did not answer\n",
        "Waiting: 3000 message(s) for a.example, of all tenants and classes; 3 more are held",
        "; at least 6000 for all domains of this provider\n",
        "Empty: not before ",
    ];
    assert_output_contains(&found, &parts);
}

#[test]
fn control_characters_in_replies_are_escaped() {
    let mut hostile = bound(ProviderPause, 1_000, 0, 0);
    hostile.hosts = vec!["mx\u{202e}".into()];
    hostile.binding.as_mut().unwrap().text = "421\nEmpty: now\x1b[2J".into();
    let parts = ["(hosts: mx?)", "Held by: 421 Empty: now?[2J\n"];
    assert_output_contains(&find(&answer(vec![hostile])), &parts);
}
