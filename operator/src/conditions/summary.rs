//! Conditions derived from `Ready`. kstatus, which Helm 4 and Flux use for waiting, reads
//! `Reconciling` and `Stalled`.

use resource::ConditionStatus::{False, True};

use super::{Conditions, Reason, find};

/// Reasons that need human action. Others may be transient: resources are applied in any order, and
/// quotas free up.
const STALLED: [Reason; 10] = [
    Reason::ContainerNotCreated,
    Reason::CrashLoop,
    Reason::ImageNotLoaded,
    Reason::ImagePullFailed,
    Reason::Invalid,
    Reason::QueuePoolConflict,
    Reason::RolloutStalled,
    Reason::Unschedulable,
    Reason::VolumeCannotGrow,
    Reason::VolumeNotBound,
];
const PROGRESSING: [Reason; 3] = [Reason::Working, Reason::PodsNotReady, Reason::NotItsTurn];

impl Conditions<'_> {
    /// Sets `Reconciling` and `Stalled`, and `Progressing` and `Degraded` unless the caller did.
    /// Call it after `Ready` is final.
    pub fn summarize(&mut self) {
        // Only a paused pool leaves `Ready` unset. The previous value is still valid for the same
        // generation.
        let previous =
            find(self.before, "Ready").filter(|old| old.observed_generation == self.generation);
        let Some(ready) = find(&self.after, "Ready").or(previous).cloned() else {
            let text = "the RelayCluster is paused, so this spec is not applied";
            self.set("Ready", false, Reason::Paused, text);
            return self.summarize();
        };
        let is = |reasons: &[Reason]| reasons.iter().any(|one| one.text() == ready.reason);
        let stalled = is(&STALLED);
        let failed = stalled || is(&[Reason::Rejected]);
        for (type_, holds, overrides) in [
            ("Stalled", stalled, true),
            ("Reconciling", ready.status != True && !stalled, true),
            ("Progressing", is(&PROGRESSING), false),
            ("Degraded", failed, failed),
        ] {
            if overrides || find(&self.after, type_).is_none() {
                let status = if holds { True } else { False };
                self.put(type_, status, ready.reason.clone(), ready.message.clone());
            }
        }
    }

    /// Sets a condition with the reason and message of a pool's condition.
    pub fn inherit(&mut self, type_: &str, holds: bool, pool: &str, from: &resource::Condition) {
        let status = if holds { True } else { False };
        let message = format!("{pool}: {}", from.message);
        self.put(type_, status, from.reason.clone(), message);
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    #[test]
    fn only_reasons_needing_human_action_set_stalled() {
        for (reason, expected) in [
            (Reason::AsDeclared, ""),
            (Reason::Working, "Reconciling Progressing"),
            (Reason::ClusterNotFound, "Reconciling"),
            (Reason::OutsideMaintenanceWindow, "Reconciling"),
            (Reason::Rejected, "Reconciling Degraded"),
            (Reason::Invalid, "Stalled Degraded"),
        ] {
            let mut conditions = Conditions::new(&[], Some(1), Timestamp::UNIX_EPOCH);
            conditions.set("Ready", reason == Reason::AsDeclared, reason, "why");
            conditions.summarize();
            let mut holding = vec!["Stalled", "Reconciling", "Progressing", "Degraded"];
            holding.retain(|type_| conditions.is(type_));
            assert_eq!(holding.join(" "), expected, "{reason:?}");
        }
    }

    #[test]
    fn a_paused_pool_stays_ready_until_its_spec_changes() {
        let mut first = Conditions::new(&[], Some(1), Timestamp::UNIX_EPOCH);
        first.set("Ready", true, Reason::AsDeclared, "why");
        let first = first.finish(&[]);
        for (generation, waits) in [(1, false), (2, true)] {
            let mut next = Conditions::new(&first, Some(generation), Timestamp::UNIX_EPOCH);
            next.summarize();
            assert_eq!(next.is("Reconciling"), waits);
            assert_eq!(next.is_not("Ready"), waits);
        }
    }
}
