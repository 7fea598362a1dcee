//! Explains what delays mail for one domain, from its queue items and the delivery nodes' state for
//! each of their routes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use admin_client::delay::{DelayFinding, FailedAttemptSummary, sender_domain, why_request};
use admin_client::item::{attempt_count, next_attempt_unix_ms};
use events::EventKind;
use futures::{StreamExt, TryStreamExt, stream};
use proto::WAITING_FOR_LIMIT;
use proto::v1::{DestinationSummary, ItemFilter, ItemSummary, WhyRequest};
use rpc::QueueClient;
use settings::pacing::Why;
use terminal::Failure;

use super::CONCURRENT_QUERIES_MAX;

/// Maximum queue items read to explain a domain's delays: ten pages.
pub const ITEMS_READ_MAX: usize = 10_000;
/// Maximum (tenant, sender domain) pairs whose route is queried: two rounds of concurrent requests.
const QUERIED_SENDERS_MAX: usize = 2 * CONCURRENT_QUERIES_MAX;
/// Maximum recent deferral events searched to find the most recently deferred item.
const DEFERRAL_EVENTS_SEARCHED_MAX: usize = 100;
/// Timeout for the event history query, so that a slow history does not hold up the output.
const HISTORY_QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Up to `limit` unfinished items of the chosen tenant and class, and whether there may be more.
pub async fn list_unfinished_items(
    client: &QueueClient,
    destination: &str,
    settings: &Why,
    limit: usize,
) -> Result<(Vec<ItemSummary>, bool), Failure> {
    let filter = ItemFilter {
        destination: destination.to_owned(),
        tenant: settings.tenant.clone().unwrap_or_default(),
        ..ItemFilter::default()
    };
    let (mut items, more) = client
        .admin_client()
        .list_queue_items(&filter, limit)
        .await?;
    let class = settings.class.as_ref();
    items.retain(|item| item.state != "Settled" && class.is_none_or(|class| *class == item.class));
    Ok((items, more))
}

/// Returns one finding per route of the domain's mail, the route with the most items first. Never
/// empty.
pub async fn explain_delays_by_route(
    client: &QueueClient,
    destination: &str,
    settings: &Why,
    queued: &[DestinationSummary],
    limit: usize,
) -> Result<Vec<DelayFinding>, Failure> {
    // Skip the listing if the destination has no queued mail, because a listing without matches
    // scans the whole queue.
    let (items, more) = if queued.iter().any(|one| one.destination == destination) {
        list_unfinished_items(client, destination, settings, limit).await?
    } else {
        (Vec::new(), false)
    };
    let class = settings.class.as_deref().unwrap_or_default();
    let mut senders: BTreeMap<(&str, &str), Vec<&ItemSummary>> = BTreeMap::new();
    for item in &items {
        let sender = (item.tenant.as_str(), sender_domain(item));
        senders.entry(sender).or_default().push(item);
    }
    let mut senders: Vec<Vec<&ItemSummary>> = senders.into_values().collect();
    senders.sort_by_key(|items| Reverse(items.len()));
    let firsts = senders.iter().take(QUERIED_SENDERS_MAX);
    // Name the class if all of a sender's mail has the same one, so that only the DeliveryPools
    // that send this class answer.
    let requests = firsts.map(|all| {
        let has_one_class = all.iter().all(|item| item.class == all[0].class);
        why_request(all[0], if has_one_class { &all[0].class } else { class })
    });
    let mut requests: Vec<WhyRequest> = requests.collect();
    if requests.is_empty() {
        requests.push(WhyRequest {
            destination: destination.to_owned(),
            tenant: settings.tenant.clone().unwrap_or_default(),
            class: class.to_owned(),
            ..WhyRequest::default()
        });
    }
    let questions = stream::iter(requests).map(|request| async move {
        let answer = client.explain_delay(request.clone()).await?;
        Ok::<_, Failure>(DelayFinding::new(&request, &answer, queued))
    });
    let answers: Vec<DelayFinding> = questions
        .buffered(CONCURRENT_QUERIES_MAX)
        .try_collect()
        .await?;

    let routes = group_by_route(answers, senders);
    let has_several = routes.len() > 1;
    let is_narrowed = has_several || settings.tenant.is_some() || settings.class.is_some();
    let mut findings = Vec::new();
    for (mut finding, items) in routes {
        finding.has_all_tenants = false;
        if is_narrowed {
            finding.restrict_counts_to(&items, more);
        }
        if has_several {
            finding.senders = describe_senders(&items);
        }
        finding.failures = summarize_failed_attempts(client, &items).await;
        let paused = items.iter().filter(|item| !item.paused.is_empty());
        let first = paused.min_by_key(|item| !item.paused.starts_with(proto::WAITING_FOR_POOL));
        finding.paused = first.map(|item| item.paused.clone());
        findings.push(finding);
    }
    Ok(findings)
}

/// Groups the senders whose delivery node responses describe the same route. A sender that was not
/// queried joins its tenant's first route, or else the route with the most queue items.
fn group_by_route(
    answers: Vec<DelayFinding>,
    senders: Vec<Vec<&ItemSummary>>,
) -> Vec<(DelayFinding, Vec<&ItemSummary>)> {
    let mut routes: Vec<(DelayFinding, Vec<&ItemSummary>)> = Vec::new();
    let mut senders = senders.into_iter();
    for answer in answers {
        let items = senders.next().unwrap_or_default();
        match routes
            .iter_mut()
            .find(|(one, _)| one.is_same_route(&answer))
        {
            Some((_, all)) => all.extend(items),
            None => routes.push((answer, items)),
        }
    }
    for items in senders {
        let mut tenants = routes.iter().map(|(one, _)| &one.request.tenant);
        let at = tenants.position(|tenant| *tenant == items[0].tenant);
        routes[at.unwrap_or(0)].1.extend(items);
    }
    routes
}

/// Returns the distinct senders of the items, each formatted like `a.example of tenant a`.
fn describe_senders(items: &[&ItemSummary]) -> Vec<String> {
    let describe = |item: &&ItemSummary| match sender_domain(item) {
        "" => format!("<> (tenant {})", item.tenant),
        domain => format!("{domain} (tenant {})", item.tenant),
    };
    let mut all: Vec<String> = items.iter().map(describe).collect();
    all.sort();
    all.dedup();
    all.truncate(QUERIED_SENDERS_MAX);
    all
}

async fn summarize_failed_attempts(
    client: &QueueClient,
    items: &[&ItemSummary],
) -> Option<FailedAttemptSummary> {
    let has_failed = |item: &&ItemSummary| {
        let is_error = !item.reason.is_empty() && !item.reason.starts_with(WAITING_FOR_LIMIT);
        is_error && item.state != "Held" && attempt_count(item) > 0
    };
    let failed: Vec<&ItemSummary> = items.iter().copied().filter(has_failed).collect();
    // Guess that the youngest item failed most recently, because retries get rarer with age. The
    // history is consulted below only if the errors differ.
    let mut last = *failed.iter().max_by_key(|item| item.arrived_ms)?;
    if failed.iter().any(|item| item.reason != last.reason) {
        last = most_recently_deferred_item(client, &failed)
            .await
            .unwrap_or(last);
    }
    let waiting = failed.iter().filter(|item| item.state == "Waiting");
    Some(FailedAttemptSummary {
        items: failed.len() as u64,
        last_error: last.reason.clone(),
        next_try_ms: waiting.map(|item| next_attempt_unix_ms(item)).min(),
    })
}

/// The item with the latest deferral in the history. The queue keeps no times of attempts.
async fn most_recently_deferred_item<'a>(
    client: &QueueClient,
    items: &[&'a ItemSummary],
) -> Option<&'a ItemSummary> {
    let filter = events::EventFilter {
        recipient: Some(format!("@{}", items.first()?.destination)),
        kinds: vec![EventKind::Deferred],
        since_ms: items.iter().map(|item| item.arrived_ms).min()?,
        ..events::EventFilter::default()
    };
    let history = client.history();
    let events = tokio::time::timeout(
        HISTORY_QUERY_TIMEOUT,
        history.find_events(&filter, DEFERRAL_EVENTS_SEARCHED_MAX),
    )
    .await;
    events.ok()?.ok()?.iter().rev().find_map(|event| {
        let message = proto::ulid_bytes(event.message);
        let mut items = items.iter().copied();
        items.find(|item| item.item.as_ref().is_some_and(|id| id.message == message))
    })
}
