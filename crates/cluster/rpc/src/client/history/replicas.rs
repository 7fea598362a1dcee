//! Chooses the replica to query for each shard and classifies its errors.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures::future::join_all;
use tonic::{Code, Response, Status};

use super::HistoryClient;
use crate::client::{
    CallError, Channel, REQUEST_RETRY_TIMEOUT, describe_status, is_permanent_error,
};
use crate::grpc::history_client::HistoryClient as Stub;
use proto::v1;

/// Maximum response size in bytes. Fits a report of 200,000 long rows.
const RESPONSE_BYTES_MAX: usize = 128 << 20;
/// Timeout for `Coverage` calls, which ask a node which parts of the event history it has. Nodes
/// answer them from memory, so a slower node is skipped.
const COVERAGE_RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before a failed query is tried again.
const QUERY_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The shards to query, by node address.
pub(super) type ShardsByNodeAddress = BTreeMap<String, Vec<u32>>;

/// Why a history call failed.
pub(super) enum HistoryCallError {
    /// The node is temporarily unavailable. Holds its address and the reason.
    Unavailable(String, String),
    /// The node at this address is too old to have the History service.
    TooOld(String),
    /// The report result is too large. Querying a smaller part of it may succeed.
    TooLarge(String),
    /// The request was rejected, and every other node would reject it too.
    Declined(String),
    /// The caller lacks permission.
    Forbidden(String),
}

impl HistoryClient {
    pub(super) async fn call_history_node<R, F>(
        &self,
        address: String,
        timeout: Duration,
        call: impl FnOnce(Stub<Channel>) -> F,
    ) -> Result<R, HistoryCallError>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let node = match self.client.inner.nodes.get(&address) {
            Ok(node) => node,
            Err(error) => return Err(HistoryCallError::Unavailable(address, error.to_string())),
        };
        let stub = Stub::new(node.link.channel_for(self.client.tenant.as_ref()))
            .max_decoding_message_size(RESPONSE_BYTES_MAX);
        let status = match tokio::time::timeout(timeout, call(stub)).await {
            Ok(Ok(answer)) => return Ok(answer.into_inner()),
            Ok(Err(status)) => status,
            Err(_) => Status::deadline_exceeded(format!("timed out after {} s", timeout.as_secs())),
        };
        Err(match status.code() {
            Code::Unimplemented => HistoryCallError::TooOld(address),
            Code::PermissionDenied => HistoryCallError::Forbidden(status.message().into()),
            Code::OutOfRange => HistoryCallError::TooLarge(status.message().into()),
            Code::FailedPrecondition => HistoryCallError::Declined(status.message().into()),
            _ if is_permanent_error(&status) => HistoryCallError::Declined(status.message().into()),
            _ => HistoryCallError::Unavailable(address, describe_status(&status)),
        })
    }

    /// Runs a history query on the shards' leaders. If that fails or the result has missing events,
    /// retries on the replicas with the most complete history.
    pub(super) async fn query_with_failover<T, F>(
        &self,
        shards: &[u32],
        run: impl Fn(ShardsByNodeAddress) -> F,
        has_gap: fn(&T) -> bool,
    ) -> Result<T, CallError>
    where
        F: Future<Output = Result<T, HistoryCallError>>,
    {
        let view = self.client.wait_for_topology(REQUEST_RETRY_TIMEOUT).await?;
        let mut leaders = group_shards_by_node(shards, |shard| {
            view.shard_leader_address(shard).map(str::to_owned)
        });
        let mut failed = BTreeSet::new();
        let mut deadline = None;
        loop {
            let planned = match leaders.take() {
                Some(plan) => Ok(plan),
                None => self.plan_most_complete_replicas(shards, &failed).await,
            };
            let failure = match planned {
                Ok(plan) => match run(plan.clone()).await {
                    Ok(answer) if has_gap(&answer) => {
                        return Ok(
                            match self.plan_most_complete_replicas(shards, &failed).await {
                                Ok(other) if other != plan => run(other).await.unwrap_or(answer),
                                _ => answer,
                            },
                        );
                    }
                    Ok(answer) => return Ok(answer),
                    Err(failure) => failure,
                },
                Err(HistoryCallError::TooOld(address)) => HistoryCallError::Declined(format!(
                    "queue node {address} is too old to support message history; upgrade the queue nodes"
                )),
                Err(failure) => failure,
            };
            let (address, reason) = match failure {
                HistoryCallError::Declined(text) | HistoryCallError::TooLarge(text) => {
                    return Err(CallError::Declined { text });
                }
                HistoryCallError::Forbidden(text) => return Err(CallError::Forbidden { text }),
                HistoryCallError::TooOld(address) => (
                    address,
                    "the queue node is too old to support message history".into(),
                ),
                HistoryCallError::Unavailable(address, reason) => (address, reason),
            };
            let now = Instant::now();
            if now >= *deadline.get_or_insert(now + REQUEST_RETRY_TIMEOUT) {
                return Err(CallError::TimedOut {
                    seconds: REQUEST_RETRY_TIMEOUT.as_secs(),
                    last: format!("{address}: {reason}"),
                });
            }
            if !failed.insert(address) {
                tokio::time::sleep(QUERY_RETRY_DELAY).await;
            }
        }
    }

    pub(super) fn node_addresses(&self) -> Vec<String> {
        self.client
            .current_topology()
            .node_addresses()
            .values()
            .cloned()
            .collect()
    }

    /// Picks, for each shard, the replica whose event history covers the most Raft log entries.
    /// Nodes in `failed` rank last.
    async fn plan_most_complete_replicas(
        &self,
        shards: &[u32],
        failed: &BTreeSet<String>,
    ) -> Result<ShardsByNodeAddress, HistoryCallError> {
        let addresses = self.node_addresses();
        let mut calls = Vec::new();
        for address in &addresses {
            calls.push(self.call_history_node(
                address.clone(),
                COVERAGE_RPC_TIMEOUT,
                |mut node| async move { node.coverage(v1::CoverageRequest {}).await },
            ));
        }
        let answers = join_all(calls).await;
        let view = self.client.current_topology();
        let best = |shard: u32| {
            let ranked = addresses
                .iter()
                .zip(&answers)
                .filter_map(|(address, answer)| {
                    let copy = answer
                        .as_ref()
                        .ok()?
                        .shards
                        .iter()
                        .find(|copy| copy.shard == shard && copy.last_index > 0)?;
                    let missing: u64 = copy.gaps.iter().map(|gap| gap.last - gap.first + 1).sum();
                    let leads = view.shard_leader_address(shard) == Some(address.as_str());
                    Some((
                        !failed.contains(address),
                        copy.last_index.saturating_sub(missing),
                        leads,
                        address,
                    ))
                });
            ranked.max().map(|(.., address)| address.clone())
        };
        let found = group_shards_by_node(shards, best);
        found.ok_or_else(|| {
            let failure = answers.into_iter().find_map(Result::err);
            failure.unwrap_or_else(|| {
                HistoryCallError::Unavailable(
                    addresses.join(", "),
                    "part of the history cannot be read, because none of the queue nodes that \
                     responded stores it"
                        .into(),
                )
            })
        })
    }
}

fn group_shards_by_node(
    shards: &[u32],
    node_for: impl Fn(u32) -> Option<String>,
) -> Option<ShardsByNodeAddress> {
    let mut plan = ShardsByNodeAddress::new();
    for shard in shards {
        plan.entry(node_for(*shard)?).or_default().push(*shard);
    }
    Some(plan)
}
