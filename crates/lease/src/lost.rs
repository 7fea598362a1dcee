//! Lease sessions that ended unasked: a log has one line when the first one ends, and one when every shard has one again.

use std::time::Instant;

/// What has ended since every shard had a lease session.
#[derive(Debug, Default)]
pub(super) struct LostSessions {
    since: Option<Instant>,
    sessions: u32,
}

/// Whether one line says of all that the queue is away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OutageLogged {
    /// No stream to any queue node stands, and the log says so.
    Yes,
    /// Others are reached.
    No,
}

impl LostSessions {
    /// One more has ended. What it held is handed to whoever has the next one.
    pub(super) fn record_loss(
        &mut self,
        outage_logged: OutageLogged,
        shard: u32,
        session: u64,
        reason: &str,
        now: Instant,
    ) {
        self.sessions += 1;
        if outage_logged == OutageLogged::Yes || self.since.is_some() {
            tracing::debug!(shard, session, reason, "a lease session ended too");
            return;
        }
        self.since = Some(now);
        tracing::warn!(
            shard,
            session,
            reason,
            "a lease session with the queue ended: this node sends none of that shard's mail until it has another one; the next line about \
             this says when it has"
        );
    }

    /// Every shard has one; how many had ended, where any had.
    pub(super) fn record_recovery(&mut self, now: Instant) -> Option<u32> {
        let sessions = std::mem::take(&mut self.sessions);
        let since = self.since.take()?;
        tracing::info!(
            sessions,
            seconds = now.saturating_duration_since(since).as_secs(),
            "this node has a lease session of every shard again"
        );
        Some(sessions)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simultaneous_session_losses_are_logged_once() {
        let (mut lost, now) = (LostSessions::default(), crate::leased::tests::now());
        assert_eq!(lost.record_recovery(now), None);
        (0..16).for_each(|shard| lost.record_loss(OutageLogged::No, shard, 1, "restart", now));
        assert_eq!(lost.record_recovery(now), Some(16));
        assert_eq!(lost.record_recovery(now), None);
        (0..16).for_each(|shard| lost.record_loss(OutageLogged::Yes, shard, 1, "outage", now));
        assert_eq!(lost.record_recovery(now), None);
    }
}
