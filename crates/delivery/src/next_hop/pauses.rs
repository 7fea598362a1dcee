//! When a next hop is left alone because its hosts are down or refuse this relay, and what ends that.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lease::{Pause, PauseCause};

use super::{NextHopQueue, NextHopState};
use crate::resolve::RouteKey;

/// How long a domain is left alone that refuses this relay, while its site serves others.
const DOMAIN_BACKOFF: Duration = Duration::from_secs(60);

impl NextHopQueue {
    /// No host serves us, for the reason `text`. `Some`: the next hop is dead for so long.
    pub(crate) fn record_failure(
        &self,
        cause: PauseCause,
        text: &str,
        now: Instant,
        jitter: u8,
    ) -> Option<Pause> {
        let mut state = self.state();
        // Twenty connections that fail together are one death.
        if state.pause_left(now).is_some() {
            return None;
        }
        state.login_untested = self.via.credentials().next().is_some();
        let time = state.window.record_failure(jitter)?;
        state.proven = false;
        Some(state.pause(time, cause, text, now))
    }

    /// All hosts refuse mail of this tenant to this destination because of how this relay is set up. `Some`: not only its own, or nobody
    /// else has any, and the destination is left alone for so long; `true`: with the whole next hop.
    pub(crate) fn record_setup_rejection(
        &self,
        (tenant, destination): (&str, &str),
        now: Instant,
        jitter: u8,
    ) -> Option<(Pause, bool)> {
        let mut state = self.state();
        // Of what was under way when a pause began it has been learned from.
        if state.pause_left(now).is_some() || !state.tenants.refused(tenant, now) {
            return None;
        }
        let text = "its hosts refuse this relay, not the mail";
        // The customers of one filter each have their own block list.
        let is_site = matches!(self.via, RouteKey::Site(_));
        let before = state
            .last_rejecting_destination
            .replace(destination.to_owned());
        if is_site
            && state.destination_stats.len() > 1
            && before.is_none_or(|before| before == destination)
        {
            let (time, cause, text) = (DOMAIN_BACKOFF, PauseCause::Refused, text.into());
            return Some((
                Pause {
                    duration: time,
                    cause,
                    text,
                },
                false,
            ));
        }
        let time = state.window.start_backoff(jitter);
        Some((state.pause(time, PauseCause::Refused, text, now), true))
    }

    /// Nothing goes there for so long, for a reason that is known before anybody is asked.
    pub(crate) fn start_backoff(&self, pause: &Pause, now: Instant) {
        let paused = (now + pause.duration, pause.cause, pause.text.clone());
        self.state().paused = Some(paused);
    }

    /// The secret for its login has changed, or what is declared: a pause is over, whoever asked for it, and one connection finds out whether
    /// a login is taken. Gives the destinations of which mail came, if there was a pause.
    pub(crate) fn reset_backoff(&self) -> Vec<String> {
        let mut state = self.state();
        state.login_untested = self.via.credentials().next().is_some();
        match state.paused.take() {
            Some(_) => state.destination_stats.keys().cloned().collect(),
            None => Vec::new(),
        }
    }

    /// A person wants the mail tried now: a pause after failed connections, or after refusals of this relay, is over. Gives what is
    /// left of a pause that the host asked for, which stays.
    pub(crate) fn try_now(&self, now: Instant) -> Option<Pause> {
        let mut state = self.state();
        state
            .paused
            .take_if(|(_, cause, _)| *cause != PauseCause::Asked);
        state.pause_left(now)
    }
}

impl NextHopState {
    fn pause(&mut self, time: Duration, cause: PauseCause, text: &str, now: Instant) -> Pause {
        let text: Arc<str> = text.into();
        self.paused = Some((now + time, cause, text.clone()));
        Pause {
            duration: time,
            cause,
            text,
        }
    }

    pub(super) fn pause_left(&self, now: Instant) -> Option<Pause> {
        let (until, cause, text) = self.paused.as_ref()?;
        let left = until.checked_duration_since(now);
        let left = left.filter(|left| !left.is_zero());
        left.map(|time| Pause {
            duration: time,
            cause: *cause,
            text: text.clone(),
        })
    }
}
