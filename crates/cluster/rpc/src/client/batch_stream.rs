//! A long-lived stream to a queue node that batches requests into frames (gRPC messages) and
//! matches responses by request ID.
//!
//! Requests are queued until HTTP/2, or an in-process node, polls for the next frame. The frame
//! takes all queued requests up to its limits, so batches grow only when the connection is busy and
//! no timer is needed. A request counts as *written* once a frame takes it. If the stream breaks
//! after that, its outcome is unknown.

use std::collections::{HashMap, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use futures::{Stream, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::AbortHandle;

use super::route::QueueNodeLink;
use super::{AttemptResponse, OpenStreamResult, TopologyView, describe_status, is_permanent_error};

/// How often cancelled and expired requests are removed.
const REQUEST_EXPIRY_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The message types and batch size limits of one kind of batching request stream, such as Append
/// or Settle.
pub(crate) trait BatchStreamKind: Send + Sync + Sized + 'static {
    type Request: Send;
    type Frame: Send + 'static;
    type Answer: Send;
    type Answers: Send + 'static;
    const NAME: &'static str;
    const REQUESTS_MAX: usize;
    const BYTES_MAX: usize;

    /// Returns the approximate wire size of a request, in bytes.
    fn wire_size(request: &Self::Request) -> usize;
    fn target_shard(request: &Self::Request) -> u32;
    fn set_request_id(request: &mut Self::Request, id: u64);
    fn build_batch(requests: Vec<Self::Request>) -> Self::Frame;
    fn open(
        link: QueueNodeLink,
        frames: OutgoingBatches<Self>,
    ) -> impl Future<Output = OpenStreamResult<Self::Answers>> + Send;
    fn unpack_responses(answers: Self::Answers) -> Vec<Self::Answer>;
    fn request_id_of_response(answer: &Self::Answer) -> u64;
}

struct QueuedRequest<K: BatchStreamKind> {
    id: u64,
    request: K::Request,
    wire_size: usize,
    waiter: ResponseWaiter<K>,
}

struct ResponseWaiter<K: BatchStreamKind> {
    shard: u32,
    deadline: Option<Instant>,
    done: oneshot::Sender<AttemptResponse<K::Answer>>,
}

impl<K: BatchStreamKind> ResponseWaiter<K> {
    fn complete(self, reply: AttemptResponse<K::Answer>) {
        // The caller may have cancelled the request.
        let _ = self.done.send(reply);
    }
}

struct BatchStreamState<K: BatchStreamKind> {
    queue: VecDeque<QueuedRequest<K>>,
    written: HashMap<u64, ResponseWaiter<K>>,
    last_id: u64,
    /// Incremented each time the gRPC stream is reopened. An outgoing batch stream
    /// (`OutgoingBatches`) created with an older value stops yielding.
    generation: u64,
    open: bool,
    frame_waker: Option<Waker>,
}

struct SharedStreamState<K: BatchStreamKind> {
    state: Mutex<BatchStreamState<K>>,
    work: Notify,
}

impl<K: BatchStreamKind> SharedStreamState<K> {
    fn lock(&self) -> MutexGuard<'_, BatchStreamState<K>> {
        self.state.lock()
    }
}

/// A batching request stream of one kind to one node. Connects on the first request.
pub(crate) struct BatchStream<K: BatchStreamKind> {
    shared: Arc<SharedStreamState<K>>,
    task: AbortHandle,
}

impl<K: BatchStreamKind> Drop for BatchStream<K> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl<K: BatchStreamKind> BatchStream<K> {
    pub(crate) fn new(
        link: QueueNodeLink,
        view: watch::Receiver<Arc<TopologyView>>,
    ) -> BatchStream<K> {
        let shared = Arc::new(SharedStreamState {
            state: Mutex::new(BatchStreamState {
                queue: VecDeque::new(),
                written: HashMap::new(),
                last_id: 0,
                generation: 0,
                open: false,
                frame_waker: None,
            }),
            work: Notify::new(),
        });
        let run = BatchStreamTask {
            link,
            view,
            shared: shared.clone(),
            last_logged_reason: String::new(),
        };
        BatchStream {
            shared,
            task: tokio::spawn(run.run()).abort_handle(),
        }
    }

    /// Sends a request and waits for its outcome.
    pub(crate) async fn send_request(
        &self,
        mut request: K::Request,
        deadline: Option<Instant>,
    ) -> AttemptResponse<K::Answer> {
        let (done, answer) = oneshot::channel();
        let request_bytes = K::wire_size(&request);
        let waiting = ResponseWaiter {
            shard: K::target_shard(&request),
            deadline,
            done,
        };
        let source = {
            let mut state = self.shared.lock();
            state.last_id += 1;
            let id = state.last_id;
            K::set_request_id(&mut request, id);
            state.queue.push_back(QueuedRequest {
                id,
                request,
                wire_size: request_bytes,
                waiter: waiting,
            });
            if !state.open {
                self.shared.work.notify_one();
            }
            state.frame_waker.take()
        };
        if let Some(source) = source {
            source.wake();
        }
        // If the stream was dropped before replying, the request's outcome is unknown.
        answer.await.unwrap_or(AttemptResponse::Unknown)
    }
}

/// Yields the outgoing batches of requests for one gRPC stream.
pub(crate) struct OutgoingBatches<K: BatchStreamKind> {
    shared: Arc<SharedStreamState<K>>,
    generation: u64,
}

impl<K: BatchStreamKind> Stream for OutgoingBatches<K> {
    type Item = K::Frame;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<K::Frame>> {
        let mut state = self.shared.lock();
        if !state.open || state.generation != self.generation {
            return Poll::Ready(None);
        }
        let mut requests = Vec::new();
        let mut bytes = 0;
        while let Some(next) = state.queue.front() {
            if next.waiter.done.is_closed() {
                state.queue.pop_front();
                continue;
            }
            bytes += next.wire_size;
            if !requests.is_empty() && bytes > K::BYTES_MAX || requests.len() == K::REQUESTS_MAX {
                break;
            }
            if let Some(QueuedRequest {
                id,
                request,
                waiter: waiting,
                ..
            }) = state.queue.pop_front()
            {
                state.written.insert(id, waiting);
                requests.push(request);
            }
        }
        if requests.is_empty() {
            state.frame_waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Some(K::build_batch(requests)))
    }
}

/// The background task that opens the gRPC stream, dispatches responses and expires requests.
struct BatchStreamTask<K: BatchStreamKind> {
    link: QueueNodeLink,
    view: watch::Receiver<Arc<TopologyView>>,
    shared: Arc<SharedStreamState<K>>,
    last_logged_reason: String,
}

impl<K: BatchStreamKind> BatchStreamTask<K> {
    async fn run(mut self) {
        loop {
            while self.shared.lock().queue.is_empty() {
                self.shared.work.notified().await;
            }
            let end_reason = self.run_stream().await;
            if end_reason != self.last_logged_reason {
                // Debug level only: the topology watcher already logs when the queue is
                // unreachable.
                tracing::debug!(
                    address = self.link.address,
                    stream = K::NAME,
                    reason = end_reason,
                    "lost the connection that carries requests to a queue node"
                );
                self.last_logged_reason = end_reason;
            }
        }
    }

    /// Opens a stream and serves it until it ends. Returns the reason it ended.
    async fn run_stream(&mut self) -> String {
        let stream = {
            let mut state = self.shared.lock();
            state.generation += 1;
            state.open = true;
            state.generation
        };
        let frames = OutgoingBatches {
            shared: self.shared.clone(),
            generation: stream,
        };
        let mut before = self.view.borrow_and_update().clone();
        let mut sweep = tokio::time::interval(REQUEST_EXPIRY_CHECK_INTERVAL);
        sweep.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        let mut opening = std::pin::pin!(K::open(self.link.clone(), frames));
        let opened = loop {
            tokio::select! {
                opened = &mut opening => break opened,
                _ = sweep.tick() => fail_expired_requests(&self.shared, Instant::now()),
            }
        };
        let mut answers = match opened {
            Ok(answers) => answers,
            Err(status) => {
                // A permanent error status means that the server's handler never ran, so the
                // requests already sent were not processed.
                close(&self.shared, is_permanent_error(&status), true);
                return describe_status(&status);
            }
        };
        self.last_logged_reason.clear();
        let reason = loop {
            tokio::select! {
                answer = answers.next() => match answer {
                    Some(Ok(answers)) => {
                        dispatch_responses(&self.shared, K::unpack_responses(answers));
                    }
                    None => break "the queue node closed the connection".to_owned(),
                    Some(Err(status)) => break describe_status(&status),
                },
                _ = sweep.tick() => fail_expired_requests(&self.shared, Instant::now()),
                Ok(()) = self.view.changed() => {
                    let now = self.view.borrow_and_update().clone();
                    fail_moved_requests(&self.shared, &self.link.address, &before, &now);
                    before = now;
                }
            }
        };
        // Fail the requests that were already sent. Unsent requests stay queued for the next
        // stream.
        close(&self.shared, false, false);
        reason
    }
}

fn dispatch_responses<K: BatchStreamKind>(shared: &SharedStreamState<K>, answers: Vec<K::Answer>) {
    let mut state = shared.lock();
    for answer in answers {
        // An unknown ID is a late response to a request that expired or was handed back for retry.
        if let Some(waiting) = state.written.remove(&K::request_id_of_response(&answer)) {
            waiting.complete(AttemptResponse::Answer(answer));
        }
    }
}

/// Closes the stream and fails the requests already sent on it. `unprocessed` means the server
/// processed none of them. `fail_queued` also fails the requests not yet sent, for when there is no
/// connection.
fn close<K: BatchStreamKind>(shared: &SharedStreamState<K>, unprocessed: bool, fail_queued: bool) {
    let mut state = shared.lock();
    state.open = false;
    if let Some(source) = state.frame_waker.take() {
        // Wake the task that polls for outgoing batches, so that it sees that the stream has ended.
        source.wake();
    }
    for (_, waiting) in state.written.drain() {
        waiting.complete(if unprocessed {
            AttemptResponse::NotWritten
        } else {
            AttemptResponse::Unknown
        });
    }
    if fail_queued {
        for queued in state.queue.drain(..) {
            queued.waiter.complete(AttemptResponse::NotWritten);
        }
    }
}

/// Fails expired and cancelled requests. One periodic sweep avoids a timer per request.
fn fail_expired_requests<K: BatchStreamKind>(shared: &SharedStreamState<K>, now: Instant) {
    complete_matching_requests(shared, |waiting| {
        let expired = waiting.deadline.is_some_and(|deadline| deadline <= now);
        (expired || waiting.done.is_closed())
            .then_some(|written| AttemptResponse::Expired { written })
    });
}

/// Fails pending requests for shards that the node at `address` no longer leads, without waiting
/// for the connection to time out. Requests are idempotent by ID, so retrying at the new leader is
/// safe.
fn fail_moved_requests<K: BatchStreamKind>(
    shared: &SharedStreamState<K>,
    address: &str,
    before: &TopologyView,
    now: &TopologyView,
) {
    let moved = |shard| {
        let leader = now.shard_leader_address(shard);
        leader != before.shard_leader_address(shard)
            && leader.is_some_and(|leader| leader != address)
    };
    complete_matching_requests(shared, |waiting| {
        moved(waiting.shard).then_some(|written| {
            if written {
                AttemptResponse::Unknown
            } else {
                AttemptResponse::NotWritten
            }
        })
    });
}

/// Completes the pending requests for which `reply_for` returns a reply builder. The builder's
/// argument is whether the request was already sent.
fn complete_matching_requests<K: BatchStreamKind, R>(
    shared: &SharedStreamState<K>,
    reply_for: impl Fn(&ResponseWaiter<K>) -> Option<R>,
) where
    R: Fn(bool) -> AttemptResponse<K::Answer>,
{
    let mut state = shared.lock();
    for (_, waiting) in state
        .written
        .extract_if(|_, waiting| reply_for(waiting).is_some())
    {
        if let Some(reply) = reply_for(&waiting) {
            waiting.complete(reply(true));
        }
    }
    if state
        .queue
        .iter()
        .any(|queued| reply_for(&queued.waiter).is_some())
    {
        for queued in std::mem::take(&mut state.queue) {
            match reply_for(&queued.waiter) {
                Some(reply) => queued.waiter.complete(reply(false)),
                None => state.queue.push_back(queued),
            }
        }
    }
}
