//! Config shared by all leaders on this node: retry policy and DSN settings. At startup, leaders
//! wait until it arrives.

use std::time::{Duration, Instant};

use leader::{LeaderContext, LeaderOutput};

use super::StateThread;

/// How long leaders wait for config at startup. A missing or unreachable config source must not
/// stop mail. Clients retry for longer than this.
const CONFIG_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Tracks the startup wait for config.
#[derive(Debug, Default)]
pub struct ConfigWait {
    /// The deadline, or `None` until the node first leads. After a power failure the other nodes
    /// may start minutes later, and no config can arrive before then.
    until: Option<Instant>,
}

impl ConfigWait {
    /// Returns whether the config has arrived, or the timeout has elapsed since the node first
    /// became a leader.
    fn is_over(&mut self, has_config: bool, leads: bool, now: Instant) -> bool {
        if leads {
            self.until.get_or_insert(now + CONFIG_WAIT_TIMEOUT);
        }
        has_config || self.until.is_some_and(|until| now >= until)
    }
}

impl StateThread {
    /// Applies config changes. They affect future decisions only.
    pub(super) fn apply_config_changes(&mut self) {
        // Check the DSN settings first: the sender publishes the retry policy before them.
        let has_config = self.config_wait.is_some() && self.report_settings.borrow().is_some();
        self.update_retry_policy();
        self.update_report_settings();
        let Some(untold) = &mut self.config_wait else {
            return;
        };
        let leads = self.shards.values().any(|shard| shard.leader.is_some());
        if untold.is_over(has_config, leads, Instant::now()) {
            self.config_wait = None;
            self.start_waiting_leaders();
        }
    }

    fn update_retry_policy(&mut self) {
        // If the sender is gone, keep the last value.
        if !self.retry.has_changed().unwrap_or(false) {
            return;
        }
        let retry = *self.retry.borrow_and_update();
        if let Err(error) = retry.validate() {
            tracing::error!(%error, "the declared retry times are not valid; keeping the previous ones");
            return;
        }
        self.policy.retry = retry;
        let leaders = self.shards.values_mut().filter_map(|s| s.leader.as_mut());
        leaders.for_each(|leader| leader.set_retry(retry));
    }

    fn update_report_settings(&mut self) {
        if !self.report_settings.has_changed().unwrap_or(false) {
            return;
        }
        let Some(report_settings) = self.report_settings.borrow_and_update().clone() else {
            return;
        };
        self.policy.reports = report_settings.clone();
        let leaders = self.shards.values_mut().filter_map(|s| s.leader.as_mut());
        leaders.for_each(|leader| leader.set_report_settings(report_settings.clone()));
    }

    /// Starts the leaders that were waiting for config.
    fn start_waiting_leaders(&mut self) {
        let mut outs = Vec::new();
        for (group, shard) in &mut self.shards {
            let Some(leader) = &mut shard.leader else {
                continue;
            };
            let applied = shard.rows.applied().1;
            let mut out = LeaderOutput::default();
            let mut cx = LeaderContext {
                rows: &mut shard.rows,
                streams: &mut self.streams,
                bodies: &mut self.bodies,
                now: Instant::now(),
                out: &mut out,
            };
            leader.policy_ready(applied, &mut cx);
            outs.push((*group, out));
        }
        for (group, out) in outs {
            self.dispatch_output(group, out);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The timeout must not expire before the other nodes start, or the first mail would use the
    /// default retry policy.
    #[test]
    fn config_wait_starts_when_node_first_leads() {
        let (mut untold, begun) = (ConfigWait::default(), Instant::now());
        let late = begun + 60 * CONFIG_WAIT_TIMEOUT;
        assert!(!untold.is_over(false, false, late));
        assert!(!untold.is_over(false, true, late));
        assert!(untold.is_over(true, true, late));
        // Regaining leadership does not restart the wait.
        assert!(!untold.is_over(false, false, late + CONFIG_WAIT_TIMEOUT / 2));
        assert!(untold.is_over(false, true, late + CONFIG_WAIT_TIMEOUT));
    }
}
