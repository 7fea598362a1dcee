//! A provider: a group of next hops that are throttled and paused together. Either a known one such
//! as Gmail, or one MX site, smart host list or target list.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use lease::Lane;
use pacing::RATE_WINDOW;
use parking_lot::Mutex;
use resource::{SmartHost, Target, TlsPolicy};

use super::flow::{Capacity, Flow};
use crate::route::resolve::RouteKey;

/// How long a destination's backlog, as reported in a handout, stays valid unless its lane is
/// parked.
const BACKLOG_TTL: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(crate) struct Provider {
    /// See [`pacing::provider_name`].
    pub(crate) key: Arc<str>,
    /// Whether this is a known provider or a smart host. There are few, so each has its own
    /// metrics.
    pub(crate) is_named: bool,
    capacity: Arc<Capacity>,
    state: Mutex<ProviderState>,
}

#[derive(Debug, Default)]
struct ProviderState {
    /// Flows by tenant, one per traffic class.
    flows: HashMap<Arc<str>, Vec<Arc<Flow>>>,
    /// Counts of accepted messages, in one-second buckets.
    accepted: VecDeque<(Instant, u32)>,
    /// Items that wait in the queue, by shard and destination.
    backlog: HashMap<(u32, Arc<str>), (u64, Instant)>,
}

/// Builds a key from `name` and a hash of `whole`. Must be stable across nodes and versions.
fn key_with_hash(name: &str, whole: &str) -> String {
    let tag = message::Digest::compute(whole.as_bytes());
    let tag = data_encoding::HEXLOWER.encode(&tag.0[..8]);
    format!("{}#{tag}", name.trim_end_matches('.').to_ascii_lowercase())
}

fn account(host: &SmartHost) -> String {
    let login = host.login.as_ref();
    let credential = login.map_or("", |login| &login.credential);
    let username = login.and_then(|login| login.username.as_deref());
    let (target, username) = (&host.target, username.unwrap_or_default());
    let mut account = format!("{} {} {credential} {username}", target.host, target.port);
    account.extend(host.limits_scope());
    account
}

/// Includes how the server is spoken to. A refusal caused by one tenant's TLS or LMTP setting
/// must not slow down another tenant's mail to the same server.
fn server(target: &Target) -> String {
    match (target.tls, target.lmtp) {
        (TlsPolicy::Opportunistic, false) => target.to_string(),
        (tls, lmtp) => format!("{target} {tls:?} {lmtp}"),
    }
}

/// Returns a smart host's limit key. Each account has its own limits, as does each tenant without a
/// login.
pub(super) fn smart_host_key(host: &SmartHost) -> String {
    key_with_hash(&host.target.host.to_string(), &account(host))
}

pub(super) fn key(via: &RouteKey) -> Arc<str> {
    let (first, all): (Option<String>, Vec<String>) = match via {
        RouteKey::Mx(domain) => (None, vec![domain.clone()]),
        RouteKey::Site(site) => match &site.provider {
            Some(name) => return name.clone(),
            None => (None, site.hosts.iter().map(|mx| mx.host.clone()).collect()),
        },
        RouteKey::Fixed(targets) => (
            targets.first().map(|target| target.host.to_string()),
            targets.iter().map(server).collect(),
        ),
        RouteKey::SmartHosts(hosts) => (
            hosts.first().map(|host| host.target.host.to_string()),
            hosts.iter().map(account).collect(),
        ),
    };
    let name = first.as_ref().or(all.first()).map_or("", |name| name);
    key_with_hash(name, &all.join("\n")).into()
}

impl Provider {
    pub(super) fn new(key: Arc<str>, via: &RouteKey, capacity: Arc<Capacity>) -> Provider {
        Provider {
            key,
            is_named: via.provider().is_some() || !via.smart_hosts().is_empty(),
            capacity,
            state: Mutex::default(),
        }
    }

    /// Returns the provider's display name.
    pub(crate) fn name(&self) -> &str {
        pacing::provider_name(&self.key)
    }

    /// Returns the flow for a tenant and traffic class, creating it if needed.
    pub(crate) fn flow(self: &Arc<Provider>, tenant: &str, class: &str) -> Arc<Flow> {
        let mut state = self.state.lock();
        let mut known = state.flows.get(tenant).into_iter().flatten();
        if let Some(flow) = known.find(|flow| *flow.class == *class) {
            return flow.clone();
        }
        let flow = Arc::new(Flow::new(
            tenant.into(),
            class.into(),
            self.capacity.clone(),
        ));
        let of_tenant = state.flows.entry(flow.tenant.clone()).or_default();
        of_tenant.push(flow.clone());
        flow
    }

    pub(crate) fn flows(&self) -> Vec<Arc<Flow>> {
        let state = self.state.lock();
        state.flows.values().flatten().cloned().collect()
    }

    /// Records that the provider accepted a message.
    pub(crate) fn accepted(&self, now: Instant) {
        let accepted = &mut self.state.lock().accepted;
        match accepted.back_mut() {
            Some((since, count)) if now < *since + Duration::from_secs(1) => *count += 1,
            _ => {
                accepted.retain(|(since, _)| now < *since + RATE_WINDOW);
                accepted.push_back((now, 1));
            }
        }
    }

    /// Returns the number of messages accepted within [`RATE_WINDOW`].
    pub(crate) fn recently_accepted(&self, now: Instant) -> u32 {
        let state = self.state.lock();
        let groups = state.accepted.iter();
        let recent = groups.filter(|(since, _)| now < *since + RATE_WINDOW);
        recent.map(|(_, count)| count).sum()
    }

    /// Records a destination's backlog on a shard. `ttl` overrides how long the figure stays valid.
    pub(crate) fn note_backlog(
        &self,
        (shard, destination): (u32, &str),
        items: u64,
        ttl: Option<Duration>,
        now: Instant,
    ) {
        if self.is_named && items > 0 {
            let until = now + ttl.unwrap_or(BACKLOG_TTL);
            let backlog = &mut self.state.lock().backlog;
            backlog.insert((shard, destination.into()), (items, until));
        }
    }

    /// Clears a lane's backlog. Its next handouts report it again.
    pub(crate) fn forget_backlog(&self, lane: &Lane) {
        let backlog = &mut self.state.lock().backlog;
        backlog.remove(&(lane.shard, lane.destination.clone()));
    }

    /// Returns the provider's backlog in the queue, as reported by handouts.
    pub(crate) fn backlog(&self, now: Instant) -> u64 {
        let backlog = &mut self.state.lock().backlog;
        backlog.retain(|_, (_, until)| now < *until);
        backlog.values().map(|(items, _)| items).sum()
    }

    /// Removes unused flows. Returns `true` if none remain.
    pub(super) fn prune_flows(&self) -> bool {
        let flows = &mut self.state.lock().flows;
        flows.retain(|_, of_tenant| {
            of_tenant.retain(|flow| Arc::strong_count(flow) > 1);
            !of_tenant.is_empty()
        });
        flows.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_with_different_settings_are_throttled_separately() {
        let key_of = |tls, lmtp| {
            key(&RouteKey::Fixed(vec![Target {
                host: resource::Host::Name("mail.test".into()),
                port: 25,
                tls,
                lmtp,
                ca: None,
            }]))
        };
        let usual = key_of(TlsPolicy::Opportunistic, false);
        assert_ne!(usual, key_of(TlsPolicy::Off, false));
        assert_ne!(usual, key_of(TlsPolicy::Opportunistic, true));
    }
}
