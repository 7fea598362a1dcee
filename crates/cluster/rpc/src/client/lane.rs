//! A lane is one long-lived stream to a queue node that batches requests into frames and matches
//! responses by request ID.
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

use super::route::Link;
use super::{OpenStreamResult, Reply, TopologyView, describe_status, is_permanent};

/// How often cancelled and expired requests are removed.
const SWEEP_INTERVAL: Duration = Duration::from_millis(200);

/// The message types and frame limits of one kind of request stream.
pub(crate) trait LaneKind: Send + Sync + Sized + 'static {
    type Request: Send;
    type Frame: Send + 'static;
    type Answer: Send;
    type Answers: Send + 'static;
    const NAME: &'static str;
    const REQUESTS_MAX: usize;
    const BYTES_MAX: usize;

    /// Returns the approximate wire size of a request, in bytes.
    fn wire_size(request: &Self::Request) -> usize;
    fn shard(request: &Self::Request) -> u32;
    fn set_id(request: &mut Self::Request, id: u64);
    fn frame(requests: Vec<Self::Request>) -> Self::Frame;
    fn open(
        link: Link,
        frames: Frames<Self>,
    ) -> impl Future<Output = OpenStreamResult<Self::Answers>> + Send;
    fn answers(answers: Self::Answers) -> Vec<Self::Answer>;
    fn id(answer: &Self::Answer) -> u64;
}

struct Queued<K: LaneKind> {
    id: u64,
    request: K::Request,
    wire_size: usize,
    waiting: Waiter<K>,
}

struct Waiter<K: LaneKind> {
    shard: u32,
    deadline: Option<Instant>,
    done: oneshot::Sender<Reply<K::Answer>>,
}

impl<K: LaneKind> Waiter<K> {
    fn complete(self, reply: Reply<K::Answer>) {
        // The caller may have cancelled the request.
        let _ = self.done.send(reply);
    }
}

struct LaneState<K: LaneKind> {
    queue: VecDeque<Queued<K>>,
    written: HashMap<u64, Waiter<K>>,
    last_id: u64,
    /// Stream generation. The frame source of an earlier generation ends.
    stream: u64,
    open: bool,
    source: Option<Waker>,
}

struct Shared<K: LaneKind> {
    state: Mutex<LaneState<K>>,
    work: Notify,
}

impl<K: LaneKind> Shared<K> {
    fn lock(&self) -> MutexGuard<'_, LaneState<K>> {
        self.state.lock()
    }
}

/// A batching request stream of one kind to one node. Connects on the first request.
pub(crate) struct Lane<K: LaneKind> {
    shared: Arc<Shared<K>>,
    task: AbortHandle,
}

impl<K: LaneKind> Drop for Lane<K> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl<K: LaneKind> Lane<K> {
    pub(crate) fn new(link: Link, view: watch::Receiver<Arc<TopologyView>>) -> Lane<K> {
        let shared = Arc::new(Shared {
            state: Mutex::new(LaneState {
                queue: VecDeque::new(),
                written: HashMap::new(),
                last_id: 0,
                stream: 0,
                open: false,
                source: None,
            }),
            work: Notify::new(),
        });
        let run = LaneTask {
            link,
            view,
            shared: shared.clone(),
            last_logged_reason: String::new(),
        };
        Lane {
            shared,
            task: tokio::spawn(run.run()).abort_handle(),
        }
    }

    /// Sends a request and waits for its outcome.
    pub(crate) async fn request(
        &self,
        mut request: K::Request,
        deadline: Option<Instant>,
    ) -> Reply<K::Answer> {
        let (done, answer) = oneshot::channel();
        let weight = K::wire_size(&request);
        let waiting = Waiter {
            shard: K::shard(&request),
            deadline,
            done,
        };
        let source = {
            let mut state = self.shared.lock();
            state.last_id += 1;
            let id = state.last_id;
            K::set_id(&mut request, id);
            state.queue.push_back(Queued {
                id,
                request,
                wire_size: weight,
                waiting,
            });
            if !state.open {
                self.shared.work.notify_one();
            }
            state.source.take()
        };
        if let Some(source) = source {
            source.wake();
        }
        // If the lane was dropped, the request's outcome is unknown.
        answer.await.unwrap_or(Reply::Unknown)
    }
}

/// The source of outgoing frames for one stream.
pub(crate) struct Frames<K: LaneKind> {
    shared: Arc<Shared<K>>,
    stream: u64,
}

impl<K: LaneKind> Stream for Frames<K> {
    type Item = K::Frame;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<K::Frame>> {
        let mut state = self.shared.lock();
        if !state.open || state.stream != self.stream {
            return Poll::Ready(None);
        }
        let mut requests = Vec::new();
        let mut bytes = 0;
        while let Some(next) = state.queue.front() {
            if next.waiting.done.is_closed() {
                state.queue.pop_front();
                continue;
            }
            bytes += next.wire_size;
            if !requests.is_empty() && bytes > K::BYTES_MAX || requests.len() == K::REQUESTS_MAX {
                break;
            }
            if let Some(Queued {
                id,
                request,
                waiting,
                ..
            }) = state.queue.pop_front()
            {
                state.written.insert(id, waiting);
                requests.push(request);
            }
        }
        if requests.is_empty() {
            state.source = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Some(K::frame(requests)))
    }
}

/// The background task that drives a lane.
struct LaneTask<K: LaneKind> {
    link: Link,
    view: watch::Receiver<Arc<TopologyView>>,
    shared: Arc<Shared<K>>,
    last_logged_reason: String,
}

impl<K: LaneKind> LaneTask<K> {
    async fn run(mut self) {
        loop {
            while self.shared.lock().queue.is_empty() {
                self.shared.work.notified().await;
            }
            let why = self.run_stream().await;
            if why != self.last_logged_reason {
                // Debug level only: the topology watcher already logs when the queue is
                // unreachable.
                tracing::debug!(
                    address = self.link.address,
                    stream = K::NAME,
                    reason = why,
                    "lost the stream to a queue node"
                );
                self.last_logged_reason = why;
            }
        }
    }

    /// Opens a stream and serves it until it ends. Returns the reason it ended.
    async fn run_stream(&mut self) -> String {
        let stream = {
            let mut state = self.shared.lock();
            state.stream += 1;
            state.open = true;
            state.stream
        };
        let frames = Frames {
            shared: self.shared.clone(),
            stream,
        };
        let mut before = self.view.borrow_and_update().clone();
        let mut sweep = tokio::time::interval(SWEEP_INTERVAL);
        sweep.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        let mut opening = std::pin::pin!(K::open(self.link.clone(), frames));
        let opened = loop {
            tokio::select! {
                opened = &mut opening => break opened,
                _ = sweep.tick() => sweep_expired(&self.shared, Instant::now()),
            }
        };
        let mut answers = match opened {
            Ok(answers) => answers,
            Err(status) => {
                // These status codes mean the handler never ran, whatever was sent after the
                // headers.
                close(&self.shared, is_permanent(&status), true);
                return describe_status(&status);
            }
        };
        self.last_logged_reason.clear();
        let reason = loop {
            tokio::select! {
                answer = answers.next() => match answer {
                    Some(Ok(answers)) => dispatch_responses(&self.shared, K::answers(answers)),
                    None => break "it ended the stream".to_owned(),
                    Some(Err(status)) => break describe_status(&status),
                },
                _ = sweep.tick() => sweep_expired(&self.shared, Instant::now()),
                Ok(()) = self.view.changed() => {
                    let now = self.view.borrow_and_update().clone();
                    fail_moved_requests(&self.shared, &self.link.address, &before, &now);
                    before = now;
                }
            }
        };
        // Unwritten requests stay queued for the next stream.
        close(&self.shared, false, false);
        reason
    }
}

fn dispatch_responses<K: LaneKind>(shared: &Shared<K>, answers: Vec<K::Answer>) {
    let mut state = shared.lock();
    for answer in answers {
        // An unknown ID is a late response to a request that expired or was handed back for retry.
        if let Some(waiting) = state.written.remove(&K::id(&answer)) {
            waiting.complete(Reply::Answer(answer));
        }
    }
}

/// Closes the stream and fails its written requests. `unprocessed` means the server processed none
/// of them. `fail_queued` also fails queued requests, for when there is no connection.
fn close<K: LaneKind>(shared: &Shared<K>, unprocessed: bool, fail_queued: bool) {
    let mut state = shared.lock();
    state.open = false;
    if let Some(source) = state.source.take() {
        // Wake the frame source so it sees that its stream has ended.
        source.wake();
    }
    for (_, waiting) in state.written.drain() {
        waiting.complete(if unprocessed {
            Reply::NotWritten
        } else {
            Reply::Unknown
        });
    }
    if fail_queued {
        for queued in state.queue.drain(..) {
            queued.waiting.complete(Reply::NotWritten);
        }
    }
}

/// Fails expired and cancelled requests. One periodic sweep avoids a timer per request.
fn sweep_expired<K: LaneKind>(shared: &Shared<K>, now: Instant) {
    complete_where(shared, |waiting| {
        let expired = waiting.deadline.is_some_and(|deadline| deadline <= now);
        (expired || waiting.done.is_closed()).then_some(|written| Reply::Expired { written })
    });
}

/// Fails requests for shards that this node no longer leads, without waiting for the connection to
/// time out. The ID makes retrying at the new leader safe.
fn fail_moved_requests<K: LaneKind>(
    shared: &Shared<K>,
    address: &str,
    before: &TopologyView,
    now: &TopologyView,
) {
    let moved = |shard| {
        let leader = now.known_leader(shard);
        leader != before.known_leader(shard) && leader.is_some_and(|leader| leader != address)
    };
    complete_where(shared, |waiting| {
        moved(waiting.shard).then_some(|written| {
            if written {
                Reply::Unknown
            } else {
                Reply::NotWritten
            }
        })
    });
}

/// Completes the requests for which `reply_for` returns a reply builder. The builder's argument is
/// whether the request was written.
fn complete_where<K: LaneKind, R>(shared: &Shared<K>, reply_for: impl Fn(&Waiter<K>) -> Option<R>)
where
    R: Fn(bool) -> Reply<K::Answer>,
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
        .any(|queued| reply_for(&queued.waiting).is_some())
    {
        for queued in std::mem::take(&mut state.queue) {
            match reply_for(&queued.waiting) {
                Some(reply) => queued.waiting.complete(reply(false)),
                None => state.queue.push_back(queued),
            }
        }
    }
}
