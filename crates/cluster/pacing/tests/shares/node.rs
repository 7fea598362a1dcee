//! A simulated delivery node with one next hop. Models only how the node uses and reports its share
//! of the cluster-wide connection and rate limits.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use pacing::{MessagePermit, NodeLimitShare};
use proto::v1;

use crate::world::SimulatedMailProvider;

const CONNECT_LATENCY: Duration = Duration::from_millis(8);
const CLOSE_LATENCY: Duration = Duration::from_millis(3);
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
const CONNECTIONS_WANTED_MAX: u32 = 20;

enum SimulatedConnection {
    Dialing(Instant),
    /// The connection is open and idle. The flag is true until it has carried a message.
    Idle(bool),
    /// The host receives the message at the given time.
    Sending(Instant, String, Option<MessagePermit>),
    Closing(Instant),
}

#[derive(Default)]
pub struct SimulatedDeliveryNode {
    share: NodeLimitShare,
    /// Weight and number of waiting messages, by tenant.
    mail: BTreeMap<String, (u32, u32)>,
    connections: Vec<SimulatedConnection>,
    is_throttled: bool,
    paused_until: Option<Instant>,
    signals: Vec<v1::ProviderSignal>,
    accepted: u32,
    accepted_at: VecDeque<Instant>,
    acked_answer: u64,
    sent: Vec<Instant>,
    last: Option<v1::SiteDemand>,
}

impl SimulatedDeliveryNode {
    pub fn enqueue_messages(&mut self, tenant: &str, weight: u32, messages: u32) {
        self.mail.entry(tenant.into()).or_insert((weight, 0)).1 += messages;
    }

    /// Simulates a crash and restart that keeps the waiting mail.
    pub fn restart(&mut self, provider: &mut SimulatedMailProvider) {
        provider.connections -= self.connections.len() as u32;
        *self = SimulatedDeliveryNode {
            mail: std::mem::take(&mut self.mail),
            ..SimulatedDeliveryNode::default()
        };
    }

    pub fn disconnect_from_allocator(&mut self) {
        self.share.on_allocator_disconnected();
        (self.acked_answer, self.last) = (0, None);
        self.sent.clear();
    }

    pub fn apply_allocator_response(&mut self, answer: v1::ShareAnswer, now: Instant) {
        self.acked_answer = answer.number;
        if let Some(restrictions) = answer.restrictions {
            self.is_throttled = !restrictions.throttles.is_empty();
            let pause = |one: &v1::Throttle| now + Duration::from_millis(one.paused_ms.into());
            self.paused_until = restrictions.throttles.first().map(pause);
        }
        for share in answer.sites {
            let sent = self.sent[answer.sequence as usize - 1];
            if self.share.apply_allocation(share, sent, now) {
                self.last = None;
            }
        }
    }

    fn waiting_message_count(&self) -> u32 {
        self.mail.values().map(|(_, messages)| messages).sum()
    }

    fn count_connections(&self, is: impl Fn(&SimulatedConnection) -> bool) -> u32 {
        self.connections.iter().filter(|one| is(one)).count() as u32
    }

    /// Advances all connections. `latency` is the delay until the host receives a message started
    /// now.
    pub fn advance_connections(
        &mut self,
        id: usize,
        limit: &v1::SharedLimit,
        latency: Duration,
        provider: &mut SimulatedMailProvider,
        now: Instant,
    ) {
        let is_metered = pacing::strictest_hourly_rate(limit).is_some() || self.is_throttled;
        let mut kept =
            self.count_connections(|one| !matches!(one, SimulatedConnection::Closing(_)));
        for connection in std::mem::take(&mut self.connections) {
            let is_open =
                self.paused_until.is_none_or(|until| now >= until) && self.share.is_valid(now);
            let next = match connection {
                SimulatedConnection::Dialing(at) if now >= at => SimulatedConnection::Idle(true),
                SimulatedConnection::Idle(is_new)
                    if kept > self.share.max_kept_connections(now)
                        && !(is_new && is_open && self.waiting_message_count() > 0) =>
                {
                    kept -= 1;
                    SimulatedConnection::Closing(now + CLOSE_LATENCY)
                }
                SimulatedConnection::Idle(is_new) if is_open => {
                    let share = &self.share;
                    let mut ready = self
                        .mail
                        .iter_mut()
                        .filter(|(_, (_, messages))| *messages > 0);
                    match ready
                        .find(|(tenant, _)| !is_metered || share.available_permits(tenant, now) > 0)
                    {
                        Some((tenant, (_, messages))) => {
                            *messages -= 1;
                            SimulatedConnection::Sending(
                                now + latency,
                                tenant.clone(),
                                self.share.take_permit(tenant, now),
                            )
                        }
                        None => SimulatedConnection::Idle(is_new),
                    }
                }
                SimulatedConnection::Sending(at, tenant, permit) if now >= at => {
                    if let Some(permit) = permit {
                        self.share.mark_permit_used(&permit, now);
                        self.share.mark_transaction_ended(permit, now);
                    }
                    self.handle_reply(provider.try_accept_message(id, &tenant, now), &tenant, now)
                }
                SimulatedConnection::Closing(at) if now >= at => {
                    provider.connections -= 1;
                    continue;
                }
                unchanged => unchanged,
            };
            self.connections.push(next);
        }
        let is_paused = self.paused_until.is_some_and(|until| now < until);
        let spare = self.count_connections(|one| {
            matches!(
                one,
                SimulatedConnection::Dialing(_) | SimulatedConnection::Idle(_)
            )
        });
        let open = self.connections.len() as u32;
        if !is_paused
            && self.waiting_message_count() > spare
            && open < self.share.max_open_connections(now)
        {
            provider.record_new_connection();
            self.connections
                .push(SimulatedConnection::Dialing(now + CONNECT_LATENCY));
        }
    }

    fn handle_reply(
        &mut self,
        is_accepted: bool,
        tenant: &str,
        now: Instant,
    ) -> SimulatedConnection {
        while self
            .accepted_at
            .pop_front_if(|at| now >= *at + pacing::RATE_ESTIMATION_WINDOW)
            .is_some()
        {}
        if is_accepted {
            self.accepted += 1;
            self.accepted_at.push_back(now);
            return SimulatedConnection::Idle(false);
        }
        self.enqueue_messages(tenant, 1, 1);
        (self.is_throttled, self.paused_until) = (true, Some(now + Duration::from_secs(2)));
        self.signals.push(v1::ProviderSignal {
            provider: "p".into(),
            kind: v1::SignalKind::SlowDown.into(),
            pause_ms: 2_000,
            accepted: self.accepted_at.len() as u32,
            ..Default::default()
        });
        SimulatedConnection::Closing(now + CLOSE_LATENCY)
    }

    /// Returns the node's next demand report for the rate-limit allocator, if anything changed or a
    /// heartbeat is due.
    pub fn next_demand_report(
        &mut self,
        limit: &v1::SharedLimit,
        now: Instant,
    ) -> Option<v1::ShareReport> {
        let flow = |tenant: &str| v1::FlowDemand {
            tenant: tenant.into(),
            weight: self.mail[tenant].0,
            waiting: self.mail[tenant].1,
            metered: pacing::strictest_hourly_rate(limit).is_some() || self.is_throttled,
            ..Default::default()
        };
        let waiting = self.mail.iter().filter(|(_, (_, messages))| *messages > 0);
        let mut flows = waiting.map(|(tenant, _)| flow(tenant)).collect();
        self.share.add_permit_usage_to_report(&mut flows, flow, now);
        let busy = self.count_connections(|one| matches!(one, SimulatedConnection::Sending(..)));
        let idle = self.count_connections(|one| matches!(one, SimulatedConnection::Idle(_)));
        let demand = v1::SiteDemand {
            site: 1,
            provider: "p".into(),
            slow_start: limit.connections > 0,
            limits: vec![limit.clone()],
            open: self.connections.len() as u32,
            wanted: CONNECTIONS_WANTED_MAX.min(busy + self.waiting_message_count()),
            idle: idle + self.share.in_flight_permits(),
            standing: idle + busy,
            accepted: std::mem::take(&mut self.accepted),
            flows,
        };
        let has_news = demand
            .flows
            .iter()
            .any(|flow| flow.used + flow.returned > 0)
            || !self.signals.is_empty();
        let is_due = self
            .sent
            .last()
            .is_none_or(|at| now >= *at + HEARTBEAT_INTERVAL);
        if !has_news && !is_due && self.last.as_ref() == Some(&demand) {
            return None;
        }
        self.last = Some(demand.clone());
        self.sent.push(now);
        Some(v1::ShareReport {
            sequence: self.sent.len() as u64,
            seen: self.acked_answer,
            sites: vec![demand],
            signals: std::mem::take(&mut self.signals),
            ..Default::default()
        })
    }
}
