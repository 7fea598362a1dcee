//! Fault profiles. Each injects one class of fault at a high rate; `mixed` combines several at low
//! rates.

use crate::rng::Rng;

/// A class of faults. Its name is also the test name and the value of `PROFILE`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Profile {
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

impl Profile {
    /// All profiles.
    pub const ALL: [Profile; 10] = [
        Profile::Mixed,
        Profile::Calm,
        Profile::Crashes,
        Profile::Network,
        Profile::Disk,
        Profile::Clocks,
        Profile::Collect,
        Profile::Clients,
        Profile::Versions,
        Profile::Churn,
    ];

    /// Returns the lowercase name, as in `PROFILE=disk`.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// Returns the number of steps with fault injection. Healing and draining follow them.
    pub fn chaos_steps(self) -> u64 {
        match self {
            Profile::Mixed => 1500,
            Profile::Churn => 3000,
            // Long enough for lease sessions to expire.
            Profile::Clients => 1500,
            Profile::Calm => 300,
            _ => 900,
        }
    }
}

/// Fault rates for a simulation run. A value of N means one in N simulation steps or events; 0
/// means never.
#[derive(Clone, Debug, Default)]
pub struct Faults {
    /// Per step: some links are cut, or all are healed.
    pub cut: u64,
    /// Per step: a delivery node or edge is temporarily isolated from all replicas.
    pub isolate: u64,
    /// Per step: a link becomes slow.
    pub slow_link: u64,
    /// Per packet: the packet is dropped.
    pub drop: u64,
    /// Per Raft message: the message is duplicated.
    pub duplicate: u64,
    /// Maximum packet delay in steps.
    pub delay: u64,
    /// Per step: a replica crashes.
    pub crash: u64,
    /// Per crash: all replicas crash at once.
    pub crash_all: u64,
    /// Per crash: the crash interrupts a write (real log only).
    pub crash_in_write: u64,
    /// Per step: a disk is temporarily slow.
    pub slow_disk: u64,
    /// Per step: a disk hangs for up to a minute.
    pub hang_disk: u64,
    /// Per step: a write or flush fails with EIO. Affects at most a minority of replicas per run.
    pub disk_error: u64,
    /// Per step: unrelated data temporarily fills a disk.
    pub full_disk: u64,
    /// Per step: a leadership transfer is requested.
    pub transfer: u64,
    /// Per step: a replica is paused, as by SIGSTOP, and later resumed.
    pub pause: u64,
    /// Per step: one replica's wall clock jumps by up to an hour.
    pub wall_jump: u64,
    /// Per step: all wall clocks jump by a month, or are corrected. The last jump persists after
    /// faults stop.
    pub all_walls_jump: u64,
    /// Maximum monotonic clock drift, in parts per thousand.
    pub drift: u64,
    /// Per log fetch for a follower: the fetch fails.
    pub fetch_fails: u64,
    /// Per body or header read by a leader: the read fails.
    pub unreadable: u64,
    /// Per step and delivery node: the node exits.
    pub delivery_death: u64,
    /// Per step and delivery node: the node switches to a random queue node, as after a stale
    /// topology update.
    pub switch_queue_node: u64,
    /// Per step and delivery node: the node is paused and later resumed.
    pub delivery_pause: u64,
    /// Per step and delivery node: the node temporarily stops reporting delivery results but keeps
    /// its lease session.
    pub withhold_settles: u64,
    /// Per next hop reply or connection: the next hop takes up to a minute to respond.
    pub slow_host: u64,
    /// Per response to a settle (delivery result) request: the response is lost.
    pub lost_settle_response: u64,
    /// Per settle (delivery result) request: the request is sent twice.
    pub settle_twice: u64,
    /// Per step and delivery node: an old settle (delivery result) request is replayed.
    pub stale_settle: u64,
    /// Per step and delivery node: the node requests an immediate retry of deferred items.
    pub retry_items: u64,
    /// Per flow-control credit message: the delivery node claims far more credit than it has.
    pub inflated_credit: u64,
    /// Per step and edge: the edge crashes and forgets its in-flight messages.
    pub edge_death: u64,
    /// Per acknowledged message: the append is replayed later.
    pub late_retry: u64,
    /// Per message: the message is uploaded in chunks. Half of these uploads are abandoned.
    pub upload: u64,
    /// Whether the replicas keep their logs with the real code, over a simulated disk.
    pub real_log: bool,
    /// Whether replicas run two software versions and compare state digests.
    pub versions: bool,
    /// Whether the real logs run garbage collection.
    pub collect: bool,
    /// Per step: a node is added, removed, lost or asked not to lead.
    pub churn: u64,
    /// Per transaction: all recipients are deferred, so that mail stays queued.
    pub defer: u64,
}

impl Faults {
    /// Returns the fault rates of a profile.
    pub fn for_profile(profile: Profile, rng: &mut Rng) -> Faults {
        // Background faults of an ordinary network.
        let baseline = Faults {
            drop: 20,
            duplicate: 50,
            delay: 6,
            drift: 10,
            fetch_fails: 10,
            unreadable: 10,
            switch_queue_node: 300,
            slow_host: 10,
            lost_settle_response: 6,
            ..Faults::default()
        };
        let real = profile == Profile::Churn && rng.one_in(4);
        match profile {
            Profile::Mixed => Faults {
                cut: 150,
                crash: 120,
                crash_all: 8,
                slow_disk: 200,
                transfer: 400,
                delivery_death: 900,
                retry_items: 200,
                ..baseline
            },
            Profile::Calm => Faults {
                delay: 2,
                drift: 1,
                switch_queue_node: 300,
                ..Faults::default()
            },
            Profile::Crashes => Faults {
                crash: 50,
                crash_all: 5,
                crash_in_write: 2,
                delivery_death: 300,
                edge_death: 400,
                real_log: rng.one_in(4),
                ..baseline
            },
            Profile::Versions => Faults {
                crash: 60,
                crash_all: 6,
                transfer: 200,
                versions: true,
                ..baseline
            },
            Profile::Churn => Faults {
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
            Profile::Network => Faults {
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
            Profile::Disk => Faults {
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
            Profile::Clocks => Faults {
                pause: 120,
                wall_jump: 60,
                all_walls_jump: 500,
                drift: 20,
                transfer: 100,
                switch_queue_node: 60,
                delivery_pause: 150,
                ..baseline
            },
            Profile::Collect => Faults {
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
            Profile::Clients => Faults {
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
