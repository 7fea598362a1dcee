//! Per-shard lease session state and timers on a delivery node.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use proto::v1;
use v1::lease_request::What as Request;

use super::{Effect, Leases};
use crate::LeasedItems;

/// Timeout before an unanswered `OpenSession` is resent. Longer than an election.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// A delivery node's state for one shard.
#[derive(Debug, Default)]
pub(super) struct Shard {
    pub(super) leader: Option<String>,
    /// Serial number of the stream that the lease session is attached to.
    pub(super) link: Option<u64>,
    pub(super) session: Option<u64>,
    /// Sequence number and send time of the latest `OpenSession`. Only its response counts, because
    /// it ends any session opened by an earlier request, whichever commits first.
    pub(super) opening: Option<(u64, Instant)>,
    pub(super) retry_at: Option<Instant>,
    pub(super) sequence: u64,
    pub(super) last_keepalive: Option<Instant>,
    pub(super) unanswered: VecDeque<(u64, Instant)>,
    /// Number of journal results that must be settled before a lease session is opened.
    pub(super) recovered_results: usize,
    /// Number of delivery nodes, as last reported by the shard's leader, or 0 if unknown.
    pub(super) delivery_nodes: u32,
    /// Whether this process has had a lease session on this shard.
    pub(super) was_open: bool,
}

impl Leases {
    /// Fences, opens, reattaches or renews one shard's lease session as needed.
    pub(super) fn tick_shard(
        &mut self,
        number: usize,
        leased: &mut LeasedItems,
        now: Instant,
        out: &mut Vec<Effect>,
    ) {
        let (id, leaving, outage_logged) = (number as u32, self.leaving, self.outage_logged());
        let keepalive_every = self.keepalive_every;
        let shard = &mut self.shards[number];
        if let Some(session) = shard
            .session
            .filter(|session| leased.live_session(id, now) != Some(*session))
        {
            let reason = "the shard's leader has not answered for 20 s";
            self.lost_sessions
                .record_loss(outage_logged, id, session, reason, now);
            metrics::counter!("postroad_lease_sessions_fenced_total").increment(1);
            leased.end_session(id);
            shard.close();
        }
        if shard
            .opening
            .is_some_and(|(_, since)| now - since >= OPEN_TIMEOUT)
        {
            (shard.opening, shard.link) = (None, None);
        }
        let Some(link) = shard
            .leader
            .as_ref()
            .and_then(|leader| self.links.get(leader))
        else {
            return;
        };
        let address = shard.leader.clone().unwrap_or_default();
        let waits = shard.retry_at.is_some_and(|at| now < at);
        match (shard.session, shard.link == Some(link.serial)) {
            (None, false) if leaving || waits || shard.recovered_results > 0 => {}
            (None, false) => {
                self.last_open += 1;
                let crashed_on = self.crashed_on.filter(|_| !shard.was_open);
                let open = v1::OpenSession {
                    shard: id,
                    holding: leased.past_dot(id),
                    sequence: self.last_open,
                    crashed_on: crashed_on.map(proto::ulid_bytes).unwrap_or_default(),
                };
                out.push(Effect::Send(address, Request::Open(open)));
                (shard.link, shard.opening) = (Some(link.serial), Some((self.last_open, now)));
            }
            (None, true) => {}
            (Some(_), false) if waits => {}
            (Some(session), false) => {
                let holding = leased.holding(id, session);
                let reattach = v1::Reattach {
                    shard: id,
                    session,
                    holding,
                };
                out.push(Effect::Send(address.clone(), Request::Reattach(reattach)));
                let serial = link.serial;
                shard.link = Some(serial);
                out.push(Effect::Send(address, shard.keepalive(id, session, now)));
                self.resend_backoffs(serial);
            }
            (Some(session), true) => {
                if shard
                    .last_keepalive
                    .is_none_or(|last| now - last >= keepalive_every)
                {
                    out.push(Effect::Send(address, shard.keepalive(id, session, now)));
                }
            }
        }
    }
}

impl Shard {
    pub(super) fn keepalive(&mut self, id: u32, session: u64, now: Instant) -> Request {
        self.sequence += 1;
        self.last_keepalive = Some(now);
        self.unanswered.push_back((self.sequence, now));
        Request::Keepalive(v1::Keepalive {
            shard: id,
            session,
            sequence: self.sequence,
        })
    }

    pub(super) fn close(&mut self) {
        (self.session, self.link, self.opening, self.last_keepalive) = (None, None, None, None);
        self.unanswered.clear();
    }
}
