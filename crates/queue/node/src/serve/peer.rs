//! The Peer service, which handles requests from other replicas.

use std::time::{Duration, Instant};

use bytes::Bytes;
use proto::v1;
use proto::v1::snapshot_chunk::What::Begin;
use rpc::grpc::peer_server::Peer;
use rpc::{RpcPermission, require_permission};
use tokio::sync::{mpsc, oneshot};
use tonic::{Request, Response, Status, Streaming};
use util::LogLimiter;

use super::{PeerServices, ResponseStream, RunningPeerState};
use crate::event::{RaftThreadEvent, StateThreadEvent};

/// Minimum interval between log lines about rejected messages from other replicas. A rejected
/// replica retries ten times per second.
const REJECT_LOG_INTERVAL: Duration = Duration::from_secs(10);

static REJECT_LOG_LIMITER: LogLimiter = LogLimiter::new(REJECT_LOG_INTERVAL);

/// Timeout for the first chunk of a snapshot.
const FIRST_CHUNK_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

#[tonic::async_trait]
impl Peer for PeerServices {
    type ExchangeStream = ResponseStream<v1::PeerAck>;

    async fn exchange(
        &self,
        request: Request<Streaming<v1::PeerFrame>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let identity = require_permission(&request, RpcPermission::Peer)?;
        if self.running.get().is_none() {
            return Err(Status::unavailable("the queue node is still starting"));
        }
        let mut frames = request.into_inner();
        let (to, answers) = mpsc::channel(1);
        let services = self.clone();
        tokio::spawn(async move {
            let Some(running) = services.running.get() else {
                return;
            };
            loop {
                let frame = tokio::select! {
                    frame = frames.message() => frame,
                    () = to.closed() => return,
                };
                let Ok(Some(frame)) = frame else { return };
                if let Err(status) = services.handle_peer_frame(running, &identity.name, frame) {
                    metrics::counter!("postroad_peer_refused_total").increment(1);
                    if let Some(withheld) = REJECT_LOG_LIMITER.try_acquire(Instant::now()) {
                        tracing::warn!(
                            from = identity.name,
                            error = status.message(),
                            withheld,
                            "rejected Raft messages from another queue node"
                        );
                    }
                    let _ = to.send(Err(status)).await;
                    return;
                }
            }
        });
        Ok(Response::new(tokio_stream::wrappers::ReceiverStream::new(
            answers,
        )))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotChunk>>,
    ) -> Result<Response<v1::SnapshotStaged>, Status> {
        let identity = require_permission(&request, RpcPermission::Peer)?;
        let Some(running) = self.running.get() else {
            return Err(Status::unavailable("the queue node is still starting"));
        };
        let mut chunks = request.into_inner();
        let first = tokio::time::timeout(FIRST_CHUNK_TIMEOUT, chunks.message()).await;
        let first = first.map_err(|_| {
            Status::deadline_exceeded(
                "timed out waiting for another queue node to start sending \
             a Raft snapshot",
            )
        })??;
        let Some(Begin(frame)) = first.and_then(|chunk| chunk.what) else {
            return Err(Status::invalid_argument(
                "internal error: another queue node sent a Raft snapshot without identifying \
                 itself",
            ));
        };
        self.handshake.validate_peer_frame(&identity.name, &frame)?;
        if let Some(reason) = running.health.stop_reason() {
            return Err(Status::unavailable(format!(
                "the queue node has stopped: {reason}"
            )));
        }
        let staged = running.snapshots.receive(frame, chunks).await;
        let refusal = staged
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default();
        if !refusal.is_empty() {
            tracing::warn!(
                from = identity.name,
                refusal,
                "rejected a Raft snapshot from another queue node"
            );
        }
        Ok(Response::new(v1::SnapshotStaged { refusal }))
    }

    async fn introduce(
        &self,
        request: Request<v1::Introduction>,
    ) -> Result<Response<v1::Introduction>, Status> {
        let identity = require_permission(&request, RpcPermission::Peer)?;
        let introduction = request.into_inner();
        if identity.name != introduction.node.to_string() {
            let text = format!(
                "the client certificate belongs to queue node {}, but the handshake claims to be \
                 from node {}",
                identity.name, introduction.node
            );
            return Err(Status::permission_denied(text));
        }
        Ok(Response::new(
            self.handshake.respond_to_introduction(&introduction),
        ))
    }

    async fn steer(
        &self,
        request: Request<v1::SteerRequest>,
    ) -> Result<Response<v1::SteerReport>, Status> {
        let identity = require_permission(&request, RpcPermission::Peer)?;
        let request = request.into_inner();
        let report = match self.running.get() {
            Some(running) => {
                running
                    .placement_handler
                    .handle(&identity.name, &request)
                    .await
            }
            // The node is waiting to be added to the cluster, and learns of it through this
            // request.
            None => {
                let mut report = self.handshake.status_report();
                if let Err(refusal) = self
                    .handshake
                    .apply_placement_request(&identity.name, &request)
                {
                    report.refusal = refusal.to_string();
                }
                report
            }
        };
        Ok(Response::new(report))
    }

    async fn fetch_entry(
        &self,
        request: Request<v1::FetchEntryRequest>,
    ) -> Result<Response<v1::FetchEntryResponse>, Status> {
        let identity = require_permission(&request, RpcPermission::Peer)?;
        let request = request.into_inner();
        let Some(running) = self.running.get() else {
            return Err(Status::unavailable("the queue node is still starting"));
        };
        // Run the same checks as for Raft messages from a peer: cluster ID, target node and the
        // incarnation (unique ID) of the sender's store.
        let frame = v1::PeerFrame {
            cluster_id: request.cluster_id,
            from_node: request.from_node,
            to_node: request.to_node,
            from_incarnation: request.from_incarnation,
            ..v1::PeerFrame::default()
        };
        self.handshake.validate_peer_frame(&identity.name, &frame)?;
        if let Some(reason) = running.health.stop_reason() {
            return Err(Status::unavailable(format!(
                "the queue node has stopped: {reason}"
            )));
        }
        let given =
            Self::read_committed_entry(running, request.group, request.index, request.whole)
                .await?;
        Ok(Response::new(given))
    }
}

impl PeerServices {
    /// Reads a committed entry from the log or, if the log no longer has it, from the location of
    /// its retained body.
    async fn read_committed_entry(
        running: &RunningPeerState,
        group: u32,
        index: u64,
        whole: bool,
    ) -> Result<v1::FetchEntryResponse, Status> {
        let ended = |_| Status::unavailable("the queue node is shutting down");
        let _permit = running.fetch_permits.acquire().await;
        let (reply, in_log) = oneshot::channel();
        running.mailboxes.raft.send(RaftThreadEvent::Locate {
            group,
            index,
            reply,
        });
        let mut places = vec![in_log.await.map_err(ended)?];
        if !whole {
            let (reply, kept) = oneshot::channel();
            let _ = running.mailboxes.state.send(StateThreadEvent::LocateBody {
                group,
                index,
                reply,
            });
            places.push(kept.await.map_err(ended)?.map(|(_, location)| location));
        }
        for location in places.into_iter().flatten() {
            let reader = running.reader.clone();
            let read =
                tokio::task::spawn_blocking(move || reader.read_entry(location, group, index))
                    .await;
            match read {
                Ok(Ok(entry)) => {
                    let context = if whole { entry.context } else { Bytes::new() };
                    return Ok(v1::FetchEntryResponse {
                        found: true,
                        term: entry.term,
                        digest: crate::runtime::fetch_response_digest(&context, &entry.data),
                        context,
                        data: entry.data,
                    });
                }
                Ok(Err(error)) => {
                    tracing::warn!(group, index, %error, "failed to read a Raft log entry requested by another replica");
                }
                Err(error) => return Err(Status::internal(error.to_string())),
            }
        }
        Ok(v1::FetchEntryResponse::default())
    }

    fn handle_peer_frame(
        &self,
        running: &RunningPeerState,
        name: &str,
        frame: v1::PeerFrame,
    ) -> Result<(), Status> {
        self.handshake.validate_peer_frame(name, &frame)?;
        if let Some(reason) = running.health.stop_reason() {
            return Err(Status::unavailable(format!(
                "the queue node has stopped: {reason}"
            )));
        }
        if running.directory.record_peer_status(
            frame.from_node,
            frame.wall_ms,
            frame.full,
            Instant::now(),
        ) {
            running.mailboxes.raft.send(RaftThreadEvent::Full {
                node: frame.from_node,
                full: frame.full,
            });
        }
        (running.directory).set_free_bytes(frame.from_node, frame.free_bytes);
        running
            .directory
            .record_peer_leads(frame.from_node, &frame.leads);
        running
            .directory
            .record_state_machine_version(frame.from_node, frame.state_machine);
        for found in &frame.digests {
            let Ok(digest) = <[u8; 16]>::try_from(&found.digest[..]) else {
                return Err(Status::invalid_argument(
                    "internal error: another queue node sent a checksum of its data that is not \
                     16 bytes long",
                ));
            };
            let judgement = running.directory.record_state_digest(
                found.group,
                found.index,
                frame.from_node,
                digest,
            );
            if running
                .health
                .handle_digest_comparison(found.group, &judgement)
            {
                running.mailboxes.raft.send(RaftThreadEvent::Stop);
                let text = "the queue node has stopped: its data differs from the other replicas";
                return Err(Status::unavailable(text));
            }
        }
        if frame.messages.is_empty() {
            return Ok(());
        }
        let mut messages = Vec::with_capacity(frame.messages.len());
        for message in frame.messages {
            let (group, message) = replica::wire::raft::from_wire(message)
                .map_err(|e| Status::invalid_argument(e.to_string()))?;
            if queue::control::node_of_peer(message.from) != frame.from_node {
                return Err(Status::invalid_argument(
                    "rejected Raft messages from a queue node because one of them claims to come \
                     from a different node",
                ));
            }
            messages.push((group, message));
        }
        running
            .mailboxes
            .raft
            .send_and_process_inline(RaftThreadEvent::Peer(messages));
        Ok(())
    }
}
