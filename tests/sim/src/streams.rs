//! Simulated Lease streams between delivery nodes and queue nodes. Frames arrive in order or the
//! stream breaks, and each end detects the break independently.

use std::collections::VecDeque;

use leader::{
    BodyReadFailure, LeaseRequestRouting, LeaseStreamId, OutgoingLeaseMessage, item_id_from_wire,
};
use proto::v1;
use proto::v1::lease_event::What as Event;
use proto::v1::lease_request::What as Request;
use queue::{LeaseSessionId, LeaseToken};

use crate::net::{Packet, SimulatedClient};
use crate::serve::{SIMULATED_SHARD, orders_session_open_requests};
use crate::world::Simulation;

/// A Lease stream, with the frames in flight in both directions.
pub struct SimulatedLeaseStream {
    node: usize,
    to: usize,
    up: VecDeque<Request>,
    down: VecDeque<v1::LeaseEvent>,
    broken: bool,
}

/// A delivery node's end of a Lease stream.
pub struct DeliveryNodeStreamEnd {
    /// The ID by which the delivery node's `lease` state machine knows this stream.
    serial: u64,
    stream: LeaseStreamId,
    /// Flow-control credit that was granted but not yet used.
    unused_credit: u64,
}

/// Maximum steps until an end detects a broken stream.
const DETECTION_STEPS_MAX: u64 = 120;
/// Fault-free steps after which no effects of earlier faults are in flight.
const FAULT_AFTERMATH_STEPS: u64 = 600;
/// Factor by which a faulty delivery node overstates its flow-control credit (the number of items
/// that it can take).
const CREDIT_INFLATION_FACTOR: u32 = 10;

impl Simulation {
    /// Opens a delivery node's stream to a queue node. Returns `false` if that node is unreachable.
    pub fn open_lease_stream(&mut self, node_idx: usize, address: &str) -> bool {
        let Ok(to) = address.parse::<usize>() else {
            return false;
        };
        let client = SimulatedClient::Delivery(node_idx);
        if self.is_queue_node_down(to)
            || self
                .net
                .should_break_stream(self.now, &mut self.rng, client)
        {
            return false;
        }
        let id = self.next_stream;
        self.next_stream += 1;
        let stream = SimulatedLeaseStream {
            node: node_idx,
            to,
            up: VecDeque::new(),
            down: VecDeque::new(),
            broken: false,
        };
        self.streams.insert(id, stream);
        let node = &mut self.delivery_nodes[node_idx];
        let hello = node.lease_stream_hello(node_idx);
        let link = DeliveryNodeStreamEnd {
            serial: node.leases.handle_stream_opened(address, &mut node.leased),
            stream: id,
            unused_credit: 0,
        };
        node.links.insert(address.to_owned(), link);
        self.send_to_queue(node_idx, address, Request::Hello(hello));
        self.tick_leases(node_idx, Vec::new());
        true
    }

    fn is_queue_node_down(&self, replica_idx: usize) -> bool {
        let replica = &self.replicas[replica_idx];
        replica.group.is_none() && (replica.hosted.is_some() || replica.dead)
    }

    /// Returns whether every delivery node has its lease session, and the queue nodes know of all
    /// its unused flow-control credit.
    pub fn credit_is_known(&mut self) -> bool {
        let replicas = &mut self.replicas;
        self.delivery_nodes.iter().all(|node| {
            let known = |(address, link): (&String, &DeliveryNodeStreamEnd)| {
                let replica_idx: usize = address.parse().unwrap_or_default();
                let stream = replicas[replica_idx].serving.streams.get(link.stream);
                stream.is_some_and(|stream| stream.credit_items >= link.unused_credit)
            };
            node.leases.is_ready() && node.links.iter().all(known)
        })
    }

    /// Breaks all streams to a queue node, when its process exits or its replica is removed.
    pub fn break_queue_node_streams(&mut self, replica_idx: usize) {
        let of_node = self
            .streams
            .iter()
            .filter(|(_, stream)| stream.to == replica_idx);
        let ids: Vec<_> = of_node.map(|(id, _)| *id).collect();
        ids.into_iter().for_each(|id| self.break_stream(id));
    }

    /// Breaks all streams of a delivery node, when its process exits.
    pub fn break_delivery_node_streams(&mut self, node_idx: usize) {
        for (_, link) in std::mem::take(&mut self.delivery_nodes[node_idx].links) {
            self.break_stream(link.stream);
        }
    }

    pub fn send_to_queue(&mut self, node_idx: usize, address: &str, mut request: Request) {
        let lies = !self.faults_stopped && self.rng.one_in_or_never(self.faults.inflated_credit);
        let Some(link) = self.delivery_nodes[node_idx].links.get_mut(address) else {
            return;
        };
        if let Request::Credit(credit) = &mut request {
            credit.items *= if lies { CREDIT_INFLATION_FACTOR } else { 1 };
            link.unused_credit += u64::from(credit.items);
        }
        let id = link.stream;
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.up.push_back(request);
            self.send_frame(id, true);
        }
    }

    /// Sends a leader's event to a delivery node. A leased item whose body cannot be read is not
    /// sent.
    pub fn send_to_delivery(
        &mut self,
        replica_idx: usize,
        id: LeaseStreamId,
        outgoing: OutgoingLeaseMessage,
    ) {
        let event = match outgoing {
            OutgoingLeaseMessage::Event(event) => *event,
            OutgoingLeaseMessage::Read {
                event,
                pieces,
                id: handout_id,
            } => {
                let body = self.read_body_pieces(replica_idx, &pieces);
                let Some(Event::Handout(mut handout)) = event.what else {
                    return;
                };
                let Some(body) = body.filter(|body| body_matches_handout_digest(&handout, body))
                else {
                    let Some(item) = handout.item.as_ref().and_then(item_id_from_wire) else {
                        return;
                    };
                    let unreadable = BodyReadFailure {
                        shard: event.shard,
                        item,
                        token: LeaseToken(handout.token),
                        session: LeaseSessionId(handout.session),
                        id: handout_id,
                        reason: "the disk does not give it back".to_owned(),
                    };
                    self.replicas[replica_idx]
                        .serving
                        .unreadable
                        .push_back(unreadable);
                    return;
                };
                handout.body = body;
                v1::LeaseEvent {
                    shard: event.shard,
                    what: Some(Event::Handout(handout)),
                }
            }
        };
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.down.push_back(event);
            self.send_frame(id, false);
        }
    }

    fn send_frame(&mut self, id: LeaseStreamId, up: bool) {
        let Some(stream) = self.streams.get(&id).filter(|stream| !stream.broken) else {
            return;
        };
        let client = SimulatedClient::Delivery(stream.node);
        if self
            .net
            .should_break_stream(self.now, &mut self.rng, client)
        {
            return self.break_stream(id);
        }
        let packet = Packet::Frame { id, up };
        self.net.send_frame(self.now, &mut self.rng, packet);
    }

    /// Breaks a stream, dropping its frames in flight.
    fn break_stream(&mut self, id: LeaseStreamId) {
        let Some(stream) = self.streams.get_mut(&id).filter(|stream| !stream.broken) else {
            return;
        };
        stream.broken = true;
        for up in [true, false] {
            let at = self.now + self.rng.in_range_inclusive(1, DETECTION_STEPS_MAX);
            self.net.schedule(at, Packet::Broken { id, up });
        }
    }

    /// Returns the step until which a frame waits because its receiver is paused.
    pub fn frame_waits_until(&self, id: LeaseStreamId, up: bool) -> u64 {
        match self.streams.get(&id) {
            Some(stream) if up => self.replicas[stream.to].paused_until,
            Some(stream) => self.delivery_nodes[stream.node].paused_until,
            None => 0,
        }
    }

    pub fn handle_frame(&mut self, id: LeaseStreamId, up: bool) -> Result<(), String> {
        let Some(stream) = self.streams.get_mut(&id).filter(|stream| !stream.broken) else {
            return Ok(());
        };
        let (node_idx, replica_idx) = (stream.node, stream.to);
        if up {
            if let Some(request) = stream.up.pop_front() {
                self.log_trace(|| {
                    format!("node {} hears {request:?} of {node_idx}", replica_idx + 1)
                });
                self.trace.hash_lease_request(id, &request);
                self.handle_lease_request(replica_idx, id, request);
            }
        } else if let Some(event) = stream.down.pop_front() {
            self.trace.hash_lease_event(id, &event);
            self.handle_lease_event(node_idx, id, event)?;
        }
        Ok(())
    }

    pub fn handle_stream_break(&mut self, id: LeaseStreamId, up: bool) {
        let Some(stream) = self.streams.get(&id) else {
            return;
        };
        let (node_idx, replica_idx) = (stream.node, stream.to);
        if !up {
            let node = &mut self.delivery_nodes[node_idx];
            let mut links = node.links.iter();
            if let Some((address, link)) = links.find(|(_, link)| link.stream == id) {
                let (address, serial) = (address.clone(), link.serial);
                node.leases.handle_stream_closed(&address, serial);
                node.links.remove(&address);
            }
            return;
        }
        for (_, session) in self.replicas[replica_idx].serving.streams.remove_stream(id) {
            self.with_leader(replica_idx, |leader, _| leader.on_session_detached(session));
        }
    }

    fn handle_lease_request(&mut self, replica_idx: usize, id: LeaseStreamId, request: Request) {
        let replica = &mut self.replicas[replica_idx];
        match &request {
            Request::Hello(hello) => return replica.serving.streams.register_stream(id, hello),
            // State machine version 1 does not order the requests that open lease sessions, so a
            // late request could end a newer session. Drop such requests while version 1 is active.
            Request::Open(_)
                if !orders_session_open_requests(&replica.rows)
                    && self.is_ready_leader(replica_idx) =>
            {
                return;
            }
            _ => {}
        }
        let request = match self.replicas[replica_idx]
            .serving
            .streams
            .route_request(id, request)
        {
            LeaseRequestRouting::Done => return,
            LeaseRequestRouting::Request(_, request) => request,
            LeaseRequestRouting::FlowControlHint(sessions, hint) => {
                for (_, session) in sessions {
                    self.with_leader(replica_idx, |leader, turn| {
                        leader.apply_flow_control_hint(session, &hint, turn.now)
                    });
                }
                return;
            }
        };
        if !self.with_leader(replica_idx, |leader, turn| {
            leader.handle_lease_request(id, request, turn)
        }) {
            let not_leader = v1::NotLeader {
                leader_address: self.leader_address(replica_idx),
            };
            let event = v1::LeaseEvent {
                shard: SIMULATED_SHARD,
                what: Some(Event::NotLeader(not_leader)),
            };
            self.send_to_delivery(
                replica_idx,
                id,
                OutgoingLeaseMessage::Event(Box::new(event)),
            );
        }
    }

    fn handle_lease_event(
        &mut self,
        node_idx: usize,
        id: LeaseStreamId,
        event: v1::LeaseEvent,
    ) -> Result<(), String> {
        let now = self.delivery_node_clock(node_idx);
        let long_calm = self
            .healed_at
            .is_some_and(|since| self.now > since + FAULT_AFTERMATH_STEPS);
        let node = &mut self.delivery_nodes[node_idx];
        // Ignore events from an abandoned stream.
        let Some(link) = node.links.values_mut().find(|link| link.stream == id) else {
            return Ok(());
        };
        let serial = link.serial;
        match &event.what {
            Some(Event::Handout(handout)) => {
                link.unused_credit = link.unused_credit.saturating_sub(1);
                self.model.recipients.check_leased_item(handout)?;
                if !body_matches_handout_digest(handout, &handout.body) {
                    return Err(format!("handed out with another body: {handout:?}"));
                }
            }
            Some(Event::Revoke(item)) => {
                let item = lease::ItemId::from_wire(Some(item));
                let held = item.and_then(|item| Some((item, node.leased.get(item)?.token)));
                node.revoked_grants.extend(held);
            }
            // The leader asks about a possibly lost lease grant only after ten minutes. Long after
            // faults have stopped, the node must hold every item that it is asked about.
            Some(Event::StillWorking(inquiry)) if long_calm => {
                let item = lease::ItemId::from_wire(inquiry.item.as_ref());
                let held = item.and_then(|item| node.leased.get(item));
                if held.is_none_or(|held| held.token != inquiry.token) {
                    return Err(format!(
                        "delivery node {node_idx} never got {item:?}, which is granted to it under {}",
                        inquiry.token
                    ));
                }
            }
            _ => {}
        }
        self.log_trace(|| format!("delivery node {node_idx} hears {:?}", event.what));
        let node = &mut self.delivery_nodes[node_idx];
        let mut effects = Vec::new();
        let leased = &mut node.leased;
        node.leases
            .handle_event(serial, event, leased, now, &mut effects);
        self.tick_leases(node_idx, effects);
        Ok(())
    }
}

/// Returns whether `body` matches the size and digest in `handout`, the message that leases a queue
/// item to a delivery node.
fn body_matches_handout_digest(handout: &v1::Handout, body: &[u8]) -> bool {
    let message = handout.message.as_ref();
    message.is_some_and(|message| {
        let wanted = proto::body_digest(message);
        message.size == body.len() as u64 && wanted.is_some_and(|wanted| wanted.matches(body))
    })
}
