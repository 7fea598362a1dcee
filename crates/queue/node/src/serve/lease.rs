//! The Lease stream: forwards requests to the state thread and sends events back. Uncached bodies
//! are read here, so that neither the state thread nor another node's stream waits for the disk.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::TryStreamExt;
use leader::{Outgoing, StreamId, UnreadableBody};
use prost::Message as _;
use proto::v1;
use proto::v1::lease_event::What;
use proto::v1::lease_request;
use queue::control::shard_group;
use rpc::client::FrameStream;
use tokio::sync::{Semaphore, mpsc};
use tonic::Status;

use super::bodies::{BodyError, ReadPieces, next_reads};
use super::{FRAME_BUFFER_SIZE, ResponseStream, Services};
use crate::event::{LeaseCall, StateEvent};

/// Maximum requests per stream waiting for the state thread, each at most 4 MiB. A delivery node
/// never reaches this: it sends one or two per shard every five seconds, plus one per destination
/// change.
const LEASE_REQUESTS_MAX: usize = 1_024;

/// Maximum event bytes per frame, unless a single event is larger. This is a quarter of the gRPC
/// limit. An oversized frame would end the stream, and would be resent after reconnecting.
const FRAME_BYTES_MAX: usize = 1 << 20;

/// Maximum events per frame.
const EVENTS_PER_FRAME: usize = 128;

impl Services {
    pub(super) fn lease_stream(
        &self,
        frames: FrameStream<v1::LeaseFrame>,
    ) -> ResponseStream<v1::LeaseEvents> {
        let (events, answers) = mpsc::channel(FRAME_BUFFER_SIZE);
        tokio::spawn(self.clone().run_lease_stream(frames, events));
        tokio_stream::wrappers::ReceiverStream::new(answers)
    }

    async fn run_lease_stream(
        self,
        mut frames: FrameStream<v1::LeaseFrame>,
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
                let text = "a Lease stream begins with a hello: node, incarnation, boot id";
                let _ = events.send(Err(Status::invalid_argument(text))).await;
                return;
            }
        };
        let stream: StreamId = self.next_stream.fetch_add(1, Ordering::Relaxed);
        let (to, outgoing) = mpsc::unbounded_channel();
        self.send_lease_call(stream, LeaseCall::Connected { hello, to });
        tokio::spawn(self.clone().send_events(outgoing, events));
        let waiting = Arc::new(Semaphore::new(LEASE_REQUESTS_MAX));
        self.forward_lease_requests(stream, requests, &waiting)
            .await;
        while let Ok(Some(frame)) = frames.try_next().await {
            self.forward_lease_requests(stream, frame.requests, &waiting)
                .await;
        }
        self.send_lease_call(stream, LeaseCall::Disconnected);
    }

    /// Forwards requests to the state thread. Beyond [`LEASE_REQUESTS_MAX`] the stream is not read,
    /// so HTTP/2 flow control slows the client.
    async fn forward_lease_requests(
        &self,
        stream: StreamId,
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
            self.send_lease_call(stream, LeaseCall::Request(request, permit));
        }
    }

    fn send_lease_call(&self, stream: StreamId, call: LeaseCall) {
        let _ = self.mailboxes.state.send(StateEvent::Lease(stream, call));
    }

    async fn send_events(
        self,
        mut events: mpsc::UnboundedReceiver<Outgoing>,
        to: mpsc::Sender<Result<v1::LeaseEvents, Status>>,
    ) {
        let mut batch = Vec::new();
        while events.recv_many(&mut batch, EVENTS_PER_FRAME).await > 0 {
            let mut frame = FrameBuilder::default();
            let (mut waiting, mut read) = (std::mem::take(&mut batch).into_iter(), VecDeque::new());
            while let Some(next) = waiting.as_slice().first() {
                if matches!(next, Outgoing::Read { .. }) && read.is_empty() {
                    let bodies = self.read_pieces(next_reads(waiting.as_slice())).await;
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
        outgoing: Outgoing,
        read: &mut VecDeque<Result<ReadPieces, BodyError>>,
    ) -> Option<v1::LeaseEvent> {
        let (mut event, pieces, id) = match outgoing {
            Outgoing::Event(event) => return Some(*event),
            Outgoing::Read { event, pieces, id } => (event, pieces, id),
        };
        let read = read.pop_front();
        let Some(What::Handout(handout)) = &mut event.what else {
            return Some(*event);
        };
        let read = match read.unwrap_or(Err(BodyError::NotRead)) {
            Ok(read) => {
                self.assemble_body(shard_group(event.shard), &pieces, read)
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
                let item = handout.item.as_ref().and_then(leader::item_id)?;
                tracing::warn!(message = %item.message, number = item.number, shard = event.shard, again = id.is_retry, reason,
                    "a body cannot be read for its handout");
                let what = UnreadableBody {
                    shard: event.shard,
                    item,
                    token: queue::LeaseToken(handout.token),
                    session: queue::LeaseSessionId(handout.session),
                    id,
                    reason,
                };
                let _ = self.mailboxes.state.send(StateEvent::Unreadable(what));
                None
            }
        }
    }
}

/// Verifies a body's size and digest against the message metadata in `handout`, which is sent to
/// the delivery node.
fn verify_body(handout: &v1::Handout, body: bytes::Bytes) -> Result<bytes::Bytes, BodyError> {
    let Some(message) = &handout.message else {
        return Err(BodyError::NoMessage);
    };
    if body.len() as u64 != message.size {
        let (read, size) = (body.len(), message.size);
        return Err(BodyError::WrongSize { read, size });
    }
    if !proto::body_digest(message).is_some_and(|wanted| wanted.matches(&body)) {
        metrics::counter!("postroad_bodies_damaged_total").increment(1);
        return Err(BodyError::DigestMismatch);
    }
    Ok(body)
}

/// Accumulates events for a stream's next frame.
#[derive(Default)]
struct FrameBuilder {
    events: v1::LeaseEvents,
    bytes: usize,
}

impl FrameBuilder {
    /// Adds an event. If it does not fit, returns the full frame and starts a new one.
    fn push(&mut self, event: v1::LeaseEvent) -> Option<v1::LeaseEvents> {
        // Count the whole event: a hundred long addresses exceed most message bodies.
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
        let (mut frame, mut frames) = (FrameBuilder::default(), Vec::new());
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
