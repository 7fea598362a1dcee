//! The Lease streams that delivery nodes have open to this node, for all shards it leads.
//!
//! A stream is a connection, while a lease session is recorded in the log and can outlive its
//! streams. Flow-control credit belongs to the stream and is lost when it closes.

use std::collections::BTreeMap;
use std::sync::Arc;

use message::Destination;
use proto::v1;
use proto::v1::lease_event::What;
use queue::scheduler::{DeliveryCapacity, MailSelection};
use queue::{ItemId, LeaseSessionId};

use crate::{LeaderOutput, LeaseStreamId};

/// The state of one delivery node's open Lease stream, over which it receives queue items.
pub struct LeaseStream {
    /// The stream's ID within the process.
    pub id: LeaseStreamId,
    /// The node's name.
    pub node: Arc<str>,
    /// Identifies the node's process.
    pub incarnation: [u8; 16],
    /// Boot ID of the node's kernel.
    pub boot_id: Arc<str>,
    /// Remaining flow-control credit: the number of queue items that may still be sent to the node.
    pub credit_items: u64,
    /// The newest state machine version that the node supports.
    pub supported_version: u32,
    /// Remaining flow-control credit in body bytes. The last item sent may make it negative.
    pub credit_bytes: i64,
    /// The most credit that the stream has had, which is what its node can hold.
    peak_credit: DeliveryCapacity,
    /// The classes and tenants whose mail the node accepts.
    pub selection: MailSelection,
    /// The attached lease sessions, by shard.
    pub sessions: BTreeMap<u32, LeaseSessionId>,
    /// How many times a lease session has attached to the stream, by shard.
    pub attachments: BTreeMap<u32, u64>,
    /// For each destination, the maximum number of items that the node may hold leased at once, per
    /// shard, tenant and class.
    pub windows: BTreeMap<Destination, u32>,
    /// Items that the node last reported as waiting for a rate or connection limit, each with a
    /// description of that limit.
    pub limited: BTreeMap<ItemId, Arc<str>>,
}

impl LeaseStream {
    /// Returns the part of the credit that is kept for tenants that hold little. A relay with one
    /// tenant keeps none.
    pub(crate) fn spare_credit(&self, has_several_tenants: bool) -> DeliveryCapacity {
        let spare = DeliveryCapacity {
            items: self.peak_credit.items / SPARE_ITEMS_DIVISOR,
            bytes: self.peak_credit.bytes / SPARE_BYTES_DIVISOR,
        };
        if has_several_tenants {
            spare
        } else {
            DeliveryCapacity::default()
        }
    }
}

/// All Lease streams open on this node.
#[derive(Default)]
pub struct LeaseStreams {
    streams: BTreeMap<LeaseStreamId, LeaseStream>,
    attached: BTreeMap<(u32, LeaseSessionId), LeaseStreamId>,
}

/// Maximum number of per-destination lease limits (windows) stored per stream. Further destinations
/// use the default limit.
const DESTINATION_LIMITS_PER_STREAM_MAX: usize = 100_000;

/// Maximum item credit per stream. Bounds the leased items buffered for a node that grants credit
/// but never reads. No other events accumulate on their own.
const CREDIT_ITEMS_MAX: u64 = 20_000;

/// Maximum flow-control credit in bytes per stream. Most of these bytes are shared with the Raft
/// entry cache.
const CREDIT_BYTES_MAX: i64 = 256 << 20;

/// A stream's item credit divided by this value is spare.
const SPARE_ITEMS_DIVISOR: usize = 8;

/// A stream's byte credit divided by this value is spare. It exceeds one large message for each of
/// 16 shards, which is what a tenant can take by spreading its mail.
const SPARE_BYTES_DIVISOR: u64 = 4;

impl LeaseStreams {
    /// Registers a new stream.
    pub fn register_stream(&mut self, id: LeaseStreamId, hello: &v1::LeaseHello) {
        let stream = LeaseStream {
            id,
            node: hello.node.as_str().into(),
            incarnation: hello.incarnation.as_ref().try_into().unwrap_or_default(),
            boot_id: hello.boot_id.as_str().into(),
            credit_items: 0,
            supported_version: proto::version::state_machine(hello.state_machine),
            credit_bytes: 0,
            peak_credit: DeliveryCapacity::default(),
            selection: MailSelection::default(),
            sessions: BTreeMap::new(),
            attachments: BTreeMap::new(),
            windows: BTreeMap::new(),
            limited: BTreeMap::new(),
        };
        self.streams.insert(id, stream);
    }

    /// Removes a stream. Returns the shards and lease sessions that are now unattached.
    pub fn remove_stream(&mut self, id: LeaseStreamId) -> Vec<(u32, LeaseSessionId)> {
        let Some(stream) = self.streams.remove(&id) else {
            return Vec::new();
        };
        let mut left: Vec<_> = stream.sessions.into_iter().collect();
        left.retain(|key| self.attached.get(key) == Some(&id));
        for key in &left {
            self.attached.remove(key);
        }
        left
    }

    /// Returns the stream with this ID.
    pub fn get(&mut self, id: LeaseStreamId) -> Option<&mut LeaseStream> {
        self.streams.get_mut(&id)
    }

    /// Attaches a lease session to a stream, replacing any earlier attachment.
    pub fn attach_session(&mut self, id: LeaseStreamId, shard: u32, session: LeaseSessionId) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        *stream.attachments.entry(shard).or_default() += 1;
        if let Some(before) = stream.sessions.insert(shard, session) {
            self.attached.remove(&(shard, before));
        }
        if let Some(other) = self.attached.insert((shard, session), id)
            && other != id
            && let Some(other) = self.streams.get_mut(&other)
        {
            other.sessions.remove(&shard);
        }
    }

    /// Returns the stream that a lease session is attached to, if any.
    pub fn stream_for_session(
        &mut self,
        shard: u32,
        session: LeaseSessionId,
    ) -> Option<&mut LeaseStream> {
        let id = self.attached.get(&(shard, session))?;
        self.streams.get_mut(id)
    }

    /// Returns the items that the session's delivery node reported as waiting for a limit
    /// ([`LeaseStream::limited`]). Includes items of other shards.
    pub fn rate_limited_items(
        &self,
        shard: u32,
        session: LeaseSessionId,
    ) -> Option<&BTreeMap<ItemId, Arc<str>>> {
        let id = self.attached.get(&(shard, session))?;
        Some(&self.streams.get(id)?.limited)
    }

    /// The attached lease sessions of a shard.
    pub fn sessions_for_shard(&self, shard: u32) -> Vec<LeaseSessionId> {
        let from = (shard, LeaseSessionId(0));
        let to = (shard, LeaseSessionId(u64::MAX));
        self.attached
            .range(from..=to)
            .map(|((_, session), _)| *session)
            .collect()
    }

    /// Whether any stream with an attached lease session has flow-control credit for another queue
    /// item.
    pub fn has_credit(&self) -> bool {
        self.streams
            .values()
            .any(|s| s.credit_items > 0 && s.credit_bytes > 0 && !s.sessions.is_empty())
    }

    /// Adds flow-control credit to a stream. Returns `true` if the selection of mail that its
    /// node accepts has changed.
    pub fn add_credit(&mut self, id: LeaseStreamId, credit: &v1::Credit) -> bool {
        let Some(stream) = self.streams.get_mut(&id) else {
            return false;
        };
        let items = stream.credit_items.saturating_add(u64::from(credit.items));
        stream.credit_items = items.min(CREDIT_ITEMS_MAX);
        let bytes = i64::try_from(credit.bytes).unwrap_or(i64::MAX);
        stream.credit_bytes = stream
            .credit_bytes
            .saturating_add(bytes)
            .min(CREDIT_BYTES_MAX);
        let peak = &mut stream.peak_credit;
        peak.items = peak.items.max(stream.credit_items as usize);
        peak.bytes = peak.bytes.max(stream.credit_bytes.try_into().unwrap_or(0));
        // The configuration decides which mail a node gets once it has named its pool. The classes
        // in its request are then meant only for older queue nodes.
        if stream.selection.pool.is_some() {
            return false;
        }
        let selection = MailSelection {
            classes: credit.classes.iter().map(|it| it.as_str().into()).collect(),
            tenants: credit.tenants.iter().map(|it| it.as_str().into()).collect(),
            pool: None,
        };
        let changed = selection != stream.selection;
        stream.selection = selection;
        changed
    }

    /// Returns one item and `bytes` of flow-control credit to a stream, for an item that was not
    /// leased or not sent.
    pub fn refund_credit(&mut self, id: LeaseStreamId, bytes: u64) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.credit_items += 1;
            stream.credit_bytes = stream.credit_bytes.saturating_add(bytes as i64);
        }
    }

    /// Sets the maximum number of items for `destination` that the stream's node may hold leased at
    /// once, per shard, tenant and class.
    pub fn set_destination_lease_limit(
        &mut self,
        id: LeaseStreamId,
        destination: &Destination,
        items: u32,
    ) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        if stream.windows.len() < DESTINATION_LIMITS_PER_STREAM_MAX
            || stream.windows.contains_key(destination)
        {
            stream.windows.insert(destination.clone(), items);
        }
    }

    /// Sends an event on the stream of a lease session.
    pub fn send_to_session(
        &mut self,
        shard: u32,
        session: LeaseSessionId,
        what: What,
        out: &mut LeaderOutput,
    ) {
        if let Some(id) = self.attached.get(&(shard, session)) {
            out.push_lease_event(*id, shard, what);
        }
    }

    /// Tells a session's node to abort an item whose lease it has lost.
    pub fn send_lease_revocation(
        &mut self,
        shard: u32,
        session: LeaseSessionId,
        item: ItemId,
        out: &mut LeaderOutput,
    ) {
        let revoke = What::Revoke(crate::item_id_to_wire(item));
        self.send_to_session(shard, session, revoke, out);
    }

    /// Notifies the node that a lease session has ended, and detaches it.
    pub fn notify_session_ended(
        &mut self,
        shard: u32,
        session: LeaseSessionId,
        reason: &str,
        out: &mut LeaderOutput,
    ) {
        let ended = v1::SessionEnded {
            session: session.0,
            reason: reason.to_owned(),
        };
        self.send_to_session(shard, session, What::Ended(ended), out);
        if let Some(id) = self.attached.remove(&(shard, session))
            && let Some(stream) = self.streams.get_mut(&id)
        {
            stream.sessions.remove(&shard);
        }
    }

    /// Detaches a shard's sessions after this node gains or loses its leadership, so that they
    /// reattach.
    pub fn on_leader_change(&mut self, shard: u32, out: &mut LeaderOutput) {
        for session in self.sessions_for_shard(shard) {
            let not_leader = v1::NotLeader {
                leader_address: String::new(),
            };
            self.send_to_session(shard, session, What::NotLeader(not_leader), out);
            if let Some(id) = self.attached.remove(&(shard, session))
                && let Some(stream) = self.streams.get_mut(&id)
            {
                stream.sessions.remove(&shard);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credit_is_capped() {
        let mut streams = LeaseStreams::default();
        streams.register_stream(1, &v1::LeaseHello::default());
        for _ in 0..3 {
            let all = v1::Credit {
                items: u32::MAX,
                bytes: u64::MAX,
                classes: Vec::new(),
                tenants: Vec::new(),
            };
            streams.add_credit(1, &all);
        }
        let stream = streams.get(1).unwrap();
        assert_eq!(
            (stream.credit_items, stream.credit_bytes),
            (CREDIT_ITEMS_MAX, CREDIT_BYTES_MAX)
        );
    }
}
