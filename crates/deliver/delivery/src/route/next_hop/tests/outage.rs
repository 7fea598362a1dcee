//! Simulates a one-hour site outage, and an allocator outage, with a virtual clock.

use std::ops::RangeInclusive;

use dns::MxHost;
use proto::v1;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::route::site::Site;

const NODES: u64 = 6;
/// Number of queued items per simulated node.
const ITEMS: u32 = 2_000;
/// The per-site connection limit of a node.
const CONNECTIONS_MAX: u32 = 20;
const OUTAGE: Duration = Duration::from_secs(3600);
/// Simulated duration of a dial or a transaction.
const STEP: Duration = Duration::from_millis(100);
/// Expected dials per node during the outage: five at once, then one after each backoff. Backoffs
/// double from 15 s to ten minutes.
const DIALS_IN_OUTAGE: RangeInclusive<u32> = 14..=15;
/// The longest backoff, including jitter. A node reconnects within this time.
const PAUSE_MAX: Duration = Duration::from_secs(750);
/// Minimum time between the first and last node reconnecting. Without jitter they would reconnect
/// together.
const SPREAD_MIN: Duration = Duration::from_secs(10);

/// Returns the next-hop queue for a single MX host.
fn mx_next_hop(host: &str, limits: Arc<Limits>, now: Instant) -> Arc<NextHopQueue> {
    let host = MxHost {
        preference: 10,
        host: host.to_owned(),
    };
    let site = Site::new(vec![host], &limits.rules().pacing);
    let via = RouteKey::Site(Arc::new(site));
    NextHopQueue::new(via, CONNECTIONS_MAX, limits, Arc::default(), now)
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
            queued: (0..ITEMS).map(test_item).collect(),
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
            self.offer(now);
        }
        for _ in 0..established {
            self.serve(now);
        }
        for _ in 0..dialing {
            assert!(self.next_hop.may_dial(false, now));
            if is_up {
                self.establish(now)
            } else {
                self.fail(now)
            }
        }
        assert_eq!(
            self.next_hop.open_connections(),
            self.dialing + self.established
        );
        self.peak_connections = self.peak_connections.max(self.next_hop.open_connections());
    }

    /// Leases all queued items to the node.
    fn offer(&mut self, now: Instant) {
        for work in std::mem::take(&mut self.queued) {
            self.offers += 1;
            match self.next_hop.enqueue(work, now) {
                Enqueued::Waits => {}
                Enqueued::Connect => self.dialing += 1,
                other => panic!("no pause is in force, and yet: {other:?}"),
            }
        }
    }

    fn fail(&mut self, now: Instant) {
        self.failed_dials += 1;
        if !self.next_hop.record_connect_failure(false, now) {
            let jitter: u8 = self.rng.random();
            match self
                .next_hop
                .record_failure(PauseCause::Unreachable, "gone", now, jitter)
            {
                Some(pause) => {
                    self.busy_until = now + pause.duration;
                    self.queued.extend(self.next_hop.drain());
                    // An item that arrives during the backoff must not start a connection.
                    let late = self.next_hop.enqueue(test_item(ITEMS), now);
                    assert!(matches!(late, Enqueued::Dead(..)), "{late:?}");
                }
                None => self.queued.extend(self.next_hop.pop()),
            }
        }
        self.dialing -= 1;
        self.end(true, now);
    }

    fn establish(&mut self, now: Instant) {
        self.reconnected_at.get_or_insert(now);
        self.dialing -= 1;
        self.established += 1;
        self.dialing += self.next_hop.set_established(true, now) as u32;
    }

    fn serve(&mut self, now: Instant) {
        let Some((work, _pass)) = self.next_hop.next_sendable(false, now) else {
            self.established -= 1;
            return self.end(false, now);
        };
        self.delivered.push(work.item.number);
        self.dialing += u32::from(self.next_hop.record_transaction(true, now));
    }

    /// Ends a simulated connection task and starts any replacements that the next hop requests.
    fn end(&mut self, is_dialing: bool, now: Instant) {
        self.dialing += u32::from(self.next_hop.connection_ended(is_dialing, now));
        self.dialing += u32::from(self.next_hop.connection_closed(now));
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
    let returned = now + OUTAGE;
    let mut nodes: Vec<SimulatedNode> = (0..NODES)
        .map(|seed| SimulatedNode::new(seed, now))
        .collect();
    while now < returned {
        nodes.iter_mut().for_each(|node| node.step(false, now));
        now += STEP;
    }
    let dials: Vec<u32> = nodes.iter().map(|node| node.failed_dials).collect();
    let offers: u32 = nodes.iter().map(|node| node.offers).sum();
    println!("outage: dials of each node in the hour {dials:?}, for {offers} offers of an item");
    assert!(dials.iter().all(|one| DIALS_IN_OUTAGE.contains(one)));

    let is_done = |node: &SimulatedNode| {
        node.delivered.len() >= ITEMS as usize && node.next_hop.open_connections() == 0
    };
    while !nodes.iter().all(is_done) {
        assert!(now < returned + PAUSE_MAX * 2, "items are left");
        for node in &mut nodes {
            node.step(true, now);
            node.assert_slow_start();
        }
        now += STEP;
    }
    let after = |node: &SimulatedNode| node.reconnected_at.unwrap() - returned;
    let mut reconnected_at: Vec<Duration> = nodes.iter().map(after).collect();
    reconnected_at.sort_unstable();
    println!(
        "outage: the nodes came back with one connection each after {reconnected_at:.1?}; all {} items were taken after {:.1?}",
        NODES * u64::from(ITEMS),
        now - returned
    );
    let (first, last) = (reconnected_at[0], reconnected_at[reconnected_at.len() - 1]);
    assert!(reconnected_at.windows(2).all(|two| two[0] < two[1]));
    assert!(last - first >= SPREAD_MIN && last <= PAUSE_MAX);
    for mut node in nodes {
        assert_eq!(node.peak_connections, CONNECTIONS_MAX);
        assert!(node.queued.is_empty() && node.next_hop.is_empty());
        node.delivered.sort_unstable();
        assert!(
            node.delivered.into_iter().eq(0..ITEMS),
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
    let catalog = resource::load_dir(vec![(
        "relay.yaml".into(),
        RATE_LIMITED_CLUSTER_YAML.into(),
    )])
    .unwrap();
    let (limits, now) = (Arc::new(Limits::default()), Instant::now());
    limits.apply_catalog(&catalog);
    let next_hop = mx_next_hop("mx.big-mail.test", limits, now);
    for number in 0..10 {
        let enqueued = next_hop.enqueue(test_item(number), now);
        assert!(matches!(enqueued, Enqueued::Waits), "{enqueued:?}");
    }
    assert_eq!(next_hop.wake_connections(now), 0);
    assert!(next_hop.next_sendable(true, now).is_none());

    let demand = next_hop.demand(now).expect("the allocator hears of it");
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
        next_hop.apply_share(share, now, at);
    };
    answer(0, now);
    assert_eq!(next_hop.wake_connections(now), 2);
    for _ in 0..2 {
        assert!(next_hop.may_dial(false, now));
        next_hop.set_established(true, now);
    }
    assert!(
        next_hop.next_sendable(true, now).is_none(),
        "a slot is no permit"
    );
    answer(1, now);
    assert!(next_hop.next_sendable(true, now).is_some());
    assert!(
        next_hop.next_sendable(true, now).is_none(),
        "the permit is spent"
    );

    let end = now + pacing::SHARE_LIFETIME;
    answer(2, end - STEP);
    assert!(next_hop.next_sendable(false, end - STEP).is_some());
    // The second message permit was granted recently, but it is unusable because the node's share
    // of the limit has expired.
    assert!(next_hop.next_sendable(true, end).is_none());
    assert!(next_hop.exceeds_share(end) && !next_hop.may_dial(true, end));
    for _ in 0..2 {
        assert!(!next_hop.connection_ended(false, end) && !next_hop.connection_closed(end));
    }
    assert_eq!(
        (next_hop.wake_connections(end), next_hop.open_connections()),
        (0, 0)
    );
    assert_eq!(next_hop.drain().len(), 8);
}
