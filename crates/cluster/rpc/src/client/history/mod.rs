//! The client for the History service, which stores mail events.
//!
//! A shard's leader is queried first. A gap (a range of missing events) is local to one replica, so
//! other replicas are tried before a gap is returned.

mod read;
mod replicas;
mod trace;

use std::time::Duration;

use events::{
    DomainPartition, Event, EventFilter, EventId, EventKind, ReportDimension, ReportQuery,
    ReportTable, Timeline,
};
use futures::future::try_join_all;

use super::{CallError, QueueClient, REQUEST_RETRY_TIMEOUT};
use proto::version::SEND_OPTIONS;
use proto::{Ulid, v1};
pub use read::{EventPage, HISTORY_WAIT_MAX};
use replicas::{HistoryCallError, ShardsByNodeAddress};

/// Maximum events per response, up to 20 MB on the wire without tags and metadata.
pub const HISTORY_EVENTS_MAX: usize = 10_000;

/// Timeout for a search or report. A query that cannot use an index scans a week of events.
const HISTORY_QUERY_TIMEOUT: Duration = Duration::from_secs(60);

/// A client for the mail event history of all shards.
///
/// Calls fail with [`CallError::Declined`] if history is disabled or the queue nodes are too old to
/// keep it.
#[derive(Clone)]
pub struct HistoryClient {
    client: QueueClient,
}

/// The result of a search, as in [`v1::FindEventsResponse`].
struct FoundEvents {
    events: Vec<Event>,
    other_tenants: bool,
}

impl QueueClient {
    /// Returns a client for searching, reading and aggregating mail events.
    pub fn history(&self) -> HistoryClient {
        HistoryClient {
            client: self.clone(),
        }
    }
}

impl HistoryClient {
    /// Returns all shard numbers.
    pub async fn shard_numbers(&self) -> Result<Vec<u32>, CallError> {
        Ok((0..self
            .client
            .wait_for_topology(REQUEST_RETRY_TIMEOUT)
            .await?
            .shard_count())
            .collect())
    }

    /// Returns the newest `limit` matching events, oldest first, including gap markers for missing
    /// history. A limit above [`HISTORY_EVENTS_MAX`] is rejected.
    pub async fn find_events(
        &self,
        filter: &EventFilter,
        limit: usize,
    ) -> Result<Vec<Event>, CallError> {
        Ok(self.search(filter, limit).await?.events)
    }

    /// Returns the timeline of `message` as far as the history has it, with the events that match
    /// `filter`.
    pub async fn find_timeline(
        &self,
        message: Ulid,
        filter: &EventFilter,
    ) -> Result<Timeline, CallError> {
        let filter = EventFilter {
            message: Some(message),
            ..filter.clone()
        };
        let found = self.search(&filter, HISTORY_EVENTS_MAX).await?;
        let mut timeline = Timeline::new(message, found.events, HISTORY_EVENTS_MAX);
        timeline.other_tenants = found.other_tenants;
        Ok(timeline)
    }

    async fn search(&self, filter: &EventFilter, limit: usize) -> Result<FoundEvents, CallError> {
        let mut shards = self.shard_numbers().await?;
        if let Some(message) = filter.message {
            shards = vec![self.client.current_topology().shard_of_message(message)];
        }
        let has_gap = |found: &FoundEvents| found.events.iter().any(|it| it.kind == EventKind::Gap);
        self.query_with_failover(
            &shards,
            |plan| self.find_events_on_nodes(plan, filter, limit),
            has_gap,
        )
        .await
    }

    /// Returns the cursor before the first event at or after `time_ms`. Pass `u64::MAX` to seek to
    /// the end.
    pub async fn cursor_at_time(&self, shard: u32, time_ms: u64) -> Result<EventId, CallError> {
        let request = v1::SeekEventsRequest { shard, time_ms };
        let seek = |plan: ShardsByNodeAddress| {
            let address = plan.into_keys().next().unwrap_or_default();
            self.call_history_node(address, REQUEST_RETRY_TIMEOUT, move |mut node| async move {
                node.seek(request).await
            })
        };
        Ok(self
            .query_with_failover(&[shard], seek, |_| false)
            .await?
            .into())
    }

    /// Computes an exact aggregate table of mail events over all shards.
    pub async fn aggregate_events(&self, query: &ReportQuery) -> Result<ReportTable, CallError> {
        let shards = self.shard_numbers().await?;
        let version = self.client.current_topology().state_machine();
        if query.uses_tags() && version < SEND_OPTIONS {
            return Err(CallError::Declined {
                text: format!(
                    "reports by tag need storage version {SEND_OPTIONS}; upgrade all nodes and \
                     run `postroad upgrade finish`"
                ),
            });
        }
        let has_gap = |table: &ReportTable| !table.gaps.is_empty();
        self.query_with_failover(
            &shards,
            |plan| self.aggregate_on_nodes(plan, query),
            has_gap,
        )
        .await
    }

    async fn find_events_on_nodes(
        &self,
        plan: ShardsByNodeAddress,
        filter: &EventFilter,
        limit: usize,
    ) -> Result<FoundEvents, HistoryCallError> {
        let filter = v1::EventFilter::from(filter);
        let mut calls = Vec::new();
        for (address, shards) in plan {
            let request = v1::FindEventsRequest {
                shards,
                filter: Some(filter.clone()),
                limit: limit as u64,
            };
            calls.push(self.call_history_node(
                address,
                HISTORY_QUERY_TIMEOUT,
                |mut node| async move { node.find(request).await },
            ));
        }
        let (mut events, mut other_tenants) = (Vec::new(), false);
        for answer in try_join_all(calls).await? {
            other_tenants |= answer.other_tenants;
            events.extend(decode_events(answer.events, Some(&filter))?);
        }
        events.sort_by_key(|event| (event.time_ms, event.id));
        Ok(FoundEvents {
            events: events.split_off(events.len().saturating_sub(limit)),
            other_tenants,
        })
    }

    async fn aggregate_on_nodes(
        &self,
        plan: ShardsByNodeAddress,
        query: &ReportQuery,
    ) -> Result<ReportTable, HistoryCallError> {
        let can_split = query.top > 0 && query.group_by.contains(&ReportDimension::Domain);
        let mut table = ReportTable::default();
        let mut parts = vec![DomainPartition::default()];
        while let Some(part) = parts.pop() {
            match (
                self.aggregate_domain_partition(plan.clone(), query, part)
                    .await,
                part.split(),
            ) {
                (Err(HistoryCallError::TooLarge(_)), Some(halves)) if can_split => {
                    parts.extend(halves)
                }
                (rows, _) => {
                    table.merge(rows?);
                    table.sort_and_keep_top_rows(query.top);
                }
            }
        }
        Ok(table)
    }

    async fn aggregate_domain_partition(
        &self,
        plan: ShardsByNodeAddress,
        query: &ReportQuery,
        part: DomainPartition,
    ) -> Result<ReportTable, HistoryCallError> {
        let mut query = v1::ReportQuery::from(query);
        // With several nodes, fetch all rows instead of each node's top rows: a row that is small
        // on every node may be among the largest in total.
        if plan.len() > 1 {
            query.top = 0;
        }
        let mut calls = Vec::new();
        for (address, shards) in plan {
            let request = v1::ReportRequest {
                shards,
                query: Some(query.clone()),
                part_depth: part.depth,
                part_index: part.index,
            };
            calls.push(self.call_history_node(
                address,
                HISTORY_QUERY_TIMEOUT,
                |mut node| async move { node.report(request).await },
            ));
        }
        let mut table = ReportTable::default();
        for answer in try_join_all(calls).await? {
            let part = ReportTable::from_bytes(&answer.table);
            table.merge(part.map_err(|error| HistoryCallError::Declined(error.to_string()))?);
        }
        Ok(table)
    }
}

fn decode_events(
    events: Vec<v1::Event>,
    filter: Option<&v1::EventFilter>,
) -> Result<Vec<Event>, HistoryCallError> {
    let mut events = events::decode_events(events)
        .map_err(|error| HistoryCallError::Declined(error.to_string()))?;
    // A node from before storage version 6 ignores the tag filter, and has no events with tags.
    if filter.is_some_and(|filter| filter.tag.is_some()) {
        events.retain(|event| event.labels.is_some() || event.kind == EventKind::Gap);
    }
    Ok(events)
}
