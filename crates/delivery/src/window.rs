//! How many connections a next hop gets at once, learned from what happens to them. Pure.
//!
//! Postfix's idea: success opens the window slowly (a full window of successes adds one connection), a connection
//! failure closes it at once by one, and when a window's worth of failures in a row brought nothing, the next hop is dead for
//! a while. Replies to a transaction say nothing of the next hop's capacity and do not count: a 550 for a mailbox is a
//! success of the connection that brought it.
//!
//! A host that serves some connections and refuses one more has told how many it allows. That is no failure: the window
//! closes to that number at once, and one more is tried now and then, ever more seldom while it is refused.

use std::time::{Duration, Instant};

/// Connections that a declared next hop may get at once from the start.
const WINDOW_START: u32 = 20;
/// The same for a stranger's hosts, as in Postfix. Until the first failure each success adds one.
const WINDOW_SLOW_START: u32 = 5;
/// Failures in a row, whatever the window, after which a next hop is dead: one host's refusals, not one unlucky route.
const FAILURES_BEFORE_BACKOFF: u32 = 5;
/// How long a next hop is left alone after it died the first time; doubles each further time.
const BACKOFF_MIN: Duration = Duration::from_secs(15);
/// The longest that a next hop is left alone: it is found again within this time once it answers.
const BACKOFF_MAX: Duration = Duration::from_secs(600);
/// How long no more connections are tried than a host allowed; doubles each time that one more is refused.
const PROBE_DELAY_MIN: Duration = Duration::from_secs(5);
/// The longest: a limit that was raised is found within this time.
const PROBE_DELAY_MAX: Duration = Duration::from_secs(600);
/// Successes are counted in parts of a connection, so that integers do.
const SCALE: u32 = 1 << 10;

/// One next hop's window.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionWindow {
    /// In [`SCALE`]s of a connection; never below one whole.
    size: u32,
    limit: u32,
    is_starting: bool,
    consecutive_failures: u32,
    consecutive_backoffs: u32,
    observed_limit: Option<ObservedLimit>,
}

/// What a host that refused one more connection has shown to allow.
#[derive(Clone, Copy, Debug)]
struct ObservedLimit {
    connections: u32,
    /// Until when no more are tried.
    until: Instant,
    /// How long that was.
    probe_delay: Duration,
}

impl ConnectionWindow {
    /// A new next hop's window; `limit` is the most connections that settings allow (at least one is).
    pub(crate) fn new(limit: u32) -> ConnectionWindow {
        let limit = limit.clamp(1, u32::MAX / SCALE);
        ConnectionWindow {
            size: WINDOW_START.min(limit) * SCALE,
            limit,
            is_starting: false,
            consecutive_failures: 0,
            consecutive_backoffs: 0,
            observed_limit: None,
        }
    }

    /// The same with a slow start.
    pub(crate) fn with_slow_start(limit: u32) -> ConnectionWindow {
        let window = ConnectionWindow::new(limit);
        ConnectionWindow {
            size: window.size.min(WINDOW_SLOW_START * SCALE),
            is_starting: true,
            ..window
        }
    }

    /// Connections allowed now.
    pub(crate) fn connections(&self) -> u32 {
        self.size / SCALE
    }

    /// The same now: when it is time to try one more than a host allowed, there is room for it, whatever the others do.
    pub(crate) fn connections_at(&self, now: Instant) -> u32 {
        let due = self.observed_limit.filter(|allowed| now >= allowed.until);
        let one_more = due.map_or(0, |allowed| allowed.connections + 1);
        self.connections().max(one_more.min(self.limit))
    }

    /// A transaction came to its end on a live connection.
    pub(crate) fn record_success(&mut self, now: Instant) {
        self.consecutive_failures = 0;
        self.consecutive_backoffs = 0;
        let limit = match self.observed_limit {
            Some(allowed) => allowed.connections + u32::from(now >= allowed.until),
            None => self.limit,
        };
        let successes = if self.is_starting {
            1
        } else {
            self.connections().max(1)
        };
        let grown = self.size.saturating_add(SCALE / successes);
        self.size = grown.min(limit.min(self.limit) * SCALE);
    }

    /// So many connections stand at once.
    pub(crate) fn record_established(&mut self, connections: u32, now: Instant) {
        if let Some(allowed) = &mut self.observed_limit
            && connections > allowed.connections
        {
            // The limit is higher than it was: the next one may be tried at once.
            (allowed.connections, allowed.until) = (connections, now);
            allowed.probe_delay = Duration::ZERO;
        }
    }

    /// One more connection was refused while `others` stand or are being made.
    pub(crate) fn record_limit_reached(&mut self, others: u32, now: Instant) {
        let others = others.max(1);
        self.is_starting = false;
        // Of several that are refused at once each leaves fewer others: that is one lesson.
        let before = self.observed_limit.filter(|allowed| now >= allowed.until);
        let probe_delay = match (before, self.observed_limit) {
            (Some(before), _) => before.probe_delay.saturating_mul(2),
            (None, Some(same)) => same.probe_delay,
            (None, None) => PROBE_DELAY_MIN,
        };
        let probe_delay = probe_delay.clamp(PROBE_DELAY_MIN, PROBE_DELAY_MAX);
        self.observed_limit = Some(ObservedLimit {
            connections: others,
            until: now + probe_delay,
            probe_delay,
        });
        self.size = self.size.min(others * SCALE);
    }

    /// No host of the next hop could be reached. `jitter` (0 to 255) adds up to a quarter to the back-off. Says for how long
    /// the next hop is dead, when it is.
    pub(crate) fn record_failure(&mut self, jitter: u8) -> Option<Duration> {
        let cohort = self.connections().min(FAILURES_BEFORE_BACKOFF);
        self.size = self.size.saturating_sub(SCALE).max(SCALE);
        (self.consecutive_failures, self.is_starting) = (self.consecutive_failures + 1, false);
        (self.consecutive_failures >= cohort).then(|| self.start_backoff(jitter))
    }

    /// Nothing can be sent there now. Says for how long it is left alone.
    pub(crate) fn start_backoff(&mut self, jitter: u8) -> Duration {
        (self.consecutive_failures, self.is_starting) = (0, false);
        // What was refused while it died says nothing of what it allows when it lives.
        self.observed_limit = None;
        // The first connection after the pause is a probe: one is enough to learn that the next hop is still dead.
        self.size = SCALE;
        let doubled = BACKOFF_MIN.saturating_mul(1 << self.consecutive_backoffs.min(16));
        self.consecutive_backoffs = self.consecutive_backoffs.saturating_add(1);
        let pause = doubled.min(BACKOFF_MAX);
        pause * (256 + u32::from(jitter) / 4) / 256
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_of_successes_adds_about_one_and_the_limit_holds() {
        let mut window = ConnectionWindow::new(30);
        assert_eq!(window.connections(), 20);
        for _ in 0..22 {
            window.record_success(Instant::now());
        }
        assert_eq!(window.connections(), 21);
        for _ in 0..10_000 {
            window.record_success(Instant::now());
        }
        assert_eq!(window.connections(), 30);
    }

    #[test]
    fn a_slow_start_doubles_until_the_first_failure() {
        let mut window = ConnectionWindow::with_slow_start(100);
        (0..5).for_each(|_| window.record_success(Instant::now()));
        assert_eq!(window.connections(), 10);
        window.record_failure(0);
        (0..5).for_each(|_| window.record_success(Instant::now()));
        assert_eq!(window.connections(), 9);
    }

    #[test]
    fn one_failure_undoes_a_window_of_successes() {
        let mut window = ConnectionWindow::new(100);
        assert_eq!(window.record_failure(128), None);
        assert_eq!(window.connections(), 19);
    }

    #[test]
    fn host_limit_is_learned_and_probed_with_backoff() {
        let mut now = Instant::now();
        let mut window = ConnectionWindow::new(20);
        // Twenty at once, and two are welcome.
        for others in (2..20).rev() {
            window.record_limit_reached(others, now);
        }
        assert_eq!(window.connections_at(now), 2);
        // Also when the two are busy for long.
        assert_eq!(window.connections_at(now + PROBE_DELAY_MIN), 3);
        let mut tried = 0;
        for _ in 0..3600 * 10 {
            now += Duration::from_millis(100);
            window.record_success(now);
            window.record_established(2, now);
            if window.connections() > 2 {
                window.record_limit_reached(2, now);
                tried += 1;
            }
            assert_eq!(window.connections(), 2);
        }
        assert!((7..=14).contains(&tried), "{tried} in an hour");
        // The host allows more from now on.
        for _ in 0..PROBE_DELAY_MAX.as_secs() + 400 {
            now += Duration::from_secs(1);
            window.record_success(now);
            window.record_established(window.connections(), now);
        }
        assert_eq!(window.connections(), 20);
    }

    #[test]
    fn backoff_grows_and_resets_after_one_success() {
        let mut window = ConnectionWindow::new(20);
        let first = (0..FAILURES_BEFORE_BACKOFF)
            .find_map(|_| window.record_failure(0))
            .expect("dead after a cohort");
        assert_eq!(first, BACKOFF_MIN);
        assert_eq!(window.connections(), 1);
        // A single probe decides from now on.
        assert_eq!(window.record_failure(0), Some(BACKOFF_MIN * 2));
        for _ in 0..20 {
            let pause = window.record_failure(255).expect("still dead");
            assert!((BACKOFF_MIN * 4..=BACKOFF_MAX * 5 / 4).contains(&pause));
        }
        window.record_success(Instant::now());
        assert_eq!(window.connections(), 2);
        assert_eq!(
            window.record_failure(128),
            None,
            "one failure after a success kills no next hop"
        );
    }
}
