//! Tenant-scoped queries. Items of other tenants are treated as nonexistent, even within a shared
//! message. The tenant that sent such a message learns only that its view is partial.

use std::collections::{BTreeMap, BTreeSet};

use leader::ShardRows;
use message::Ulid;
use proto::v1;
use queue::{Annotations, Item, ItemId, ItemState};
use replica::wire::log::{item_id_from_wire, parse_message_id};

use super::LeaderView;
use crate::event::ShardRequest;

/// A queue item number that no message uses. It replaces the numbers of other tenants' items in a
/// request, so that they count as missing.
const NONEXISTENT_ITEM_NUMBER: u32 = u32::MAX;

/// Items that one slice of a tenant's summary or list scans. Mail waits meanwhile.
pub const SLICE_ROWS: usize = 250;
/// Maximum items in one slice of a list. Each has its recipients and labels read.
const SLICE_LISTED_ITEMS_MAX: u32 = 50;
/// Maximum recipients in one slice of an action. It fits 100 items with one recipient.
const SLICE_ACTION_RECIPIENTS_MAX: u32 = 1_000;

/// Answers a shard query on behalf of one tenant. An `Act` request (an administrative action on
/// queue items) is instead restricted to the tenant's items and returned for the leader to propose.
pub fn answer_tenant_query(
    tenant: &str,
    query: ShardRequest,
    rows: &mut impl ShardRows,
    live: &LeaderView<'_>,
) -> Option<ShardRequest> {
    match query {
        ShardRequest::Summary(request, to) => drop(to.send(summary(tenant, &request, rows, live))),
        ShardRequest::List(request, to) => drop(to.send(list(tenant, request, rows, live))),
        ShardRequest::Show(request, to) => drop(to.send(show(tenant, &request, rows, live))),
        ShardRequest::Act(mut request, to) => {
            super::cut_action(&mut request, SLICE_ACTION_RECIPIENTS_MAX, rows);
            for named in &mut request.items {
                let own = item_id_from_wire(Some(named.clone())).is_ok_and(|id| {
                    let item = rows.items().get(&id);
                    item.is_some_and(|item| tenant_owns_item(tenant, id, &item, rows))
                });
                // Keep the item in the request so that it is counted as missing.
                if !own {
                    named.number = NONEXISTENT_ITEM_NUMBER;
                }
            }
            return Some(ShardRequest::Act(request, to));
        }
        ShardRequest::Locate(..) | ShardRequest::TenantScoped(..) => {}
    }
    None
}

fn tenant_owns_item(tenant: &str, id: ItemId, item: &Item, rows: &mut impl ShardRows) -> bool {
    let message = rows.messages().get(&id.message);
    message.is_some_and(|message| **item.tenant(&message) == *tenant)
}

/// Returns whether `tenant` sent the queued message with this ID, and some of its recipients belong
/// to other tenants.
fn was_sent_to_other_tenants(tenant: &str, id: &[u8], rows: &mut impl ShardRows) -> bool {
    let Some(id) = proto::ulid(id) else {
        return false;
    };
    let Some(message) = rows.messages().get(&id) else {
        return false;
    };
    // An edge node names the submitter only if there is another tenant. That outlasts the items.
    let annotations = Annotations::load(id, &message, rows);
    if let Some(named) = annotations.filter(|it| !it.submitter_tenant.is_empty()) {
        return *named.submitter_tenant == *tenant;
    }
    // Older edge nodes do not always name it. Only the submitter's own items have a principal.
    let first = ItemId {
        message: id,
        number: 0,
    };
    let items = rows
        .items()
        .range(Some(&first), message.items_left as usize);
    let (mut is_sender, mut has_others) = (false, false);
    for (_, item) in items.iter().filter(|(key, _)| key.message == id) {
        let is_own = **item.tenant(&message) == *tenant;
        is_sender |= is_own && !item.principal(&message).is_empty();
        has_others |= !is_own;
    }
    is_sender && has_others
}

/// Counts one slice of the tenant's queue items by destination and state. Scans the items because
/// the shard's counters are not kept per tenant. The caller sums the slices.
fn summary(
    tenant: &str,
    request: &v1::SummaryRequest,
    rows: &mut impl ShardRows,
    live: &LeaderView<'_>,
) -> v1::SummaryResponse {
    let from = request
        .from
        .parse::<Ulid>()
        .ok()
        .map(|message| ItemId { message, number: 0 });
    // A message that spans the boundary is left to the next slice, so that it is counted once. The
    // first message must therefore fit, however many items it has.
    let first = rows.items().range(from.as_ref(), 1).pop();
    let first = first.and_then(|(id, _)| rows.messages().get(&id.message));
    let length = first.map_or(0, |it| it.items_left as usize).max(SLICE_ROWS);
    let page = rows.items().range(from.as_ref(), length + 1);
    let next = page.get(length).map(|(id, _)| id.message);
    let mut messages = BTreeSet::new();
    let mut by_name: BTreeMap<String, v1::DestinationSummary> = BTreeMap::new();
    for (id, item) in page {
        if Some(id.message) == next || !tenant_owns_item(tenant, id, &item, rows) {
            continue;
        }
        messages.insert(id.message);
        let counts = by_name.entry(item.destination.to_string());
        match item.state {
            ItemState::Waiting { .. } => counts.or_default().waiting += 1,
            ItemState::Leased { .. } if live.blocking_rate_limit(id, &item).is_some() => {
                counts.or_default().waiting += 1
            }
            ItemState::Leased { .. } => counts.or_default().leased += 1,
            ItemState::Held { .. } => counts.or_default().held += 1,
            ItemState::Settled => {}
        }
    }
    v1::SummaryResponse {
        not_leader: None,
        messages: messages.len() as u64,
        waiting: by_name.values().map(|counts| counts.waiting).sum(),
        leased: by_name.values().map(|counts| counts.leased).sum(),
        held: by_name.values().map(|counts| counts.held).sum(),
        destinations: by_name
            .into_iter()
            .map(|(destination, counts)| v1::DestinationSummary {
                destination,
                ..counts
            })
            .collect(),
        cluster_time_ms: live.time.0,
        next: next.map(|next| next.to_string()).unwrap_or_default(),
        partial: true,
        shares: Vec::new(),
    }
}

fn list(
    tenant: &str,
    mut request: v1::ListRequest,
    rows: &mut impl ShardRows,
    live: &LeaderView<'_>,
) -> v1::ListResponse {
    let filter = request.filter.get_or_insert_default();
    if !filter.tenant.is_empty() && !filter.tenant.eq_ignore_ascii_case(tenant) {
        return v1::ListResponse::default();
    }
    filter.tenant = tenant.to_owned();
    request.limit = request.limit.min(SLICE_LISTED_ITEMS_MAX);
    let mut found = super::list(&request, SLICE_ROWS, rows, live);
    retain_tenant_items(tenant, &mut found.items);
    let message = |item: &v1::ItemSummary| item.item.clone().unwrap_or_default().message;
    for items in found.items.chunk_by_mut(|a, b| message(a) == message(b)) {
        if was_sent_to_other_tenants(tenant, &message(&items[0]), rows) {
            items.iter_mut().for_each(|item| item.other_tenants = true);
        }
    }
    found
}

/// Returns the details of a queued message, restricted to the tenant's items. Finished messages are
/// not found, because their stored record has no tenant. They are available only from the history.
fn show(
    tenant: &str,
    request: &v1::ShowRequest,
    rows: &mut impl ShardRows,
    live: &LeaderView<'_>,
) -> v1::ShowResponse {
    let mut found = super::show_message(request, rows, live);
    retain_tenant_items(tenant, &mut found.items);
    found.other_tenants = was_sent_to_other_tenants(tenant, &request.message, rows);
    if found.items.is_empty() {
        return v1::ShowResponse {
            other_tenants: found.other_tenants,
            ..Default::default()
        };
    }
    let number = |item: &Option<v1::ItemRef>| item.as_ref().map(|item| item.number);
    let own: BTreeSet<_> = found.items.iter().map(|one| number(&one.item)).collect();
    found
        .recipients
        .retain(|one| own.contains(&number(&one.item)));
    // The account, tag and metadata belong to the message's first tenant, so hide them from other
    // tenants.
    let message = parse_message_id(&request.message)
        .ok()
        .and_then(|id| rows.messages().get(&id));
    if (message.as_ref()).is_none_or(|message| *message.tenant != *tenant)
        && let Some(origin) = &mut found.origin
    {
        // The tenant's own items have a principal if the tenant sent the message.
        let own_principal = found.items.iter().find_map(|one| {
            let item = rows
                .items()
                .get(&item_id_from_wire(one.item.clone()).ok()?)?;
            Some(item.principal(message.as_ref()?).to_owned()).filter(|name| !name.is_empty())
        });
        origin.principal = own_principal.unwrap_or_default();
        origin.tag.clear();
        origin.meta.clear();
    }
    if found.submitter_tenant != tenant {
        found.labels = None;
        found.original_sender.clear();
        found.submitter_tenant.clear();
    }
    found
}

fn retain_tenant_items(tenant: &str, items: &mut Vec<v1::ItemSummary>) {
    items.retain(|item| item.tenant == tenant);
    // Destination pauses are shared between tenants. Replace the reason, which may quote a reply to
    // another tenant's mail.
    let is_shared = |text: &str| !text.is_empty() && !text.starts_with(proto::WAITING_FOR_POOL);
    for item in items.iter_mut().filter(|item| is_shared(&item.paused)) {
        item.paused = "recent delivery attempts to this destination failed".into();
    }
}
