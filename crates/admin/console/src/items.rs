//! Pages of queued items, oldest first across all shards, and their table.

use std::time::{Duration, Instant};

use admin_client::item;
use futures::future::try_join_all;
use maud::{Markup, html};
use proto::ulid_bytes;
use proto::v1::{ItemFilter, ItemRef, ItemSummary, ListResponse};
use rpc::{CallError, QueueClient};
use settings::MessageSelector;
use terminal::table::truncate_text;

use crate::page::status_badge;

/// Maximum items that a queue node returns per call.
const CALL_ITEMS_MAX: usize = 1_000;
/// Maximum characters of an item's reason in a table. The message's page shows the full text.
pub(super) const REASON_CHARS_MAX: usize = 160;

#[derive(Clone, Default)]
pub(super) struct ItemPage {
    pub items: Vec<ItemSummary>,
    /// Where the search stopped, if that was before the end of the queue.
    pub next: Option<ItemRef>,
}

/// Formats an item id as `MESSAGE.NUMBER`, the form that commands accept.
pub(super) fn name(id: &ItemRef) -> String {
    format!("{}.{}", item::format_message_id(Some(id)), id.number)
}

/// Parses a queue item ID of the form `MESSAGE.NUMBER`, as produced by [`name`].
pub(super) fn parse_item_id(text: &str) -> Option<ItemRef> {
    let named: MessageSelector = text.parse().ok()?;
    Some(ItemRef {
        message: ulid_bytes(named.message),
        number: named.item?,
    })
}

/// Returns the filter for samples of the oldest mail, where mail that waits for its send time would
/// hide mail that is late.
pub(super) fn without_scheduled_mail() -> ItemFilter {
    ItemFilter {
        skips_scheduled: true,
        ..ItemFilter::default()
    }
}

/// Returns up to `limit` items after `after`. Filters are not indexed, so the search also stops
/// when `budget` has elapsed. Every shard is queried at least once.
pub(super) async fn find_item_page(
    client: &QueueClient,
    filter: &ItemFilter,
    after: Option<ItemRef>,
    limit: usize,
    budget: Duration,
) -> Result<ItemPage, CallError> {
    let shards = client.history().shard_numbers().await?;
    let (admin, started) = (client.admin_client(), Instant::now());
    let mut page = ItemPage {
        items: Vec::new(),
        next: after,
    };
    loop {
        let wanted = (limit - page.items.len()).min(CALL_ITEMS_MAX);
        let mut calls = Vec::new();
        for &shard in &shards {
            calls.push(admin.list_queue_items_page(
                shard,
                filter,
                page.next.clone(),
                wanted as u32,
            ));
        }
        let round = merge_shard_pages(try_join_all(calls).await?, limit - page.items.len());
        page.items.extend(round.items);
        page.next = round.next;
        if page.next.is_none() || page.items.len() == limit || started.elapsed() >= budget {
            item::copy_rate_limits_to_untried_items(&mut page.items);
            return Ok(page);
        }
    }
}

/// Returns the sort key of an item id. Ids start with the arrival time, so this sorts by age.
fn sort_key(id: Option<&ItemRef>) -> Option<(Option<proto::Ulid>, u32)> {
    id.map(|id| (proto::ulid(&id.message), id.number))
}

/// Merges the shards' pages into one. Keeps only items up to the position that every shard has
/// reached, so that one cursor serves all shards.
fn merge_shard_pages(answers: Vec<ListResponse>, limit: usize) -> ItemPage {
    let stops = answers.iter().filter_map(|answer| answer.next.clone());
    let mut next = stops.min_by_key(|id| sort_key(Some(id)));
    let mut items: Vec<ItemSummary> = answers.into_iter().flat_map(|one| one.items).collect();
    items.retain(|one| next.is_none() || sort_key(one.item.as_ref()) <= sort_key(next.as_ref()));
    items.sort_by_key(|one| sort_key(one.item.as_ref()));
    if items.len() > limit {
        items.truncate(limit);
        next = items.last().and_then(|last| last.item.clone());
    }
    ItemPage { items, next }
}

/// Renders the time of a queue item's next delivery attempt.
pub(super) fn render_next_attempt(one: &ItemSummary, now: u64) -> Markup {
    html! {
        @if one.state != "Waiting" { span.muted { "Not scheduled" } }
        @else if item::next_attempt_unix_ms(one) <= now { "Due now" }
        @else { (web::time(item::next_attempt_unix_ms(one), now)) }
    }
}

pub(super) fn table(label: &str, items: &[ItemSummary], now: u64) -> Markup {
    let rows = html! {
        @for one in items {
            tr {
                td {
                    @let id = item::format_message_id(one.item.as_ref());
                    a href={ "/messages/" (id) } { (item::to(one)) }
                    small { "from " (item::sender(&one.return_path)) }
                    @if one.labels.is_some() {
                        small { (truncate_text(&item::subject_and_tags(one), REASON_CHARS_MAX)) }
                    }
                }
                td { (status_badge(item::state_name(one, now))) }
                td { (web::time(one.arrived_ms, now)) }
                td { (render_next_attempt(one, now)) }
                td.num { (item::attempt_count(one)) }
                td.wide { (truncate_text(&item::reason(one), REASON_CHARS_MAX)) }
            }
        }
    };
    web::table(
        label,
        &["To", "State", "Arrived", "Next attempt", ">Tries", "Reason"],
        rows,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item_ref(number: u32) -> ItemRef {
        ItemRef {
            message: ulid_bytes(proto::Ulid::nil()),
            number,
        }
    }

    fn shard_list_response(numbers: &[u32], next: Option<u32>) -> ListResponse {
        let summary = |number: &u32| ItemSummary {
            item: Some(item_ref(*number)),
            ..ItemSummary::default()
        };
        ListResponse {
            items: numbers.iter().map(summary).collect(),
            next: next.map(item_ref),
            ..ListResponse::default()
        }
    }

    fn merged_item_numbers(answers: Vec<ListResponse>, limit: usize) -> (Vec<u32>, Option<u32>) {
        let page = merge_shard_pages(answers, limit);
        let numbers = page.items.into_iter().map(|one| one.item.unwrap().number);
        (numbers.collect(), page.next.map(|id| id.number))
    }

    #[test]
    fn merged_cursor_skips_no_items() {
        let both = |next| {
            vec![
                shard_list_response(&[1, 8], None),
                shard_list_response(&[2, 3], next),
            ]
        };
        assert_eq!(merged_item_numbers(both(None), 4), (vec![1, 2, 3, 8], None));
        assert_eq!(merged_item_numbers(both(None), 2), (vec![1, 2], Some(2)));
        assert_eq!(
            merged_item_numbers(both(Some(5)), 4),
            (vec![1, 2, 3], Some(5))
        );
        assert_eq!(
            merged_item_numbers(vec![shard_list_response(&[], Some(7))], 4),
            (vec![], Some(7))
        );
    }

    #[test]
    fn item_id_round_trips_through_its_name() {
        assert_eq!(parse_item_id(&name(&item_ref(3))), Some(item_ref(3)));
        assert_eq!(parse_item_id("01ARZ3NDEKTSV4RRFFQ69G5FAV"), None);
    }
}
