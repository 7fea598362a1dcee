//! Drives [`pacing::Allocator`], which divides delivery rate limits among nodes. One task runs it
//! while this node leads the control group.

mod inquiry;
pub(crate) mod pauses;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use pacing::{Allocator, LEADER_CONFIRMATION_TTL, StreamId};
use proto::v1;
use queue::control::CONTROL_GROUP;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use crate::config_broadcaster::ConfigBroadcaster;
use crate::directory::Directory;
use inquiry::Inquiries;

/// Capacity of the task's event queue. When it is full, streams are not read.
const EVENTS_WAITING_MAX: usize = 1024;
/// After each run the allocator task sleeps this multiple of the run's duration, so that it uses at
/// most a third of a CPU core even with thousands of rate-limited destinations.
const SLEEP_FACTOR: u32 = 2;
/// Maximum sleep between runs. Rate limits do not catch up over longer intervals.
const MAX_SLEEP: Duration = Duration::from_millis(40);

/// Sends a delivery node its allocated share of the cluster-wide rate limits.
pub(crate) type ShareResponseSender = mpsc::Sender<Result<v1::ShareAnswer, Status>>;

/// An event from the gRPC services to the allocator task.
pub(crate) enum AllocatorEvent {
    Connected(StreamId, ShareResponseSender),
    Report(StreamId, v1::ShareReport),
    Disconnected(StreamId),
    /// Resumes delivery for a provider and tenant. The response says whether SMTP replies had
    /// paused them.
    Resume(String, String, oneshot::Sender<bool>),
    Why(v1::WhyRequest, oneshot::Sender<v1::WhyResponse>),
}

/// Allocator state for one leadership term.
struct AllocatorTerm {
    number: u64,
    allocator: Allocator,
    streams: BTreeMap<StreamId, ShareResponseSender>,
    inquiries: Inquiries,
}

/// Starts the rate-limit allocator, which stops when the last sender is dropped. It has its own
/// thread, because a run over thousands of destinations would delay Raft messages.
pub(crate) fn spawn(
    directory: Directory,
    documents: ConfigBroadcaster,
) -> std::io::Result<mpsc::Sender<AllocatorEvent>> {
    let (to, events) = mpsc::channel(EVENTS_WAITING_MAX);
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
    directory: Directory,
    documents: ConfigBroadcaster,
    mut events: mpsc::Receiver<AllocatorEvent>,
) {
    let (mut revision, mut leads) = (documents.watch(), directory.watch_leads());
    let (mut term, mut wake): (Option<AllocatorTerm>, Option<Instant>) = (None, None);
    let mut batch = Vec::new();
    loop {
        let mut config_changed = false;
        let until = wake.unwrap_or_else(Instant::now).into();
        tokio::select! {
            count = events.recv_many(&mut batch, EVENTS_WAITING_MAX) => if count == 0 { return },
            Ok(()) = revision.changed() => config_changed = true,
            Ok(()) = leads.changed() => {}
            () = tokio::time::sleep_until(until), if wake.is_some() => {}
        }
        let now = Instant::now();
        let lead = directory.control_lead();
        let lead = lead.filter(|_| revision.borrow().is_some());
        let not_leader = || v1::NotLeader {
            leader_address: directory.leader_address(CONTROL_GROUP),
        };
        if lead.map(|lead| lead.term) != term.as_ref().map(|term| term.number) {
            let streams = term.take().into_iter().flat_map(|term| term.streams);
            streams.for_each(|(_, answers)| redirect(&answers, not_leader()));
            term = lead.map(|lead| AllocatorTerm {
                number: lead.term,
                // Raft's first term is 1, so a higher term means an earlier leader may have
                // existed.
                allocator: Allocator::new(lead.term > 1, now),
                streams: BTreeMap::new(),
                inquiries: Inquiries::default(),
            });
            config_changed = true;
        }
        let (Some(term), Some(lead)) = (&mut term, lead) else {
            // When a request is dropped, its service responds with the leader's address.
            for event in batch.drain(..) {
                if let AllocatorEvent::Connected(_, answers) = event {
                    redirect(&answers, not_leader());
                }
            }
            wake = None;
            continue;
        };
        if config_changed {
            term.allocator
                .set_pauses(documents.read(pauses::stored_pauses));
        }
        batch
            .drain(..)
            .for_each(|event| term.handle_event(event, now));
        let is_confirmed = lead
            .confirmed
            .is_some_and(|at| now < at + LEADER_CONFIRMATION_TTL);
        wake = term.run(is_confirmed, now);
        let rest = (now.elapsed() * SLEEP_FACTOR).min(MAX_SLEEP);
        if rest >= Duration::from_millis(1) {
            tokio::time::sleep(rest).await;
        }
    }
}

fn redirect(answers: &ShareResponseSender, not_leader: v1::NotLeader) {
    let _ = answers.try_send(Ok(v1::ShareAnswer {
        not_leader: Some(not_leader),
        ..Default::default()
    }));
}

impl AllocatorTerm {
    fn handle_event(&mut self, event: AllocatorEvent, now: Instant) {
        match event {
            AllocatorEvent::Connected(stream, answers) => {
                drop(self.streams.insert(stream, answers))
            }
            AllocatorEvent::Report(stream, mut report) if self.streams.contains_key(&stream) => {
                for explanation in std::mem::take(&mut report.explanations) {
                    self.inquiries.add_explanation(explanation);
                }
                self.allocator.report(stream, report, now);
            }
            // The stream was already closed on this side.
            AllocatorEvent::Report(..) => {}
            AllocatorEvent::Disconnected(stream) => self.close_stream(stream),
            AllocatorEvent::Resume(provider, tenant, answer) => {
                let _ = answer.send(self.allocator.resume(&provider, &tenant, now));
            }
            AllocatorEvent::Why(request, answer) => {
                let send_question =
                    |question: &v1::WhyQuestion| self.allocator.broadcast_question(question);
                self.inquiries.begin(request, send_question, answer, now);
            }
        }
    }

    /// Runs the allocator and returns when to run it next.
    fn run(&mut self, is_confirmed: bool, now: Instant) -> Option<Instant> {
        let out = self.allocator.run(is_confirmed, now);
        for (stream, answer) in out.answers {
            let answers = self.streams.get(&stream);
            // Responses are incremental, so a node that misses one must reconnect.
            if answers.is_some_and(|answers| answers.try_send(Ok(answer)).is_err()) {
                self.close_stream(stream);
            }
        }
        out.expired_streams
            .into_iter()
            .for_each(|stream| self.close_stream(stream));
        let deadline = self.inquiries.finish(now);
        out.next_run_at.into_iter().chain(deadline).min()
    }

    fn close_stream(&mut self, stream: StreamId) {
        self.streams.remove(&stream);
        self.allocator.disconnected(stream);
    }
}
