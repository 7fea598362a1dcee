//! Decides when a new state machine version is activated. Stored data cannot be downgraded, so
//! activation waits until every node supports the version, then one more hour. An administrator can
//! hold it.

use std::fmt;
use std::time::{Duration, Instant};

use queue::version::ALLOWED_BY_CONTROL;

use crate::planted::{PlantedBug as Bug, planted};

/// The administrator's setting for when new state machine versions (storage formats) are activated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum UpgradeMode {
    /// Activate automatically after the waiting period.
    #[default]
    Wait,
    /// Do not activate new versions.
    Hold,
    /// Activate as soon as every node supports the version.
    Finish,
}

impl UpgradeMode {
    /// Returns the string under which this upgrade setting is stored.
    pub fn as_str(self) -> &'static str {
        match self {
            UpgradeMode::Wait => "wait",
            UpgradeMode::Hold => "hold",
            UpgradeMode::Finish => "finish",
        }
    }

    /// Parses the string under which an upgrade setting is stored. Unknown values map to the
    /// default, `Wait`.
    pub fn parse(text: &[u8]) -> UpgradeMode {
        let all = [UpgradeMode::Hold, UpgradeMode::Finish];
        let found = all.into_iter().find(|one| one.as_str().as_bytes() == text);
        found.unwrap_or_default()
    }
}

/// The state machine versions that a cluster's nodes support.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SupportedVersions {
    /// Newest version supported by the control group's leader.
    pub own: u32,
    /// Newest version supported by all of the control group's voters.
    pub voters: u32,
    /// Newest version supported by every queue, edge and delivery node.
    pub all: u32,
    /// Some of the nodes that are older than the leader or have not reported.
    pub behind: Vec<String>,
}

/// The status of the upgrade to the next state machine version (storage format).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum UpgradeStatus {
    /// The newest version is active.
    Done,
    /// This state machine version should be activated now.
    Raise(u32),
    /// Every node supports the version, and this much waiting time remains.
    Waits(Duration),
    /// An administrator is holding the upgrade.
    Held,
    /// These nodes do not support the version.
    Behind(Vec<String>),
}

/// Tracks how long every node has supported the next state machine version, to delay its
/// activation. A new control group leader restarts the wait.
#[derive(Debug)]
pub struct VersionActivationGate {
    wait: Duration,
    /// The next version, and since when every node has supported it.
    since: Option<(u32, Instant)>,
    /// Whether this program created the cluster, so there is no older version to roll back to.
    is_new_cluster: bool,
}

impl VersionActivationGate {
    /// Creates a gate that delays the activation of each new state machine version by `wait`.
    pub fn new(wait: Duration) -> VersionActivationGate {
        VersionActivationGate {
            wait,
            since: None,
            is_new_cluster: false,
        }
    }

    /// Records that the cluster was just created, so a new state machine version is activated
    /// without the waiting period.
    pub fn mark_new_cluster(&mut self) {
        self.is_new_cluster = true;
    }

    /// Returns the status of the upgrade from version `active_version`.
    pub fn evaluate_upgrade(
        &mut self,
        active_version: u32,
        known: &SupportedVersions,
        choice: UpgradeMode,
        now: Instant,
    ) -> UpgradeStatus {
        // Versions below `ALLOWED_BY_CONTROL` are activated as soon as the Raft voters support
        // them, matching the behavior of older releases.
        let early = known.voters.min(known.own).min(ALLOWED_BY_CONTROL - 1);
        if early > active_version {
            return UpgradeStatus::Raise(early);
        }
        if known.own <= active_version {
            return UpgradeStatus::Done;
        }
        let all = if planted(Bug::UpgradeIgnoresClients) {
            known.voters
        } else {
            known.all
        };
        let next = all.min(known.voters).min(known.own);
        if next <= active_version {
            self.since = None;
            return UpgradeStatus::Behind(known.behind.clone());
        }
        self.since.take_if(|(version, _)| *version != next);
        let (_, since) = *self.since.get_or_insert((next, now));
        let left = self
            .wait
            .saturating_sub(now.saturating_duration_since(since));
        match choice {
            UpgradeMode::Hold if planted(Bug::UpgradeIgnoresHold) => UpgradeStatus::Raise(next),
            UpgradeMode::Wait if planted(Bug::UpgradeSkipsWait) => UpgradeStatus::Raise(next),
            UpgradeMode::Finish if planted(Bug::UpgradeIgnoresFinish) => UpgradeStatus::Waits(left),
            UpgradeMode::Hold => UpgradeStatus::Held,
            UpgradeMode::Wait if !self.is_new_cluster && !left.is_zero() => {
                UpgradeStatus::Waits(left)
            }
            UpgradeMode::Wait | UpgradeMode::Finish => UpgradeStatus::Raise(next),
        }
    }
}

impl fmt::Display for UpgradeStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            UpgradeStatus::Done => f.write_str("the latest storage format is active"),
            UpgradeStatus::Raise(_) => f.write_str("the new storage format is being activated"),
            UpgradeStatus::Waits(left) => write!(
                f,
                "all nodes support the new storage format, which will be activated in {} min. \
                 Until then you can still roll back to the older release: run `postroad upgrade \
                 hold` to postpone activation, or `postroad upgrade finish` to activate it now",
                left.as_secs().div_ceil(60)
            ),
            UpgradeStatus::Held => f.write_str(
                "activation of the new storage format is on hold, so you can still roll back \
                 to the older release; run `postroad upgrade finish` to activate it",
            ),
            UpgradeStatus::Behind(nodes) => write!(
                f,
                "the new storage format cannot be activated yet because these nodes run an older release or have not reported their version: {}",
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
        let (mut gate, start) = (VersionActivationGate::new(hour), now());
        let mut evaluate_upgrade = |all, after: Duration| {
            let known = SupportedVersions {
                own: 5,
                voters: 5,
                all,
                behind: Vec::new(),
            };
            gate.evaluate_upgrade(3, &known, UpgradeMode::Wait, start + after)
        };
        assert_eq!(
            evaluate_upgrade(4, Duration::ZERO),
            UpgradeStatus::Waits(hour)
        );
        assert_eq!(evaluate_upgrade(5, hour / 2), UpgradeStatus::Waits(hour));
        assert_eq!(evaluate_upgrade(5, hour * 3 / 2), UpgradeStatus::Raise(5));
    }

    #[test]
    fn upgrade_waits_for_all_nodes_the_delay_and_any_hold() {
        let hour = Duration::from_secs(3600);
        let (mut gate, start) = (VersionActivationGate::new(hour), now());
        let known = |voters, all| SupportedVersions {
            own: 4,
            voters,
            all,
            behind: vec!["edge edge-0".into()],
        };
        let wait = UpgradeMode::Wait;
        assert_eq!(
            gate.evaluate_upgrade(1, &known(3, 3), wait, start),
            UpgradeStatus::Raise(3)
        );
        let behind = UpgradeStatus::Behind(vec!["edge edge-0".into()]);
        assert_eq!(gate.evaluate_upgrade(3, &known(4, 3), wait, start), behind);
        assert_eq!(
            gate.evaluate_upgrade(3, &known(4, 4), wait, start),
            UpgradeStatus::Waits(hour)
        );
        // Simulate one node restarting with the older release. The waiting period must start over.
        let later = start + hour / 2;
        assert_eq!(gate.evaluate_upgrade(3, &known(4, 3), wait, later), behind);
        assert_eq!(
            gate.evaluate_upgrade(3, &known(4, 4), wait, later),
            UpgradeStatus::Waits(hour)
        );
        let end = later + hour;
        let all = known(4, 4);
        assert_eq!(
            gate.evaluate_upgrade(3, &all, UpgradeMode::Hold, end),
            UpgradeStatus::Held
        );
        assert_eq!(
            gate.evaluate_upgrade(3, &all, wait, end),
            UpgradeStatus::Raise(4)
        );
        assert_eq!(
            gate.evaluate_upgrade(4, &all, wait, end),
            UpgradeStatus::Done
        );

        let mut gate = VersionActivationGate::new(hour);
        let finish = gate.evaluate_upgrade(3, &all, UpgradeMode::Finish, start);
        assert_eq!(finish, UpgradeStatus::Raise(4));
        gate.mark_new_cluster();
        assert_eq!(
            gate.evaluate_upgrade(3, &all, wait, start),
            UpgradeStatus::Raise(4)
        );
    }
}
