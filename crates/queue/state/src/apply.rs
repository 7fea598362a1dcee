//! Applies one log entry: dispatches its command and holds the context shared by all transitions.

use events::Event;
use message::Ulid;

use crate::history::Recorder;
use crate::{Command, Effect, LeaseSessionId, LogEntry, Rows, ShardState, Timestamp};

/// Applies the entry at `index`.
///
/// Total and deterministic. For any command, including unknown items, replays and other nodes'
/// lease sessions, the rows stay consistent and the effects are the same on every replica.
pub fn apply(rows: &mut impl Rows, index: u64, facts: &LogEntry) -> Vec<Effect> {
    apply_entry(rows, index, facts, None)
}

/// Like [`apply`], and appends the entry's events, which are also the same on every replica.
pub fn apply_with_events(
    rows: &mut impl Rows,
    shard: u32,
    index: u64,
    facts: &LogEntry,
    events: &mut Vec<Event>,
) -> Vec<Effect> {
    apply_entry(rows, index, facts, Some(Recorder::new(shard, events)))
}

fn apply_entry(
    rows: &mut impl Rows,
    index: u64,
    facts: &LogEntry,
    recorder: Option<Recorder<'_>>,
) -> Vec<Effect> {
    let mut state = rows.shard();
    // Cluster time is monotonic, regardless of what a leader wrote.
    state.time = state.time.max(facts.time);
    let mut shard = Shard {
        rows,
        index,
        now: state.time,
        state,
        effects: Vec::with_capacity(4),
        recorder,
    };
    shard.run(&facts.command);
    shard.sweep();
    let (state, effects) = (shard.state, shard.effects);
    rows.set_shard(state);
    effects
}

/// The shard's state while one entry is applied. The transitions are its methods, with one file per
/// operation.
pub(crate) struct Shard<'a> {
    pub(crate) rows: &'a mut dyn Rows,
    /// Raft index of the entry.
    pub(crate) index: u64,
    /// Cluster time of the entry.
    pub(crate) now: Timestamp,
    /// Working copy of the shard's state row, written back after the entry.
    pub(crate) state: ShardState,
    pub(crate) effects: Vec<Effect>,
    /// `None` if no events are wanted.
    pub(crate) recorder: Option<Recorder<'a>>,
}

impl Shard<'_> {
    fn run(&mut self, command: &Command) {
        match command {
            Command::Append(append) => self.append(append),
            Command::BodyChunk { message, seq, size } => self.body_chunk(*message, *seq, *size),
            Command::ExpireUpload { messages } => self.expire_uploads(messages),
            Command::OpenSession(open) => self.open_session(open),
            Command::LeaseBatch(window) => self.window(window),
            Command::ExpireSession { session, retry } => self.expire_session(*session, *retry),
            Command::Settle(items) => self.apply_settles(items),
            Command::ItemTimer(timer) => self.item_timer(timer),
            Command::Report(report) => self.report(report),
            Command::Admin(admin) => self.administer(admin),
            Command::Records(batch) => self.write_records(batch),
            // A note is only recorded in the log and changes no rows.
            Command::Note { .. } => {}
            Command::SetVersion { version } => self.set_version(*version),
            Command::VerifyDigest { from, rows } => self.emit(Effect::DigestRequested {
                from: from.clone(),
                rows: *rows,
            }),
        }
    }

    pub(crate) fn emit(&mut self, effect: Effect) {
        self.effects.push(effect);
    }

    pub(crate) fn session_exists(&mut self, session: LeaseSessionId) -> bool {
        self.rows.sessions().get(&session).is_some()
    }
}

/// Returns the ID following `id`, saturating at the maximum.
pub(crate) fn next_ulid(id: Ulid) -> Ulid {
    Ulid::from_bytes(
        u128::from_be_bytes(id.to_bytes())
            .saturating_add(1)
            .to_be_bytes(),
    )
}

impl Timestamp {
    /// Adds `ms` milliseconds, saturating.
    pub fn plus(self, ms: u64) -> Timestamp {
        Timestamp(self.0.saturating_add(ms))
    }
}
