//! Pages of queued items, oldest first across all shards, and their table.

use std::time::{Duration, Instant};

use futures::future::try_join_all;
use maud::{Markup, html};
use proto::ulid_bytes;
use proto::v1::{ItemFilter, ItemRef, ItemSummary, ListResponse};
use rpc::{CallError, QueueClient};

use super::page::status_badge;
use crate::admin::item;
use crate::admin::table::truncate_text;
use crate::settings::MessageSelector;

/// Maximum items that a queue node returns per call.
const CALL_ITEMS_MAX: usize = 1_000;
/// Characters of a reason in a table. The message's page has all of it.
pub(super) const REASON_MAX: usize = 160;

#[derive(Clone, Default)]
pub(super) struct ItemPage {
    pub items: Vec<ItemSummary>,
    /// Where the search stopped, if that was before the end of the queue.
    pub next: Option<ItemRef>,
}

/// Formats an item id as `MESSAGE.NUMBER`, the form that commands accept.
pub(super) fn name(id: &ItemRef) -> String {
    format!("{}.{}", item::message_of(Some(id)), id.number)
}

/// The inverse of [`name`].
pub(super) fn parse(text: &str) -> Option<ItemRef> {
    let named: MessageSelector = text.parse().ok()?;
    Some(ItemRef {
        message: ulid_bytes(named.message),
        number: named.item?,
    })
}

/// Returns up to `limit` items after `after`. Filters are not indexed, so the search also stops
/// when `budget` has elapsed. Every shard is queried at least once.
pub(super) async fn find(
    client: &QueueClient,
    filter: &ItemFilter,
    after: Option<ItemRef>,
    limit: usize,
    budget: Duration,
) -> Result<ItemPage, CallError> {
    let shards = client.history().shards().await?;
    let (admin, started) = (client.admin(), Instant::now());
    let mut page = ItemPage {
        items: Vec::new(),
        next: after,
    };
    loop {
        let wanted = (limit - page.items.len()).min(CALL_ITEMS_MAX);
        let mut calls = Vec::new();
        for &shard in &shards {
            calls.push(admin.list_page(shard, filter, page.next.clone(), wanted as u32));
        }
        let round = merge(try_join_all(calls).await?, limit - page.items.len());
        page.items.extend(round.items);
        page.next = round.next;
        if page.next.is_none() || page.items.len() == limit || started.elapsed() >= budget {
            item::propagate_limits(&mut page.items);
            return Ok(page);
        }
    }
}

/// Returns the sort key of an item id. Ids start with the arrival time, so this sorts by age.
fn order(id: Option<&ItemRef>) -> Option<(Option<proto::Ulid>, u32)> {
    id.map(|id| (proto::ulid(&id.message), id.number))
}

/// Keeps the items up to the point that every shard has reached, so one cursor serves all shards.
fn merge(answers: Vec<ListResponse>, limit: usize) -> ItemPage {
    let stops = answers.iter().filter_map(|answer| answer.next.clone());
    let mut next = stops.min_by_key(|id| order(Some(id)));
    let mut items: Vec<ItemSummary> = answers.into_iter().flat_map(|one| one.items).collect();
    items.retain(|one| next.is_none() || order(one.item.as_ref()) <= order(next.as_ref()));
    items.sort_by_key(|one| order(one.item.as_ref()));
    if items.len() > limit {
        items.truncate(limit);
        next = items.last().and_then(|last| last.item.clone());
    }
    ItemPage { items, next }
}

/// When a waiting item is tried next.
pub(super) fn next_attempt(one: &ItemSummary, now: u64) -> Markup {
    html! {
        @if one.state != "Waiting" { span.muted { "None planned" } }
        @else if item::due_ms(one) <= now { "Due now" }
        @else { (web::time(item::due_ms(one), now)) }
    }
}

pub(super) fn table(label: &str, items: &[ItemSummary], now: u64) -> Markup {
    let rows = html! {
        @for one in items {
            tr {
                td {
                    @let id = item::message_of(one.item.as_ref());
                    a href={ "/messages/" (id) } { (item::to(one)) }
                    small { "from " (item::sender(&one.return_path)) }
                }
                td { (status_badge(&one.state)) }
                td { (web::time(one.arrived_ms, now)) }
                td { (next_attempt(one, now)) }
                td.num { (item::tries(one)) }
                td.wide { (truncate_text(&item::reason(one), REASON_MAX)) }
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

    fn id(number: u32) -> ItemRef {
        ItemRef {
            message: ulid_bytes(proto::Ulid::nil()),
            number,
        }
    }

    fn shard(numbers: &[u32], next: Option<u32>) -> ListResponse {
        let summary = |number: &u32| ItemSummary {
            item: Some(id(*number)),
            ..ItemSummary::default()
        };
        ListResponse {
            items: numbers.iter().map(summary).collect(),
            next: next.map(id),
            ..ListResponse::default()
        }
    }

    fn merged(answers: Vec<ListResponse>, limit: usize) -> (Vec<u32>, Option<u32>) {
        let page = merge(answers, limit);
        let numbers = page.items.into_iter().map(|one| one.item.unwrap().number);
        (numbers.collect(), page.next.map(|id| id.number))
    }

    #[test]
    fn the_cursor_never_passes_an_item_that_was_not_shown() {
        let both = |next| vec![shard(&[1, 8], None), shard(&[2, 3], next)];
        assert_eq!(merged(both(None), 4), (vec![1, 2, 3, 8], None));
        assert_eq!(merged(both(None), 2), (vec![1, 2], Some(2)));
        assert_eq!(merged(both(Some(5)), 4), (vec![1, 2, 3], Some(5)));
        assert_eq!(merged(vec![shard(&[], Some(7))], 4), (vec![], Some(7)));
    }

    #[test]
    fn item_id_round_trips_through_its_name() {
        assert_eq!(parse(&name(&id(3))), Some(id(3)));
        assert_eq!(parse("01ARZ3NDEKTSV4RRFFQ69G5FAV"), None);
    }
}
