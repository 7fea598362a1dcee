//! Cluster-wide congestion control, driven by a provider's replies. A rejection cuts the rate and
//! connection window sharply; successes restore them slowly.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use proto::v1;

use crate::{RATE_WINDOW, millis};

/// Initial connection window for a known provider.
const WINDOW_START: f64 = 2.0;
/// A full window grows by one connection after this time even without a success, so one
/// unresponsive host cannot block the provider's other hosts.
const WIDEN_AFTER: Duration = Duration::from_secs(1);
/// Replaces `WIDEN_AFTER` after a rejection.
const WIDEN_CAUTIOUSLY_AFTER: Duration = Duration::from_secs(15);
/// How long the window stays fixed after a "too many connections" reply.
const WINDOW_HOLD_TIME: Duration = Duration::from_secs(60);
/// Lower bound of the first rate estimate, in messages per second. `RATE_MIN` bounds later
/// estimates.
const RATE_FIRST_MIN: f64 = 1.0;
const RATE_MIN: f64 = 1.0 / 60.0;
/// Factor applied to the rate after a slow-down signal. A pause costs more and uses `PAUSE_FACTOR`.
const SLOW_DOWN_FACTOR: f64 = 0.7;
const PAUSE_FACTOR: f64 = 0.5;
/// Rate growth per second of sending, until a second rejection locates the provider's limit.
const GROWTH_SEARCHING: f64 = 0.1;
/// Rate growth per pause duration once the limit is located. The longer a rejection stops mail, the
/// less often one is risked.
const GROWTH_PER_PAUSE: f64 = 0.03;
/// Maximum fraction by which one message raises the rate.
const GROWTH_STEP_MAX: f64 = 0.1;
/// Consecutive rejections double the pause, up to this limit.
const PAUSE_DOUBLED_MAX: Duration = Duration::from_secs(600);
/// The longest pause a node may request. Equals the longest pause of a reply rule.
const PAUSE_MAX: Duration = Duration::from_secs(24 * 3600);
/// Learned limits are dropped after this long without a rejection.
const LEARNED_LIMIT_TTL: Duration = Duration::from_secs(900);
/// A provider without connections for this long returns to slow start.
const IDLE_AFTER: Duration = Duration::from_secs(60);

/// The reply rule and SMTP reply that caused a restriction.
#[derive(Clone, Debug, Default)]
pub(crate) struct ThrottleCause {
    pub(crate) rule: String,
    pub(crate) reply: String,
}

#[derive(Debug)]
pub(crate) struct ProviderThrottle {
    window: f64,
    /// Start of the wait before the next time-based window growth. Successes do not grow the window
    /// before `held_until`.
    widened: Instant,
    held_until: Instant,
    /// Learned rate, in messages per second.
    rate: Option<f64>,
    growth: f64,
    /// Rejections since the last success.
    consecutive_rejections: u32,
    /// End of the last pause, or time of the last rejection. `None` if there was neither.
    pub(crate) backoff_until: Option<Instant>,
    pub(crate) cause: ThrottleCause,
    /// Paused tenants, with the end and cause of each pause.
    paused_tenants: BTreeMap<String, (Instant, ThrottleCause)>,
    /// Open connections across all nodes, as of the last allocator run.
    pub(crate) open: u32,
    pub(crate) established: u32,
    pub(crate) last_active: Instant,
}

impl ProviderThrottle {
    pub(crate) fn new(now: Instant) -> ProviderThrottle {
        ProviderThrottle {
            window: WINDOW_START,
            widened: now,
            held_until: now,
            rate: None,
            growth: GROWTH_SEARCHING,
            consecutive_rejections: 0,
            backoff_until: None,
            cause: ThrottleCause::default(),
            paused_tenants: BTreeMap::new(),
            open: 0,
            established: 0,
            last_active: now,
        }
    }

    pub(crate) fn connections(&self) -> u32 {
        self.window as u32
    }

    /// Returns the learned rate in messages per hour, or 0 if there is none.
    pub(crate) fn per_hour(&self) -> u32 {
        self.rate.map_or(0, |rate| (rate * 3600.0).ceil() as u32)
    }

    /// Whether a learned rate applies. If so, it also limits the provider's sites that do not use
    /// slow start.
    pub(crate) fn is_throttled(&self) -> bool {
        self.rate.is_some()
    }

    /// Grows the window to include connections opened before this allocator knew of them.
    pub(crate) fn adopt(&mut self, connections: u32) {
        if self.backoff_until.is_none() {
            self.window += f64::from(connections);
        }
    }

    pub(crate) fn record_accepted(&mut self, count: u32, now: Instant) {
        // Messages in flight when a pause began say nothing about the provider's state after it.
        if count == 0 || self.backoff_until.is_some_and(|from| now < from) {
            return;
        }
        self.consecutive_rejections = 0;
        let count = f64::from(count);
        if now >= self.held_until {
            let step = self.backoff_until.map_or(1.0, |_| 1.0 / self.window);
            let useful = self.window.max(f64::from(self.open) * 2.0);
            self.window = (self.window + count * step).min(useful);
        }
        if let Some(rate) = &mut self.rate {
            *rate += count * self.growth.min(*rate * GROWTH_STEP_MAX);
        }
    }

    /// Called when the window blocks a site that has no connection. Grows the window if enough time
    /// has passed.
    pub(crate) fn widen_if_due(&mut self, now: Instant) {
        let after = match self.backoff_until {
            Some(_) => WIDEN_CAUTIOUSLY_AFTER,
            None => WIDEN_AFTER,
        };
        if now >= self.widened.max(self.held_until) + after && self.consecutive_rejections == 0 {
            (self.window, self.widened) = (self.window + 1.0, now);
        }
    }

    /// Applies a rejection from the provider. `nodes` is the number of nodes sending to it.
    pub(crate) fn signal(&mut self, signal: &v1::ProviderSignal, nodes: u32, now: Instant) {
        let cause = ThrottleCause {
            rule: signal.rule.clone(),
            reply: signal.reply.clone(),
        };
        let pause = Duration::from_millis(signal.pause_ms.into()).min(PAUSE_MAX);
        let factor = match signal.kind() {
            v1::SignalKind::Unspecified => return,
            v1::SignalKind::Pause if !signal.tenant.is_empty() => {
                self.paused_tenants
                    .insert(signal.tenant.clone(), (now + pause, cause));
                return;
            }
            v1::SignalKind::FewerConnections => {
                self.window = self.window.min(f64::from(self.established.max(1)));
                self.held_until = now + WINDOW_HOLD_TIME;
                self.backoff_until = self.backoff_until.max(Some(now));
                self.cause = cause;
                return;
            }
            v1::SignalKind::SlowDown => SLOW_DOWN_FACTOR,
            v1::SignalKind::Pause => PAUSE_FACTOR,
        };
        // Rejections of concurrent messages count as one, but the longest pause wins.
        if let Some(until) = self.backoff_until.filter(|until| now < *until) {
            if signal.kind() == v1::SignalKind::Pause && now + pause > until {
                (self.backoff_until, self.cause) = (Some(now + pause), cause);
                self.window = 1.0;
            }
            return;
        }
        let observed_rate =
            f64::from(signal.accepted) * f64::from(nodes) / RATE_WINDOW.as_secs_f64();
        let is_searching = self.rate.is_none() || self.consecutive_rejections > 0;
        self.rate = Some(match self.rate {
            None => (observed_rate * factor * factor).max(RATE_FIRST_MIN),
            Some(rate) => {
                (rate.min((observed_rate * 2.0).max(RATE_FIRST_MIN)) * factor).max(RATE_MIN)
            }
        });
        if !is_searching || pause > crate::LONG_PAUSE {
            self.growth = GROWTH_PER_PAUSE / pause.as_secs_f64().max(1.0);
        }
        self.window = match (signal.kind(), self.consecutive_rejections) {
            (v1::SignalKind::SlowDown, 0) => (self.window.min(f64::from(self.open)) / 2.0).max(1.0),
            _ => 1.0,
        };
        let doubled = pause.saturating_mul(1 << self.consecutive_rejections.min(16));
        let until = now + doubled.min(PAUSE_DOUBLED_MAX).max(pause);
        (self.backoff_until, self.widened, self.cause) = (Some(until), until, cause);
        self.consecutive_rejections += 1;
    }

    /// Restores a throttle that a node received from an earlier allocator.
    pub(crate) fn restore(&mut self, throttle: &v1::Throttle, now: Instant) {
        let until = now + Duration::from_millis(throttle.paused_ms.into()).min(PAUSE_MAX);
        let cause = ThrottleCause {
            rule: throttle.rule.clone(),
            reply: throttle.reply.clone(),
        };
        if !throttle.tenant.is_empty() {
            let known = self.paused_tenants.entry(throttle.tenant.clone());
            known.or_insert((until, cause));
        } else if self.rate.is_none() || throttle.paused_ms > 0 && self.backoff_until < Some(until)
        {
            let rate = match throttle.per_hour {
                0 => RATE_FIRST_MIN,
                per_hour => (f64::from(per_hour) / 3600.0).max(RATE_MIN),
            };
            (self.rate, self.backoff_until, self.cause) = (Some(rate), Some(until), cause);
            (self.window, self.growth) = (1.0, GROWTH_PER_PAUSE / RATE_WINDOW.as_secs_f64());
        }
    }

    /// Manually ends a tenant's pause, or all pauses if `tenant` is empty. Returns whether a pause
    /// was active.
    pub(crate) fn resume(&mut self, tenant: &str, now: Instant) -> bool {
        let before = self.paused_tenants.len();
        self.paused_tenants
            .retain(|paused, _| !tenant.is_empty() && paused != tenant);
        let ends = tenant.is_empty() && self.backoff_until > Some(now);
        if ends {
            (self.backoff_until, self.widened) = (Some(now), now);
        }
        ends || self.paused_tenants.len() < before
    }

    /// Removes expired state. Returns whether any state remains.
    pub(crate) fn expire(&mut self, now: Instant) -> bool {
        self.paused_tenants.retain(|_, (until, _)| now < *until);
        if (self.backoff_until).is_some_and(|from| now >= from + LEARNED_LIMIT_TTL) {
            (self.backoff_until, self.rate, self.consecutive_rejections) = (None, None, 0);
            self.growth = GROWTH_SEARCHING;
        }
        self.backoff_until.is_some()
            || !self.paused_tenants.is_empty()
            || now < self.last_active + IDLE_AFTER
    }

    /// Returns the throttles to send to the nodes.
    pub(crate) fn throttles(&self, provider: &str, now: Instant) -> Vec<v1::Throttle> {
        let throttle =
            |tenant: &str, until: Instant, per_hour, cause: &ThrottleCause| v1::Throttle {
                provider: provider.to_owned(),
                tenant: tenant.to_owned(),
                paused_ms: millis(until.saturating_duration_since(now)),
                per_hour,
                rule: cause.rule.clone(),
                reply: cause.reply.clone(),
            };
        let all = self.backoff_until.filter(|_| self.is_throttled());
        let all = all.map(|until| throttle("", until, self.per_hour(), &self.cause));
        let senders = self.paused_tenants.iter();
        let senders = senders.map(|(tenant, (until, cause))| throttle(tenant, *until, 0, cause));
        all.into_iter().chain(senders).collect()
    }
}
