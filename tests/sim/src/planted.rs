//! Injected bugs that test the simulator itself. Each has occurred in some real system. Bugs in the
//! Raft driver, log, leader, delivery node and state machine need the feature `planted-bugs`. Bugs
//! in the simulated parts (state store, placement) are injected here.

use crate::profile::FaultProfile;

/// The bugs injected into a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Planted {
    /// A bug in the ordering of operations around Raft.
    #[cfg(feature = "planted-bugs")]
    pub group: Option<replica::node::PlantedBug>,
    /// A bug in the leader's decisions.
    #[cfg(feature = "planted-bugs")]
    pub leader: Option<leader::PlantedBug>,
    /// A bug in the delivery node's lease rules.
    #[cfg(feature = "planted-bugs")]
    pub lease: Option<lease::DeliveryBug>,
    /// A bug in the state machine.
    #[cfg(feature = "planted-bugs")]
    pub rows: Option<queue::PlantedBug>,
    /// A bug in the write-ahead log.
    #[cfg(feature = "planted-bugs")]
    pub log: Option<wal::InjectedBug>,
    /// The disk loses a write that it reported as durable.
    pub lose_flushed_write: bool,
    /// The state store persists the applied index without the matching state.
    pub applied_index_not_atomic: bool,
    /// A segment is released while it contains a live body.
    pub release_live_segment: bool,
    /// A replica's state diverges, detectable only by comparing state digests.
    pub drift: bool,
    /// A replica is destroyed as soon as the desired placement omits it, although it may still be a
    /// Raft voter.
    pub destroy_early: bool,
    /// A replica that returns to a node reuses its old peer ID.
    pub reuse_peers: bool,
    /// Membership is not persisted atomically with the state.
    pub members_not_atomic: bool,
    /// A snapshot is merged into the replica's state instead of replacing it.
    pub rows_merged: bool,
    /// The outcome of a snapshot transfer is sometimes not reported.
    pub report_lost: bool,
    /// An installed snapshot keeps the sender's body locations.
    pub keep_sender_locations: bool,
    /// Startup does not complete a snapshot installation that a crash interrupted.
    pub half_installed: bool,
    /// A relocated body is referenced although it was deleted during the copy.
    pub move_dead_body: bool,
}

impl Planted {
    /// Enables the bugs in other crates for the current thread.
    pub fn enable(&self) {
        #[cfg(feature = "planted-bugs")]
        {
            queue::plant(self.rows);
            wal::inject_bug(self.log);
            leader::plant(self.leader);
            lease::set_planted_bug(self.lease);
        }
    }

    /// Disables all injected bugs for the current thread.
    pub fn clear(&self) {
        Planted::default().enable();
    }
}

/// How to search for an injected bug.
#[derive(Clone, Copy)]
pub enum BugSearchStrategy {
    /// Search for the bug in the random simulation runs of a fault profile.
    Seeds(FaultProfile),
    /// Search for the bug with a scripted scenario, which passes without the bug and panics with
    /// it.
    Scenario(fn()),
}

impl BugSearchStrategy {
    /// Returns the name of this search strategy, as the `mutants` binary prints it.
    pub fn name(self) -> String {
        match self {
            BugSearchStrategy::Seeds(profile) => profile.name(),
            BugSearchStrategy::Scenario(_) => "scenario".to_owned(),
        }
    }
}

/// An injectable bug, with its description and search strategy.
pub struct Bug {
    /// The name that `mutants` prints, and that `BUG=name` selects.
    pub name: &'static str,
    /// A short description.
    pub description: &'static str,
    /// The profile or scenario that must detect the bug.
    pub search: BugSearchStrategy,
    /// The switches that inject the bug.
    pub planted: Planted,
}

/// Returns the bugs in the simulator's own parts, which need no Cargo feature.
pub fn simulator_bugs() -> Vec<Bug> {
    let none = Planted::default();
    let bug = |name, what, profile, planted| Bug {
        name,
        description: what,
        search: BugSearchStrategy::Seeds(profile),
        planted,
    };
    vec![
        bug(
            "LoseFlushedWrite",
            "the disk loses what it reported",
            FaultProfile::Mixed,
            Planted {
                lose_flushed_write: true,
                ..none
            },
        ),
        bug(
            "AppliedApart",
            "the applied index is not in the batch of the rows",
            FaultProfile::Crashes,
            Planted {
                applied_index_not_atomic: true,
                ..none
            },
        ),
        bug(
            "MoveBlindly",
            "a body that died while the collector copied it rises again",
            FaultProfile::Collect,
            Planted {
                move_dead_body: true,
                ..none
            },
        ),
        bug(
            "DestroyEarly",
            "a replica is destroyed before the members are settled without it",
            FaultProfile::Churn,
            Planted {
                destroy_early: true,
                ..none
            },
        ),
        bug(
            "ReusePeers",
            "a replica that comes back to a node is the peer that it was",
            FaultProfile::Churn,
            Planted {
                reuse_peers: true,
                ..none
            },
        ),
        bug(
            "MembersApart",
            "the members are not in the batch of the rows",
            FaultProfile::Churn,
            Planted {
                members_not_atomic: true,
                ..none
            },
        ),
        bug(
            "RowsMerged",
            "a snapshot's rows are merged into those that are there",
            FaultProfile::Churn,
            Planted {
                rows_merged: true,
                ..none
            },
        ),
        bug(
            "ReportLost",
            "what became of a snapshot is not always reported",
            FaultProfile::Churn,
            Planted {
                report_lost: true,
                ..none
            },
        ),
        bug(
            "PlacesOfSender",
            "a snapshot's rows name the places where its bodies lay at the sender",
            FaultProfile::Churn,
            Planted {
                keep_sender_locations: true,
                ..none
            },
        ),
        bug(
            "HalfInstalled",
            "a crash between a snapshot's rows and the log is not made good at the next start",
            FaultProfile::Churn,
            Planted {
                half_installed: true,
                ..none
            },
        ),
        bug(
            "ReleaseLiving",
            "a segment is recycled though a body in it lives",
            FaultProfile::Disk,
            Planted {
                release_live_segment: true,
                ..none
            },
        ),
        bug(
            "Drift",
            "a replica's rows drift from the others'",
            FaultProfile::Versions,
            Planted {
                drift: true,
                ..none
            },
        ),
    ]
}
