//! Explains what a queue item is waiting for: a manual release, its send or retry time, or its
//! provider.

use admin_client::delay::DelayFinding;
use admin_client::item::{
    self, attempt_count, format_item_number, format_message_id, next_attempt_unix_ms, reason,
};
use events::text::{format_future_time, non_empty_or};
use proto::WAITING_FOR_POOL;
use proto::v1::{ItemSummary, ShowResponse};
use serde_json::{Value, json};
use settings::MessageSelector;
use terminal::Failure;

use super::display::{self, format_labelled_lines};

/// An item's stage of delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryStage {
    Held,
    /// The send time that the submitter chose has not come.
    Scheduled,
    /// The item was deferred, and its retry time has not come.
    Deferred,
    Due,
    Leased,
    /// Delivery is finished, and only the bounce to the sender is outstanding.
    Settled,
}

impl DeliveryStage {
    pub fn of_item(item: &ItemSummary, now: u64) -> DeliveryStage {
        // An item that was never tried has no retry time, even if the queue's clock is ahead of
        // ours.
        let was_tried = attempt_count(item) > 0 || !item.reason.is_empty();
        match item.state.as_str() {
            "Held" => DeliveryStage::Held,
            "Leased" => DeliveryStage::Leased,
            "Settled" => DeliveryStage::Settled,
            _ if item::is_scheduled(item, now) => DeliveryStage::Scheduled,
            _ if !item.limit.is_empty() && !item.node.is_empty() => DeliveryStage::Due,
            _ if was_tried && item.due_ms > now => DeliveryStage::Deferred,
            _ => DeliveryStage::Due,
        }
    }

    /// Returns whether the delivery nodes must be queried to explain the wait.
    pub fn depends_on_provider(self) -> bool {
        matches!(self, DeliveryStage::Due | DeliveryStage::Leased)
    }

    fn name(self) -> &'static str {
        match self {
            DeliveryStage::Held => "held",
            DeliveryStage::Scheduled => "scheduled",
            DeliveryStage::Deferred => "deferred",
            DeliveryStage::Due => "due",
            DeliveryStage::Leased => "leased",
            DeliveryStage::Settled => "settled",
        }
    }
}

/// Returns the items selected by the command line. Empty if the message is finished.
///
/// # Errors
/// The message is unknown, or none of its items matches.
pub fn select_items(
    found: &ShowResponse,
    named: MessageSelector,
    tenant: Option<&str>,
    class: Option<&str>,
) -> Result<Vec<ItemSummary>, Failure> {
    let id = named.message;
    if !found.finished.is_empty() {
        return Ok(Vec::new());
    }
    if !found.found {
        return Err(Failure::Failed(format!(
            "message {id} is not in the queue; if it has already left the queue, run `postroad trace {id}` to see the outcome"
        )));
    }
    let mut chosen = found.items.clone();
    chosen.retain(|item| {
        let number = item.item.as_ref().map(|item| item.number);
        (named.item.is_none() || named.item == number)
            && tenant.is_none_or(|tenant| tenant == item.tenant)
            && class.is_none_or(|class| class == item.class)
    });
    if chosen.is_empty() {
        Err(Failure::Failed(format!(
            "message {id} has no queue item that matches the given item number, --tenant or \
             --class; run `postroad queue show {id}` to list its \
             items"
        )))
    } else {
        Ok(chosen)
    }
}

/// Describes a message that has left the queue.
pub fn describe_finished(id: &str, ending: &str) -> String {
    format_labelled_lines(&[
        ("Message", id.to_owned()),
        (
            "State",
            format!("finished: {ending}; run `postroad trace {id}` to see its history"),
        ),
        ("Delayed by", "nothing".into()),
    ])
}

/// Describes one item, including the finding about its provider if there is one.
pub fn text(item: &ItemSummary, finding: Option<&DelayFinding>, now: u64) -> String {
    let id = format!(
        "{}.{}",
        format_message_id(item.item.as_ref()),
        format_item_number(item.item.as_ref())
    );
    let (destination, tenant, class) = (&item.destination, &item.tenant, &item.class);
    let mut all = vec![(
        "Item",
        format!("{id} to {destination}, tenant {tenant}, class {class}"),
    )];
    match DeliveryStage::of_item(item, now) {
        DeliveryStage::Held => all.extend([
            ("State", "held".to_owned()),
            (
                "Delayed by",
                format!("a hold on this item: {}", reason(item)),
            ),
            (
                "Until",
                format!("the item is released with `postroad queue release {id}`"),
            ),
        ]),
        DeliveryStage::Scheduled => all.extend([
            ("State", "scheduled".to_owned()),
            (
                "Delayed by",
                "the send time that the sender chose".to_owned(),
            ),
            (
                "Until",
                format!(
                    "{}; run `postroad queue drop {id}` to cancel it",
                    format_future_time(item.send_at_ms, now)
                ),
            ),
        ]),
        DeliveryStage::Deferred if item.paused.starts_with(WAITING_FOR_POOL) => all.extend([
            (
                "State",
                format!("deferred after {} attempt(s)", attempt_count(item)),
            ),
            ("Delayed by", item.paused.clone()),
            ("Set by", display::POOL_SETTING_NAME.to_owned()),
            (
                "Until",
                format!(
                    "{}, but not before the retry at {}",
                    display::POOL_WAIT_END,
                    format_future_time(next_attempt_unix_ms(item), now)
                ),
            ),
        ]),
        DeliveryStage::Deferred => all.extend([
            (
                "State",
                format!("deferred after {} attempt(s)", attempt_count(item)),
            ),
            (
                "Delayed by",
                format!("retry backoff; last result: {}", reason(item)),
            ),
            (
                "Set by",
                "the retry schedule (spec.retry of the RelayCluster)".to_owned(),
            ),
            (
                "Until",
                format!(
                    "{}; run `postroad queue retry {id}` to retry now",
                    format_future_time(next_attempt_unix_ms(item), now)
                ),
            ),
        ]),
        DeliveryStage::Settled => all.extend([
            (
                "State",
                format!("no more delivery attempts; {}", reason(item)),
            ),
            ("Delayed by", "nothing".to_owned()),
        ]),
        DeliveryStage::Leased => {
            let node = non_empty_or(&item.node, "a delivery node");
            all.push((
                "State",
                format!(
                    "assigned to {node}, which is delivering the item or waiting to start the \
                 delivery"
                ),
            ));
        }
        DeliveryStage::Due if item.paused.is_empty() => {
            all.push(("State", format!("ready for delivery; {}", reason(item))))
        }
        DeliveryStage::Due => all.push((
            "State",
            format!(
                "ready for delivery, but not being assigned to a delivery node: {}",
                item.paused
            ),
        )),
    }
    let mut describe_item = format_labelled_lines(&all);
    if let Some(finding) = finding {
        describe_item += &display::text(finding, now);
    }
    describe_item
}

/// Returns the item's JSON as in `queue list`, plus its stage and the finding.
pub fn to_json(item: &ItemSummary, finding: Option<&DelayFinding>, now: u64) -> Value {
    let mut all = item::to_json(item);
    all["stage"] = json!(DeliveryStage::of_item(item, now).name());
    all["why"] = finding.map_or(Value::Null, |finding| display::to_json(finding, now));
    all
}

#[cfg(test)]
mod tests {
    use proto::ulid_bytes;
    use proto::v1::ItemRef;

    use super::*;

    const ID: &str = "01ARZ3NDEKTSV4RRFFQ69G5FAV";

    fn message_selector(suffix: &str) -> MessageSelector {
        format!("{ID}{suffix}").parse().unwrap()
    }

    fn queued_item(state: &str, reason: &str, due_ms: u64) -> ItemSummary {
        ItemSummary {
            item: Some(ItemRef {
                message: ulid_bytes(message_selector("").message),
                number: 1,
            }),
            destination: "example.com".into(),
            tenant: "shop".into(),
            class: "bulk".into(),
            state: state.into(),
            reason: reason.into(),
            attempts: u32::from(!reason.is_empty()),
            due_ms,
            ..ItemSummary::default()
        }
    }

    #[test]
    fn an_unknown_message_fails_and_a_finished_one_does_not() {
        let unknown =
            select_items(&ShowResponse::default(), message_selector(""), None, None).unwrap_err();
        assert!(
            unknown.to_string().contains("is not in the queue"),
            "{unknown}"
        );
        let done = ShowResponse {
            found: true,
            finished: "delivered".into(),
            ..ShowResponse::default()
        };
        assert_eq!(
            select_items(&done, message_selector(""), None, None),
            Ok(Vec::new())
        );
        assert!(describe_finished(ID, "delivered").contains("\nState: finished: delivered;"));
    }

    #[test]
    fn number_tenant_and_class_choose_items() {
        let found = ShowResponse {
            found: true,
            items: vec![queued_item("Waiting", "", 0)],
            ..ShowResponse::default()
        };
        assert_eq!(
            select_items(&found, message_selector(".1"), Some("shop"), Some("bulk")).unwrap(),
            found.items
        );
        assert!(select_items(&found, message_selector(".2"), None, None).is_err());
        assert!(select_items(&found, message_selector(""), Some("bank"), None).is_err());
        assert!(select_items(&found, message_selector(""), None, Some("default")).is_err());
    }

    #[test]
    fn only_due_and_leased_items_depend_on_their_provider() {
        for (item, depends) in [
            (queued_item("Held", "by eve", 0), false),
            (queued_item("Settled", "", 0), false),
            (queued_item("Waiting", "451 later", 2_000), false),
            (queued_item("Waiting", "451 later", 1_000), true),
            (queued_item("Waiting", "", 2_000), true),
            (queued_item("Leased", "451 later", 2_000), true),
        ] {
            assert_eq!(
                DeliveryStage::of_item(&item, 1_000).depends_on_provider(),
                depends,
                "{item:?}"
            );
        }
    }

    #[test]
    fn deferred_item_shows_reply_retry_time_and_setting() {
        let item = queued_item("Waiting", "451 later\r\nUntil: \x1b[2J", 300_000);
        let expected = format!(
            "Item: {ID}.1 to example.com, tenant shop, class bulk\nState: deferred after 1 \
             attempt(s)\nDelayed by: retry backoff; last result: 451 later  Until: ?[2J\nSet by: \
              the retry schedule (spec.retry of the RelayCluster)\nUntil: 1970-01-01T00:05:00Z (in 5m 0s); run `postroad \
             queue retry {ID}.1` to retry now\n"
        );
        assert_eq!(text(&item, None, 0), expected);
        assert_eq!(to_json(&item, None, 0)["stage"], "deferred");
    }

    #[test]
    fn deferred_item_without_a_pool_does_not_suggest_a_retry() {
        let item = ItemSummary {
            paused: format!("{WAITING_FOR_POOL}none"),
            ..queued_item("Waiting", "451 later", 300_000)
        };
        let output = text(&item, None, 0);
        let cause = "Delayed by: waiting for a pool: none\nSet by: the DeliveryPools";
        assert!(
            output.contains(cause) && !output.contains("queue retry"),
            "{output}"
        );
    }

    #[test]
    fn remaining_stages_describe_the_item_state() {
        let leased = ItemSummary {
            node: "delivery-1".into(),
            ..queued_item("Leased", "", 0)
        };
        let parked = ItemSummary {
            paused: "421 busy".into(),
            ..queued_item("Waiting", "", 0)
        };
        let scheduled = ItemSummary {
            send_at_ms: 60_000,
            ..queued_item("Waiting", "", 60_000)
        };
        let settled = queued_item("Settled", "its sender is told", 0);
        let (held, due) = (
            queued_item("Held", "held by eve", 0),
            queued_item("Waiting", "", 0),
        );
        for (item, part) in [
            (&held, "held by eve\nUntil: the item is released"),
            (
                &scheduled,
                "sender chose\nUntil: 1970-01-01T00:01:00Z (in 1m",
            ),
            (&settled, "its sender is told\nDelayed by: nothing\n"),
            (&leased, "State: assigned to delivery-1"),
            (&due, "State: ready for delivery; not tried yet\n"),
            (&parked, "not being assigned to a delivery node: 421 busy\n"),
        ] {
            let output = text(item, None, 0);
            assert!(output.contains(part), "{output}");
        }
        assert!(text(&leased, Some(&DelayFinding::default()), 0).contains("\nProvider: "));
    }
}
