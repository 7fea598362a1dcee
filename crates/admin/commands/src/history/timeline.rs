//! Formats the timeline of one message for a terminal.

use admin_client::history::connection_details;
use admin_client::item;
use events::text::{format_event_detail, format_time, non_empty_or};
use events::{Event, EventLabels, OTHER_TENANTS_NOTE, Timeline};
use rpc::client::HISTORY_EVENTS_MAX;
use terminal::table::{sanitize_for_terminal, table_with_optional_column};

const EVENT_TABLE_COLUMNS: [&str; 9] = [
    "TIME", "EVENT", "NODE", "SOURCE", "HOST", "ADDRESS", "TLS", "TOOK", "DETAIL",
];

/// Formats the heading: the message's queue ID, state, sender, Message-ID and labels.
pub fn format_heading(timeline: &Timeline) -> String {
    let mut text = format!(
        "message {} ({})\n",
        timeline.message,
        timeline.queued_or_finished()
    );
    if let Some(first) = timeline.first_event() {
        let (sender, id) = (
            item::sender(&first.sender),
            sanitize_for_terminal(non_empty_or(&first.message_id, "none")),
        );
        text += &format!("from {sender}, Message-ID {id}\n");
    }
    let labels = timeline.labels.as_deref();
    text + &format_send_options(labels, timeline.send_at_ms, &timeline.original_sender)
}

/// Formats one line for each option that the submitter set.
pub fn format_send_options(
    labels: Option<&EventLabels>,
    send_at_ms: u64,
    original_sender: &str,
) -> String {
    let mut lines = Vec::new();
    if !original_sender.is_empty() {
        lines.push(format!("originally from {original_sender}"));
    }
    if send_at_ms != 0 {
        lines.push(format!("send at  {}", format_time(send_at_ms)));
    }
    if let Some(labels) = labels {
        if !labels.subject().is_empty() {
            lines.push(format!("subject  {}", labels.subject()));
        }
        let tags: Vec<&str> = labels.tags().collect();
        if !tags.is_empty() {
            lines.push(format!("tags     {}", tags.join(", ")));
        }
        lines.extend(
            labels
                .metadata()
                .map(|(key, value)| format!("metadata {key}={value}")),
        );
    }
    lines
        .iter()
        .map(|line| sanitize_for_terminal(line) + "\n")
        .collect()
}

/// Formats one paragraph for each recipient and for each gap in the event history.
pub fn format_recipients(timeline: &Timeline) -> String {
    let mut text = String::new();
    for recipient in timeline.recipient_traces() {
        text += &format!(
            "\n{}: {}. {}\n",
            sanitize_for_terminal(recipient.address),
            recipient.status,
            sanitize_for_terminal(&recipient.verdict)
        );
        if !recipient.has_start {
            text += "  The earliest events for this recipient are not available.\n";
        }
        let rows: Vec<_> = recipient.events.iter().map(event_row).collect();
        if !rows.is_empty() {
            text.extend(
                table_with_optional_column(&EVENT_TABLE_COLUMNS, rows, "SOURCE", "-")
                    .lines()
                    .flat_map(|line| ["  ", line, "\n"]),
            );
        }
    }
    if timeline.other_tenants {
        text += &format!("\nnote: {OTHER_TENANTS_NOTE}\n");
    }
    if timeline.truncated {
        text += &format!(
            "\nOnly the newest {HISTORY_EVENTS_MAX} events are shown; use `postroad trace --to` \
             to show a single recipient.\n"
        );
    }
    for gap in &timeline.gaps {
        text += &format!(
            "\nhistory gap: {}\n",
            sanitize_for_terminal(&format_event_detail(gap))
        );
    }
    text
}

fn event_row(event: &Event) -> Vec<String> {
    let (host, address, tls, took) = connection_details(event);
    let (time, detail) = (format_time(event.time_ms), format_event_detail(event));
    let cells: [&str; 9] = [
        &time,
        event.kind.as_str(),
        &event.node,
        event.attempt().map_or("", |it| &it.source_address),
        host,
        address,
        tls,
        &took,
        &detail,
    ];
    cells
        .map(|cell| sanitize_for_terminal(non_empty_or(cell, "-")))
        .into()
}

#[cfg(test)]
mod tests {
    use events::{DeliveryAttempt, EventDetail, EventKind, HistoryGap};
    use proto::Ulid;

    use super::*;

    fn sample_event(kind: EventKind) -> Event {
        Event {
            kind,
            accepted_ms: 5_000,
            ..Event::default()
        }
    }

    #[test]
    fn only_gaps_after_the_acceptance_are_shown() {
        let gap = |time_ms| Event {
            time_ms,
            detail: EventDetail::HistoryGap(HistoryGap::default()),
            ..sample_event(EventKind::Gap)
        };
        let text = format_recipients(&Timeline::new(
            Ulid::nil(),
            vec![gap(1_000), sample_event(EventKind::Accepted), gap(9_000)],
            HISTORY_EVENTS_MAX,
        ));
        assert_eq!(text.matches("gap: ").count(), 1, "{text}");
        assert!(
            text.contains("missing until 1970-01-01T00:00:09Z"),
            "{text}"
        );
    }

    #[test]
    fn control_characters_are_escaped_in_all_fields() {
        let bad = || std::sync::Arc::<str>::from("\x1b[2J\u{9b}\r\nforged");
        let detail = EventDetail::Attempt(DeliveryAttempt {
            host: bad(),
            address: bad(),
            tls: bad(),
            text: bad(),
            ..DeliveryAttempt::default()
        });
        let bounce = Event {
            recipient: bad(),
            sender: bad(),
            message_id: bad(),
            node: bad(),
            labels: Some(EventLabels::new([&*bad()], [(&*bad(), &*bad())], &bad()).into()),
            original_sender: bad(),
            original_recipient: bad(),
            detail,
            ..sample_event(EventKind::Bounced)
        };
        let timeline = Timeline::new(Ulid::nil(), vec![bounce], HISTORY_EVENTS_MAX);
        for text in [format_heading(&timeline), format_recipients(&timeline)] {
            assert!(
                text.contains("?[2J?  forged") && !text.contains(['\x1b', '\u{9b}', '\r']),
                "{text:?}"
            );
        }
    }
}
