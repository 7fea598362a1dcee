//! Shares the state thread between mail and the tenants' calls.
//!
//! All mail of a node waits while that thread scans items or applies an action. A tenant's call is
//! therefore cut into slices of about a millisecond, and tenants take turns with their slices. A
//! call whose client has gone sends no further slice.

use std::collections::BTreeMap;

use prost::Message;
use proto::v1;
use queue::view::{LIST_ITEMS_MAX, LIST_SCAN_ROWS_MAX};
use rpc::Role;
use tokio::sync::oneshot;
use tonic::Status;
use turns::{Turn, Turns};

use super::GrpcServices;
use super::admin::await_response;
use crate::caller::Caller;
use crate::event::ShardRequest;
use crate::runtime::queries::PAGE_LABEL_BYTES_MAX;
use crate::runtime::queries::tenant::SLICE_ROWS;

/// Slices in one response, so that a tenant's page covers as many items as an administrator's.
const SLICES_PER_PAGE: usize = LIST_SCAN_ROWS_MAX / SLICE_ROWS;

/// The turns for each kind of call.
#[derive(Clone)]
pub(crate) struct StateThreadTurns {
    /// Tenants' queries about queued mail. The thread answers one at a time, so more turns would
    /// only lengthen the wait of mail.
    queries: Turns,
    /// Tenants' actions and record writes. They mostly wait for the log, and can share a flush.
    pub(super) writes: Turns,
    /// Everybody's record reads. Excess reads wait here, so that they do not delay mail.
    pub(super) record_reads: Turns,
    /// Tenants' open watches of records. Each buffers pages of keys, and nothing waits for one.
    pub(super) record_watches: Turns,
}

impl Default for StateThreadTurns {
    fn default() -> StateThreadTurns {
        StateThreadTurns {
            queries: Turns::new(1, 1),
            writes: Turns::new(2, 2),
            record_reads: Turns::new(8, 4),
            record_watches: Turns::new(256, 64),
        }
    }
}

/// Awaits the response to a request that the state thread already has. The turn lasts until then
/// even if the client goes, or else a client could queue any amount of work by cancelling calls.
pub(super) async fn finish_in_turn<T: Send + 'static>(
    turn: Turn,
    response: impl Future<Output = T> + Send + 'static,
) -> Result<T, Status> {
    let task = tokio::spawn(async move {
        let _turn = turn;
        response.await
    });
    task.await
        .map_err(|_| Status::unavailable("the queue node is shutting down; try again"))
}

impl GrpcServices {
    /// Runs one request on a shard. A tenant's request is limited to its mail and waits for its turn.
    pub(super) async fn query_shard_as<R, T: Send + 'static>(
        &self,
        tenant: Option<&str>,
        request: R,
        make_query: fn(R, oneshot::Sender<T>) -> ShardRequest,
    ) -> Result<T, Status> {
        let (to, answer) = oneshot::channel();
        let query = make_query(request, to);
        let Some(tenant) = tenant else {
            self.send_query(query)?;
            return await_response(answer).await;
        };
        let turns = match query {
            ShardRequest::Act(..) => &self.turns.writes,
            _ => &self.turns.queries,
        };
        let caller = Caller::new(Role::Tenant, Some(tenant.to_owned()));
        let turn = caller.take_turn(turns).await?;
        self.send_query(ShardRequest::TenantScoped(
            tenant.to_owned(),
            Box::new(query),
        ))?;
        finish_in_turn(turn, await_response(answer)).await?
    }

    /// Returns one page of a tenant's summary.
    pub(super) async fn summary_in_slices(
        &self,
        tenant: &str,
        mut request: v1::SummaryRequest,
    ) -> Result<v1::SummaryResponse, Status> {
        let mut page = v1::SummaryResponse::default();
        let mut destinations: BTreeMap<String, v1::DestinationSummary> = BTreeMap::new();
        for _ in 0..SLICES_PER_PAGE {
            let query = self.query_shard_as(Some(tenant), request.clone(), ShardRequest::Summary);
            let mut slice = query.await?;
            if slice.not_leader.is_some() {
                return Ok(slice);
            }
            for one in std::mem::take(&mut slice.destinations) {
                let sum = destinations.entry(one.destination).or_default();
                sum.waiting += one.waiting;
                sum.leased += one.leased;
                sum.held += one.held;
            }
            page = v1::SummaryResponse {
                messages: page.messages + slice.messages,
                waiting: page.waiting + slice.waiting,
                leased: page.leased + slice.leased,
                held: page.held + slice.held,
                ..slice
            };
            if page.next.is_empty() || destinations.len() >= LIST_SCAN_ROWS_MAX {
                break;
            }
            request.from.clone_from(&page.next);
        }
        let named = |(destination, sum)| v1::DestinationSummary { destination, ..sum };
        page.destinations = destinations.into_iter().map(named).collect();
        Ok(page)
    }

    /// Returns one page of a tenant's items.
    pub(super) async fn list_in_slices(
        &self,
        tenant: &str,
        mut request: v1::ListRequest,
    ) -> Result<v1::ListResponse, Status> {
        let wanted = match request.limit as usize {
            0 => LIST_ITEMS_MAX,
            limit => limit.min(LIST_ITEMS_MAX),
        };
        let (mut page, mut label_bytes) = (v1::ListResponse::default(), 0);
        for _ in 0..SLICES_PER_PAGE {
            request.limit = (wanted - page.items.len()) as u32;
            let query = self.query_shard_as(Some(tenant), request.clone(), ShardRequest::List);
            let slice = query.await?;
            if slice.not_leader.is_some() {
                return Ok(slice);
            }
            let labels = slice.items.iter().filter_map(|item| item.labels.as_ref());
            label_bytes += labels.map(Message::encoded_len).sum::<usize>();
            page.items.extend(slice.items);
            (page.more, page.next) = (slice.more, slice.next);
            if !page.more || page.items.len() >= wanted || label_bytes > PAGE_LABEL_BYTES_MAX {
                break;
            }
            request.after.clone_from(&page.next);
        }
        Ok(page)
    }

    /// Applies an action in as many log entries as its recipients need. If the leader changes
    /// between two of them, the client repeats the whole action, which is safe.
    pub(super) async fn act_in_slices(
        &self,
        tenant: Option<&str>,
        mut request: v1::ActRequest,
    ) -> Result<v1::ActResponse, Status> {
        request.items.truncate(leader::ADMIN_ACTION_ITEMS_MAX);
        // The leader counts no item with an invalid ID, so the counts would not show the progress.
        (request.items).retain(|item| proto::ulid(&item.message).is_some());
        let mut sum = v1::ActResponse::default();
        loop {
            let slice = self.query_shard_as(tenant, request.clone(), ShardRequest::Act);
            let slice = slice.await?;
            if slice.not_leader.is_some() {
                return Ok(slice);
            }
            let handled = (slice.done + slice.marked + slice.missing + slice.scheduled) as usize;
            sum.done += slice.done;
            sum.marked += slice.marked;
            sum.missing += slice.missing;
            sum.scheduled += slice.scheduled;
            sum.marked_items.extend(slice.marked_items);
            if handled == 0 || handled >= request.items.len() {
                return Ok(sum);
            }
            request.items.drain(..handled);
        }
    }
}
