//! Sends a delivery node's results and releases to the queue, retrying until each has an outcome.

use lease::ItemId;
use lease::outcomes::{self, SettleFollowUp};
use proto::v1;
use queue::{ItemDeliveryReport, LeaseSessionId, LeaseToken};
use rpc::client::RetryState;

use crate::attempts::to_queue_item_id;
use crate::net::{ClientCallId, ClientRequest, Packet, SimulatedClient};
use crate::serve::SIMULATED_SHARD;
use crate::world::{STEP_MS, Simulation};

/// Number of simulation steps after which a request that reports a delivery result times out and is
/// retried.
const RESPONSE_TIMEOUT_STEPS: u64 = 60;
/// One in this many settle (delivery result) requests is sent to a random queue node instead of the
/// leader.
const MISROUTE_ONE_IN: u64 = 6;
/// Number of past settle (delivery result) requests kept for replay as stale duplicates.
const PAST_SETTLES_MAX: usize = 16;

/// A request that reports a delivery result or releases a lease (a settle). It is retried until the
/// queue gives a final response.
pub struct PendingSettleRequest {
    number: u64,
    pub request: v1::SettleRequest,
    tries: RetryState,
    awaiting_response: bool,
    retry_at: u64,
}

impl Simulation {
    pub fn enqueue_settle_request(&mut self, node_idx: usize, request: v1::SettleRequest) {
        let node = &mut self.delivery_nodes[node_idx];
        if node.past_settles.len() >= PAST_SETTLES_MAX {
            node.past_settles.remove(0);
        }
        node.past_settles.push(request.clone());
        node.last_settle += 1;
        let settle = PendingSettleRequest {
            number: node.last_settle,
            request,
            tries: RetryState::new(SIMULATED_SHARD, None),
            awaiting_response: false,
            retry_at: self.now,
        };
        node.settles.push(settle);
    }

    pub fn send_due_settle_requests(&mut self, node_idx: usize) {
        let now = self.now;
        if self.delivery_nodes[node_idx].mute_until > now {
            return;
        }
        for at in 0..self.delivery_nodes[node_idx].settles.len() {
            let settle = &mut self.delivery_nodes[node_idx].settles[at];
            if settle.retry_at > now {
                continue;
            }
            settle.retry_at = now + RESPONSE_TIMEOUT_STEPS;
            if std::mem::replace(&mut settle.awaiting_response, true) {
                settle.tries.record_failed_attempt();
            }
            let (number, request) = (settle.number, settle.request.clone());
            let node = &mut self.delivery_nodes[node_idx];
            let target = node.settles[at]
                .tries
                .next_node_address(&node.view, &self.addresses);
            let twice = !self.faults_stopped && self.rng.one_in_or_never(self.faults.settle_twice);
            for _ in 0..if twice { 2 } else { 1 } {
                self.send_settle_request(node_idx, number, &request, &target);
            }
        }
    }

    /// Sends a settle request (a delivery result or lease release) to `target`, or to a random
    /// queue node if `target` is empty.
    pub fn send_settle_request(
        &mut self,
        node_idx: usize,
        number: u64,
        request: &v1::SettleRequest,
        target: &str,
    ) {
        let Some(item) = ItemId::from_wire(request.item.as_ref()) else {
            return;
        };
        let (item, token) = (to_queue_item_id(item), LeaseToken(request.token));
        let results = request.results.iter().cloned();
        let results = results.map(replica::wire::log::result_from_wire);
        let settle = ItemDeliveryReport {
            item,
            token,
            session: LeaseSessionId(request.session),
            release: request.release,
            results: results.collect::<Result<_, _>>().expect("our own results"),
            retry_at: None,
            give_up: false,
            reports: Vec::new(),
            forward: None,
        };
        let someone = self.rng.below(self.replicas.len() as u64) as usize;
        // Simulate a redirect to a former leader.
        let misled = !self.faults_stopped && self.rng.one_in(MISROUTE_ONE_IN);
        let target = target.parse().ok().filter(|_| !misled);
        let packet = Packet::Request {
            from: SimulatedClient::Delivery(node_idx),
            to: target.unwrap_or(someone),
            call: ClientCallId::Settle {
                item,
                token,
                number,
            },
            ask: ClientRequest::Settle(Box::new(settle)),
        };
        self.net.send(self.now, &mut self.rng, packet);
    }

    /// Handles the queue's response to a settle (delivery result) request. Schedules a retry if the
    /// response is not final.
    pub fn handle_settle_response(
        &mut self,
        node_idx: usize,
        call: ClientCallId,
        answer: &v1::SettleAnswer,
    ) {
        let ClientCallId::Settle { number, .. } = call else {
            return;
        };
        if !self.faults_stopped && self.rng.one_in_or_never(self.faults.lost_settle_response) {
            return;
        }
        let late = self.rng.below(8);
        let node = &mut self.delivery_nodes[node_idx];
        let Some(at) = node.settles.iter().position(|it| it.number == number) else {
            return;
        };
        let settle = &mut node.settles[at];
        if settle.tries.handle_settle_answer(answer).is_none() {
            let wait = settle.tries.record_failed_attempt().wait.as_millis() as u64 / STEP_MS;
            (settle.retry_at, settle.awaiting_response) = (self.now + 1 + wait + late, false);
            return;
        }
        let settle = node.settles.swap_remove(at);
        let original_token = settle.request.token;
        match outcomes::handle_settle_response(node, settle.request) {
            SettleFollowUp::Resettle(request) => {
                let grant = (LeaseSessionId(request.session), LeaseToken(request.token));
                if let Some(item) = ItemId::from_wire(request.item.as_ref()) {
                    let deliveries = &mut self.model.deliveries;
                    deliveries.transfer_lease_grant(
                        to_queue_item_id(item),
                        LeaseToken(original_token),
                        grant.0,
                        grant.1,
                    );
                }
                // Use a new request number, so that earlier responses do not match.
                self.enqueue_settle_request(node_idx, *request);
            }
            SettleFollowUp::Over {
                was_recovered: true,
            } => node.leases.recovered_result_settled(SIMULATED_SHARD),
            SettleFollowUp::Over {
                was_recovered: false,
            } => {}
        }
    }
}
