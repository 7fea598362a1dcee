//! Drives [`pacing::Allocator`], which divides delivery rate limits among nodes. One task runs it
//! while this node leads the control group.

mod delay_query;
pub(crate) mod pauses;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use pacing::{Allocator, LEADER_CONFIRMATION_TTL, NodeStreamId};
use proto::v1;
use queue::control::CONTROL_GROUP;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use crate::cluster_view::ClusterView;
use crate::config_broadcaster::ConfigBroadcaster;
use delay_query::PendingDelayQueries;

/// Capacity of the rate-limit allocator task's event queue. When it is full, the delivery nodes'
/// streams are not read.
const EVENT_CHANNEL_CAPACITY: usize = 1024;
/// After each run the allocator task sleeps this multiple of the run's duration, so that it uses at
/// most a third of a CPU core even with thousands of rate-limited destinations.
const SLEEP_TO_RUN_TIME_RATIO: u32 = 2;
/// Maximum sleep between runs of the rate-limit allocator. Rate limits do not catch up over longer
/// intervals.
const SLEEP_BETWEEN_RUNS_MAX: Duration = Duration::from_millis(40);

/// Sends a delivery node its allocated share of the cluster-wide rate limits.
pub(crate) type ShareResponseSender = mpsc::Sender<Result<v1::ShareAnswer, Status>>;

/// An event from the gRPC services to the allocator task.
pub(crate) enum AllocatorEvent {
    Connected(NodeStreamId, ShareResponseSender),
    Report(NodeStreamId, v1::ShareReport),
    Disconnected(NodeStreamId),
    /// Resumes delivery for a provider, tenant and source address. The response says whether SMTP
    /// replies had paused them.
    Resume(v1::ManualPause, oneshot::Sender<bool>),
    Why(v1::WhyRequest, oneshot::Sender<v1::WhyResponse>),
}

/// The rate-limit allocator's state for one term as leader of the control Raft group.
struct AllocatorTermState {
    number: u64,
    allocator: Allocator,
    streams: BTreeMap<NodeStreamId, ShareResponseSender>,
    inquiries: PendingDelayQueries,
}

/// Starts the rate-limit allocator, which stops when the last sender is dropped. It has its own
/// thread, because a run over thousands of destinations would delay Raft messages.
pub(crate) fn spawn_allocator_thread(
    directory: ClusterView,
    documents: ConfigBroadcaster,
) -> std::io::Result<mpsc::Sender<AllocatorEvent>> {
    let (to, events) = mpsc::channel(EVENT_CHANNEL_CAPACITY);
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time();
    let (error_sender, started) = std::sync::mpsc::channel();
    let thread = std::thread::Builder::new().name("allocator".into());
    thread.spawn(move || match builder.build() {
        Ok(runtime) => {
            drop(error_sender);
            runtime.block_on(run(directory, documents, events));
        }
        Err(error) => drop(error_sender.send(error)),
    })?;
    started.recv().map_or(Ok(to), Err)
}

async fn run(
    directory: ClusterView,
    documents: ConfigBroadcaster,
    mut events: mpsc::Receiver<AllocatorEvent>,
) {
    let (mut revision, mut leads) = (documents.subscribe_revision(), directory.watch_led_groups());
    let (mut term, mut wake): (Option<AllocatorTermState>, Option<Instant>) = (None, None);
    let mut batch = Vec::new();
    loop {
        let mut config_changed = false;
        let until = wake.unwrap_or_else(Instant::now).into();
        tokio::select! {
            count = events.recv_many(&mut batch, EVENT_CHANNEL_CAPACITY) => {
                if count == 0 { return }
            }
            Ok(()) = revision.changed() => config_changed = true,
            Ok(()) = leads.changed() => {}
            () = tokio::time::sleep_until(until), if wake.is_some() => {}
        }
        let now = Instant::now();
        let lead = directory.control_leadership();
        let lead = lead.filter(|_| revision.borrow().is_some());
        let not_leader = || v1::NotLeader {
            leader_address: directory.leader_address(CONTROL_GROUP),
        };
        if lead.map(|lead| lead.term) != term.as_ref().map(|term| term.number) {
            let streams = term.take().into_iter().flat_map(|term| term.streams);
            streams.for_each(|(_, answers)| redirect_to_leader(&answers, not_leader()));
            term = lead.map(|lead| AllocatorTermState {
                number: lead.term,
                // Raft's first term is 1, so a higher term means an earlier leader may have
                // existed.
                allocator: Allocator::new(lead.term > 1, now),
                streams: BTreeMap::new(),
                inquiries: PendingDelayQueries::default(),
            });
            config_changed = true;
        }
        let (Some(term), Some(lead)) = (&mut term, lead) else {
            // This node is not the leader. Redirect new streams and drop all other requests; the
            // service then responds with the leader's address.
            for event in batch.drain(..) {
                if let AllocatorEvent::Connected(_, answers) = event {
                    redirect_to_leader(&answers, not_leader());
                }
            }
            wake = None;
            continue;
        };
        if config_changed {
            term.allocator
                .set_manual_pauses(documents.read(pauses::stored_pauses));
        }
        batch
            .drain(..)
            .for_each(|event| term.handle_event(event, now));
        let is_confirmed = lead
            .confirmed
            .is_some_and(|at| now < at + LEADER_CONFIRMATION_TTL);
        wake = term.run(is_confirmed, now);
        let rest = (now.elapsed() * SLEEP_TO_RUN_TIME_RATIO).min(SLEEP_BETWEEN_RUNS_MAX);
        if rest >= Duration::from_millis(1) {
            tokio::time::sleep(rest).await;
        }
    }
}

fn redirect_to_leader(answers: &ShareResponseSender, not_leader: v1::NotLeader) {
    let _ = answers.try_send(Ok(v1::ShareAnswer {
        not_leader: Some(not_leader),
        ..Default::default()
    }));
}

impl AllocatorTermState {
    fn handle_event(&mut self, event: AllocatorEvent, now: Instant) {
        match event {
            AllocatorEvent::Connected(stream, answers) => {
                drop(self.streams.insert(stream, answers))
            }
            AllocatorEvent::Report(stream, mut report) if self.streams.contains_key(&stream) => {
                for explanation in std::mem::take(&mut report.explanations) {
                    self.inquiries.add_explanation(explanation);
                }
                self.allocator.handle_demand_report(stream, report, now);
            }
            // Ignore a report from a stream that the allocator has already closed.
            AllocatorEvent::Report(..) => {}
            AllocatorEvent::Disconnected(stream) => self.close_stream(stream),
            AllocatorEvent::Resume(selected, answer) => {
                let _ = answer.send(self.allocator.resume_provider(&selected, now));
            }
            AllocatorEvent::Why(request, answer) => {
                let send_question = |question: &v1::WhyQuestion| {
                    self.allocator.broadcast_diagnostic_query(question)
                };
                self.inquiries
                    .start_query(request, send_question, answer, now);
            }
        }
    }

    /// Runs the allocator and returns when to run it next.
    fn run(&mut self, is_confirmed: bool, now: Instant) -> Option<Instant> {
        let out = self.allocator.run(is_confirmed, now);
        for (stream, answer) in out.answers {
            let answers = self.streams.get(&stream);
            // Close the stream if a response cannot be sent. Responses are incremental, so a node
            // that misses one must reconnect.
            if answers.is_some_and(|answers| answers.try_send(Ok(answer)).is_err()) {
                self.close_stream(stream);
            }
        }
        out.expired_streams
            .into_iter()
            .for_each(|stream| self.close_stream(stream));
        let deadline = self.inquiries.respond_to_finished_queries(now);
        out.next_run_at.into_iter().chain(deadline).min()
    }

    fn close_stream(&mut self, stream: NodeStreamId) {
        self.streams.remove(&stream);
        self.allocator.mark_disconnected(stream);
    }
}
