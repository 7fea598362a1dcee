//! Read-only queries on a shard: summary, item list and message details. Each reads a bounded
//! number of rows and returns a cursor if more remain.

use std::sync::Arc;

use message::{Destination, Ulid};

use crate::{
    DedupeRecord, DeliveryVerdict, DestinationItemCounts, Item, ItemId, ItemState, Message,
    Recipient, RecipientId, RecipientResult, Rows, ShardState, Timestamp,
};

/// Maximum items that one `list_items` call scans, matching or not. The caller continues from
/// `next`.
pub const LIST_SCAN_ROWS_MAX: usize = 10_000;

/// Maximum items that one `list_items` call returns.
pub const LIST_ITEMS_MAX: usize = 1_000;

/// Maximum recipients shown per listed item. `message_details` returns all.
pub const LIST_RECIPIENTS_MAX: u32 = 10;

/// Maximum number of recipients that `message_details` returns for one message, across all its
/// items.
pub const SHOW_RECIPIENTS_MAX: usize = 10_000;

/// Maximum number of destinations in one page of a summary.
pub const SUMMARY_DESTINATIONS_MAX: usize = 1_000;

/// Maximum lead of a message ID's timestamp, taken from an edge's clock, over cluster time, in ms.
const ID_CLOCK_SKEW_MAX_MS: u64 = 600_000;

/// Reading this many recipients costs about as much as scanning one item.
const RECIPIENTS_PER_SCANNED_ITEM: usize = 4;

/// Number of rows read from a table at a time.
const PAGE_ROWS: usize = 256;

/// A shard's totals and one page of per-destination counts.
#[derive(Clone, PartialEq, Debug)]
pub struct ShardSummary {
    /// Totals and cluster time.
    pub shard: ShardState,
    /// A page of destinations, in order of their names.
    pub destinations: Vec<(Destination, DestinationItemCounts)>,
    /// The first destination of the next page, or `None` if this is the last page.
    pub next: Option<Destination>,
}

/// Returns the totals and at most `limit` destinations, starting at `from`.
pub fn summary(rows: &mut impl Rows, from: Option<&Destination>, limit: usize) -> ShardSummary {
    let limit = limit.clamp(1, SUMMARY_DESTINATIONS_MAX);
    let mut page = rows.destination_counts().range(from, limit + 1);
    let next = (page.len() > limit)
        .then(|| page.pop().map(|(destination, _)| destination))
        .flatten();
    let destinations = page
        .into_iter()
        .map(|(destination, counts)| (destination, *counts))
        .collect();
    ShardSummary {
        shard: rows.shard_state(),
        destinations,
        next,
    }
}

/// An item's state, without its associated data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ItemStateKind {
    /// See [`ItemState::Waiting`].
    Waiting,
    /// See [`ItemState::Leased`].
    Leased,
    /// See [`ItemState::Held`].
    Held,
    /// See [`ItemState::Settled`].
    Settled,
}

impl ItemState {
    /// Returns the state without its associated data.
    pub fn name(&self) -> ItemStateKind {
        match self {
            ItemState::Waiting { .. } => ItemStateKind::Waiting,
            ItemState::Leased { .. } => ItemStateKind::Leased,
            ItemState::Held { .. } => ItemStateKind::Held,
            ItemState::Settled => ItemStateKind::Settled,
        }
    }
}

/// Criteria for listing queue items. A field that is `None` matches everything.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct ItemFilter {
    /// Only items of this message.
    pub message: Option<Ulid>,
    /// Exact return path, case-insensitive. `<>` matches the null path.
    pub sender: Option<String>,
    /// Exact address of an unfinished recipient, case-insensitive.
    pub recipient: Option<String>,
    /// Only items for this destination.
    pub destination: Option<Destination>,
    /// Only items of this tenant.
    pub tenant: Option<String>,
    /// Only items in this state.
    pub state: Option<ItemStateKind>,
    /// Only items whose message arrived at or before this time.
    pub arrived_until: Option<Timestamp>,
    /// Only items that expire at or before this time.
    pub expires_until: Option<Timestamp>,
    /// Only items without a send time after this wall time.
    pub send_at_until: Option<Timestamp>,
}

/// A queue item in a listing, with its message and recipients.
#[derive(Clone, PartialEq, Debug)]
pub struct ListedItem {
    /// The item ID.
    pub id: ItemId,
    /// The item's row.
    pub item: Arc<Item>,
    /// The message's row.
    pub message: Arc<Message>,
    /// Addresses of the first [`LIST_RECIPIENTS_MAX`] unfinished recipients. A recipient matched by
    /// the filter comes first.
    pub recipients: Vec<Arc<str>>,
    /// The last deferral of a recipient that is still waiting. See [`last_deferral`].
    pub last_deferral: Option<RecipientResult>,
    /// The delivery node that holds the lease, if any.
    pub node: Option<Arc<str>>,
}

/// One page of a listing of queue items.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct ItemListPage {
    /// Matching items in order of their ids.
    pub items: Vec<ListedItem>,
    /// The cursor to pass as `after`, if more items remain to be scanned. An empty page can
    /// still have one.
    pub next: Option<ItemId>,
}

/// Lists the matching items that follow `after`.
pub fn list_items(
    rows: &mut impl Rows,
    filter: &ItemFilter,
    after: Option<ItemId>,
    limit: usize,
) -> ItemListPage {
    scan_items(rows, filter, after, limit, scan_budget(limit))
}

/// Returns how many items to scan for a page of `limit` items. A short page scans fewer, because
/// its caller is interactive and needs a quick response.
pub fn scan_budget(limit: usize) -> usize {
    (limit.saturating_mul(20)).clamp(LIST_SCAN_ROWS_MAX / 10, LIST_SCAN_ROWS_MAX)
}

/// Like [`list_items`], but scans at most `scan_max` items, and fewer if they have many recipients.
pub fn scan_items(
    rows: &mut impl Rows,
    filter: &ItemFilter,
    after: Option<ItemId>,
    limit: usize,
    scan_max: usize,
) -> ItemListPage {
    let limit = limit.clamp(1, LIST_ITEMS_MAX);
    let first = filter.message.map(|message| ItemId { message, number: 0 });
    let mut last = after.filter(|after| first.is_none_or(|first| *after >= first));
    let mut list = ItemListPage::default();
    let mut scanned = 0;
    loop {
        // The page starts with the last scanned row, if that row still exists.
        let from = last.or(first);
        let ids = item_id_page(rows, filter, from.as_ref());
        let whole = ids.len() == PAGE_ROWS;
        let seen = last;
        for id in ids.into_iter().filter(|id| Some(*id) != seen) {
            let later = |until: Timestamp| {
                id.message.timestamp_ms() > until.plus_ms(ID_CLOCK_SKEW_MAX_MS).0
            };
            if filter.message.is_some_and(|message| message != id.message)
                || filter.arrived_until.is_some_and(later)
            {
                return list;
            }
            if list.items.len() == limit || scanned >= scan_max {
                list.next = last;
                return list;
            }
            scanned += 1;
            last = Some(id);
            list.items
                .extend(list_item_if_matching(rows, filter, id, &mut scanned));
        }
        if !whole {
            return list;
        }
    }
}

/// Reads one page of item IDs. Held items are few and often queried, so they have their own table.
fn item_id_page(rows: &mut impl Rows, filter: &ItemFilter, from: Option<&ItemId>) -> Vec<ItemId> {
    match filter.state {
        Some(ItemStateKind::Held) => rows
            .held_index()
            .range(from, PAGE_ROWS)
            .into_iter()
            .map(|(id, _)| id)
            .collect(),
        _ => rows
            .items()
            .range(from, PAGE_ROWS)
            .into_iter()
            .map(|(id, _)| id)
            .collect(),
    }
}

/// Adds the cost of the recipients that it reads to `scanned`.
fn list_item_if_matching(
    rows: &mut impl Rows,
    filter: &ItemFilter,
    id: ItemId,
    scanned: &mut usize,
) -> Option<ListedItem> {
    let item = rows.items().get(&id)?;
    let differs = filter.state.is_some_and(|state| state != item.state.name())
        || filter
            .destination
            .as_ref()
            .is_some_and(|destination| *destination != item.destination);
    if differs {
        return None;
    }
    let message = rows.messages().get(&id.message)?;
    let sender = match &*message.return_path {
        "" => "<>",
        some => some,
    };
    if !matches_ignore_case(&filter.sender, sender)
        || !matches_ignore_case(&filter.tenant, item.tenant(&message))
    {
        return None;
    }
    let until = |limit: Option<Timestamp>, time| limit.is_none_or(|limit| time <= limit);
    if !until(filter.arrived_until, message.arrived)
        || !until(filter.expires_until, item.expires(&message))
        || !until(filter.send_at_until, Timestamp(message.send_at_ms()))
    {
        return None;
    }
    let shown = if filter.recipient.is_some() {
        item.recipients
    } else {
        LIST_RECIPIENTS_MAX
    };
    if filter.recipient.is_some() || item.recipients_left < item.recipients {
        *scanned += item.recipients as usize / RECIPIENTS_PER_SCANNED_ITEM;
    }
    let open = unfinished_recipients(rows, id, &item, shown as usize);
    let mut recipients: Vec<Arc<str>> = open.iter().map(|row| row.address.clone()).collect();
    if filter.recipient.is_some() {
        let mut each = recipients.iter();
        let found = each.position(|address| matches_ignore_case(&filter.recipient, address))?;
        recipients[..=found].rotate_right(1);
    }
    recipients.truncate(LIST_RECIPIENTS_MAX as usize);
    Some(ListedItem {
        id,
        node: lease_holder(rows, &item),
        last_deferral: last_deferral(open.iter(), &item).cloned(),
        item,
        message,
        recipients,
    })
}

/// Returns the delivery node that holds an item's lease.
pub fn lease_holder(rows: &mut impl Rows, item: &Item) -> Option<Arc<str>> {
    let ItemState::Leased { session, .. } = item.state else {
        return None;
    };
    Some(rows.sessions().get(&session)?.node.clone())
}

/// Compares case-insensitively, including non-ASCII letters in local parts. `None` matches
/// everything.
fn matches_ignore_case(wanted: &Option<String>, text: &str) -> bool {
    wanted.as_ref().is_none_or(|wanted| {
        wanted.eq_ignore_ascii_case(text)
            || (!text.is_ascii() && wanted.to_lowercase() == text.to_lowercase())
    })
}

/// Returns up to `limit` recipients of an item, in order.
fn recipients(
    rows: &mut impl Rows,
    id: ItemId,
    item: &Item,
    limit: usize,
) -> Vec<(RecipientId, Arc<Recipient>)> {
    let first = RecipientId {
        item: id,
        number: 0,
    };
    let mut page = rows
        .recipients()
        .range(Some(&first), limit.min(item.recipients as usize));
    page.retain(|(key, _)| key.item == id);
    page
}

/// Returns an item's first unfinished recipients or, for a settled item, those awaiting a DSN.
fn unfinished_recipients(
    rows: &mut impl Rows,
    id: ItemId,
    item: &Item,
    limit: usize,
) -> Vec<Arc<Recipient>> {
    let read = if item.recipients_left == item.recipients {
        limit
    } else {
        item.recipients as usize
    };
    let all = recipients(rows, id, item, read).into_iter();
    let settled = item.state == ItemState::Settled;
    let open = all.map(|(_, row)| row).filter(|row| {
        if settled {
            row.unreported_since.is_some()
        } else {
            !row.has_final_outcome()
        }
    });
    open.take(limit).collect()
}

/// Returns the last deferral of a recipient that is still waiting. The item's own reason may belong
/// to a recipient that failed permanently.
pub fn last_deferral<'a>(
    recipients: impl Iterator<Item = &'a Arc<Recipient>>,
    item: &Item,
) -> Option<&'a RecipientResult> {
    let results = recipients.filter_map(|row| row.result.as_ref());
    let deferred = results.filter(|result| result.verdict == DeliveryVerdict::Deferred);
    deferred.max_by_key(|result| result.text == item.reason)
}

/// The result of looking up one message.
#[derive(Clone, PartialEq, Debug)]
pub enum MessageDetails {
    /// The message is in the queue.
    Live {
        /// The message's row.
        message: Arc<Message>,
        /// The message's remaining items.
        items: Vec<(ItemId, Arc<Item>)>,
        /// The items' recipients with their last results, at most [`SHOW_RECIPIENTS_MAX`].
        recipients: Vec<(RecipientId, Arc<Recipient>)>,
    },
    /// The message is finished, and its dedupe record still exists.
    Finished(Arc<DedupeRecord>),
    /// The message never existed, or its dedupe record has expired.
    Unknown,
}

/// Returns everything known about a message.
pub fn message_details(rows: &mut impl Rows, id: Ulid) -> MessageDetails {
    let Some(message) = rows.messages().get(&id) else {
        return rows
            .dedupe_records()
            .get(&id)
            .map_or(MessageDetails::Unknown, MessageDetails::Finished);
    };
    // Every item has a recipient, so the recipient limit also bounds the items.
    let first = ItemId {
        message: id,
        number: 0,
    };
    let mut items = rows.items().range(
        Some(&first),
        SHOW_RECIPIENTS_MAX.min(message.items_left as usize),
    );
    items.retain(|(key, _)| key.message == id);
    let mut all = Vec::new();
    for (id, item) in &items {
        all.extend(recipients(rows, *id, item, SHOW_RECIPIENTS_MAX - all.len()));
    }
    MessageDetails::Live {
        message,
        items,
        recipients: all,
    }
}
