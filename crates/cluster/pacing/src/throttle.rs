//! Cluster-wide congestion control, driven by a provider's replies. A rejection cuts the rate and
//! connection window sharply; successes restore them slowly.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use proto::v1;

use crate::{RATE_ESTIMATION_WINDOW, millis_rounded_up};

/// Initial connection window (the cluster-wide number of allowed connections) for a known provider.
const INITIAL_CONNECTION_WINDOW: f64 = 2.0;
/// When all connections allowed to a provider are in use, one more is allowed after this time even
/// without a successful delivery, so that one unresponsive host cannot block the provider's other
/// hosts.
const WINDOW_GROWTH_DELAY: Duration = Duration::from_secs(1);
/// Once a provider has throttled us, how long all of its allowed connections must be in use,
/// without a successful delivery, before one more is allowed. Used instead of
/// `WINDOW_GROWTH_DELAY`.
const WINDOW_GROWTH_DELAY_THROTTLED: Duration = Duration::from_secs(15);
/// How long the number of connections allowed to a provider stays fixed after its "too many
/// connections" reply.
const WINDOW_HOLD_TIME: Duration = Duration::from_secs(60);
/// Lower bound of the first rate estimate, in messages per second. `LEARNED_RATE_PER_SECOND_MIN`
/// bounds later estimates.
const INITIAL_RATE_MIN: f64 = 1.0;
const LEARNED_RATE_PER_SECOND_MIN: f64 = 1.0 / 60.0;
/// Factor applied to the learned sending rate when a provider's reply asks us to slow down. A reply
/// that pauses sending costs more and uses `RATE_FACTOR_AFTER_PAUSE`.
const SLOW_DOWN_FACTOR: f64 = 0.7;
const RATE_FACTOR_AFTER_PAUSE: f64 = 0.5;
/// Relative growth of the learned sending rate per second of sending, until a second rejection
/// reveals the provider's limit.
const RATE_GROWTH_PROBING: f64 = 0.1;
/// Relative growth of the learned sending rate per pause duration, once the provider's limit is
/// known. The longer a rejection pauses mail, the more slowly the rate approaches that limit again.
const RATE_GROWTH_PER_PAUSE: f64 = 0.03;
/// Maximum fraction by which one accepted message raises the sending rate learned for a provider.
const RATE_GROWTH_STEP_MAX: f64 = 0.1;
/// Consecutive rejections by a provider double the pause in sending to it, up to this limit.
const PAUSE_BACKOFF_MAX: Duration = Duration::from_secs(600);
/// The longest pause in sending to a provider that a delivery node may request. Equals the longest
/// pause of a reply rule.
const REQUESTED_PAUSE_MAX: Duration = Duration::from_secs(24 * 3600);
/// Learned limits are dropped after this long without a rejection.
const LEARNED_LIMIT_TTL: Duration = Duration::from_secs(900);
/// A provider without connections for this long returns to slow start.
const PROVIDER_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The reply rule and SMTP reply that caused a restriction.
#[derive(Clone, Debug, Default)]
pub(crate) struct ThrottleCause {
    pub(crate) rule: String,
    pub(crate) reply: String,
}

#[derive(Debug)]
pub(crate) struct ProviderThrottle {
    window: f64,
    /// Start of the wait until the connection window next grows on a timer. Successful deliveries
    /// do not grow the window before `window_frozen_until`.
    window_grown_at: Instant,
    window_frozen_until: Instant,
    /// Learned rate, in messages per second.
    rate: Option<f64>,
    growth: f64,
    /// Start of the wait until one more connection to the provider is allowed on a timer. Before
    /// `window_frozen_until`, successful deliveries do not raise the allowed number either.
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
            window: INITIAL_CONNECTION_WINDOW,
            window_grown_at: now,
            window_frozen_until: now,
            rate: None,
            growth: RATE_GROWTH_PROBING,
            consecutive_rejections: 0,
            backoff_until: None,
            cause: ThrottleCause::default(),
            paused_tenants: BTreeMap::new(),
            open: 0,
            established: 0,
            last_active: now,
        }
    }

    pub(crate) fn allowed_connections(&self) -> u32 {
        self.window as u32
    }

    /// Returns the learned rate in messages per hour, or 0 if there is none.
    pub(crate) fn learned_rate_per_hour(&self) -> u32 {
        self.rate.map_or(0, |rate| (rate * 3600.0).ceil() as u32)
    }

    /// Returns true if a rate learned from the provider's rejections applies. That rate also limits
    /// the provider's next hops that do not use slow start.
    pub(crate) fn is_throttled(&self) -> bool {
        self.rate.is_some()
    }

    /// Grows the connection window to include connections that nodes opened before this allocator
    /// started.
    pub(crate) fn allow_inherited_connections(&mut self, connections: u32) {
        if self.backoff_until.is_none() {
            self.window += f64::from(connections);
        }
    }

    pub(crate) fn record_accepted_messages(&mut self, count: u32, now: Instant) {
        // Messages in flight when a pause began say nothing about the provider's state after it.
        if count == 0 || self.backoff_until.is_some_and(|from| now < from) {
            return;
        }
        self.consecutive_rejections = 0;
        let count = f64::from(count);
        if now >= self.window_frozen_until {
            let step = self.backoff_until.map_or(1.0, |_| 1.0 / self.window);
            let useful = self.window.max(f64::from(self.open) * 2.0);
            self.window = (self.window + count * step).min(useful);
        }
        if let Some(rate) = &mut self.rate {
            *rate += count * self.growth.min(*rate * RATE_GROWTH_STEP_MAX);
        }
    }

    /// Allows one more connection to the provider if enough time has passed. Called when the
    /// current connection limit blocks a node that has no connection to its next hop.
    pub(crate) fn grow_window_if_due(&mut self, now: Instant) {
        let after = match self.backoff_until {
            Some(_) => WINDOW_GROWTH_DELAY_THROTTLED,
            None => WINDOW_GROWTH_DELAY,
        };
        if now >= self.window_grown_at.max(self.window_frozen_until) + after
            && self.consecutive_rejections == 0
        {
            (self.window, self.window_grown_at) = (self.window + 1.0, now);
        }
    }

    /// Applies a rejection from the provider. `nodes` is the number of nodes sending to it.
    pub(crate) fn apply_rejection(
        &mut self,
        signal: &v1::ProviderSignal,
        nodes: u32,
        now: Instant,
    ) {
        let cause = ThrottleCause {
            rule: signal.rule.clone(),
            reply: signal.reply.clone(),
        };
        let pause = Duration::from_millis(signal.pause_ms.into()).min(REQUESTED_PAUSE_MAX);
        let factor = match signal.kind() {
            v1::SignalKind::Unspecified => return,
            v1::SignalKind::Pause if !signal.tenant.is_empty() => {
                self.paused_tenants
                    .insert(signal.tenant.clone(), (now + pause, cause));
                return;
            }
            v1::SignalKind::FewerConnections => {
                self.window = self.window.min(f64::from(self.established.max(1)));
                self.window_frozen_until = now + WINDOW_HOLD_TIME;
                self.backoff_until = self.backoff_until.max(Some(now));
                self.cause = cause;
                return;
            }
            v1::SignalKind::SlowDown => SLOW_DOWN_FACTOR,
            v1::SignalKind::Pause => RATE_FACTOR_AFTER_PAUSE,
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
            f64::from(signal.accepted) * f64::from(nodes) / RATE_ESTIMATION_WINDOW.as_secs_f64();
        let is_searching = self.rate.is_none() || self.consecutive_rejections > 0;
        self.rate = Some(match self.rate {
            None => (observed_rate * factor * factor).max(INITIAL_RATE_MIN),
            Some(rate) => (rate.min((observed_rate * 2.0).max(INITIAL_RATE_MIN)) * factor)
                .max(LEARNED_RATE_PER_SECOND_MIN),
        });
        if !is_searching || pause > crate::LONG_PAUSE_THRESHOLD {
            self.growth = RATE_GROWTH_PER_PAUSE / pause.as_secs_f64().max(1.0);
        }
        self.window = match (signal.kind(), self.consecutive_rejections) {
            (v1::SignalKind::SlowDown, 0) => (self.window.min(f64::from(self.open)) / 2.0).max(1.0),
            _ => 1.0,
        };
        let doubled = pause.saturating_mul(1 << self.consecutive_rejections.min(16));
        let until = now + doubled.min(PAUSE_BACKOFF_MAX).max(pause);
        (self.backoff_until, self.window_grown_at, self.cause) = (Some(until), until, cause);
        self.consecutive_rejections += 1;
    }

    /// Restores a throttle that a node received from an earlier allocator.
    pub(crate) fn restore_from_previous_allocator(
        &mut self,
        throttle: &v1::Throttle,
        now: Instant,
    ) {
        let until = now + Duration::from_millis(throttle.paused_ms.into()).min(REQUESTED_PAUSE_MAX);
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
                0 => INITIAL_RATE_MIN,
                per_hour => (f64::from(per_hour) / 3600.0).max(LEARNED_RATE_PER_SECOND_MIN),
            };
            (self.rate, self.backoff_until, self.cause) = (Some(rate), Some(until), cause);
            (self.window, self.growth) = (
                1.0,
                RATE_GROWTH_PER_PAUSE / RATE_ESTIMATION_WINDOW.as_secs_f64(),
            );
        }
    }

    /// Manually ends a tenant's pause, or all pauses if `tenant` is empty. Returns whether a pause
    /// was active.
    pub(crate) fn end_pause(&mut self, tenant: &str, now: Instant) -> bool {
        let before = self.paused_tenants.len();
        self.paused_tenants
            .retain(|paused, _| !tenant.is_empty() && paused != tenant);
        let ends = tenant.is_empty() && self.backoff_until > Some(now);
        if ends {
            (self.backoff_until, self.window_grown_at) = (Some(now), now);
        }
        ends || self.paused_tenants.len() < before
    }

    /// Removes expired pauses and learned limits. Returns false if the provider's state can be
    /// dropped.
    pub(crate) fn expire_and_check_if_needed(&mut self, now: Instant) -> bool {
        self.paused_tenants.retain(|_, (until, _)| now < *until);
        if (self.backoff_until).is_some_and(|from| now >= from + LEARNED_LIMIT_TTL) {
            (self.backoff_until, self.rate, self.consecutive_rejections) = (None, None, 0);
            self.growth = RATE_GROWTH_PROBING;
        }
        self.backoff_until.is_some()
            || !self.paused_tenants.is_empty()
            || now < self.last_active + PROVIDER_IDLE_TIMEOUT
    }

    /// Returns the restrictions to broadcast to the delivery nodes for this provider: its pause and
    /// learned rate, if any, and one entry per paused tenant.
    pub(crate) fn throttles_to_broadcast(&self, provider: &str, now: Instant) -> Vec<v1::Throttle> {
        let throttle =
            |tenant: &str, until: Instant, per_hour, cause: &ThrottleCause| v1::Throttle {
                provider: provider.to_owned(),
                tenant: tenant.to_owned(),
                paused_ms: millis_rounded_up(until.saturating_duration_since(now)),
                per_hour,
                rule: cause.rule.clone(),
                reply: cause.reply.clone(),
            };
        let all = self.backoff_until.filter(|_| self.is_throttled());
        let all = all.map(|until| throttle("", until, self.learned_rate_per_hour(), &self.cause));
        let senders = self.paused_tenants.iter();
        let senders = senders.map(|(tenant, (until, cause))| throttle(tenant, *until, 0, cause));
        all.into_iter().chain(senders).collect()
    }
}
