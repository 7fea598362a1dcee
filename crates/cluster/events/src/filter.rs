//! Event filters for queries.

use message::Ulid;

use crate::event::{Event, EventDetail, EventKind};

/// Conditions that must all hold. The default matches every event.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct EventFilter {
    /// Matches only events of the message with this queue id.
    pub message: Option<Ulid>,
    /// The `Message-ID` header field.
    pub message_id: Option<String>,
    /// Matches the recipient: an address, or `@domain`. An address also matches the recipient as
    /// it was before rewriting.
    pub recipient: Option<String>,
    /// Matches the sender: an address, `@domain`, or `<>` for the null sender. An address also
    /// matches the sender as it was before rewriting.
    pub sender: Option<String>,
    /// Matches only events of this tenant. Unlike the other text fields, the tenant is compared
    /// exactly, because access control depends on it.
    pub tenant: Option<String>,
    /// Matches events in any of these mail classes. Empty matches all.
    pub classes: Vec<String>,
    /// Matches events of messages with exactly this tag.
    pub tag: Option<String>,
    /// Matches events of any of these kinds. Empty matches all.
    pub kinds: Vec<EventKind>,
    /// Start of the time range, in ms since the Unix epoch.
    pub since_ms: u64,
    /// End of the time range (exclusive), in ms since the Unix epoch. 0 means no end.
    pub until_ms: u64,
}

impl EventFilter {
    /// Returns true if the event matches, ignoring ASCII case and angle brackets. A `HistoryGap`
    /// event (a marker for missing history) matches whenever its time span overlaps the filter's,
    /// since it may hide any event.
    pub fn matches(&self, event: &Event) -> bool {
        let overlaps = |start_ms: u64| {
            event.time_ms >= self.since_ms && (self.until_ms == 0 || start_ms < self.until_ms)
        };
        if let EventDetail::HistoryGap(gap) = &event.detail {
            return overlaps(gap.since_ms);
        }
        overlaps(event.time_ms)
            && (self.kinds.is_empty() || self.kinds.contains(&event.kind))
            && self.message.is_none_or(|id| id == event.message)
            && self
                .tenant
                .as_deref()
                .is_none_or(|tenant| tenant == &*event.tenant)
            && self
                .tag
                .as_deref()
                .is_none_or(|wanted| event.tags().any(|tag| tag == wanted))
            && (self.classes.is_empty()
                || self
                    .classes
                    .iter()
                    .any(|class| eq_ignoring_case_and_brackets(class, &event.class)))
            && self
                .message_id
                .as_deref()
                .is_none_or(|id| eq_ignoring_case_and_brackets(id, &event.message_id))
            && self
                .recipient
                .as_deref()
                .is_none_or(|to| matches_address(to, &event.recipient, &event.original_recipient))
            && self
                .sender
                .as_deref()
                .is_none_or(|from| matches_address(from, &event.sender, &event.original_sender))
    }
}

/// Strips surrounding whitespace and angle brackets from an address or `Message-ID`.
pub fn trim_angle_brackets(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_ascii_whitespace() || c == '<' || c == '>')
}

fn eq_ignoring_case_and_brackets(a: &str, b: &str) -> bool {
    trim_angle_brackets(a).eq_ignore_ascii_case(trim_angle_brackets(b))
}

/// `original` is empty unless the address was rewritten.
fn matches_address(pattern: &str, address: &str, original: &str) -> bool {
    match (
        trim_angle_brackets(pattern).strip_prefix('@'),
        address.rsplit_once('@'),
    ) {
        (Some(wanted), Some((_, domain))) => eq_ignoring_case_and_brackets(wanted, domain),
        _ => {
            eq_ignoring_case_and_brackets(pattern, address)
                || (!original.is_empty() && eq_ignoring_case_and_brackets(pattern, original))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::HistoryGap;

    #[test]
    fn filter_checks_each_condition_and_gaps_match_by_time() {
        let event = Event {
            time_ms: 50,
            recipient: "Bob@else.example".into(),
            message_id: "<A1@shop.example>".into(),
            tenant: "shop".into(),
            labels: Some(crate::EventLabels::new(["eu", "receipt"], [], "").into()),
            ..Event::default()
        };
        let gap = Event {
            time_ms: 60,
            kind: EventKind::Gap,
            detail: EventDetail::HistoryGap(HistoryGap {
                since_ms: 40,
                ..HistoryGap::default()
            }),
            ..Event::default()
        };
        let check = |edit: fn(&mut EventFilter)| {
            let mut filter = EventFilter::default();
            edit(&mut filter);
            (filter.matches(&event), filter.matches(&gap))
        };
        let (both, only_gap) = ((true, true), (false, true));
        assert_eq!(
            check(|f| f.recipient = Some("<bob@ELSE.example>".into())),
            both
        );
        assert_eq!(check(|f| f.recipient = Some("@else.example".into())), both);
        assert_eq!(check(|f| f.sender = Some("<>".into())), both);
        assert_eq!(
            check(|f| f.message_id = Some("a1@shop.example".into())),
            both
        );
        assert_eq!(check(|f| f.since_ms = 50), both);
        assert_eq!(check(|f| f.tag = Some("receipt".into())), both);
        assert_eq!(check(|f| f.tag = Some("Receipt".into())), only_gap);
        assert_eq!(check(|f| f.recipient = Some("@example".into())), only_gap);
        assert_eq!(check(|f| f.tenant = Some("Shop".into())), only_gap);
        assert_eq!(check(|f| f.kinds = vec![EventKind::Bounced]), only_gap);
        assert_eq!(check(|f| f.classes = vec!["bulk".into()]), only_gap);
        assert_eq!(check(|f| f.until_ms = 50), only_gap);
        assert_eq!(check(|f| f.until_ms = 40), (false, false));
        assert_eq!(check(|f| f.since_ms = 61), (false, false));
    }
}
