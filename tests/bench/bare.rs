//! Baseline of Raft and the log alone: an upper bound for the queue's throughput.
//!
//! Three replicas run in one process with raft-rs and the log writer of `wal`. Messages are encoded
//! and decoded as on the network, but passed in memory. There is one group, and no TLS, gRPC, state
//! machine or leader logic. The leader generates the entries itself and keeps a fixed number in
//! flight.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use prost::Message as _;
use proto::v1;
use queue_node::identity::ClusterId;
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{Config, RawNode, StateRole};
use replica::wire::raft::{from_wire, to_wire};
use wal::{Log, LogConfig, LogWriter, WriteTask};

use crate::KeepRunningFlag;
use memory::MemoryStorage;

mod memory;

/// The number of replicas, as in the other benchmarks.
const REPLICA_COUNT: u64 = 3;
/// The id of the only Raft group in this benchmark.
const RAFT_GROUP_ID: u32 = 1;
/// The Raft tick interval.
const RAFT_TICK_INTERVAL: Duration = Duration::from_millis(10);
/// Applied entries kept in memory for a slightly lagging follower.
const APPLIED_ENTRIES_KEPT_IN_MEMORY: u64 = 8192;
/// Maximum size of a Raft append message, in bytes.
const RAFT_MESSAGE_BYTES_MAX: u64 = 1 << 20;
/// Approximate maximum size of one log write, in bytes.
const LOG_WRITE_BATCH_BYTES_MAX: usize = 4 << 20;
/// Maximum events processed before Raft's output is handled.
const EVENTS_PER_BATCH_MAX: usize = 4096;

/// The workload parameters.
#[derive(Clone, Copy, Debug)]
pub struct WorkloadParams {
    /// The entry size, in bytes.
    pub entry_bytes: usize,
    /// The number of entries proposed but not yet committed.
    pub in_flight: usize,
    /// The unmeasured warm-up time.
    pub warm_up: Duration,
    /// The measured time.
    pub measured: Duration,
    /// Whether log segments are recycled once their entries are applied. Otherwise everything is
    /// kept, as in a queue with a backlog.
    pub recycle: bool,
}

/// The result of a run.
#[derive(Clone, Copy, Debug)]
pub struct ThroughputAndCpu {
    /// Entries per second.
    pub per_second: f64,
    /// CPU time per entry across all replicas, in microseconds.
    pub cpu_us: f64,
}

enum ReplicaEvent {
    /// A message from another replica.
    Message(Bytes),
    /// The log has persisted everything up to the raft-rs `Ready` batch with this number.
    Persisted(u64),
}

struct LogWriteRequest {
    task: WriteTask,
    /// Messages to send once the write is durable.
    messages_after_persist: Vec<Message>,
    /// Index and term of the last entry that is no longer needed.
    truncated: (u64, u64),
}

#[derive(Default)]
struct SharedRunState {
    stop: AtomicBool,
    committed: AtomicU64,
}

/// Measures once, with logs under `dir`.
pub fn run(
    dir: &Path,
    load: WorkloadParams,
    keep_running: &KeepRunningFlag,
) -> Result<ThroughputAndCpu> {
    let shared = Arc::new(SharedRunState::default());
    let (mails, peers): (Vec<_>, Vec<_>) = (1..=REPLICA_COUNT)
        .map(|_| channel())
        .map(|(to, inbox)| (inbox, to))
        .unzip();
    std::thread::scope(|scope| {
        let replicas: Vec<_> = (1..)
            .zip(mails)
            .map(|(id, inbox)| {
                let (peers, shared) = (peers.clone(), shared.clone());
                let dir = dir.join(format!("bare-{id}"));
                scope.spawn(move || run_replica(id, &dir, load, inbox, &peers, &shared))
            })
            .collect();
        let rate = measure_commit_rate(load, &shared, keep_running);
        shared.stop.store(true, Ordering::Relaxed);
        for replica in replicas {
            let ended = replica.join();
            ended.map_err(|_| anyhow::anyhow!("a replica has panicked"))??;
        }
        rate
    })
}

fn measure_commit_rate(
    load: WorkloadParams,
    shared: &SharedRunState,
    keep_running: &KeepRunningFlag,
) -> Result<ThroughputAndCpu> {
    let pause = |length: Duration| {
        let until = Instant::now() + length;
        while keep_running.is_set()
            && !shared.stop.load(Ordering::Relaxed)
            && Instant::now() < until
        {
            std::thread::sleep(Duration::from_millis(10));
        }
        ensure!(keep_running.is_set(), "interrupted");
        Ok(())
    };
    pause(load.warm_up)?;
    let sample = || {
        (
            shared.committed.load(Ordering::Relaxed),
            harness::child::own_cpu_time(),
        )
    };
    let ((before, cpu_before), begun) = (sample(), Instant::now());
    pause(load.measured)?;
    let ((after, cpu_after), seconds) = (sample(), begun.elapsed().as_secs_f64());
    let entries = (after - before) as f64;
    ensure!(entries > 0.0, "raft and log alone committed nothing");
    Ok(ThroughputAndCpu {
        per_second: entries / seconds,
        cpu_us: (cpu_after - cpu_before).as_secs_f64() * 1e6 / entries,
    })
}

fn run_replica(
    id: u64,
    dir: &Path,
    load: WorkloadParams,
    inbox: Receiver<ReplicaEvent>,
    peers: &[Sender<ReplicaEvent>],
    shared: &SharedRunState,
) -> Result<()> {
    let config = LogConfig::new(ClusterId([1; 16]), u128::from(id));
    let (writer, _reader, _) = Log::open(dir, config)?;
    let (writes, waiting) = channel();
    std::thread::scope(|scope| {
        let own = peers[id as usize - 1].clone();
        let log = scope.spawn(move || run_log_writer(writer, &waiting, peers, &own, load.recycle));
        let raft = Replica::new(id, load, inbox, peers, writes).and_then(|mut r| r.run(shared));
        // When one replica stops, stop all of them.
        shared.stop.store(true, Ordering::Relaxed);
        let log = log
            .join()
            .map_err(|_| anyhow::anyhow!("a writer has panicked"))?;
        log.and(raft)
    })
}

/// Runs the log thread, which batches all pending writes into one write and one flush.
fn run_log_writer(
    mut writer: LogWriter,
    waiting: &Receiver<LogWriteRequest>,
    peers: &[Sender<ReplicaEvent>],
    own: &Sender<ReplicaEvent>,
    recycle: bool,
) -> Result<()> {
    let segments = writer.segments();
    while let Ok(first) = waiting.recv() {
        let mut bytes = write_task_bytes(&first.task);
        let mut batch = vec![first];
        while bytes < LOG_WRITE_BATCH_BYTES_MAX
            && let Ok(next) = waiting.try_recv()
        {
            bytes += write_task_bytes(&next.task);
            batch.push(next);
        }
        let truncated = batch.last().map_or((0, 0), |write| write.truncated);
        let mut tasks = Vec::with_capacity(batch.len());
        let mut after = Vec::new();
        for write in batch {
            tasks.push(write.task);
            after.extend(write.messages_after_persist);
        }
        writer.write(&tasks)?;
        send_raft_messages(peers, after);
        if let Some(last) = tasks.last() {
            let _ = own.send(ReplicaEvent::Persisted(last.number));
        }
        if recycle && truncated.0 > 0 {
            writer.set_truncation_point(RAFT_GROUP_ID, truncated);
            for segment in segments.fully_truncated_segment_ids() {
                segments.release(segment);
            }
        }
    }
    Ok(())
}

fn write_task_bytes(task: &WriteTask) -> usize {
    task.entries.iter().map(|entry| entry.data.len()).sum()
}

/// Encodes each message and sends it to its recipient, which decodes it.
fn send_raft_messages(peers: &[Sender<ReplicaEvent>], messages: Vec<Message>) {
    for message in messages {
        let to = message.to as usize - 1;
        if let (Some(peer), Some(wire)) = (peers.get(to), to_wire(RAFT_GROUP_ID, message)) {
            // The recipient may have stopped.
            let _ = peer.send(ReplicaEvent::Message(wire.encode_to_vec().into()));
        }
    }
}

struct Replica<'a> {
    raw: RawNode<MemoryStorage>,
    load: WorkloadParams,
    inbox: Receiver<ReplicaEvent>,
    peers: &'a [Sender<ReplicaEvent>],
    writes: Sender<LogWriteRequest>,
    body: Bytes,
    /// The number of the last raft-rs `Ready` batch sent to the log thread. `persisted` is the last
    /// one confirmed as durable.
    written: u64,
    persisted: u64,
    /// Index and term of the last applied entry.
    applied: (u64, u64),
    /// Indexes of the leader's uncommitted entries.
    proposed: VecDeque<u64>,
}

impl<'a> Replica<'a> {
    fn new(
        id: u64,
        load: WorkloadParams,
        inbox: Receiver<ReplicaEvent>,
        peers: &'a [Sender<ReplicaEvent>],
        writes: Sender<LogWriteRequest>,
    ) -> Result<Replica<'a>> {
        let config = Config {
            id,
            election_tick: 100,
            heartbeat_tick: 10,
            max_size_per_msg: RAFT_MESSAGE_BYTES_MAX,
            max_inflight_msgs: 1024,
            check_quorum: true,
            pre_vote: true,
            batch_append: true,
            ..Config::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let mut raw = RawNode::new(&config, MemoryStorage::new(1..=REPLICA_COUNT), &logger)?;
        if id == 1 {
            raw.campaign()?;
        }
        Ok(Replica {
            raw,
            load,
            inbox,
            peers,
            writes,
            body: Bytes::from(random_bytes(load.entry_bytes)),
            written: 0,
            persisted: 0,
            applied: (0, 0),
            proposed: VecDeque::new(),
        })
    }

    fn run(&mut self, shared: &SharedRunState) -> Result<()> {
        let mut ticked = Instant::now();
        while !shared.stop.load(Ordering::Relaxed) {
            if !self.raw.has_ready() {
                let pause = RAFT_TICK_INTERVAL.saturating_sub(ticked.elapsed());
                if let Ok(event) = self.inbox.recv_timeout(pause) {
                    self.handle_event(event)?;
                }
            }
            for _ in 0..EVENTS_PER_BATCH_MAX {
                let Ok(event) = self.inbox.try_recv() else {
                    break;
                };
                self.handle_event(event)?;
            }
            if ticked.elapsed() >= RAFT_TICK_INTERVAL {
                self.raw.tick();
                ticked = Instant::now();
            }
            self.propose_entries()?;
            while self.raw.has_ready() {
                self.handle_ready()?;
            }
            self.count_committed(shared);
        }
        Ok(())
    }

    fn handle_event(&mut self, event: ReplicaEvent) -> Result<()> {
        match event {
            ReplicaEvent::Message(bytes) => {
                let (_, message) = from_wire(v1::RaftMessage::decode(bytes)?)?;
                // Raft rejects stale messages, which is not a failure.
                let _ = self.raw.step(message);
            }
            ReplicaEvent::Persisted(number) => {
                self.persisted = number;
                self.raw.on_persist_ready(number);
            }
        }
        Ok(())
    }

    fn propose_entries(&mut self) -> Result<()> {
        if self.raw.raft.state != StateRole::Leader || self.raw.raft.raft_log.committed == 0 {
            return Ok(());
        }
        let free = self.load.in_flight.saturating_sub(self.proposed.len());
        if free == 0 {
            return Ok(());
        }
        // Copy the body for each entry, as with real messages, so that none is already in the CPU
        // cache.
        let entry = || Entry {
            data: Bytes::copy_from_slice(&self.body),
            ..Entry::default()
        };
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.raw.raft.id;
        message.set_entries((0..free).map(|_| entry()).collect::<Vec<_>>().into());
        let before = self.raw.raft.raft_log.last_index();
        self.raw
            .step(message)
            .context("a leader refuses its own entries")?;
        self.proposed.extend(before + 1..=before + free as u64);
        Ok(())
    }

    fn handle_ready(&mut self) -> Result<()> {
        let mut ready = self.raw.ready();
        send_raft_messages(self.peers, ready.take_messages());
        if let Some(last) = ready.take_committed_entries().last() {
            self.applied = (last.index, last.term);
        }
        let entries = ready.take_entries();
        let hard_state = ready.hs().cloned();
        let memory = self.raw.mut_store();
        memory.append(&entries);
        if let Some(state) = &hard_state {
            memory.set_hard_state(state.clone());
        }
        memory.compact(
            self.applied
                .0
                .saturating_sub(APPLIED_ENTRIES_KEPT_IN_MEMORY),
        );
        let after = ready.take_persisted_messages();
        let (number, must_sync) = (ready.number(), ready.must_sync());
        self.raw.advance_append_async(ready);
        self.raw.advance_apply_to(self.applied.0);
        if entries.is_empty() && after.is_empty() && !must_sync {
            // Nothing to write, so this Ready is persisted once all earlier ones are.
            if self.written <= self.persisted {
                self.raw.on_persist_ready(number);
            }
            return Ok(());
        }
        self.written = number;
        let task = WriteTask {
            group: RAFT_GROUP_ID,
            number,
            entries: entries.into_iter().map(memory::to_wal_entry).collect(),
            hard_state: hard_state.as_ref().map(memory::to_wal_hard_state),
            reset: None,
            urgent: false,
        };
        let write = LogWriteRequest {
            task,
            messages_after_persist: after,
            truncated: self.raw.store().last_compacted(),
        };
        match self.writes.send(write) {
            Ok(()) => Ok(()),
            Err(_) => bail!("the log of a replica has ended"),
        }
    }

    /// Counts newly committed entries and removes them from those in flight, which makes room for
    /// new proposals.
    fn count_committed(&mut self, shared: &SharedRunState) {
        let committed = self.raw.raft.raft_log.committed;
        let mut done = 0;
        while self
            .proposed
            .pop_front_if(|index| *index <= committed)
            .is_some()
        {
            done += 1;
        }
        shared.committed.fetch_add(done, Ordering::Relaxed);
    }
}

/// Returns deterministic incompressible bytes, generated by xorshift.
pub fn random_bytes(size: usize) -> Vec<u8> {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()[0]
    };
    (0..size).map(|_| next()).collect()
}
