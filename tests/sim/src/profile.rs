//! Fault profiles. Each injects one class of fault at a high rate; `mixed` combines several at low
//! rates.

use crate::rng::Rng;

/// A class of faults. Its name is also the test name and the value of `PROFILE`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum FaultProfile {
    /// Crashes, partitions, slow disks, leadership transfers and client crashes together, on a
    /// modelled disk.
    Mixed,
    /// No faults. Duplicates and slow progress are errors.
    Calm,
    /// Process and machine crashes, singly and all at once.
    Crashes,
    /// Network faults: partitions of all shapes, slow links, packet loss, duplication and
    /// reordering.
    Network,
    /// The production write-ahead log on a disk that loses or tears sectors, returns errors, fills
    /// up, slows down and hangs.
    Disk,
    /// Wall clock jumps, monotonic clock drift and process pauses.
    Clocks,
    /// The real log with aggressive garbage collection: nearly every segment with dead data is
    /// compacted and released.
    Collect,
    /// Edges and delivery nodes that crash at any point, misreport, replay requests and stall.
    Clients,
    /// Crashes with replicas of two software versions, whose states are compared by digest.
    Versions,
    /// Queue nodes are added, removed and lost amid other faults. New replicas start from
    /// snapshots.
    Churn,
}

impl FaultProfile {
    /// All profiles.
    pub const ALL: [FaultProfile; 10] = [
        FaultProfile::Mixed,
        FaultProfile::Calm,
        FaultProfile::Crashes,
        FaultProfile::Network,
        FaultProfile::Disk,
        FaultProfile::Clocks,
        FaultProfile::Collect,
        FaultProfile::Clients,
        FaultProfile::Versions,
        FaultProfile::Churn,
    ];

    /// Returns the lowercase name, as in `PROFILE=disk`.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// Returns the number of steps with fault injection. Healing and draining follow them.
    pub fn fault_injection_steps(self) -> u64 {
        match self {
            FaultProfile::Mixed => 1500,
            FaultProfile::Churn => 3000,
            // Long enough for lease sessions to expire.
            FaultProfile::Clients => 1500,
            FaultProfile::Calm => 300,
            _ => 900,
        }
    }
}

/// Fault rates for a simulation run. A value of N means one in N simulation steps or events; 0
/// means never.
#[derive(Clone, Debug, Default)]
pub struct FaultRates {
    /// One-in-N chance per simulation step that some network links are cut, or all are healed. 0
    /// means never.
    pub cut: u64,
    /// One-in-N chance per simulation step that a delivery node or edge is temporarily isolated
    /// from all replicas.
    pub isolate: u64,
    /// One-in-N chance per simulation step that a network link becomes slow.
    pub slow_link: u64,
    /// One-in-N chance that a packet is dropped.
    pub drop: u64,
    /// One-in-N chance that a Raft message is duplicated.
    pub duplicate: u64,
    /// Maximum packet delay in steps.
    pub delay: u64,
    /// One-in-N chance per simulation step that a replica crashes.
    pub crash: u64,
    /// One-in-N chance that a crash hits all replicas at once.
    pub crash_all: u64,
    /// One-in-N chance that a crash interrupts a write. Applies only with the production
    /// write-ahead log.
    pub crash_in_write: u64,
    /// One-in-N chance per simulation step that a disk becomes temporarily slow.
    pub slow_disk: u64,
    /// One-in-N chance per simulation step that a disk hangs for up to a minute.
    pub hang_disk: u64,
    /// One-in-N chance per simulation step that a write or flush fails with EIO. Affects at most a
    /// minority of replicas per run.
    pub disk_error: u64,
    /// One-in-N chance per simulation step that unrelated data temporarily fills a disk.
    pub full_disk: u64,
    /// One-in-N chance per simulation step that a Raft leadership transfer is requested.
    pub transfer: u64,
    /// One-in-N chance per simulation step that a replica is paused, as by SIGSTOP, and later
    /// resumed.
    pub pause: u64,
    /// One-in-N chance per simulation step that one replica's wall clock jumps by up to an hour.
    pub wall_jump: u64,
    /// One-in-N chance per simulation step that all wall clocks jump by a month, or are corrected.
    /// The last jump persists after faults stop.
    pub all_walls_jump: u64,
    /// Maximum monotonic clock drift, in parts per thousand.
    pub drift: u64,
    /// One-in-N chance that reading log entries to send to a follower fails.
    pub fetch_fails: u64,
    /// One-in-N chance that a leader's read of a message body or header fails.
    pub unreadable: u64,
    /// One-in-N chance per simulation step that each delivery node exits.
    pub delivery_death: u64,
    /// One-in-N chance per simulation step that each delivery node switches to a random queue node,
    /// as after a stale topology update.
    pub switch_queue_node: u64,
    /// One-in-N chance per simulation step that each delivery node is paused and later resumed.
    pub delivery_pause: u64,
    /// One-in-N chance per simulation step that each delivery node temporarily stops reporting
    /// delivery results but keeps its lease session.
    pub withhold_settles: u64,
    /// One-in-N chance that a next hop takes up to a minute to accept a connection or to reply.
    pub slow_host: u64,
    /// One-in-N chance that the queue's response to a reported delivery result is lost.
    pub lost_settle_response: u64,
    /// One-in-N chance that a request that reports a delivery result is sent twice.
    pub settle_twice: u64,
    /// One-in-N chance per simulation step that each delivery node reports an old delivery result
    /// again.
    pub stale_settle: u64,
    /// One-in-N chance per simulation step that each delivery node requests an immediate retry of
    /// deferred items.
    pub retry_items: u64,
    /// One-in-N chance that a delivery node's flow-control message claims far more capacity than
    /// the node has.
    pub inflated_credit: u64,
    /// One-in-N chance per simulation step that each edge crashes and forgets its in-flight
    /// messages.
    pub edge_death: u64,
    /// One-in-N chance that the append request of an acknowledged message is replayed later.
    pub late_retry: u64,
    /// One-in-N chance that a message is uploaded in chunks. Half of these uploads are abandoned.
    pub upload: u64,
    /// Whether the replicas keep their logs with the real code, over a simulated disk.
    pub real_log: bool,
    /// Whether replicas run two software versions and compare state digests.
    pub versions: bool,
    /// Whether the real logs run garbage collection.
    pub collect: bool,
    /// One-in-N chance per simulation step that a queue node is added, removed, lost or asked not
    /// to lead.
    pub churn: u64,
    /// One-in-N chance that the next hop defers all recipients of an SMTP transaction, so that mail
    /// stays queued.
    pub defer: u64,
}

impl FaultRates {
    /// Returns the fault rates of a profile.
    pub fn for_profile(profile: FaultProfile, rng: &mut Rng) -> FaultRates {
        // Background faults of an ordinary network.
        let baseline = FaultRates {
            drop: 20,
            duplicate: 50,
            delay: 6,
            drift: 10,
            fetch_fails: 10,
            unreadable: 10,
            switch_queue_node: 300,
            slow_host: 10,
            lost_settle_response: 6,
            ..FaultRates::default()
        };
        let real = profile == FaultProfile::Churn && rng.one_in(4);
        match profile {
            FaultProfile::Mixed => FaultRates {
                cut: 150,
                crash: 120,
                crash_all: 8,
                slow_disk: 200,
                transfer: 400,
                delivery_death: 900,
                retry_items: 200,
                ..baseline
            },
            FaultProfile::Calm => FaultRates {
                delay: 2,
                drift: 1,
                switch_queue_node: 300,
                ..FaultRates::default()
            },
            FaultProfile::Crashes => FaultRates {
                crash: 50,
                crash_all: 5,
                crash_in_write: 2,
                delivery_death: 300,
                edge_death: 400,
                real_log: rng.one_in(4),
                ..baseline
            },
            FaultProfile::Versions => FaultRates {
                crash: 60,
                crash_all: 6,
                transfer: 200,
                versions: true,
                ..baseline
            },
            FaultProfile::Churn => FaultRates {
                cut: 250,
                crash: 150,
                crash_all: 10,
                crash_in_write: 2,
                slow_disk: 300,
                full_disk: 900,
                transfer: 400,
                delivery_death: 900,
                late_retry: 6,
                upload: 8,
                defer: 4,
                churn: 150,
                real_log: real,
                collect: real && rng.one_in(2),
                ..baseline
            },
            FaultProfile::Network => FaultRates {
                cut: 60,
                isolate: 150,
                slow_link: 80,
                drop: 8,
                duplicate: 10,
                delay: 20,
                transfer: 200,
                switch_queue_node: 100,
                unreadable: 3,
                ..baseline
            },
            FaultProfile::Disk => FaultRates {
                crash: 100,
                crash_all: 4,
                crash_in_write: 1,
                slow_disk: 100,
                hang_disk: 600,
                disk_error: 500,
                full_disk: 300,
                upload: 2,
                real_log: true,
                collect: rng.one_in(3),
                ..baseline
            },
            FaultProfile::Clocks => FaultRates {
                pause: 120,
                wall_jump: 60,
                all_walls_jump: 500,
                drift: 20,
                transfer: 100,
                switch_queue_node: 60,
                delivery_pause: 150,
                ..baseline
            },
            FaultProfile::Collect => FaultRates {
                crash: 100,
                crash_all: 4,
                crash_in_write: 2,
                slow_disk: 300,
                disk_error: 900,
                full_disk: 500,
                upload: 6,
                defer: 2,
                real_log: true,
                collect: true,
                ..baseline
            },
            FaultProfile::Clients => FaultRates {
                transfer: 300,
                isolate: 150,
                crash: 600,
                delivery_death: 400,
                delivery_pause: 250,
                withhold_settles: 300,
                settle_twice: 5,
                stale_settle: 30,
                retry_items: 100,
                inflated_credit: 10,
                defer: 4,
                edge_death: 150,
                late_retry: 3,
                upload: 5,
                ..baseline
            },
        }
    }
}
