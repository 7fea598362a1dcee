//! Simulates, on a virtual clock, a one-hour outage of a domain's MX hosts and an outage of the
//! allocator of cluster-wide limits.

use std::ops::RangeInclusive;

use dns::MxHost;
use proto::v1;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::route::site::MxHostSet;

const NODE_COUNT: u64 = 6;
/// Number of queued items per simulated node.
const ITEMS_PER_NODE: u32 = 2_000;
/// Maximum number of connections from one simulated node to the MX host.
const CONNECTIONS_PER_NODE_MAX: u32 = 20;
const OUTAGE_DURATION: Duration = Duration::from_secs(3600);
/// Simulated duration of a dial or a transaction.
const SIMULATION_STEP: Duration = Duration::from_millis(100);
/// Expected dials per node during the outage: five at once, then one after each backoff. Backoffs
/// double from 15 s to ten minutes.
const DIALS_IN_OUTAGE: RangeInclusive<u32> = 14..=15;
/// The longest backoff, including jitter. A node reconnects within this time.
const BACKOFF_WITH_JITTER_MAX: Duration = Duration::from_secs(750);
/// Minimum time between the first and last node reconnecting. Without jitter they would reconnect
/// together.
const RECONNECT_SPREAD_MIN: Duration = Duration::from_secs(10);

/// Returns the next-hop queue for a single MX host.
fn mx_next_hop(host: &str, limits: Arc<ClusterLimitState>, now: Instant) -> Arc<NextHopQueue> {
    let host = MxHost {
        preference: 10,
        host: host.to_owned(),
    };
    let site = MxHostSet::new(vec![host], &limits.rules().pacing);
    let via = RouteKey::Site(Arc::new(site));
    NextHopQueue::new(via, CONNECTIONS_PER_NODE_MAX, limits, Arc::default(), now)
}

/// A simulated delivery node. Its connections call the next-hop queue as real connection workers
/// do.
struct SimulatedNode {
    next_hop: Arc<NextHopQueue>,
    rng: SmallRng,
    /// Items that are back in the shard's queue.
    queued: Vec<DeliveryItem>,
    /// The queue leases nothing before this time.
    busy_until: Instant,
    dialing: u32,
    established: u32,
    offers: u32,
    failed_dials: u32,
    peak_connections: u32,
    /// When the first connection was established.
    reconnected_at: Option<Instant>,
    /// The numbers of the items that the host accepted.
    delivered: Vec<u32>,
}

impl SimulatedNode {
    fn new(seed: u64, now: Instant) -> SimulatedNode {
        SimulatedNode {
            next_hop: mx_next_hop("mx.away.test", Arc::default(), now),
            rng: SmallRng::seed_from_u64(seed),
            queued: (0..ITEMS_PER_NODE).map(test_item).collect(),
            busy_until: now,
            dialing: 0,
            established: 0,
            offers: 0,
            failed_dials: 0,
            peak_connections: 0,
            reconnected_at: None,
            delivered: Vec::new(),
        }
    }

    fn step(&mut self, is_up: bool, now: Instant) {
        let (dialing, established) = (self.dialing, self.established);
        if now >= self.busy_until {
            self.lease_queued_items(now);
        }
        for _ in 0..established {
            self.deliver_one_item(now);
        }
        for _ in 0..dialing {
            assert!(self.next_hop.may_dial(false, now));
            if is_up {
                self.establish_one_connection(now)
            } else {
                self.fail_one_dial(now)
            }
        }
        assert_eq!(
            self.next_hop.open_connections(),
            self.dialing + self.established
        );
        self.peak_connections = self.peak_connections.max(self.next_hop.open_connections());
    }

    /// Leases all queued items to the node.
    fn lease_queued_items(&mut self, now: Instant) {
        for work in std::mem::take(&mut self.queued) {
            self.offers += 1;
            match self.next_hop.enqueue(work, now) {
                EnqueueOutcome::Waits => {}
                EnqueueOutcome::NeedsConnection => self.dialing += 1,
                other => panic!("no pause is in force, and yet: {other:?}"),
            }
        }
    }

    fn fail_one_dial(&mut self, now: Instant) {
        self.failed_dials += 1;
        if !self.next_hop.record_connect_failure(false, now) {
            let jitter: u8 = self.rng.random();
            match self.next_hop.record_all_hosts_failed(
                LeasePauseCause::Unreachable,
                "gone",
                now,
                jitter,
            ) {
                Some(pause) => {
                    self.busy_until = now + pause.duration;
                    self.queued.extend(self.next_hop.drain());
                    // An item that arrives during the backoff must not start a connection.
                    let late = self.next_hop.enqueue(test_item(ITEMS_PER_NODE), now);
                    assert!(matches!(late, EnqueueOutcome::Dead(..)), "{late:?}");
                }
                None => self.queued.extend(self.next_hop.pop()),
            }
        }
        self.dialing -= 1;
        self.end_one_connection(true, now);
    }

    fn establish_one_connection(&mut self, now: Instant) {
        self.reconnected_at.get_or_insert(now);
        self.dialing -= 1;
        self.established += 1;
        self.dialing += self.next_hop.set_connection_established(true, now) as u32;
    }

    fn deliver_one_item(&mut self, now: Instant) {
        let Some((work, _pass)) = self.next_hop.take_next_sendable_item(false, now) else {
            self.established -= 1;
            return self.end_one_connection(false, now);
        };
        self.delivered.push(work.item.number);
        self.dialing += u32::from(self.next_hop.record_transaction(true, now));
    }

    /// Ends a simulated connection task and starts any replacements that the next hop requests.
    fn end_one_connection(&mut self, is_dialing: bool, now: Instant) {
        self.dialing += u32::from(self.next_hop.record_worker_stopped(is_dialing, now));
        self.dialing += u32::from(self.next_hop.record_socket_closed(now));
    }

    /// Asserts slow start: one connection at first, and another after about as many successes as
    /// there are connections.
    fn assert_slow_start(&self) {
        let (open, successes) = (
            self.next_hop.open_connections() as usize,
            self.delivered.len(),
        );
        let needed: usize = (1..open.saturating_sub(1)).sum();
        assert!(
            open <= 1 + successes && needed <= successes,
            "{open} connections after {successes} successes"
        );
    }
}

#[test]
fn long_outage_backs_off_and_avoids_thundering_herd() {
    let mut now = Instant::now();
    let returned = now + OUTAGE_DURATION;
    let mut nodes: Vec<SimulatedNode> = (0..NODE_COUNT)
        .map(|seed| SimulatedNode::new(seed, now))
        .collect();
    while now < returned {
        nodes.iter_mut().for_each(|node| node.step(false, now));
        now += SIMULATION_STEP;
    }
    let dials: Vec<u32> = nodes.iter().map(|node| node.failed_dials).collect();
    let offers: u32 = nodes.iter().map(|node| node.offers).sum();
    println!("outage: dials of each node in the hour {dials:?}, for {offers} offers of an item");
    assert!(dials.iter().all(|one| DIALS_IN_OUTAGE.contains(one)));

    let is_done = |node: &SimulatedNode| {
        node.delivered.len() >= ITEMS_PER_NODE as usize && node.next_hop.open_connections() == 0
    };
    while !nodes.iter().all(is_done) {
        assert!(
            now < returned + BACKOFF_WITH_JITTER_MAX * 2,
            "items are left"
        );
        for node in &mut nodes {
            node.step(true, now);
            node.assert_slow_start();
        }
        now += SIMULATION_STEP;
    }
    let after = |node: &SimulatedNode| node.reconnected_at.unwrap() - returned;
    let mut reconnected_at: Vec<Duration> = nodes.iter().map(after).collect();
    reconnected_at.sort_unstable();
    println!(
        "outage: the nodes came back with one connection each after {reconnected_at:.1?}; all {} items were taken after {:.1?}",
        NODE_COUNT * u64::from(ITEMS_PER_NODE),
        now - returned
    );
    let (first, last) = (reconnected_at[0], reconnected_at[reconnected_at.len() - 1]);
    assert!(reconnected_at.windows(2).all(|two| two[0] < two[1]));
    assert!(last - first >= RECONNECT_SPREAD_MIN && last <= BACKOFF_WITH_JITTER_MAX);
    for mut node in nodes {
        assert_eq!(node.peak_connections, CONNECTIONS_PER_NODE_MAX);
        assert!(node.queued.is_empty() && node.next_hop.is_empty());
        node.delivered.sort_unstable();
        assert!(
            node.delivered.into_iter().eq(0..ITEMS_PER_NODE),
            "not each item was taken once"
        );
    }
}

const RATE_LIMITED_CLUSTER_YAML: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayCluster
metadata: {name: relay}
spec:
  pacing: {providers: [{name: big, mx: [big-mail.test], limits: {connections: 5, messagesPerSecond: 10}}]}
";

#[test]
fn rate_limited_next_hop_needs_a_valid_share() {
    let catalog = resource::compile_files_to_catalog(vec![(
        "relay.yaml".into(),
        RATE_LIMITED_CLUSTER_YAML.into(),
    )])
    .unwrap();
    let (limits, now) = (Arc::new(ClusterLimitState::default()), Instant::now());
    limits.apply_catalog(&catalog);
    let next_hop = mx_next_hop("mx.big-mail.test", limits, now);
    for number in 0..10 {
        let enqueued = next_hop.enqueue(test_item(number), now);
        assert!(matches!(enqueued, EnqueueOutcome::Waits), "{enqueued:?}");
    }
    assert_eq!(next_hop.wake_and_reserve_connections(now), 0);
    assert!(next_hop.take_next_sendable_item(true, now).is_none());

    let demand = next_hop
        .demand_for_allocator(now)
        .expect("the allocator hears of it");
    assert_eq!((demand.open, demand.flows[0].waiting), (0, 10));
    // Simulates an allocator response to the report above, granting two connections and `count`
    // message permits.
    let answer = |count: u32, at: Instant| {
        let tenant = demand.flows[0].tenant.clone();
        let share = v1::SiteShare {
            site: demand.site,
            connections: 2,
            permits: vec![v1::Permits { tenant, count }],
            binding: None,
        };
        next_hop.apply_granted_limit_share(share, now, at);
    };
    answer(0, now);
    assert_eq!(next_hop.wake_and_reserve_connections(now), 2);
    for _ in 0..2 {
        assert!(next_hop.may_dial(false, now));
        next_hop.set_connection_established(true, now);
    }
    assert!(
        next_hop.take_next_sendable_item(true, now).is_none(),
        "a slot is no permit"
    );
    answer(1, now);
    assert!(next_hop.take_next_sendable_item(true, now).is_some());
    assert!(
        next_hop.take_next_sendable_item(true, now).is_none(),
        "the permit is spent"
    );

    let end = now + pacing::LIMIT_SHARE_LIFETIME;
    answer(2, end - SIMULATION_STEP);
    assert!(
        next_hop
            .take_next_sendable_item(false, end - SIMULATION_STEP)
            .is_some()
    );
    // The second message permit was granted recently, but it is unusable because the node's share
    // of the limit has expired.
    assert!(next_hop.take_next_sendable_item(true, end).is_none());
    assert!(next_hop.exceeds_connection_share(end) && !next_hop.may_dial(true, end));
    for _ in 0..2 {
        assert!(!next_hop.record_worker_stopped(false, end) && !next_hop.record_socket_closed(end));
    }
    assert_eq!(
        (
            next_hop.wake_and_reserve_connections(end),
            next_hop.open_connections()
        ),
        (0, 0)
    );
    assert_eq!(next_hop.drain().len(), 8);
}
