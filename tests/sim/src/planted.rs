//! The simulator is worth what it finds: bugs that are planted on purpose, each made by some system in earnest. Those of
//! the Raft driver, the log, the leader, the delivery node and the state machine need the feature `planted-bugs`; those of the parts that the
//! simulator itself stands in for (state store, placement) are planted here.

use crate::profile::Profile;

/// What is wrong in a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Planted {
    /// In the order of operations around Raft.
    #[cfg(feature = "planted-bugs")]
    pub group: Option<replica::node::Mutation>,
    /// In a leader's decisions.
    #[cfg(feature = "planted-bugs")]
    pub leader: Option<leader::Mutation>,
    /// In the rules of a delivery node.
    #[cfg(feature = "planted-bugs")]
    pub lease: Option<lease::Mutation>,
    /// In the state machine.
    #[cfg(feature = "planted-bugs")]
    pub rows: Option<queue::Mutation>,
    /// In the log.
    #[cfg(feature = "planted-bugs")]
    pub log: Option<wal::Mutation>,
    /// The disk loses a write that it reported.
    pub lose_flushed_write: bool,
    /// The state store writes down the applied index without the rows.
    pub applied_index_not_atomic: bool,
    /// A segment is released though a body in it lives.
    pub release_live_segment: bool,
    /// A replica's state machine drifts; only digests of rows are compared.
    pub drift: bool,
    /// A replica is destroyed as soon as the plan is without it, though it may still have to vote.
    pub destroy_early: bool,
    /// A replica that comes back to a node is the peer that it was.
    pub reuse_peers: bool,
    /// The members are not in the batch of the rows.
    pub members_not_atomic: bool,
    /// A snapshot's rows are merged into those that a replica has.
    pub rows_merged: bool,
    /// What became of a snapshot is not always reported.
    pub report_lost: bool,
    /// The rows of a snapshot name the places where its bodies lay at its sender.
    pub keep_sender_locations: bool,
    /// A start does not complete an installation that a crash came into.
    pub half_installed: bool,
    /// A copy is referred to although its body died while it was copied.
    pub move_dead_body: bool,
}

impl Planted {
    /// Plants what is planted in other crates, for this thread.
    pub fn plant(&self) {
        #[cfg(feature = "planted-bugs")]
        {
            queue::plant(self.rows);
            wal::plant(self.log);
            leader::plant(self.leader);
            lease::plant(self.lease);
        }
    }

    /// The thread may run something sound next.
    pub fn clear(&self) {
        Planted::default().plant();
    }
}

/// Where a bug is looked for.
#[derive(Clone, Copy)]
pub enum Search {
    /// In the random runs of a profile.
    Seeds(Profile),
    /// In a directed scenario, which passes without the bug and panics with it.
    Scenario(fn()),
}

impl Search {
    /// The name that `mutants` prints.
    pub fn name(self) -> String {
        match self {
            Search::Seeds(profile) => profile.name(),
            Search::Scenario(_) => "scenario".to_owned(),
        }
    }
}

/// A bug, where it is looked for, and what it is.
pub struct Bug {
    /// The name that `mutants` prints, and that `BUG=name` selects.
    pub name: &'static str,
    /// In words.
    pub what: &'static str,
    /// Where it must show.
    pub search: Search,
    /// It.
    pub planted: Planted,
}

/// Those that need no feature.
pub fn own_bugs() -> Vec<Bug> {
    let none = Planted::default();
    let bug = |name, what, profile, planted| Bug {
        name,
        what,
        search: Search::Seeds(profile),
        planted,
    };
    vec![
        bug(
            "LoseFlushedWrite",
            "the disk loses what it reported",
            Profile::Mixed,
            Planted {
                lose_flushed_write: true,
                ..none
            },
        ),
        bug(
            "AppliedApart",
            "the applied index is not in the batch of the rows",
            Profile::Crashes,
            Planted {
                applied_index_not_atomic: true,
                ..none
            },
        ),
        bug(
            "MoveBlindly",
            "a body that died while the collector copied it rises again",
            Profile::Collect,
            Planted {
                move_dead_body: true,
                ..none
            },
        ),
        bug(
            "DestroyEarly",
            "a replica is destroyed before the members are settled without it",
            Profile::Churn,
            Planted {
                destroy_early: true,
                ..none
            },
        ),
        bug(
            "ReusePeers",
            "a replica that comes back to a node is the peer that it was",
            Profile::Churn,
            Planted {
                reuse_peers: true,
                ..none
            },
        ),
        bug(
            "MembersApart",
            "the members are not in the batch of the rows",
            Profile::Churn,
            Planted {
                members_not_atomic: true,
                ..none
            },
        ),
        bug(
            "RowsMerged",
            "a snapshot's rows are merged into those that are there",
            Profile::Churn,
            Planted {
                rows_merged: true,
                ..none
            },
        ),
        bug(
            "ReportLost",
            "what became of a snapshot is not always reported",
            Profile::Churn,
            Planted {
                report_lost: true,
                ..none
            },
        ),
        bug(
            "PlacesOfSender",
            "a snapshot's rows name the places where its bodies lay at the sender",
            Profile::Churn,
            Planted {
                keep_sender_locations: true,
                ..none
            },
        ),
        bug(
            "HalfInstalled",
            "a crash between a snapshot's rows and the log is not made good at the next start",
            Profile::Churn,
            Planted {
                half_installed: true,
                ..none
            },
        ),
        bug(
            "ReleaseLiving",
            "a segment is recycled though a body in it lives",
            Profile::Disk,
            Planted {
                release_live_segment: true,
                ..none
            },
        ),
        bug(
            "Drift",
            "a replica's rows drift from the others'",
            Profile::Versions,
            Planted {
                drift: true,
                ..none
            },
        ),
    ]
}
