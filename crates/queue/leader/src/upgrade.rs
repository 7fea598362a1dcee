//! Decides when a new state machine version is activated. Stored data cannot be downgraded, so
//! activation waits until every node supports the version, then one more hour. An administrator can
//! hold it.

use std::fmt;
use std::time::{Duration, Instant};

use queue::version::ALLOWED_BY_CONTROL;

use crate::planted::{Mutation as Bug, planted};

/// The administrator's choice for activating new versions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum UpgradeChoice {
    /// Activate automatically after the waiting period.
    #[default]
    Wait,
    /// Do not activate new versions.
    Hold,
    /// Activate as soon as every node supports the version.
    Finish,
}

impl UpgradeChoice {
    /// Returns the stored form.
    pub fn as_str(self) -> &'static str {
        match self {
            UpgradeChoice::Wait => "wait",
            UpgradeChoice::Hold => "hold",
            UpgradeChoice::Finish => "finish",
        }
    }

    /// Parses the stored form. Unknown values map to the default, `Wait`.
    pub fn parse(text: &[u8]) -> UpgradeChoice {
        let all = [UpgradeChoice::Hold, UpgradeChoice::Finish];
        let found = all.into_iter().find(|one| one.as_str().as_bytes() == text);
        found.unwrap_or_default()
    }
}

/// The state machine versions that a cluster's nodes support.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KnownVersions {
    /// Newest version supported by the control group's leader.
    pub own: u32,
    /// Newest version supported by all of the control group's voters.
    pub voters: u32,
    /// Newest version supported by every queue, edge and delivery node.
    pub all: u32,
    /// Some of the nodes that are older than the leader or have not reported.
    pub behind: Vec<String>,
}

/// The status of the upgrade to the next version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum UpgradeStatus {
    /// The newest version is active.
    Done,
    /// Activate this version now.
    Raise(u32),
    /// Every node supports the version, and this much waiting time remains.
    Waits(Duration),
    /// An administrator is holding the upgrade.
    Held,
    /// These nodes do not support the version.
    Behind(Vec<String>),
}

/// Tracks how long every node has supported the next version. A new control group leader restarts
/// the wait.
#[derive(Debug)]
pub struct UpgradeGate {
    wait: Duration,
    /// The next version, and since when every node has supported it.
    since: Option<(u32, Instant)>,
    /// Whether this program created the cluster, so there is no older version to roll back to.
    is_new_cluster: bool,
}

impl UpgradeGate {
    /// Creates a gate that delays each version by `wait`.
    pub fn new(wait: Duration) -> UpgradeGate {
        UpgradeGate {
            wait,
            since: None,
            is_new_cluster: false,
        }
    }

    /// Records that the cluster was just created, which skips the wait.
    pub fn cluster_created(&mut self) {
        self.is_new_cluster = true;
    }

    /// Returns the status of the upgrade from version `in_force`.
    pub fn evaluate(
        &mut self,
        in_force: u32,
        known: &KnownVersions,
        choice: UpgradeChoice,
        now: Instant,
    ) -> UpgradeStatus {
        // For early versions only the voters decide, matching the behavior of older programs.
        let early = known.voters.min(known.own).min(ALLOWED_BY_CONTROL - 1);
        if early > in_force {
            return UpgradeStatus::Raise(early);
        }
        if known.own <= in_force {
            return UpgradeStatus::Done;
        }
        let all = if planted(Bug::UpgradeIgnoresClients) {
            known.voters
        } else {
            known.all
        };
        let next = all.min(known.voters).min(known.own);
        if next <= in_force {
            self.since = None;
            return UpgradeStatus::Behind(known.behind.clone());
        }
        self.since.take_if(|(version, _)| *version != next);
        let (_, since) = *self.since.get_or_insert((next, now));
        let left = self
            .wait
            .saturating_sub(now.saturating_duration_since(since));
        match choice {
            UpgradeChoice::Hold if planted(Bug::UpgradeIgnoresHold) => UpgradeStatus::Raise(next),
            UpgradeChoice::Wait if planted(Bug::UpgradeSkipsWait) => UpgradeStatus::Raise(next),
            UpgradeChoice::Finish if planted(Bug::UpgradeIgnoresFinish) => {
                UpgradeStatus::Waits(left)
            }
            UpgradeChoice::Hold => UpgradeStatus::Held,
            UpgradeChoice::Wait if !self.is_new_cluster && !left.is_zero() => {
                UpgradeStatus::Waits(left)
            }
            UpgradeChoice::Wait | UpgradeChoice::Finish => UpgradeStatus::Raise(next),
        }
    }
}

impl fmt::Display for UpgradeStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            UpgradeStatus::Done => f.write_str("the newest stored format is in force"),
            UpgradeStatus::Raise(_) => f.write_str("the new stored format comes into force"),
            UpgradeStatus::Waits(left) => write!(
                f,
                "every node knows the new stored format; it comes into force in {} min. Before that, older programs can still take over: \
                 `postroad upgrade hold` keeps it so, `postroad upgrade finish` ends the wait",
                left.as_secs().div_ceil(60)
            ),
            UpgradeStatus::Held => f.write_str(
                "the new stored format is held back, and older programs can still take over; `postroad upgrade finish` lets it come into force",
            ),
            UpgradeStatus::Behind(nodes) => write!(
                f,
                "the new stored format waits for nodes with an older program, or that were not heard of: {}",
                nodes.join(", ")
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[expect(
        clippy::disallowed_methods,
        reason = "an Instant comes from nowhere else"
    )]
    fn now() -> Instant {
        Instant::now()
    }

    #[test]
    fn a_version_can_be_skipped_and_each_waits_its_own_hour() {
        let hour = Duration::from_secs(3600);
        let (mut gate, start) = (UpgradeGate::new(hour), now());
        let mut evaluate = |all, after: Duration| {
            let known = KnownVersions {
                own: 5,
                voters: 5,
                all,
                behind: Vec::new(),
            };
            gate.evaluate(3, &known, UpgradeChoice::Wait, start + after)
        };
        assert_eq!(evaluate(4, Duration::ZERO), UpgradeStatus::Waits(hour));
        assert_eq!(evaluate(5, hour / 2), UpgradeStatus::Waits(hour));
        assert_eq!(evaluate(5, hour * 3 / 2), UpgradeStatus::Raise(5));
    }

    #[test]
    fn upgrade_waits_for_all_nodes_the_delay_and_any_hold() {
        let hour = Duration::from_secs(3600);
        let (mut gate, start) = (UpgradeGate::new(hour), now());
        let known = |voters, all| KnownVersions {
            own: 4,
            voters,
            all,
            behind: vec!["edge edge-0".into()],
        };
        let wait = UpgradeChoice::Wait;
        assert_eq!(
            gate.evaluate(1, &known(3, 3), wait, start),
            UpgradeStatus::Raise(3)
        );
        let behind = UpgradeStatus::Behind(vec!["edge edge-0".into()]);
        assert_eq!(gate.evaluate(3, &known(4, 3), wait, start), behind);
        assert_eq!(
            gate.evaluate(3, &known(4, 4), wait, start),
            UpgradeStatus::Waits(hour)
        );
        // One node restarted with the older program.
        let later = start + hour / 2;
        assert_eq!(gate.evaluate(3, &known(4, 3), wait, later), behind);
        assert_eq!(
            gate.evaluate(3, &known(4, 4), wait, later),
            UpgradeStatus::Waits(hour)
        );
        let end = later + hour;
        let all = known(4, 4);
        assert_eq!(
            gate.evaluate(3, &all, UpgradeChoice::Hold, end),
            UpgradeStatus::Held
        );
        assert_eq!(gate.evaluate(3, &all, wait, end), UpgradeStatus::Raise(4));
        assert_eq!(gate.evaluate(4, &all, wait, end), UpgradeStatus::Done);

        let mut gate = UpgradeGate::new(hour);
        let finish = gate.evaluate(3, &all, UpgradeChoice::Finish, start);
        assert_eq!(finish, UpgradeStatus::Raise(4));
        gate.cluster_created();
        assert_eq!(gate.evaluate(3, &all, wait, start), UpgradeStatus::Raise(4));
    }
}
