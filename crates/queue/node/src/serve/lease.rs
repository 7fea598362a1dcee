//! The Lease stream: forwards requests to the state thread and sends events back. Uncached bodies
//! are read here, so that neither the state thread nor another node's stream waits for the disk.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::TryStreamExt;
use leader::{BodyReadFailure, LeaseStreamId, OutgoingLeaseMessage};
use prost::Message as _;
use proto::v1;
use proto::v1::lease_event::What;
use proto::v1::lease_request;
use queue::control::raft_group_of_shard;
use rpc::client::RpcMessageStream;
use tokio::sync::{Semaphore, mpsc};
use tonic::Status;

use super::bodies::{PieceReadResults, ServeBodyError, next_body_read_batch};
use super::{FRAME_BUFFER_SIZE, GrpcServices, ResponseStream};
use crate::event::{LeaseStreamEvent, StateThreadEvent};

/// Maximum requests per stream waiting for the state thread, each at most 4 MiB. A delivery node
/// never reaches this: it sends one or two per shard every five seconds, plus one per destination
/// change.
const LEASE_REQUESTS_MAX: usize = 1_024;

/// Maximum bytes of lease events per gRPC stream message, unless a single event is larger. This is
/// a quarter of the gRPC limit. An oversized message would end the stream, and would be resent
/// after reconnecting.
const FRAME_BYTES_MAX: usize = 1 << 20;

/// Maximum number of lease events per gRPC stream message.
const EVENTS_PER_FRAME: usize = 128;

impl GrpcServices {
    pub(super) fn lease_stream(
        &self,
        frames: RpcMessageStream<v1::LeaseFrame>,
    ) -> ResponseStream<v1::LeaseEvents> {
        let (events, answers) = mpsc::channel(FRAME_BUFFER_SIZE);
        tokio::spawn(self.clone().run_lease_stream(frames, events));
        tokio_stream::wrappers::ReceiverStream::new(answers)
    }

    async fn run_lease_stream(
        self,
        mut frames: RpcMessageStream<v1::LeaseFrame>,
        events: mpsc::Sender<Result<v1::LeaseEvents, Status>>,
    ) {
        let Ok(Some(first)) = frames.try_next().await else {
            return;
        };
        let mut requests = first.requests.into_iter();
        let hello = match requests.next().and_then(|r| r.what) {
            Some(lease_request::What::Hello(hello))
                if hello.incarnation.len() == 16 && !hello.node.is_empty() =>
            {
                hello
            }
            _ => {
                let text = "internal error: a delivery node requested mail from the queue without \
                 first sending its name and a valid instance ID";
                let _ = events.send(Err(Status::invalid_argument(text))).await;
                return;
            }
        };
        let stream: LeaseStreamId = self.next_stream.fetch_add(1, Ordering::Relaxed);
        let (to, outgoing) = mpsc::unbounded_channel();
        self.send_lease_call(stream, LeaseStreamEvent::Connected { hello, to });
        tokio::spawn(self.clone().send_lease_events(outgoing, events));
        let waiting = Arc::new(Semaphore::new(LEASE_REQUESTS_MAX));
        self.forward_lease_requests(stream, requests, &waiting)
            .await;
        while let Ok(Some(frame)) = frames.try_next().await {
            self.forward_lease_requests(stream, frame.requests, &waiting)
                .await;
        }
        self.send_lease_call(stream, LeaseStreamEvent::Disconnected);
    }

    /// Forwards requests to the state thread. Beyond [`LEASE_REQUESTS_MAX`] the stream is not read,
    /// so HTTP/2 flow control slows the client.
    async fn forward_lease_requests(
        &self,
        stream: LeaseStreamId,
        requests: impl IntoIterator<Item = v1::LeaseRequest>,
        waiting: &Arc<Semaphore>,
    ) {
        for request in requests {
            if let Some(what) = &request.what {
                metrics::counter!("postroad_lease_requests_total", "kind" => request_kind_label(what))
                    .increment(1);
            }
            let Ok(permit) = waiting.clone().acquire_owned().await else {
                return;
            };
            self.send_lease_call(stream, LeaseStreamEvent::Request(request, permit));
        }
    }

    fn send_lease_call(&self, stream: LeaseStreamId, call: LeaseStreamEvent) {
        let _ = self
            .mailboxes
            .state
            .send(StateThreadEvent::Lease(stream, call));
    }

    async fn send_lease_events(
        self,
        mut events: mpsc::UnboundedReceiver<OutgoingLeaseMessage>,
        to: mpsc::Sender<Result<v1::LeaseEvents, Status>>,
    ) {
        let mut batch = Vec::new();
        while events.recv_many(&mut batch, EVENTS_PER_FRAME).await > 0 {
            let mut frame = LeaseEventBatcher::default();
            let (mut waiting, mut read) = (std::mem::take(&mut batch).into_iter(), VecDeque::new());
            while let Some(next) = waiting.as_slice().first() {
                if matches!(next, OutgoingLeaseMessage::Read { .. }) && read.is_empty() {
                    let bodies = self
                        .read_body_pieces(next_body_read_batch(waiting.as_slice()))
                        .await;
                    read = match bodies {
                        Ok(bodies) => bodies.into_iter().map(Ok).collect(),
                        Err(reason) => VecDeque::from([Err(reason)]),
                    };
                }
                let Some(outgoing) = waiting.next() else {
                    break;
                };
                let Some(event) = self.attach_body(outgoing, &mut read).await else {
                    continue;
                };
                let full = frame.push(event);
                if let Some(full) = full
                    && to.send(Ok(full)).await.is_err()
                {
                    return;
                }
            }
            let rest = frame.events;
            if !rest.events.is_empty() && to.send(Ok(rest)).await.is_err() {
                return;
            }
        }
    }

    /// If the event hands a leased item to a delivery node, attaches the message body. `read` holds
    /// the bodies already read for this and later events.
    ///
    /// Returns `None` if the body is unreadable or fails its digest check. The leader is then
    /// notified, and retries or revokes the lease.
    async fn attach_body(
        &self,
        outgoing: OutgoingLeaseMessage,
        read: &mut VecDeque<Result<PieceReadResults, ServeBodyError>>,
    ) -> Option<v1::LeaseEvent> {
        let (mut event, pieces, id) = match outgoing {
            OutgoingLeaseMessage::Event(event) => return Some(*event),
            OutgoingLeaseMessage::Read { event, pieces, id } => (event, pieces, id),
        };
        let read = read.pop_front();
        let Some(What::Handout(handout)) = &mut event.what else {
            return Some(*event);
        };
        let read = match read.unwrap_or(Err(ServeBodyError::NotRead)) {
            Ok(read) => {
                self.assemble_body(raft_group_of_shard(event.shard), &pieces, read)
                    .await
            }
            Err(reason) => Err(reason),
        };
        match read.and_then(|body| verify_body(handout, body)) {
            Ok(body) => {
                handout.body = body;
                Some(*event)
            }
            Err(error) => {
                let reason = error.to_string();
                let item = handout.item.as_ref().and_then(leader::item_id_from_wire)?;
                tracing::warn!(
                    message = %item.message,
                    number = item.number,
                    shard = event.shard,
                    again = id.is_retry,
                    reason,
                    "failed to read a message body to send to a delivery node");
                let what = BodyReadFailure {
                    shard: event.shard,
                    item,
                    token: queue::LeaseToken(handout.token),
                    session: queue::LeaseSessionId(handout.session),
                    id,
                    reason,
                };
                let _ = self
                    .mailboxes
                    .state
                    .send(StateThreadEvent::Unreadable(what));
                None
            }
        }
    }
}

/// Verifies a body's size and digest against the message metadata in `handout`, which is sent to
/// the delivery node.
fn verify_body(handout: &v1::Handout, body: bytes::Bytes) -> Result<bytes::Bytes, ServeBodyError> {
    let Some(message) = &handout.message else {
        return Err(ServeBodyError::NoMessage);
    };
    if body.len() as u64 != message.size {
        let (read, size) = (body.len(), message.size);
        return Err(ServeBodyError::WrongSize { read, size });
    }
    if !proto::body_digest(message).is_some_and(|wanted| wanted.matches(&body)) {
        metrics::counter!("postroad_bodies_damaged_total").increment(1);
        return Err(ServeBodyError::DigestMismatch);
    }
    Ok(body)
}

/// Accumulates lease events for the next gRPC message on a lease stream.
#[derive(Default)]
struct LeaseEventBatcher {
    events: v1::LeaseEvents,
    bytes: usize,
}

impl LeaseEventBatcher {
    /// Adds a lease event to the batch. If the event does not fit, returns the full batch and
    /// starts a new one.
    fn push(&mut self, event: v1::LeaseEvent) -> Option<v1::LeaseEvents> {
        // Count the size of the whole event, not just the body: a hundred long recipient addresses
        // exceed most message bodies.
        let bytes = event.encoded_len();
        let is_full = self.bytes > 0 && self.bytes + bytes > FRAME_BYTES_MAX;
        let full = is_full.then(|| std::mem::take(self).events);
        self.bytes += bytes;
        self.events.events.push(event);
        full
    }
}

/// Returns the metric label for a request.
fn request_kind_label(what: &lease_request::What) -> &'static str {
    match what {
        lease_request::What::Hello(_) => "hello",
        lease_request::What::Open(_) => "open",
        lease_request::What::Reattach(_) => "reattach",
        lease_request::What::Credit(_) => "credit",
        lease_request::What::Window(_) => "window",
        lease_request::What::Busy(_) => "busy",
        lease_request::What::Keepalive(_) => "keepalive",
        lease_request::What::Extend(_) => "extend",
        lease_request::What::Retry(_) => "retry",
        lease_request::What::Limited(_) => "limited",
        lease_request::What::Pool(_) => "pool",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counting only bodies would let a frame with many long addresses exceed the gRPC limit,
    /// ending the stream on every retry.
    #[test]
    fn frame_size_includes_recipient_addresses() {
        let recipient = v1::HandoutRecipient {
            address: "a".repeat(254),
            ..v1::HandoutRecipient::default()
        };
        let handout = v1::Handout {
            recipients: vec![recipient; 100],
            body: vec![b'x'; 7_000].into(),
            ..v1::Handout::default()
        };
        let event = v1::LeaseEvent {
            what: Some(What::Handout(handout)),
            ..v1::LeaseEvent::default()
        };
        let (mut frame, mut frames) = (LeaseEventBatcher::default(), Vec::new());
        for _ in 0..EVENTS_PER_FRAME {
            frames.extend(frame.push(event.clone()));
        }
        frames.push(frame.events);
        assert_eq!(
            frames.iter().map(|f| f.events.len()).sum::<usize>(),
            EVENTS_PER_FRAME
        );
        assert!(frames.iter().all(|f| f.encoded_len() < 2 * FRAME_BYTES_MAX));
    }
}
