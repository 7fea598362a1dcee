//! What a person asks: of one node, or of all shards with the answers put together.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::future::{join_all, try_join_all};
use ulid::Ulid;

use super::route::Channel;
use super::{AttemptError, CALL_TIMEOUT, CallError, QueueClient, REQUEST_DEADLINE};
use crate::tls::MESSAGE_BYTES_MAX;
use crate::v1::admin_client::AdminClient as Stub;
use crate::v1::{
    ActRequest, ActResponse, AdminAction, DestinationSummary, ItemFilter, ItemRef, ItemSummary,
    ListRequest, ListResponse, NodeStatus, ShowRequest, ShowResponse, StatusRequest,
    SummaryRequest, SummaryResponse,
};
use crate::{ulid, ulid_bytes};

/// Items asked for at once.
const PAGE_ITEMS: u32 = 1_000;
/// Items acted on at once: a queue node takes no more of a request.
const ACT_ITEMS: usize = 1_000;

/// The service Admin of the whole queue.
#[derive(Clone)]
pub struct AdminClient {
    client: QueueClient,
}

/// The queue in numbers, over all shards.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Messages with at least one item.
    pub messages: u64,
    /// Items that wait for their due time.
    pub waiting: u64,
    /// Items that a delivery node has.
    pub leased: u64,
    /// Items that wait for a person.
    pub held: u64,
    /// By destination, the fullest first.
    pub destinations: Vec<DestinationSummary>,
    /// The latest cluster time of any shard, ms since 1970.
    pub cluster_time_ms: u64,
}

/// How much of a [`Summary`] was counted before its time ran out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SummaryCompleteness {
    /// All numbers are lower bounds. Only a tenant gets this: its numbers take a scan of the items.
    Part,
    /// The totals are exact, but destinations are missing or too low.
    TotalsOnly,
    /// Everything is exact.
    All,
}

pub(super) fn stub(channel: Channel) -> Stub<Channel> {
    Stub::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

impl AdminClient {
    pub(super) fn new(client: QueueClient) -> AdminClient {
        AdminClient { client }
    }

    pub(super) fn client(&self) -> &QueueClient {
        &self.client
    }

    async fn shards(&self) -> Result<u32, CallError> {
        Ok(self.client.ready(REQUEST_DEADLINE).await?.shards())
    }

    /// How one node is, by its client address.
    pub async fn status(&self, address: &str) -> Result<NodeStatus, CallError> {
        let ask = |channel| async move { stub(channel).status(StatusRequest {}).await };
        self.client
            .call_node(address, ask)
            .await
            .map_err(|failure| match failure {
                AttemptError::Never(error) => error,
                AttemptError::Retryable(last) => CallError::GaveUp {
                    seconds: CALL_TIMEOUT.as_secs(),
                    last,
                },
            })
    }

    /// Why a node, or the gateway before it, refuses this caller even a look at queued mail.
    pub async fn access_error(&self, address: &str) -> Option<CallError> {
        let ask = |channel| async move { stub(channel).show(ShowRequest::default()).await };
        match self.client.call_node(address, ask).await {
            Err(AttemptError::Never(error)) => Some(error),
            _ => None,
        }
    }

    /// How each node is that is configured or known; one that is down does not hide the others.
    pub async fn statuses(&self) -> Vec<(String, Result<NodeStatus, CallError>)> {
        // Without topology the configured addresses are asked all the same.
        let _ = self.client.ready(CALL_TIMEOUT).await;
        let addresses = {
            let view = self.client.view();
            match view.nodes().is_empty() {
                true => self.client.inner.nodes.config.endpoints.clone(),
                false => view.nodes().values().cloned().collect(),
            }
        };
        let calls = addresses.into_iter().map(|address| async move {
            let status = self.status(&address).await;
            (address, status)
        });
        join_all(calls).await
    }

    /// The numbers of the queue, with the `limit` fullest destinations (0: all). Which are the fullest shows only when
    /// all were counted, so all pages of all shards are read, whatever the limit.
    pub async fn summary(&self, limit: usize) -> Result<Summary, CallError> {
        Ok(self.count(Some(limit), None).await?.0)
    }

    /// Like [`Self::summary`], but asks for no further page once `budget` is used. With `None` for
    /// `limit` only the totals are wanted, which takes one row of each shard, except for a tenant.
    pub async fn summary_within(
        &self,
        limit: Option<usize>,
        budget: Duration,
    ) -> Result<(Summary, SummaryCompleteness), CallError> {
        self.count(limit, Some(Instant::now() + budget)).await
    }

    /// The numbers of one destination, from one row of each shard. Not for a tenant, whose pages
    /// do not begin at a destination.
    pub async fn destination(&self, name: &str) -> Result<DestinationSummary, CallError> {
        let shards = self.shards().await?;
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

    async fn count(
        &self,
        limit: Option<usize>,
        deadline: Option<Instant>,
    ) -> Result<(Summary, SummaryCompleteness), CallError> {
        let shards = self.shards().await?;
        let parts = (0..shards).map(|shard| self.shard_summary(shard, limit.is_none(), deadline));
        let parts = try_join_all(parts).await?;
        let mut counted = SummaryCompleteness::All;
        let mut sum = Summary::default();
        let mut destinations: BTreeMap<String, DestinationSummary> = BTreeMap::new();
        for (part, of_shard) in parts {
            counted = counted.min(of_shard);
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
        // The sort keeps the order of names among equals.
        sum.destinations
            .sort_by_key(|d| std::cmp::Reverse(d.waiting + d.leased + d.held));
        if limit != Some(0) {
            sum.destinations.truncate(limit.unwrap_or(0));
        }
        Ok((sum, counted))
    }

    /// One shard's numbers. Each page is of its own moment; the totals are those of the first,
    /// unless the pages are partial.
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
        // A page never begins with its own next one.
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
        let ask = |channel| {
            let request = SummaryRequest {
                shard,
                limit,
                from: from.to_owned(),
            };
            async move { stub(channel).summary(request).await }
        };
        self.client
            .call_leader(shard, REQUEST_DEADLINE, ask, |r| r.not_leader.as_ref())
            .await
    }

    /// Items that match, at most `limit`, shard after shard; `true` when there are more.
    pub async fn list(
        &self,
        filter: &ItemFilter,
        limit: usize,
    ) -> Result<(Vec<ItemSummary>, bool), CallError> {
        let shards = match ulid(&filter.message) {
            // A message lives in one shard.
            Some(message) => {
                let shard = self.client.ready(REQUEST_DEADLINE).await?.shard_of(message);
                shard..shard + 1
            }
            None => 0..self.shards().await?,
        };
        let mut items = Vec::new();
        for shard in shards {
            let mut after: Option<ItemRef> = None;
            loop {
                let page = u32::try_from(limit - items.len())
                    .unwrap_or(PAGE_ITEMS)
                    .min(PAGE_ITEMS);
                if page == 0 {
                    return Ok((items, true));
                }
                let found = self.list_page(shard, filter, after, page).await?;
                items.extend(found.items);
                // A page may be empty and not the last: a node looks at so many rows a call, whether they match or not.
                after = found.next;
                if !found.more || after.is_none() {
                    break;
                }
            }
        }
        Ok((items, false))
    }

    /// Up to `limit` matching items of one shard that follow `after`, in the order of their ids.
    /// A node reads a bounded number of rows, so a short or empty page may not be the last.
    pub async fn list_page(
        &self,
        shard: u32,
        filter: &ItemFilter,
        after: Option<ItemRef>,
        limit: u32,
    ) -> Result<ListResponse, CallError> {
        let ask = |channel| {
            let request = ListRequest {
                shard,
                filter: Some(filter.clone()),
                after: after.clone(),
                limit,
            };
            async move { stub(channel).list(request).await }
        };
        self.client
            .call_leader(shard, REQUEST_DEADLINE, ask, |r| r.not_leader.as_ref())
            .await
    }

    /// All about one message.
    pub async fn show(&self, message: Ulid) -> Result<ShowResponse, CallError> {
        let shard = self.client.ready(REQUEST_DEADLINE).await?.shard_of(message);
        let ask = |channel| async move {
            stub(channel)
                .show(ShowRequest {
                    shard,
                    message: ulid_bytes(message),
                })
                .await
        };
        self.client
            .call_leader(shard, REQUEST_DEADLINE, ask, |r| r.not_leader.as_ref())
            .await
    }

    /// Does something to items, shard by shard; the numbers are summed. An error may leave some shards done: the
    /// actions may be repeated.
    pub async fn act(
        &self,
        action: AdminAction,
        items: Vec<ItemRef>,
        actor: &str,
        reason: &str,
    ) -> Result<ActResponse, CallError> {
        let view = self.client.ready(REQUEST_DEADLINE).await?;
        let mut sum = ActResponse::default();
        let mut by_shard: BTreeMap<u32, Vec<ItemRef>> = BTreeMap::new();
        for item in items {
            match ulid(&item.message) {
                Some(message) => by_shard
                    .entry(view.shard_of(message))
                    .or_default()
                    .push(item),
                None => sum.missing += 1,
            }
        }
        let parts = by_shard.iter().flat_map(|(shard, items)| {
            let parts = items.chunks(ACT_ITEMS);
            parts.map(move |items| (*shard, items))
        });
        // A future that held closures over references would not be known to be Send everywhere.
        let parts: Vec<(u32, &[ItemRef])> = parts.collect();
        for (shard, items) in parts {
            let ask = |channel| {
                let request = ActRequest {
                    shard,
                    action: action.into(),
                    items: items.to_vec(),
                    actor: actor.to_owned(),
                    reason: reason.to_owned(),
                };
                async move { stub(channel).act(request).await }
            };
            let done = self
                .client
                .call_leader(shard, REQUEST_DEADLINE, ask, |r| r.not_leader.as_ref())
                .await?;
            sum.done += done.done;
            sum.marked += done.marked;
            sum.marked_items.extend(done.marked_items);
            sum.missing += done.missing;
        }
        Ok(sum)
    }
}
