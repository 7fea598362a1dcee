//! Tests the output of `postroad why DOMAIN` for given delivery node responses.

use admin_client::delay::{DelayFinding, FailedAttemptSummary};
use proto::v1::ConstraintKind::{
    self, Connections, HostsDown, Paused, ProviderPause, Rate, SlowedDown,
};
use proto::v1::{
    Constraint, DestinationSummary, NodeExplanation, SharedLimit, WhyRequest, WhyResponse,
};
use serde_json::Value;

use super::display::{text, to_json};

/// Builds the response of a delivery node that holds mail for gmail, which is limited to 10
/// messages a second.
fn gmail_node_explanation(accepted: u32) -> NodeExplanation {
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

fn constrained_node_explanation(
    kind: ConstraintKind,
    left_ms: u64,
    per_hour: u32,
    accepted: u32,
) -> NodeExplanation {
    NodeExplanation {
        binding: Some(Constraint {
            kind: kind.into(),
            text: format!("{kind:?}"),
            set_by: "a rule".into(),
            left_ms,
            per_hour,
        }),
        ..gmail_node_explanation(accepted)
    }
}

fn why_response(nodes: Vec<NodeExplanation>) -> WhyResponse {
    WhyResponse {
        destinations: nodes.iter().map(|_| "b.example".to_owned()).collect(),
        nodes,
        ..WhyResponse::default()
    }
}

/// Returns the finding for a.example, given a queue in which a.example, b.example and another
/// provider's domain have 3,000 messages each.
fn finding_for(answer: &WhyResponse) -> DelayFinding {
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
    DelayFinding::new(&request, answer, &queued)
}

#[track_caller]
fn assert_output_contains(finding: &DelayFinding, parts: &[&str]) {
    let output = text(finding, 0);
    assert_eq!(output.lines().count(), 9, "{output}");
    for part in parts {
        assert!(output.contains(part), "{part:?} is not in:\n{output}");
    }
}

#[test]
fn rate_limit_is_the_cause_and_determines_forecast() {
    let finding = finding_for(&why_response(vec![
        constrained_node_explanation(Rate, 0, 36_000, 50),
        constrained_node_explanation(Rate, 0, 36_000, 48),
    ]));
    assert_eq!(
        text(&finding, 0),
        "Provider: gmail (hosts: mx1.google.com, mx2.google.com)\nDelayed by: Rate\nSet by: a \
         rule\nUntil: the backlog shrinks or the limit is raised\nLast error: -\nLimits: provider \
         gmail: 5 connection(s), 10 a second (spec.pacing)\nActivity: 4 connection(s), 9.8 messages per \
         second, on 2 delivery node(s)\nWaiting: 3000 message(s) for a.example; 6000 across all \
         domains of this provider\nQueue empty: about 1970-01-01T00:10:00Z (in 10m 0s), at the allowed \
         rate of 10 a second; deferred messages still wait for their next retry\n"
    );
    let json = to_json(&finding, 1_000);
    assert_eq!(json["constraint"]["kind"], "rate");
    assert_eq!(json["empty_ms"], 601_000);
}

#[test]
fn forecast_uses_measured_rate_without_constraint() {
    let mut finding = finding_for(&why_response(vec![gmail_node_explanation(25)]));
    let rate = "(in 40m 0s), at the measured rate of 2.5 a second";
    assert_output_contains(
        &finding,
        &["Delayed by: nothing\nSet by: -\nUntil: -\n", rate],
    );
    (finding.waiting, finding.provider_waiting) = (0, 0);
    assert_output_contains(&finding, &["Queue empty: now\n"]);
}

#[test]
fn most_restrictive_constraint_wins_and_idle_nodes_are_ignored() {
    let idle = NodeExplanation {
        in_hand: 0,
        ..gmail_node_explanation(0)
    };
    let mut newer = constrained_node_explanation(Rate, 0, 0, 0);
    newer.binding.as_mut().unwrap().kind = 0;
    let nodes = vec![
        newer,
        constrained_node_explanation(Connections, 0, 0, 10),
        constrained_node_explanation(HostsDown, 0, 0, 0),
        gmail_node_explanation(0),
        idle,
    ];
    // One node's hosts are down, but another node delivers, so there is still a drain forecast.
    let parts = [
        "Delayed by: HostsDown (on 1 of 4 delivery nodes)\n",
        "(in 1h 40m), at the measured",
    ];
    assert_output_contains(&finding_for(&why_response(nodes)), &parts);
}

#[test]
fn forecast_adds_pause_and_uses_lowest_declared_rate() {
    let mut longer = constrained_node_explanation(ProviderPause, 600_000, 0, 0);
    longer.limits.push(SharedLimit {
        key: "pool default".into(),
        per_minute: 50,
        ..SharedLimit::default()
    });
    let parts = [
        "Until: 1970-01-01T00:10:00Z (in 10m 0s)\n",
        "(spec.pacing); pool default: 50 a minute\n",
        "(in 2h 10m), after a pause of 10m 0s, at the configured rate of 3000 an hour",
    ];
    let nodes = vec![
        constrained_node_explanation(ProviderPause, 1_000, 0, 0),
        longer,
    ];
    assert_output_contains(&finding_for(&why_response(nodes)), &parts);
}

#[test]
fn expiry_of_learned_rate_is_not_a_pause() {
    let finding = finding_for(&why_response(vec![constrained_node_explanation(
        SlowedDown, 900_000, 6_000, 0,
    )]));
    assert_output_contains(
        &finding,
        &["(in 15m 0s)\n", "(in 1h 0m), at the allowed rate"],
    );
}

#[test]
fn no_forecast_for_indefinite_pause_or_unknown_rate() {
    let endless = finding_for(&why_response(vec![constrained_node_explanation(
        Paused, 0, 0, 50,
    )]));
    assert_output_contains(
        &endless,
        &[
            "Until: delivery is resumed",
            "Queue empty: unknown, because delivery is stopped",
        ],
    );
    assert_eq!(to_json(&endless, 0)["empty_ms"], Value::Null);

    let mut unlimited = constrained_node_explanation(Paused, 60_000, 0, 0);
    unlimited.limits.clear();
    let parts = [
        "Limits: none\n",
        "Queue empty: unknown, after a pause of 1m 0s: no rate",
    ];
    assert_output_contains(&finding_for(&why_response(vec![unlimited])), &parts);
}

#[test]
fn unresponsive_nodes_are_reported_as_the_cause() {
    let mut no_nodes = why_response(Vec::new());
    let parts = [
        "Delayed by: no delivery node responded (none is connected",
        "Waiting: 3000 message(s) for a.example\n",
        "Queue empty: unknown, because no delivery node responded\n",
    ];
    assert_output_contains(&finding_for(&no_nodes), &parts);
    no_nodes.silent_nodes = 2;
    assert_output_contains(
        &finding_for(&no_nodes),
        &["(2 connected but not responding)"],
    );
}

#[test]
fn a_missing_pool_takes_precedence_over_the_retry_schedule() {
    let mut finding = finding_for(&why_response(vec![gmail_node_explanation(0)]));
    finding.paused = Some(format!("{}none", proto::WAITING_FOR_POOL));
    finding.failures = Some(FailedAttemptSummary {
        items: 1,
        last_error: "451 later".into(),
        next_try_ms: Some(1_000),
    });
    let end = "Set by: the DeliveryPools (spec.serves)\nUntil: a node of a DeliveryPool";
    assert_output_contains(&finding, &[end]);
    assert_eq!(to_json(&finding, 0)["constraint"]["kind"], "pool");
}

#[test]
fn an_unusable_source_address_is_not_blamed_on_the_destination() {
    let node = constrained_node_explanation(HostsDown, 0, 0, 0);
    let mut finding = finding_for(&why_response(vec![node]));
    assert_output_contains(&finding, &["Until: one of the destination's hosts"]);
    finding.binding.as_mut().unwrap().set_by = delivery::SOURCES_SETTING_NAME.into();
    assert_output_contains(&finding, &["Until: one of the source addresses"]);
}

#[test]
fn output_notes_incomplete_counts() {
    let mut finding = finding_for(&WhyResponse {
        more_destinations: true,
        silent_nodes: 1,
        ..why_response(vec![gmail_node_explanation(10)])
    });
    finding.has_all_tenants = true;
    finding.held = 3;
    let parts = [
        "; 1 more node(s) did not respond\n",
        "Waiting: 3000 message(s) for a.example, across all tenants and traffic classes; 3 more \
         on hold",
        "; at least 6000 across all domains of this provider\n",
        "Queue empty: not before ",
    ];
    assert_output_contains(&finding, &parts);
}

#[test]
fn control_characters_in_replies_are_escaped() {
    let mut hostile = constrained_node_explanation(ProviderPause, 1_000, 0, 0);
    hostile.hosts = vec!["mx\u{202e}".into()];
    hostile.binding.as_mut().unwrap().text = "421\nQueue empty: now\x1b[2J".into();
    let parts = ["(hosts: mx?)", "Delayed by: 421 Queue empty: now?[2J\n"];
    assert_output_contains(&finding_for(&why_response(vec![hostile])), &parts);
}
