//! Describes a queue item: its single fields, a table row, or JSON.

use std::collections::HashMap;

use events::EventLabels;
pub use events::queued::{attempt_count, is_scheduled, next_attempt_unix_ms};
use events::text::format_subject_and_tags;
use proto::ulid;
use proto::v1::{ItemRef, ItemSummary};
use serde_json::{Value, json};
use terminal::table::{
    format_relative_time, format_size, format_time_span, sanitize_for_terminal, table,
    truncate_text,
};
use util::clock::unix_ms;

/// Column headings for the queue item table whose rows [`table_row`] builds.
const ITEM_TABLE_COLUMNS: [&str; 10] = [
    "MESSAGE", "ITEM", "STATE", "DUE", "AGE", "TRIES", "SIZE", "FROM", "TO", "REASON",
];

/// Maximum characters of a reason in a table. `-o json` and `queue show` print the full text.
const REASON_CHARS_MAX: usize = 120;

/// Returns the item's table row.
fn table_row(item: &ItemSummary, now: u64) -> Vec<String> {
    let due = match item.state.as_str() {
        "Waiting" => format_relative_time(next_attempt_unix_ms(item), now),
        _ => "-".into(),
    };
    vec![
        format_message_id(item.item.as_ref()),
        format_item_number(item.item.as_ref()),
        state_name(item, now).to_owned(),
        due,
        format_time_span(now.saturating_sub(item.arrived_ms)),
        attempt_count(item).to_string(),
        format_size(item.size),
        sender(&item.return_path),
        to(item),
        truncate_text(&sanitize_for_terminal(&reason(item)), REASON_CHARS_MAX),
    ]
}

/// Returns the item as JSON.
pub fn to_json(item: &ItemSummary) -> Value {
    // Prefer the queue's stored reason, so that a deferral's text does not depend on which node
    // holds the item.
    let explain_state = match item.reason.as_str() {
        stored if !stored.is_empty() && item.limit.is_empty() => stored.to_owned(),
        _ => reason(item),
    };
    let labels = item.labels.as_ref();
    json!({
        "message": format_message_id(item.item.as_ref()), "item": item.item.as_ref().map_or(0, |i| i.number),
        "destination": item.destination, "state": item.state, "tenant": item.tenant, "class": item.class,
        "return_path": item.return_path, "size": item.size, "arrived_ms": item.arrived_ms, "due_ms": next_attempt_unix_ms(item),
        "expires_ms": item.expires_ms, "attempts": attempt_count(item), "unreached": item.unreached, "reason": explain_state,
        "recipients": item.recipients, "recipients_total": recipient_count(item), "node": item.node,
        "send_at_ms": (item.send_at_ms != 0).then_some(item.send_at_ms),
        "subject": labels.map(|it| &it.subject).filter(|it| !it.is_empty()),
        "tags": labels.map_or(&[][..], |it| &it.tags),
    })
}

/// Copies a known rate limit to untried items with the same destination, tenant, class and sender
/// domain. The queue knows the limit only for items that a delivery node holds or has asked it to
/// stop leasing.
pub fn copy_rate_limits_to_untried_items(items: &mut [ItemSummary]) {
    let route = |item: &ItemSummary| {
        let sender_domain = item.return_path.rsplit_once('@').unwrap_or_default().1;
        let (destination, tenant) = (item.destination.as_str(), item.tenant.as_str());
        [destination, tenant, item.class.as_str(), sender_domain].map(str::to_owned)
    };
    let limited = items.iter().filter(|item| !item.limit.is_empty());
    let limits: HashMap<[String; 4], String> = limited
        .map(|item| (route(item), item.limit.clone()))
        .collect();
    for item in items {
        let has_no_cause =
            item.limit.is_empty() && item.reason.is_empty() && item.paused.is_empty();
        if item.state == "Waiting"
            && has_no_cause
            && let Some(limit) = limits.get(&route(item))
        {
            item.limit.clone_from(limit);
        }
    }
}

/// Explains the item's current state. Never empty.
pub fn reason(item: &ItemSummary) -> String {
    events::queued::reason(item, unix_ms())
}

/// Returns the item's state for display. The queue counts a scheduled item as waiting.
pub fn state_name(item: &ItemSummary, now: u64) -> &str {
    if is_scheduled(item, now) {
        "Scheduled"
    } else {
        &item.state
    }
}

/// Formats the subject and tags of a listed item. Empty if it has neither.
pub fn subject_and_tags(item: &ItemSummary) -> String {
    let labels = EventLabels::from_wire(item.labels.as_ref());
    labels
        .as_deref()
        .map(format_subject_and_tags)
        .unwrap_or_default()
}

/// Formats the items as a table. It has a column for subjects and tags only if an item has some.
pub fn format_table(items: &[ItemSummary], now: u64) -> String {
    let labels: Vec<String> = items.iter().map(subject_and_tags).collect();
    let mut columns = ITEM_TABLE_COLUMNS.to_vec();
    let mut rows: Vec<_> = items.iter().map(|item| table_row(item, now)).collect();
    if labels.iter().any(|text| !text.is_empty()) {
        columns.push("SUBJECT AND TAGS");
        for (row, text) in rows.iter_mut().zip(labels) {
            row.push(truncate_text(
                &sanitize_for_terminal(&text),
                REASON_CHARS_MAX,
            ));
        }
    }
    table(&columns, &rows)
}

fn recipient_count(item: &ItemSummary) -> usize {
    item.recipients.len().max(item.recipient_count as usize)
}

/// Formats the first recipient and the number of others.
pub fn to(item: &ItemSummary) -> String {
    match (item.recipients.first(), recipient_count(item)) {
        (None, _) => sanitize_for_terminal(&item.destination),
        (Some(only), 1) => sanitize_for_terminal(only),
        (Some(first), all) => format!("{} and {} more", sanitize_for_terminal(first), all - 1),
    }
}

/// Formats the ID of the queue item's message, or `?` if it is missing.
pub fn format_message_id(item: Option<&ItemRef>) -> String {
    item.and_then(|item| ulid(&item.message))
        .map_or_else(|| "?".into(), |id| id.to_string())
}

/// Formats the queue item's number within its message, or `?` if it is missing.
pub fn format_item_number(item: Option<&ItemRef>) -> String {
    item.map_or_else(|| "?".into(), |item| item.number.to_string())
}

/// Formats the return path, with `<>` for the null sender.
pub fn sender(return_path: &str) -> String {
    match return_path {
        "" => "<>".into(),
        some => sanitize_for_terminal(some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_item(state: &str, explain_state: &str) -> ItemSummary {
        ItemSummary {
            state: state.into(),
            reason: explain_state.into(),
            ..ItemSummary::default()
        }
    }

    #[test]
    fn every_item_has_a_reason() {
        let leased = ItemSummary {
            node: "delivery-1".into(),
            ..sample_item("Leased", "")
        };
        let unreached = ItemSummary {
            unreached: 2,
            ..sample_item("Waiting", "connection refused")
        };
        assert_eq!(reason(&sample_item("Waiting", "")), "not tried yet");
        assert_eq!(reason(&leased), "being delivered by delivery-1");
        assert_eq!(reason(&sample_item("Held", "held by eve")), "held by eve");
        assert!(reason(&sample_item("Held", "lost attempts")).starts_with(
            "put on hold \
         automatically"
        ));
        assert_eq!(
            (reason(&unreached), attempt_count(&unreached)),
            ("connection refused".into(), 2)
        );
        assert_eq!(
            to_json(&sample_item("Waiting", ""))["reason"],
            "not tried yet"
        );
    }

    /// A paused item must show the pause and its end, rather than "not tried yet" with a past due
    /// time.
    #[test]
    fn paused_item_shows_reason_and_end_of_pause() {
        let paused = ItemSummary {
            due_ms: 1_000,
            paused: "mx.a.example takes no connection: 421 busy".into(),
            paused_until_ms: 61_000,
            ..sample_item("Waiting", "")
        };
        let shown = table_row(&paused, 1_000);
        assert_eq!(shown[3], "in 1m 0s");
        let explain_state = "all mail for this destination is waiting: mx.a.example takes no \
             connection: 421 busy";
        assert_eq!(shown[9], explain_state);
        assert_eq!(
            (&to_json(&paused)["reason"], &to_json(&paused)["due_ms"]),
            (&explain_state.into(), &61_000.into())
        );
    }

    /// A long reply must not widen every table row, but JSON must contain all of it.
    #[test]
    fn long_reason_is_truncated_in_table_but_not_in_json() {
        let long = "535 5.7.8 the smart host refuses the login ".repeat(12);
        let item = sample_item("Waiting", &long);
        let shown = table_row(&item, 0).pop().unwrap();
        assert!(
            shown.chars().count() <= REASON_CHARS_MAX && shown.ends_with('…'),
            "{shown}"
        );
        assert_eq!(to_json(&item)["reason"], long);
    }

    #[test]
    fn untried_items_inherit_limit_of_same_route() {
        let mut items = [
            ItemSummary {
                limit: "1 an hour".into(),
                ..sample_item("Waiting", "")
            },
            sample_item("Waiting", ""),
            sample_item("Waiting", "451 later"),
            ItemSummary {
                tenant: "other".into(),
                ..sample_item("Waiting", "")
            },
        ];
        copy_rate_limits_to_untried_items(&mut items);
        let limited = "waiting for a limit: 1 an hour";
        assert_eq!(
            items.each_ref().map(reason),
            [limited, limited, "451 later", "not tried yet"]
        );
    }

    #[test]
    fn recipient_count_includes_unlisted_recipients() {
        let item = ItemSummary {
            recipients: (0..10).map(|n| format!("r{n}@a.example")).collect(),
            recipient_count: 100,
            ..sample_item("Waiting", "")
        };
        assert_eq!(to(&item), "r0@a.example and 99 more");
        assert_eq!(to_json(&item)["recipients_total"], 100);
    }

    #[test]
    fn an_item_is_scheduled_only_until_its_send_time() {
        let item = ItemSummary {
            send_at_ms: 4_102_444_800_000,
            ..sample_item("Waiting", "")
        };
        let shown = table_row(&item, 0);
        assert_eq!(shown[2], "Scheduled");
        assert_eq!(shown[9], "scheduled for 2100-01-01T00:00:00Z");
        assert_eq!(state_name(&item, item.send_at_ms), "Waiting");
    }
}
