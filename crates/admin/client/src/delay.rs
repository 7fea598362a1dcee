//! Finds what delays mail: merges the responses of all delivery nodes, and forecasts when the
//! provider's queue will be empty.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use events::text::non_empty_or;
use proto::v1::{
    Constraint, ConstraintKind, DestinationSummary, ItemSummary, SharedLimit, SourceExplanation,
    WhyRequest, WhyResponse,
};
use rpc::QueueClient;
use terminal::Failure;

/// Length in seconds of the window over which a node counts `NodeExplanation.accepted`.
const ACCEPTED_WINDOW_SECONDS: u64 = 10;
const SECONDS_PER_HOUR: u64 = 3_600;

/// What delays mail to one destination: the limits, constraints and backlog of its mailbox
/// provider, merged from all delivery nodes.
#[derive(Clone, Debug, Default)]
pub struct DelayFinding {
    /// What the nodes were asked.
    pub request: WhyRequest,
    /// The provider names. Usually one, but pools with different smart hosts report different
    /// names.
    pub providers: Vec<String>,
    /// The provider's hosts, in order of preference.
    pub hosts: Vec<String>,
    /// The cluster-wide limits that apply.
    pub limits: Vec<SharedLimit>,
    /// The most restrictive constraint on any node.
    pub binding: Option<Constraint>,
    /// The source addresses of all nodes, each with its most restrictive constraint on any node.
    pub sources: Vec<SourceExplanation>,
    /// Number of delivery nodes limited by the same kind of constraint as `binding`, the most
    /// restrictive one.
    pub constrained_nodes: usize,
    /// Number of delivery nodes that hold mail for the provider or report a constraint on it.
    pub involved_nodes: usize,
    /// Number of delivery nodes that answered.
    pub responding_nodes: usize,
    /// Number of connected delivery nodes that did not answer.
    pub unresponsive_nodes: u32,
    /// Open connections to the provider, on all nodes.
    pub connections: u64,
    /// The provider's recent acceptance rate, in messages per hour.
    pub measured_per_hour: u64,
    /// Number of the destination's queue items that are waiting or leased.
    pub waiting: u64,
    /// Number of the destination's held queue items, which are not included in `waiting`.
    pub held: u64,
    /// Whether `waiting` and `held` cover all tenants and classes although the request named one.
    pub has_all_tenants: bool,
    /// The destination has more items than were read and counted.
    pub is_sampled: bool,
    /// Number of waiting or leased items for all of the provider's destinations, including this
    /// one.
    pub provider_waiting: u64,
    /// The provider has more destinations than were counted.
    pub is_lower_bound: bool,
    /// The senders that this finding covers, if the destination's mail takes several routes.
    pub senders: Vec<String>,
    /// The destination's items whose last attempt failed, if any.
    pub failures: Option<FailedAttemptSummary>,
    /// Why the queue is not leasing some items, as last reported by the delivery nodes.
    pub paused: Option<String>,
}

/// The waiting items whose last attempt failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedAttemptSummary {
    /// Their number.
    pub items: u64,
    /// The most recent error.
    pub last_error: String,
    /// When the next item is due, in Unix milliseconds. `None` if all are currently being
    /// attempted.
    pub next_try_ms: Option<u64>,
}

/// An estimate of when all queued mail for a mailbox provider will have been sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueDrainForecast {
    /// No mail is waiting.
    Empty,
    /// No delivery node answered.
    NoNode,
    /// Delivery is stopped indefinitely.
    BlockedIndefinitely,
    /// The last attempt failed for all of the mail.
    Failing,
    /// No rate is configured or measured.
    NoRate {
        /// The remaining pause.
        pause_ms: u64,
    },
    /// The queue will be empty in `total_ms`, which includes a pause of `pause_ms`.
    In {
        /// The time until the queue is empty.
        total_ms: u64,
        /// The remaining pause.
        pause_ms: u64,
        /// The assumed rate, in messages per hour.
        per_hour: u64,
        /// Where the rate comes from.
        basis: RateSource,
    },
}

/// Where the rate of a forecast comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RateSource {
    /// The rate that the most restrictive constraint allows.
    Constraint,
    /// The rate at which the provider recently accepted mail.
    Measured,
    /// The lowest configured limit.
    Declared,
}

impl DelayFinding {
    /// Merges the nodes' responses. `queued` has the item counts of all destinations in the queue.
    pub fn new(
        request: &WhyRequest,
        answer: &WhyResponse,
        queued: &[DestinationSummary],
    ) -> DelayFinding {
        let mut found = DelayFinding {
            request: request.clone(),
            responding_nodes: answer.nodes.len(),
            unresponsive_nodes: answer.silent_nodes,
            is_lower_bound: answer.more_destinations,
            has_all_tenants: !request.tenant.is_empty() || !request.class.is_empty(),
            ..DelayFinding::default()
        };
        for node in &answer.nodes {
            if !node.provider.is_empty() {
                extend_unique(&mut found.providers, std::slice::from_ref(&node.provider));
            }
            extend_unique(&mut found.hosts, &node.hosts);
            merge_sources(&mut found.sources, &node.sources);
            extend_unique(&mut found.limits, &node.limits);
            found.involved_nodes += usize::from(node.in_hand > 0 || node.binding.is_some());
            found.connections += u64::from(node.connections);
            found.measured_per_hour +=
                u64::from(node.accepted) * (SECONDS_PER_HOUR / ACCEPTED_WINDOW_SECONDS);
            found.is_lower_bound |= node.more_destinations;
        }

        let constraints = answer.nodes.iter().filter_map(|node| node.binding.as_ref());
        let constraints: Vec<&Constraint> = constraints.collect();
        if let Some(binding) = constraints
            .iter()
            .copied()
            .min_by_key(|one| restrictiveness_sort_key(one))
        {
            found.constrained_nodes = constraints
                .iter()
                .filter(|one| one.kind == binding.kind)
                .count();
            found.binding = Some(binding.clone());
        }

        let mut names: BTreeSet<&str> = answer.destinations.iter().map(String::as_str).collect();
        names.insert(request.destination.as_str());
        for one in queued
            .iter()
            .filter(|one| names.contains(one.destination.as_str()))
        {
            found.provider_waiting += one.waiting + one.leased;
            if one.destination == request.destination {
                (found.waiting, found.held) = (one.waiting + one.leased, one.held);
            }
        }
        found
    }

    /// Restricts the counts to `items`. `more` means that not all items were read.
    pub fn restrict_counts_to(&mut self, items: &[&ItemSummary], more: bool) {
        let others = self.provider_waiting - self.waiting;
        self.held = items.iter().filter(|item| item.state == "Held").count() as u64;
        self.waiting = items.len() as u64 - self.held;
        self.provider_waiting = others + self.waiting;
        self.is_sampled = more;
        self.is_lower_bound |= more;
    }

    /// Whether two findings have the same hosts, limits and pause, and can be shown as one.
    pub fn is_same_route(&self, other: &DelayFinding) -> bool {
        let stop = |one: &DelayFinding| one.blocking_constraint().map(|stop| stop.text.clone());
        self.hosts == other.hosts && self.limits == other.limits && stop(self) == stop(other)
    }

    /// Combines a destination's routes into one finding: the first delayed route, with the total
    /// counts.
    pub fn combine_routes(routes: &[DelayFinding]) -> DelayFinding {
        let mut all = routes.iter();
        let first = all.find(|one| one.binding.is_some() || one.failures.is_some());
        let first = first.or(routes.first()).cloned().unwrap_or_default();
        DelayFinding {
            waiting: routes.iter().map(|one| one.waiting).sum(),
            held: routes.iter().map(|one| one.held).sum(),
            senders: Vec::new(),
            ..first
        }
    }

    /// Returns the provider's current acceptance rate in messages per second.
    pub fn measured_per_second(&self) -> f64 {
        self.measured_per_hour as f64 / SECONDS_PER_HOUR as f64
    }

    /// Returns the reason if some of the mail has no DeliveryPool, or no node of its pool.
    pub fn missing_pool(&self) -> Option<&str> {
        let paused = self.paused.as_deref();
        paused.filter(|text| text.starts_with(proto::WAITING_FOR_POOL))
    }

    /// Estimates the time to drain: the remaining pause plus the backlog at the best known rate.
    pub fn forecast(&self) -> QueueDrainForecast {
        if self.responding_nodes == 0 {
            return QueueDrainForecast::NoNode;
        }
        if self.provider_waiting == 0 && !self.is_lower_bound {
            return QueueDrainForecast::Empty;
        }
        if self.missing_pool().is_some() {
            return QueueDrainForecast::BlockedIndefinitely;
        }
        if (self.failures.as_ref()).is_some_and(|failed| failed.items >= self.waiting) {
            return QueueDrainForecast::Failing;
        }
        let pause_ms = match self.blocking_constraint().map(|stop| stop.left_ms) {
            Some(0) => return QueueDrainForecast::BlockedIndefinitely,
            left => left.unwrap_or(0),
        };
        let Some((per_hour, basis)) = self.best_known_rate_per_hour() else {
            return QueueDrainForecast::NoRate { pause_ms };
        };
        let sending_ms = self
            .provider_waiting
            .saturating_mul(SECONDS_PER_HOUR * 1_000)
            / per_hour;
        QueueDrainForecast::In {
            total_ms: pause_ms.saturating_add(sending_ms),
            pause_ms,
            per_hour,
            basis,
        }
    }

    /// Returns the most restrictive constraint if it blocks all mail. A constraint that stops only
    /// some nodes while others deliver does not count.
    fn blocking_constraint(&self) -> Option<&Constraint> {
        use ConstraintKind::{HostsDown, NoAllocator, Paused, ProviderPause, WarmUp};
        let binding = self.binding.as_ref()?;
        let stops = matches!(
            binding.kind(),
            Paused | ProviderPause | HostsDown | NoAllocator | WarmUp
        );
        let others_deliver =
            self.constrained_nodes < self.involved_nodes && self.measured_per_hour > 0;
        (stops && !others_deliver).then_some(binding)
    }

    /// Returns the best known nonzero rate in messages per hour, and its source.
    fn best_known_rate_per_hour(&self) -> Option<(u64, RateSource)> {
        let allowed = self.binding.as_ref().map_or(0, |binding| binding.per_hour);
        let declared = self.limits.iter().flat_map(|limit| {
            [
                u64::from(limit.per_second) * SECONDS_PER_HOUR,
                u64::from(limit.per_minute) * 60,
                u64::from(limit.per_hour),
            ]
        });
        let declared = declared.filter(|rate| *rate > 0).min().unwrap_or(0);
        let rates = [
            (u64::from(allowed), RateSource::Constraint),
            (self.measured_per_hour, RateSource::Measured),
            (declared, RateSource::Declared),
        ];
        rates.into_iter().find(|(rate, _)| *rate > 0)
    }
}

/// Returns a constraint's sort key, where the lowest is the most restrictive. Orders by kind, with
/// unknown kinds last, then by longest duration.
fn restrictiveness_sort_key(constraint: &Constraint) -> (bool, i32, Reverse<(bool, u64)>) {
    let unknown = constraint.kind() == ConstraintKind::Unspecified;
    let lasts = (constraint.left_ms == 0, constraint.left_ms);
    (unknown, constraint.kind, Reverse(lasts))
}

fn merge_sources(all: &mut Vec<SourceExplanation>, more: &[SourceExplanation]) {
    for one in more {
        let Some(known) = all.iter_mut().find(|known| known.address == one.address) else {
            all.push(one.clone());
            continue;
        };
        known.connections = known.connections.saturating_add(one.connections);
        let bindings = known.binding.take().into_iter().chain(one.binding.clone());
        known.binding = bindings.min_by_key(restrictiveness_sort_key);
    }
}

/// Appends the values that are not yet in `all`. Preserves order, which for hosts is their
/// preference.
fn extend_unique<T: Clone + PartialEq>(all: &mut Vec<T>, more: &[T]) {
    for one in more {
        if !all.contains(one) {
            all.push(one.clone());
        }
    }
}

/// A destination's provider, and the limit, pause or outage that the delivery nodes report for it.
pub struct DelayCause {
    /// The provider's names, separated by commas.
    pub provider: String,
    /// The limit, pause or outage, if any.
    pub held_by: Option<String>,
}

/// Asks the delivery nodes what delays mail to `destination`, on the route of `item` or else the
/// default route. Does not read the queue's items.
pub async fn query_delay_cause(
    client: &QueueClient,
    destination: &str,
    item: Option<&ItemSummary>,
) -> Result<DelayCause, Failure> {
    let request = match item {
        Some(item) => why_request(item, &item.class),
        None => WhyRequest {
            destination: destination.to_owned(),
            ..WhyRequest::default()
        },
    };
    let answer = client.explain_delay(request.clone()).await?;
    let finding = DelayFinding::new(&request, &answer, &[]);
    let is_held = finding.binding.is_some() || finding.responding_nodes == 0;
    Ok(DelayCause {
        provider: finding.providers.join(", "),
        held_by: is_held.then(|| describe_cause(&finding)),
    })
}

/// Builds the request that asks the delivery nodes what delays this item's route.
pub fn why_request(item: &ItemSummary, class: &str) -> WhyRequest {
    WhyRequest {
        destination: item.destination.clone(),
        tenant: item.tenant.clone(),
        class: class.to_owned(),
        sender_domain: sender_domain(item).to_owned(),
        names: false,
    }
}

/// Returns the domain of the return path, which is empty for the null sender.
pub fn sender_domain(item: &ItemSummary) -> &str {
    item.return_path.rsplit_once('@').unwrap_or_default().1
}

/// Says in one line what delays the mail.
pub fn describe_cause(finding: &DelayFinding) -> String {
    if let Some(reason) = finding.missing_pool() {
        return reason.to_owned();
    }
    if finding.responding_nodes == 0 {
        let cause = match finding.unresponsive_nodes {
            0 => "none is connected to the queue".to_owned(),
            silent => format!("{silent} connected but not responding"),
        };
        return format!(
            "no delivery node responded ({cause}); check that the delivery nodes are running, can reach the queue and are up to date"
        );
    }
    let Some(binding) = &finding.binding else {
        return match (&finding.failures, &finding.paused) {
            (Some(failed), _) => format!(
                "failed delivery attempts; {} message(s) waiting for a retry after this error: {}",
                failed.items, failed.last_error
            ),
            (None, Some(paused)) => paused.clone(),
            (None, None) if finding.held > 0 => format!(
                "a hold on {} message(s); run `postroad queue list --state held` to see the reason",
                finding.held
            ),
            (None, None) => "nothing".into(),
        };
    };
    let format_finding = non_empty_or(&binding.text, constraint_kind_name(binding));
    let (bound, involved) = (finding.constrained_nodes, finding.involved_nodes);
    if bound < involved {
        format!("{format_finding} (on {bound} of {involved} delivery nodes)")
    } else {
        format_finding.to_owned()
    }
}

/// Returns the name of the constraint's kind, as in JSON output.
pub fn constraint_kind_name(constraint: &Constraint) -> &'static str {
    match constraint.kind() {
        ConstraintKind::Unspecified => "other",
        ConstraintKind::Paused => "paused",
        ConstraintKind::ProviderPause => "provider_pause",
        ConstraintKind::HostsDown => "hosts_down",
        ConstraintKind::NoAllocator => "no_allocator",
        ConstraintKind::SlowedDown => "slowed_down",
        ConstraintKind::Rate => "rate",
        ConstraintKind::WarmUp => "warm_up",
        ConstraintKind::Connections => "connections",
    }
}
