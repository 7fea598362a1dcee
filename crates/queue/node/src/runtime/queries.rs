//! Read-only shard queries, answered on the state thread from applied state, and reads of message
//! headers.

mod rate_limited;
pub mod tenant;

use std::sync::mpsc::{Receiver, Sender};

use bytes::{Bytes, BytesMut};
use leader::BodyExtentLocation;
use leader::{PendingHeaderRead, ShardRows};
use proto::v1;
use queue::view::{self, ItemFilter, ItemStateKind, ListedItem, MessageDetails};
use queue::{
    Annotations, Item, ItemId, ItemState, Message, MessageOutcome, RecipientResult, Timestamp,
};
use replica::collect::{BodyReadError, BodyReader};
use replica::wire::log::{item_id_from_wire, parse_message_id, to_item_ref};

use crate::event::{ShardRequest, StateThreadEvent};
use crate::runtime::{BodyFetchError, BodyRepairer};
pub use rate_limited::LeaderView;

/// Default number of items or destinations per response.
const DEFAULT_PAGE_SIZE: usize = 1_000;

/// Bytes of labels at which a page of a list ends early, so that it fits in one gRPC message.
pub const PAGE_LABEL_BYTES_MAX: usize = 512 << 10;

/// Maximum recipients that one log entry holds, releases or drops. Each gets a history event.
pub const ACTION_RECIPIENTS_MAX: u32 = 20_000;

/// The work of changing one item, as a number of recipients.
const ITEM_COST_RECIPIENTS: u32 = 9;

impl ShardRequest {
    /// Returns the ID of the shard that the request queries.
    pub fn shard(&self) -> u32 {
        match self {
            ShardRequest::Summary(r, _) => r.shard,
            ShardRequest::List(r, _) => r.shard,
            ShardRequest::Show(r, _) => r.shard,
            ShardRequest::Act(r, _) => r.shard,
            ShardRequest::TenantScoped(_, question) => question.shard(),
            ShardRequest::Locate(r, _) => r.shard,
        }
    }

    /// Responds with a redirect to the leader. Send errors are ignored because the caller may have
    /// disconnected.
    pub fn reply_not_leader(self, leader_address: String) {
        let not_leader = Some(v1::NotLeader {
            leader_address: leader_address.clone(),
        });
        match self {
            ShardRequest::Summary(_, to) => drop(to.send(v1::SummaryResponse {
                not_leader,
                ..Default::default()
            })),
            ShardRequest::List(_, to) => drop(to.send(v1::ListResponse {
                not_leader,
                ..Default::default()
            })),
            ShardRequest::Show(_, to) => drop(to.send(v1::ShowResponse {
                not_leader,
                ..Default::default()
            })),
            ShardRequest::Act(_, to) => drop(to.send(v1::ActResponse {
                not_leader,
                ..Default::default()
            })),
            ShardRequest::TenantScoped(_, question) => question.reply_not_leader(leader_address),
            ShardRequest::Locate(_, to) => drop(to.send(Err(leader_address))),
        }
    }
}

/// Answers a read-only shard query on its reply channel. Ignores `Act` and `TenantScoped` requests,
/// which the caller handles.
pub fn answer_query(query: ShardRequest, rows: &mut impl ShardRows, leader_view: &LeaderView<'_>) {
    match query {
        ShardRequest::Summary(request, to) => drop(to.send(summary(&request, rows, leader_view))),
        ShardRequest::List(request, to) => {
            let scan_max = view::scan_budget(page_size(request.limit));
            drop(to.send(list(&request, scan_max, rows, leader_view)))
        }
        ShardRequest::Show(request, to) => drop(to.send(show_message(&request, rows, leader_view))),
        ShardRequest::Locate(request, to) => drop(to.send(Ok(locate_body_range(&request, rows)))),
        ShardRequest::Act(..) | ShardRequest::TenantScoped(..) => {}
    }
}

/// Shortens an action to the items that have `recipients_max` recipients, but at least one item.
/// The caller sees from the response's counts which items remain.
pub fn cut_action(request: &mut v1::ActRequest, recipients_max: u32, rows: &mut impl ShardRows) {
    let mut cost = 0;
    let is_excess = |named: &v1::ItemRef| {
        let id = item_id_from_wire(Some(named.clone())).ok();
        let item = id.and_then(|id| rows.items().get(&id));
        cost += ITEM_COST_RECIPIENTS + item.map_or(0, |item| item.recipients);
        cost > recipients_max
    };
    if let Some(fitting) = request.items.iter().position(is_excess) {
        request.items.truncate(fitting.max(1));
    }
}

fn page_size(wanted: u32) -> usize {
    if wanted == 0 {
        DEFAULT_PAGE_SIZE
    } else {
        wanted as usize
    }
}

fn summary(
    request: &v1::SummaryRequest,
    rows: &mut impl ShardRows,
    live: &LeaderView<'_>,
) -> v1::SummaryResponse {
    let from =
        (!request.from.is_empty()).then(|| message::Destination::from_canonical(&request.from));
    let summary = view::summary(rows, from.as_ref(), page_size(request.limit));
    let limited = live.rate_limited_counts(rows);
    let all_limited: u64 = limited.values().sum();
    let destinations = summary.destinations.iter().map(|(destination, counts)| {
        let limited = limited.get(destination).copied().unwrap_or(0);
        v1::DestinationSummary {
            destination: destination.to_string(),
            waiting: counts.waiting + limited,
            leased: counts.leased.saturating_sub(limited),
            held: counts.held,
        }
    });
    v1::SummaryResponse {
        not_leader: None,
        messages: summary.shard.messages,
        waiting: summary.shard.waiting + all_limited,
        leased: summary.shard.leased.saturating_sub(all_limited),
        held: summary.shard.held,
        destinations: destinations.collect(),
        cluster_time_ms: live.time.0,
        partial: false,
        shares: Vec::new(),
        next: summary
            .next
            .map(|next| next.to_string())
            .unwrap_or_default(),
    }
}

fn list(
    request: &v1::ListRequest,
    scan_max: usize,
    rows: &mut impl ShardRows,
    live: &LeaderView<'_>,
) -> v1::ListResponse {
    let wire = request.filter.clone().unwrap_or_default();
    let some = |text: String| (!text.is_empty()).then_some(text);
    let time = |ms: u64| (ms > 0).then_some(Timestamp(ms));
    let filter = ItemFilter {
        message: parse_message_id(&wire.message).ok(),
        sender: some(wire.sender).map(normalize_address),
        recipient: some(wire.recipient).map(normalize_address),
        destination: some(wire.destination).map(|d| match message::Host::parse(&d) {
            Ok(host) => host.destination(),
            Err(_) => message::Destination::from_canonical(&d),
        }),
        tenant: some(wire.tenant),
        state: match wire.state.as_str() {
            // "Waiting" also matches leased items that are blocked by a rate limit, so this filter
            // is applied after the listing.
            "Waiting" => None,
            "Leased" => Some(ItemStateKind::Leased),
            "Held" => Some(ItemStateKind::Held),
            "Settled" => Some(ItemStateKind::Settled),
            _ => None,
        },
        send_at_until: wire.skips_scheduled.then_some(live.time),
        arrived_until: time(wire.arrived_until_ms),
        expires_until: time(
            live.leader
                .clock_offset()
                .to_cluster_time(wire.expires_until_ms)
                .0,
        ),
    };
    let after = item_id_from_wire(request.after.clone()).ok();
    let mut list = view::scan_items(rows, &filter, after, page_size(request.limit), scan_max);
    let mut items = Vec::with_capacity(list.items.len());
    let mut label_bytes = 0;
    for l in &list.items {
        let labels = listed_labels(l, rows);
        label_bytes += labels.as_ref().map_or(0, prost::Message::encoded_len);
        let recipients = l.recipients.iter().map(ToString::to_string).collect();
        let last = l.last_deferral.as_ref();
        items.push(v1::ItemSummary {
            recipients,
            labels,
            ..item_summary(l.id, &l.item, &l.message, l.node.as_deref(), last, live)
        });
        if label_bytes > PAGE_LABEL_BYTES_MAX {
            list.next = Some(l.id);
            break;
        }
    }
    if matches!(wire.state.as_str(), "Waiting" | "Leased") {
        items.retain(|item| item.state == wire.state);
    }
    v1::ListResponse {
        not_leader: None,
        items,
        more: list.next.is_some(),
        next: list.next.map(to_item_ref),
    }
}

/// Returns the tags and the subject of a listed item, if its tenant may see them.
fn listed_labels(listed: &ListedItem, rows: &mut impl ShardRows) -> Option<v1::Labels> {
    let message = &*listed.message;
    let annotations = Annotations::load(listed.id.message, message, rows)
        .filter(|it| it.are_visible_to(listed.item.tenant(message), message))?;
    Some(v1::Labels {
        metadata: Vec::new(),
        ..annotations.labels?.to_wire()
    })
}

/// Normalizes user input (U-labels, upper case) to the stored address form. An invalid address
/// matches nothing.
fn normalize_address(address: String) -> String {
    message::Mailbox::parse(&address, true).map_or(address, |mailbox| mailbox.to_string())
}

fn item_summary(
    id: ItemId,
    item: &Item,
    message: &Message,
    node: Option<&str>,
    last: Option<&RecipientResult>,
    live: &LeaderView<'_>,
) -> v1::ItemSummary {
    let waits = matches!(item.state, ItemState::Waiting { .. });
    let pause = live
        .leader
        .item_pause_status(item, message)
        .filter(|_| waits);
    let (paused_until, paused) = pause.unwrap_or_default();
    let (state, due_ms, reason) = match &item.state {
        ItemState::Waiting { due } if item.reason.is_empty() && item.lost_attempts > 0 => {
            let lost =
                "the delivery node stopped without reporting the result of the delivery attempt";
            ("Waiting", due.0, lost.to_owned())
        }
        ItemState::Waiting { due } => ("Waiting", due.0, deferral_reason(item, last)),
        ItemState::Leased { deadline, .. } => ("Leased", deadline.0, deferral_reason(item, last)),
        ItemState::Held { reason } => ("Held", 0, reason.to_string()),
        ItemState::Settled => {
            let due = message.pending_dsn.map_or(0, |untold| untold.due.0);
            let why = "no more delivery attempts will be made; the message stays queued until its \
             bounce or other DSN to the sender is created";
            ("Settled", due, why.to_owned())
        }
    };
    let offset = live.leader.clock_offset();
    let mut summary = v1::ItemSummary {
        item: Some(to_item_ref(id)),
        destination: item.destination.to_string(),
        state: state.to_owned(),
        tenant: item.tenant(message).to_string(),
        class: item.class(message).to_string(),
        return_path: message.return_path.to_string(),
        size: message.size,
        arrived_ms: message.arrived.0,
        due_ms: offset.to_wall_ms(Timestamp(due_ms)),
        expires_ms: offset.to_wall_ms(item.expires(message)),
        attempts: item.attempts,
        reason,
        recipients: Vec::new(),
        unreached: item.unreached_attempts,
        recipient_count: item.recipients_left,
        node: node.unwrap_or_default().to_owned(),
        paused: paused.to_string(),
        paused_until_ms: offset.to_wall_ms(paused_until),
        limit: String::new(),
        labels: None,
        send_at_ms: message.send_at_ms(),
        item_return_path: item.return_path.as_deref().map(str::to_owned),
        other_tenants: false,
    };
    live.add_rate_limit_to_summary(id, item, &mut summary);
    summary
}

/// Describes why an item was not delivered. Includes the SMTP code if any, and the host if it
/// did not accept the SMTP session.
fn deferral_reason(item: &Item, last: Option<&RecipientResult>) -> String {
    match last {
        None => item.reason.to_string(),
        Some(last) if last.code == 0 => last.text.to_string(),
        Some(last) if last.never_reached => format!(
            "{} did not accept the SMTP session: {} {}",
            last.remote_host, last.code, last.text
        ),
        Some(last) => format!("{} {}", last.code, last.text),
    }
}

fn show_message(
    request: &v1::ShowRequest,
    rows: &mut impl ShardRows,
    live: &LeaderView<'_>,
) -> v1::ShowResponse {
    let Ok(id) = parse_message_id(&request.message) else {
        return v1::ShowResponse::default();
    };
    match view::message_details(rows, id) {
        MessageDetails::Unknown => v1::ShowResponse::default(),
        MessageDetails::Finished(row) => {
            let finished = match row.outcome {
                MessageOutcome::Delivered => "delivered",
                MessageOutcome::Failed => "failed",
                MessageOutcome::Dropped => "dropped",
            };
            v1::ShowResponse {
                found: true,
                finished: finished.to_owned(),
                ..Default::default()
            }
        }
        MessageDetails::Live {
            message,
            items,
            recipients,
        } => {
            let items = items.iter().map(|(id, item)| {
                let node = view::lease_holder(rows, item);
                let first = recipients.partition_point(|(key, _)| key.item < *id);
                let own = recipients[first..]
                    .iter()
                    .take_while(|(key, _)| key.item == *id);
                let last = view::last_deferral(own.map(|(_, row)| row), item);
                item_summary(*id, item, &message, node.as_deref(), last, live)
            });
            let recipients = recipients.iter().map(|(id, row)| v1::ShownRecipient {
                item: Some(to_item_ref(id.item)),
                recipient: id.number,
                address: row.address.to_string(),
                result: row.result.as_ref().map(replica::wire::log::result_to_wire),
                original_address: row
                    .original_address
                    .as_deref()
                    .unwrap_or_default()
                    .to_owned(),
            });
            let mut shown = v1::ShowResponse {
                found: true,
                items: items.collect(),
                origin: Some(replica::wire::log::origin_to_wire(&message.origin)),
                recipients: recipients.collect(),
                ..Default::default()
            };
            if let Some(annotations) = Annotations::load(id, &message, rows) {
                shown.labels = annotations.labels.as_ref().map(|labels| labels.to_wire());
                shown.original_sender = annotations.original_sender.to_string();
                shown.submitter_tenant = annotations.tenant(&message).to_string();
            }
            shown
        }
    }
}

/// Returns the log locations of the requested byte range of a message body. The result is empty if
/// the message no longer exists.
fn locate_body_range(
    request: &v1::FetchRequest,
    rows: &mut impl ShardRows,
) -> Vec<BodyExtentLocation> {
    let Ok(id) = parse_message_id(&request.message) else {
        return Vec::new();
    };
    let Some(message) = rows.messages().get(&id) else {
        return Vec::new();
    };
    let (mut skip, mut left) = (request.offset, u64::from(request.length));
    let mut pieces = Vec::new();
    for extent in &message.body {
        if skip >= extent.length {
            skip -= extent.length;
            continue;
        }
        let length = (extent.length - skip).min(left);
        if length == 0 {
            break;
        }
        let Some(location) = rows.locate_log_entry(extent.index) else {
            return Vec::new();
        };
        pieces.push(BodyExtentLocation {
            index: extent.index,
            location,
            offset: extent.offset + skip,
            length,
        });
        left -= length;
        skip = 0;
    }
    pieces
}

/// Reads one contiguous piece of a message body from the log. Blocking.
///
/// # Errors
/// The message has left the queue, or the disk read failed. The error includes the expected
/// location.
pub fn read_body_piece(
    reader: &BodyReader,
    group: u32,
    piece: &BodyExtentLocation,
) -> Result<Bytes, BodyReadError> {
    let (offset, length) = (piece.offset as u32, piece.length as u32);
    reader.read_data(piece.location, group, piece.index, offset, length)
}

/// Reads a complete body, fetching locally unreadable pieces from another replica.
fn read_body(
    reader: &BodyReader,
    repairer: &BodyRepairer,
    group: u32,
    pieces: &[BodyExtentLocation],
) -> Result<Bytes, BodyFetchError> {
    let mut all = BytesMut::new();
    for piece in pieces {
        let read = read_body_piece(reader, group, piece)
            .or_else(|unread| repairer.fetch_body_range_blocking(group, piece, &unread))?;
        all.extend_from_slice(&read);
    }
    Ok(all.freeze())
}

/// A request to read a message header for a DSN: the Raft group, the leader's operation that waits
/// for the header, and the header's location in the log.
pub type HeaderReadRequest = (u32, PendingHeaderRead, Vec<BodyExtentLocation>);

/// Reads message headers sequentially, so that a burst of failures in an old backlog does not spawn
/// a burst of threads. The queue is bounded by the node's limit on concurrent settle requests.
///
/// A DSN without the header is better than none, so read errors are only logged. Exits with the
/// state thread.
pub fn read_headers(
    reader: &BodyReader,
    repairer: &BodyRepairer,
    from: &Receiver<HeaderReadRequest>,
    to: &Sender<StateThreadEvent>,
) {
    while let Ok((group, pending, pieces)) = from.recv() {
        let header = read_body(reader, repairer, group, &pieces).unwrap_or_else(|error| {
            tracing::warn!(
                group,
                error = error.to_string(),
                "failed to read the original message's headers; sending the DSN without them"
            );
            Bytes::new()
        });
        let _ = to.send(StateThreadEvent::HeaderRead(pending, header));
    }
}
