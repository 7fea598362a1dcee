//! The Admin service client. Queries one node, or queries all shards and merges the responses.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::future::{join_all, try_join_all};
use ulid::Ulid;

use super::route::Channel;
use super::{CallError, QueueClient, REQUEST_RETRY_TIMEOUT, RpcAttemptError, SINGLE_RPC_TIMEOUT};
use crate::grpc::admin_client::AdminClient as Stub;
use crate::tls::MESSAGE_BYTES_MAX;
use proto::v1::{
    ActRequest, ActResponse, AdminAction, DestinationSummary, ItemFilter, ItemRef, ItemSummary,
    ListRequest, ListResponse, NodeStatus, ShareUsage, ShowRequest, ShowResponse, StatusRequest,
    SummaryRequest, SummaryResponse,
};
use proto::{ulid, ulid_bytes};

/// Maximum number of queue items requested per page of a listing.
const QUEUE_ITEMS_PER_PAGE: u32 = 1_000;
/// Maximum number of queue items that a queue node accepts in one admin action request.
const ACTION_ITEMS_MAX: usize = 1_000;

/// A client for the Admin service across all shards.
#[derive(Clone)]
pub struct AdminClient {
    client: QueueClient,
}

/// Queue statistics, summed over all shards.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueSummary {
    /// Number of queued messages, meaning those with at least one queue item (a message and
    /// destination pair) left.
    pub messages: u64,
    /// Queue items waiting until they are due.
    pub waiting: u64,
    /// Queue items leased to a delivery node.
    pub leased: u64,
    /// Queue items held for manual review.
    pub held: u64,
    /// Queue item counts per destination, largest first.
    pub destinations: Vec<DestinationSummary>,
    /// The latest time on any shard's clock, in milliseconds since the Unix epoch.
    pub cluster_time_ms: u64,
}

/// How complete a [`QueueSummary`] was when its time budget ran out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SummaryCompleteness {
    /// All counts are lower bounds. Occurs only in a per-tenant summary, which requires scanning
    /// the queue items.
    Part,
    /// The totals are exact, but destinations are missing or undercounted.
    TotalsOnly,
    /// The totals and all per-destination counts are exact.
    All,
}

pub(super) fn admin_grpc_client(channel: Channel) -> Stub<Channel> {
    Stub::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

impl AdminClient {
    pub(super) fn new(client: QueueClient) -> AdminClient {
        AdminClient { client }
    }

    pub(super) fn queue_client(&self) -> &QueueClient {
        &self.client
    }

    async fn shard_count(&self) -> Result<u32, CallError> {
        Ok(self
            .client
            .wait_for_topology(REQUEST_RETRY_TIMEOUT)
            .await?
            .shard_count())
    }

    /// Returns the status of the queue node that serves clients at `address`.
    pub async fn node_status(&self, address: &str) -> Result<NodeStatus, CallError> {
        let call =
            |channel| async move { admin_grpc_client(channel).status(StatusRequest {}).await };
        self.client
            .call_node(address, call)
            .await
            .map_err(|failure| match failure {
                RpcAttemptError::Never(error) => error,
                RpcAttemptError::Retryable(last) => CallError::TimedOut {
                    seconds: SINGLE_RPC_TIMEOUT.as_secs(),
                    last,
                },
            })
    }

    /// Returns the error if a node, or the gateway in front of it, denies this caller even read
    /// access to queued mail.
    pub async fn probe_read_access(&self, address: &str) -> Option<CallError> {
        let call = |channel| async move {
            admin_grpc_client(channel)
                .show(ShowRequest::default())
                .await
        };
        match self.client.call_node(address, call).await {
            Err(RpcAttemptError::Never(error)) => Some(error),
            _ => None,
        }
    }

    /// Returns the status of every configured or discovered node. A node that is down does not
    /// affect the other results.
    pub async fn all_node_statuses(&self) -> Vec<(String, Result<NodeStatus, CallError>)> {
        // If the topology is unavailable, query the configured addresses.
        let _ = self.client.wait_for_topology(SINGLE_RPC_TIMEOUT).await;
        let addresses = {
            let view = self.client.current_topology();
            if view.node_addresses().is_empty() {
                self.client.inner.nodes.config.endpoints.clone()
            } else {
                view.node_addresses().values().cloned().collect()
            }
        };
        let calls = addresses.into_iter().map(|address| async move {
            let status = self.node_status(&address).await;
            (address, status)
        });
        join_all(calls).await
    }

    /// Returns queue statistics with the `limit` largest destinations (0 means all). Always reads
    /// every page of every shard, because ranking needs all counts.
    pub async fn queue_summary(&self, limit: usize) -> Result<QueueSummary, CallError> {
        Ok(self.collect_summary(Some(limit), None).await?.0)
    }

    /// Returns queue statistics with the `limit` largest destinations (0 means all), and how
    /// complete they are. Stops requesting pages once the time `budget` has elapsed. If `limit` is
    /// `None`, fetches only the totals, which is one stored row per shard unless the caller is a
    /// tenant.
    pub async fn queue_summary_with_time_budget(
        &self,
        limit: Option<usize>,
        budget: Duration,
    ) -> Result<(QueueSummary, SummaryCompleteness), CallError> {
        self.collect_summary(limit, Some(Instant::now() + budget))
            .await
    }

    /// Returns the queue item counts for one destination, reading one stored row per shard. Does
    /// not work for tenant callers, whose summary pages cannot start at a given destination.
    pub async fn destination_summary(&self, name: &str) -> Result<DestinationSummary, CallError> {
        let shards = self.shard_count().await?;
        let pages = (0..shards).map(|shard| self.summary_page(shard, name, 1));
        let mut sum = DestinationSummary {
            destination: name.to_owned(),
            ..DestinationSummary::default()
        };
        for page in try_join_all(pages).await? {
            for one in page.destinations.iter().filter(|it| it.destination == name) {
                sum.waiting += one.waiting;
                sum.leased += one.leased;
                sum.held += one.held;
            }
        }
        Ok(sum)
    }

    /// Returns the tenants' shares of the disks that are in use, each on the leading queue node
    /// where it is fullest.
    pub async fn share_usage(&self) -> Result<Vec<ShareUsage>, CallError> {
        let ask = |shard| {
            self.request_summary(SummaryRequest {
                shard,
                limit: 1,
                from: String::new(),
                only_shares: true,
            })
        };
        let answers = try_join_all((0..self.shard_count().await?).map(ask)).await?;
        let mut all = Vec::from_iter(answers.into_iter().flat_map(|it| it.shares));
        let room = |it: &ShareUsage| i128::from(it.limit_bytes) - i128::from(it.used_bytes);
        all.sort_by_cached_key(|it| (it.tenant.clone(), it.share.clone(), room(it)));
        all.dedup_by(|a, b| (&a.tenant, &a.share) == (&b.tenant, &b.share));
        Ok(all)
    }

    async fn collect_summary(
        &self,
        limit: Option<usize>,
        deadline: Option<Instant>,
    ) -> Result<(QueueSummary, SummaryCompleteness), CallError> {
        let shards = self.shard_count().await?;
        let parts = (0..shards).map(|shard| self.shard_summary(shard, limit.is_none(), deadline));
        let parts = try_join_all(parts).await?;
        let mut counted = SummaryCompleteness::All;
        let mut sum = QueueSummary::default();
        let mut destinations: BTreeMap<String, DestinationSummary> = BTreeMap::new();
        for (part, shard_completeness) in parts {
            counted = counted.min(shard_completeness);
            sum.messages += part.messages;
            sum.waiting += part.waiting;
            sum.leased += part.leased;
            sum.held += part.held;
            sum.cluster_time_ms = sum.cluster_time_ms.max(part.cluster_time_ms);
            for one in part.destinations {
                let all = destinations.entry(one.destination).or_default();
                all.waiting += one.waiting;
                all.leased += one.leased;
                all.held += one.held;
            }
        }
        sum.destinations = destinations
            .into_iter()
            .map(|(destination, numbers)| DestinationSummary {
                destination,
                ..numbers
            })
            .collect();
        // The sort is stable, so ties stay in name order.
        sum.destinations
            .sort_by_key(|d| std::cmp::Reverse(d.waiting + d.leased + d.held));
        if limit != Some(0) {
            sum.destinations.truncate(limit.unwrap_or(0));
        }
        Ok((sum, counted))
    }

    /// Returns one shard's queue statistics, fetched page by page. Each page is a separate
    /// snapshot. The totals come from the first page, or are summed over the pages if those are
    /// marked `partial`.
    async fn shard_summary(
        &self,
        shard: u32,
        only_totals: bool,
        deadline: Option<Instant>,
    ) -> Result<(SummaryResponse, SummaryCompleteness), CallError> {
        // A limit of 0 asks for a full page.
        let limit = u32::from(only_totals);
        let mut all = self.summary_page(shard, "", limit).await?;
        let mut from = String::new();
        // Fetch the remaining pages. Stop if the pagination cursor does not advance, to avoid an
        // endless loop.
        while !all.next.is_empty() && all.next != from {
            let is_late = deadline.is_some_and(|deadline| Instant::now() >= deadline);
            if !all.partial && (is_late || only_totals) {
                return Ok((all, SummaryCompleteness::TotalsOnly));
            }
            if is_late {
                return Ok((all, SummaryCompleteness::Part));
            }
            from = std::mem::take(&mut all.next);
            let page = self.summary_page(shard, &from, limit).await?;
            if page.partial {
                all.messages += page.messages;
                all.waiting += page.waiting;
                all.leased += page.leased;
                all.held += page.held;
            }
            all.destinations.extend(page.destinations);
            all.next = page.next;
        }
        Ok((all, SummaryCompleteness::All))
    }

    async fn summary_page(
        &self,
        shard: u32,
        from: &str,
        limit: u32,
    ) -> Result<SummaryResponse, CallError> {
        let request = SummaryRequest {
            shard,
            limit,
            from: from.to_owned(),
            only_shares: false,
        };
        self.request_summary(request).await
    }

    async fn request_summary(&self, request: SummaryRequest) -> Result<SummaryResponse, CallError> {
        let shard = request.shard;
        let call = |channel| {
            let request = request.clone();
            async move { admin_grpc_client(channel).summary(request).await }
        };
        self.client
            .call_shard_leader(shard, REQUEST_RETRY_TIMEOUT, call, |r| {
                r.not_leader.as_ref()
            })
            .await
    }

    /// Returns at most `limit` queue items that match `filter`, shard by shard, and whether there
    /// are more.
    pub async fn list_queue_items(
        &self,
        filter: &ItemFilter,
        limit: usize,
    ) -> Result<(Vec<ItemSummary>, bool), CallError> {
        let shards = match ulid(&filter.message) {
            // The filter names one message, so query only the shard that stores it.
            Some(message) => {
                let shard = self
                    .client
                    .wait_for_topology(REQUEST_RETRY_TIMEOUT)
                    .await?
                    .shard_of_message(message);
                shard..shard.saturating_add(1)
            }
            None => 0..self.shard_count().await?,
        };
        let mut items = Vec::new();
        for shard in shards {
            let mut after: Option<ItemRef> = None;
            loop {
                let page = u32::try_from(limit - items.len())
                    .unwrap_or(QUEUE_ITEMS_PER_PAGE)
                    .min(QUEUE_ITEMS_PER_PAGE);
                if page == 0 {
                    return Ok((items, true));
                }
                let found = self
                    .list_queue_items_page(shard, filter, after, page)
                    .await?;
                items.extend(found.items);
                // An empty page may not be the last: a node scans a fixed number of rows per call,
                // matching or not.
                after = found.next;
                if !found.more || after.is_none() {
                    break;
                }
            }
        }
        Ok((items, false))
    }

    /// Returns up to `limit` matching queue items of one shard that follow `after`, in ID order. A
    /// node scans a bounded number of items per call, so a short or empty page may not be the last.
    pub async fn list_queue_items_page(
        &self,
        shard: u32,
        filter: &ItemFilter,
        after: Option<ItemRef>,
        limit: u32,
    ) -> Result<ListResponse, CallError> {
        let call = |channel| {
            let request = ListRequest {
                shard,
                filter: Some(filter.clone()),
                after: after.clone(),
                limit,
            };
            async move { admin_grpc_client(channel).list(request).await }
        };
        self.client
            .call_shard_leader(shard, REQUEST_RETRY_TIMEOUT, call, |r| {
                r.not_leader.as_ref()
            })
            .await
    }

    /// Returns the details of one message.
    pub async fn message_details(&self, message: Ulid) -> Result<ShowResponse, CallError> {
        let shard = self
            .client
            .wait_for_topology(REQUEST_RETRY_TIMEOUT)
            .await?
            .shard_of_message(message);
        let call = |channel| async move {
            admin_grpc_client(channel)
                .show(ShowRequest {
                    shard,
                    message: ulid_bytes(message),
                })
                .await
        };
        self.client
            .call_shard_leader(shard, REQUEST_RETRY_TIMEOUT, call, |r| {
                r.not_leader.as_ref()
            })
            .await
    }

    /// Applies an admin action to the given queue items, shard by shard, and sums the result
    /// counts. After an error some shards may be done; the action is safe to retry.
    pub async fn apply_action(
        &self,
        action: AdminAction,
        items: Vec<ItemRef>,
        actor: &str,
        reason: &str,
    ) -> Result<ActResponse, CallError> {
        let view = self.client.wait_for_topology(REQUEST_RETRY_TIMEOUT).await?;
        let mut sum = ActResponse::default();
        let mut by_shard: BTreeMap<u32, Vec<ItemRef>> = BTreeMap::new();
        for item in items {
            match ulid(&item.message) {
                Some(message) => by_shard
                    .entry(view.shard_of_message(message))
                    .or_default()
                    .push(item),
                None => sum.missing += 1,
            }
        }
        let parts = by_shard.iter().flat_map(|(shard, items)| {
            let parts = items.chunks(ACTION_ITEMS_MAX);
            parts.map(move |items| (*shard, items))
        });
        // Collect first: a future that holds closures over references cannot always be proven
        // `Send`.
        let parts: Vec<(u32, &[ItemRef])> = parts.collect();
        for (shard, items) in parts {
            let call = |channel| {
                let request = ActRequest {
                    shard,
                    action: action.into(),
                    items: items.to_vec(),
                    actor: actor.to_owned(),
                    reason: reason.to_owned(),
                };
                async move { admin_grpc_client(channel).act(request).await }
            };
            let done = self
                .client
                .call_shard_leader(shard, REQUEST_RETRY_TIMEOUT, call, |r| {
                    r.not_leader.as_ref()
                })
                .await?;
            sum.done += done.done;
            sum.marked += done.marked;
            sum.marked_items.extend(done.marked_items);
            sum.missing += done.missing;
            sum.scheduled += done.scheduled;
        }
        Ok(sum)
    }
}
