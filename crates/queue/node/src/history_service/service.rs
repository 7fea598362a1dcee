//! The History gRPC service.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use events::{
    DomainPartition, Event, EventDetail, EventFilter, EventId, EventKind, ReportDimension,
    ReportQuery,
};
use proto::v1;
use rpc::client::{HISTORY_EVENTS_MAX, HISTORY_WAIT_MAX};
use rpc::grpc::history_server;
use rpc::identity::request_tenant_scope;
use rpc::{Role, RpcPermission, require_permission};
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::{Request, Response, Status};

use crate::caller::Caller;
use crate::history_service::handle::{CONCURRENT_READERS_MAX, History};

/// Maximum request size in bytes. A filter holds only a few addresses and names, and waiting reads
/// keep theirs in memory.
const REQUEST_BYTES_MAX: usize = 32 << 10;
/// Minimum interval between checks for new events in a long-polling read, so that a filter that
/// rarely matches costs little.
const LONG_POLL_INTERVAL_MIN: Duration = Duration::from_millis(100);

type RpcResult<T> = Result<Response<T>, Status>;

impl History {
    /// Returns the History gRPC service, to be served on the node's client port.
    pub fn into_grpc_service(self: Arc<Self>) -> history_server::HistoryServer<History> {
        history_server::HistoryServer::from_arc(self).max_decoding_message_size(REQUEST_BYTES_MAX)
    }

    /// Checks that this node can answer for these shards.
    fn check_shards_available(&self, shards: &[u32]) -> Result<(), Status> {
        if !self.is_enabled() {
            return Err(Status::failed_precondition(
                "the event history is disabled; to enable it, set spec.events.days in the \
                 RelayCluster to a value above 0",
            ));
        }
        let hosted = self.hosted_shards();
        match shards.iter().find(|shard| !hosted.contains(*shard)) {
            Some(shard) => {
                self.subscribe_to_shard(*shard)?;
                Err(Status::unavailable(format!(
                    "this queue node has no replica of shard {shard}"
                )))
            }
            None => Ok(()),
        }
    }

    fn subscribe_to_shard(&self, shard: u32) -> Result<tokio::sync::watch::Receiver<()>, Status> {
        let unknown = || {
            format!(
                "shard {shard} does not exist; the queue has {} shard(s), numbered from 0",
                self.changes.len()
            )
        };
        let sender = self
            .changes
            .get(shard as usize)
            .ok_or_else(|| Status::invalid_argument(unknown()))?;
        Ok(sender.subscribe())
    }

    fn is_visible_to_clients(&self, event: &Event) -> bool {
        match &event.detail {
            EventDetail::HistoryGap(gap) => {
                !self
                    .start
                    .is_before_start(event.id.shard, gap.first_index, event.id.index)
            }
            _ => true,
        }
    }

    fn encode(&self, events: &[Event]) -> Vec<v1::Event> {
        events::encode_events(
            events
                .iter()
                .filter(|event| self.is_visible_to_clients(event)),
        )
    }
}

/// Checks that the caller may read the history. Returns the request, its caller, and the tenant
/// that the caller is restricted to, if any.
fn authorize_history_request<T>(
    request: Request<T>,
) -> Result<(T, Caller, Option<String>), Status> {
    let caller = Caller::authorize(&request, RpcPermission::History)?;
    let tenant = request_tenant_scope(&request);
    Ok((request.into_inner(), caller, tenant))
}

fn filter_for_tenant(
    filter: Option<v1::EventFilter>,
    tenant: Option<String>,
) -> Result<EventFilter, Status> {
    let mut filter = EventFilter::try_from(filter.unwrap_or_default())
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    filter.tenant = tenant.or(filter.tenant);
    Ok(filter)
}

/// Returns whether `tenant` sent the message with these `Accepted` events, and some of its
/// recipients belong to other tenants. Only the submitter's own recipients have a principal.
fn was_sent_to_other_tenants(tenant: &str, events: &[Event]) -> bool {
    let (mut is_sender, mut has_others) = (false, false);
    for event in events {
        if let EventDetail::AcceptanceDetails(acceptance) = &event.detail {
            let is_own = *event.tenant == *tenant;
            is_sender |= is_own && !acceptance.principal.is_empty();
            has_others |= !is_own;
        }
    }
    is_sender && has_others
}

#[tonic::async_trait]
impl history_server::History for History {
    async fn find(
        &self,
        request: Request<v1::FindEventsRequest>,
    ) -> RpcResult<v1::FindEventsResponse> {
        let (request, caller, tenant) = authorize_history_request(request)?;
        let (shards, limit) = (request.shards, request.limit as usize);
        let filter = filter_for_tenant(request.filter, tenant.clone())?;
        let caller = caller.working_for(filter.tenant.as_deref());
        self.check_shards_available(&shards)?;
        if limit > HISTORY_EVENTS_MAX {
            return Err(Status::invalid_argument(format!(
                "a search can return at most {HISTORY_EVENTS_MAX} events; lower the limit and narrow the time range"
            )));
        }
        // Fetch one extra result per shard, because each shard may have one gap marker (before the
        // start of its history) that is filtered out.
        let wanted = limit + self.changes.len();
        let (mut found, other_tenants) = self
            .run_blocking_query(&self.searches, &caller, move |store| {
                let found = store.find_events(&shards, &filter, wanted)?;
                let has_events = found.iter().any(|event| event.kind != EventKind::Gap);
                let Some(tenant) = tenant.filter(|_| has_events && filter.message.is_some()) else {
                    return Ok((found, false));
                };
                let of_all_tenants = EventFilter {
                    message: filter.message,
                    kinds: vec![EventKind::Accepted],
                    since_ms: filter.since_ms,
                    ..EventFilter::default()
                };
                let accepted = store.find_events(&shards, &of_all_tenants, HISTORY_EVENTS_MAX)?;
                Ok((found, was_sent_to_other_tenants(&tenant, &accepted)))
            })
            .await?;
        // Cut before encoding, because only a message's first encoded event has its labels.
        found.retain(|event| self.is_visible_to_clients(event));
        let events = events::encode_events(&found[found.len().saturating_sub(limit)..]);
        Ok(Response::new(v1::FindEventsResponse {
            events,
            other_tenants,
        }))
    }

    async fn read(
        &self,
        request: Request<v1::ReadEventsRequest>,
    ) -> RpcResult<v1::ReadEventsResponse> {
        let (request, caller, tenant) = authorize_history_request(request)?;
        let filter = filter_for_tenant(request.filter, tenant)?;
        let caller = caller.working_for(filter.tenant.as_deref());
        let mut after = EventId::from(request.after.unwrap_or_default());
        let limit = (request.limit as usize).clamp(1, HISTORY_EVENTS_MAX);
        let deadline =
            Instant::now() + Duration::from_millis(request.wait_ms).min(HISTORY_WAIT_MAX);
        let needed = (!request.any_copy).then_some(after.shard);
        let mut changes = self.subscribe_to_shard(after.shard)?;
        let _reader = self
            .readers
            .take_bounded(caller.share(), 0)
            .await
            .ok_or_else(|| {
                Status::resource_exhausted(format!(
                    "too many clients are reading events from this queue node (limit \
                 {CONCURRENT_READERS_MAX}); try again later"
                ))
            })?;
        loop {
            self.check_shards_available(needed.as_slice())?;
            let (began, filter) = (Instant::now(), filter.clone());
            let page = self
                .run_blocking_query(&self.cursors, &caller, move |store| {
                    store.read(after, &filter, limit)
                })
                .await?;
            let events = self.encode(&page.events);
            let waits = events.is_empty() && page.at_end && began < deadline;
            if !waits || timeout_at(deadline, changes.changed()).await.is_err() {
                return Ok(Response::new(v1::ReadEventsResponse {
                    events,
                    next: Some(page.next.into()),
                    at_end: page.at_end,
                }));
            }
            after = page.next;
            sleep_until(deadline.min(began + LONG_POLL_INTERVAL_MIN)).await;
        }
    }

    async fn seek(&self, request: Request<v1::SeekEventsRequest>) -> RpcResult<v1::EventId> {
        let (v1::SeekEventsRequest { shard, time_ms }, caller, _) =
            authorize_history_request(request)?;
        self.check_shards_available(&[shard])?;
        let cursor = self
            .run_blocking_query(&self.cursors, &caller, move |store| {
                store.cursor_at_time(shard, time_ms)
            })
            .await?;
        Ok(Response::new(cursor.into()))
    }

    async fn report(&self, request: Request<v1::ReportRequest>) -> RpcResult<v1::ReportResponse> {
        let (request, caller, tenant) = authorize_history_request(request)?;
        let mut query = ReportQuery::try_from(request.query.unwrap_or_default())
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        query.tenant = tenant.or(query.tenant);
        if query.group_by.len() > ReportDimension::ALL.len() {
            return Err(Status::invalid_argument(
                "the report groups by the same column more than once; specify each column only \
                 once",
            ));
        }
        let (shards, part) = (
            request.shards,
            DomainPartition {
                depth: request.part_depth,
                index: request.part_index,
            },
        );
        self.check_shards_available(&shards)?;
        let mut table = self
            .run_blocking_query(&self.searches, &caller, move |store| {
                store.compute_report_partition(&shards, &query, part)
            })
            .await?;
        table.gaps.retain(|gap| self.is_visible_to_clients(gap));
        let encoded = self
            .run_blocking_query(&self.cursors, &caller, move |_| Ok(table.to_bytes()))
            .await?;
        Ok(Response::new(v1::ReportResponse {
            table: encoded.into(),
        }))
    }

    async fn coverage(
        &self,
        request: Request<v1::CoverageRequest>,
    ) -> RpcResult<v1::CoverageResponse> {
        if require_permission(&request, RpcPermission::History)?.role == Role::Queue {
            self.handover_pending.store(true, Relaxed);
        }
        self.check_shards_available(&[])?;
        let (store, hosted) = (self.store()?, self.hosted_shards().clone());
        let shards = hosted.into_iter().map(|shard| v1::ShardCoverage {
            shard,
            last_index: store.last_log_index(shard),
            gaps: store
                .missing_log_ranges(shard)
                .iter()
                .map(|gap| v1::EntryRange {
                    first: *gap.start(),
                    last: *gap.end(),
                })
                .collect(),
        });
        Ok(Response::new(v1::CoverageResponse {
            shards: shards.collect(),
        }))
    }

    async fn export(
        &self,
        request: Request<v1::ExportEventsRequest>,
    ) -> RpcResult<v1::ExportEventsResponse> {
        let caller = Caller::authorize(&request, RpcPermission::Peer)?;
        let v1::ExportEventsRequest { shard, entries } = request.into_inner();
        let v1::EntryRange { first, last } = entries.unwrap_or_default();
        let export = self
            .run_blocking_query(&self.cursors, &caller, move |store| {
                store.export_events(shard, first..=last)
            })
            .await?;
        Ok(Response::new(v1::ExportEventsResponse {
            events: export.bytes.into(),
            next_index: export.next_index,
            start_index: self.start.start_index_for_shard(shard),
        }))
    }
}
