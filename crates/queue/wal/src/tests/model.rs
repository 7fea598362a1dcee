//! Model-based test: random operation sequences on a disk that can crash at any point.

use std::collections::BTreeMap;

use super::super::{
    CompletedWrite, Entry, HardState, LogReader, LogWriter, RecoveredGroup, SimDisk, WriteError,
    WriteTask,
};
use super::{open_test_log, sample_entry};

/// Expected state of one group's log.
#[derive(Clone, Debug, Default, PartialEq)]
struct RaftGroupModel {
    hard_state: HardState,
    entries: BTreeMap<u64, Entry>,
    truncated: (u64, u64),
}

type LogModel = BTreeMap<u32, RaftGroupModel>;

/// One record of a task. The writer may split a task between records.
#[derive(Clone, Debug)]
enum ModelRecord {
    HardState(u32, HardState),
    Entry(u32, Entry),
}

struct CrashHarness {
    rng_state: u64,
    disk: SimDisk,
    writer: LogWriter,
    reader: LogReader,
    /// The expected log state, built from all acknowledged writes.
    model: LogModel,
    number: u64,
    crashes: u64,
}

fn records_of_tasks(tasks: &[WriteTask]) -> Vec<ModelRecord> {
    let mut steps = Vec::new();
    for task in tasks {
        steps.extend(
            task.hard_state
                .map(|state| ModelRecord::HardState(task.group, state)),
        );
        steps.extend(
            task.entries
                .iter()
                .map(|entry| ModelRecord::Entry(task.group, entry.clone())),
        );
    }
    steps
}

fn apply_record_to_model(model: &mut LogModel, step: &ModelRecord) {
    match step {
        ModelRecord::HardState(group, state) => {
            model.entry(*group).or_default().hard_state = *state
        }
        ModelRecord::Entry(group, entry) => {
            let group = model.entry(*group).or_default();
            group.entries.split_off(&entry.index);
            group.entries.insert(entry.index, entry.clone());
        }
    }
}

/// Returns whether the recovered group matches the model. Its truncation point and commit index may
/// lag.
fn matches_model(model: &RaftGroupModel, found: &RecoveredGroup) -> bool {
    let votes = (model.hard_state.term, model.hard_state.vote)
        == (found.hard_state.term, found.hard_state.vote);
    let last = model.entries.keys().next_back().copied().unwrap_or(0);
    votes
        && found.hard_state.commit <= found.last_index()
        && found.truncated.0 <= model.truncated.0
        && found.last_index() == last
        && found.entries.iter().all(|entry| {
            let expected = model.entries.get(&entry.index);
            expected
                .is_some_and(|expected| (expected.term, expected.kind) == (entry.term, entry.kind))
        })
}

/// Applies the unacknowledged records in `steps` to the model one by one. Returns the Raft group's
/// model after the longest prefix that matches the recovered state, or `None` if no prefix matches.
fn match_unacknowledged_prefix(
    group: u32,
    model: &LogModel,
    steps: &[ModelRecord],
    found: &RecoveredGroup,
) -> Option<RaftGroupModel> {
    let mut candidate = model.clone();
    let mut matches = None;
    for at in 0..=steps.len() {
        let expected = candidate.entry(group).or_default();
        if matches_model(expected, found) {
            matches = Some(expected.clone());
        }
        steps
            .get(at)
            .into_iter()
            .for_each(|step| apply_record_to_model(&mut candidate, step));
    }
    matches
}

/// Summarizes a group without its payloads, for failure messages.
fn summarize_group(group: &RaftGroupModel) -> String {
    let entries: Vec<_> = group
        .entries
        .values()
        .map(|entry| (entry.index, entry.term))
        .collect();
    format!(
        "{:?}, truncated {:?}, {entries:?}",
        group.hard_state, group.truncated
    )
}

impl CrashHarness {
    fn new(seed: u64) -> Self {
        let disk = SimDisk::new(2 << 20, seed);
        let (writer, reader, _) = open_test_log(&disk);
        Self {
            rng_state: seed,
            disk,
            writer,
            reader,
            model: LogModel::new(),
            number: 0,
            crashes: 0,
        }
    }

    fn random_below(&mut self, below: u64) -> u64 {
        self.rng_state = self
            .rng_state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.rng_state >> 33) % below
    }

    fn random_write_tasks(&mut self) -> Vec<WriteTask> {
        let mut ahead = self.model.clone();
        (0..1 + self.random_below(4))
            .map(|_| self.random_write_task(&mut ahead))
            .collect()
    }

    /// Generates a valid next Raft task: entries that append or overwrite an untruncated suffix,
    /// with non-decreasing terms.
    fn random_write_task(&mut self, ahead: &mut LogModel) -> WriteTask {
        let id = self.random_below(3) as u32;
        let group = ahead.entry(id).or_default().clone();
        self.number += 1;
        let last = group.entries.keys().next_back().copied().unwrap_or(0);
        let mut term = group.hard_state.term.max(1);
        let mut from = last + 1;
        let mut hard_state = None;
        if self.random_below(4) == 0 {
            term += 1;
            let floor = group.truncated.0.max(group.hard_state.commit);
            from -= self.random_below((last - floor).min(5) + 1);
            hard_state = Some(HardState {
                term,
                vote: self.random_below(4),
                commit: group.hard_state.commit,
            });
        } else if self.random_below(3) == 0 {
            let commit = group
                .hard_state
                .commit
                .max(last.saturating_sub(self.random_below(3)));
            hard_state = Some(HardState {
                term,
                vote: group.hard_state.vote,
                commit,
            });
        }
        let mut entries = Vec::new();
        for index in from..from + self.random_below(4) {
            let (len, salt) = (8 + self.random_below(9_000) as usize, self.number);
            entries.push(sample_entry(index, term, len, salt));
        }
        // Sometimes commit the new entries in the same task, as when a follower receives the commit
        // index together with the entries.
        if let (Some(state), Some(last)) = (&mut hard_state, entries.last())
            && self.random_below(2) == 0
        {
            state.commit = last.index;
        }
        let task = WriteTask {
            group: id,
            number: self.number,
            entries,
            hard_state,
            reset: None,
            urgent: self.random_below(4) == 0,
        };
        records_of_tasks(std::slice::from_ref(&task))
            .iter()
            .for_each(|step| apply_record_to_model(ahead, step));
        task
    }

    fn apply_acknowledged_tasks(&mut self, tasks: &[WriteTask], written: &[CompletedWrite]) {
        for task in tasks {
            let Some(written) = written.iter().find(|written| written.number == task.number) else {
                continue;
            };
            records_of_tasks(std::slice::from_ref(task))
                .iter()
                .for_each(|step| apply_record_to_model(&mut self.model, step));
            for (entry, (index, location)) in task.entries.iter().zip(&written.locations) {
                if !self.disk.has_lost_power() {
                    match self.reader.read_entry(*location, task.group, *index) {
                        Ok(read) => assert_eq!(&read, entry),
                        Err(error) => {
                            assert!(self.disk.has_lost_power(), "an acknowledged entry: {error}")
                        }
                    }
                }
            }
        }
    }

    /// Writes a random set of tasks and updates the model. After a crash, only a prefix of the
    /// unacknowledged records may survive.
    fn write(&mut self) {
        let tasks = self.random_write_tasks();
        match self.writer.write(&tasks) {
            Ok(written) => {
                assert_eq!(written.len(), tasks.len());
                self.apply_acknowledged_tasks(&tasks, &written);
            }
            Err(WriteError::NoSpace { written, unwritten }) => {
                assert_eq!(written.len() + unwritten.len(), tasks.len());
                self.apply_acknowledged_tasks(&tasks, &written);
                // Unwritten tasks are either retried or lost in a crash. The model must hold in
                // both cases.
                let left: Vec<WriteTask> = unwritten.iter().map(|at| tasks[*at].clone()).collect();
                if self.random_below(2) == 0 {
                    self.crash_and_check_recovery(&left)
                } else {
                    self.retry_unwritten_tasks(&left)
                }
            }
            Err(WriteError::Fatal(_)) => self.crash_and_check_recovery(&tasks),
        }
    }

    fn retry_unwritten_tasks(&mut self, tasks: &[WriteTask]) {
        self.truncate_and_release_segments();
        let _ = self.writer.write_durability_marker();
        if self.random_below(2) == 0 {
            self.disk.set_foreign_bytes(0);
        }
        self.writer.segments().recycle_and_create_spares();
        match self.writer.write(tasks) {
            Ok(written) => self.apply_acknowledged_tasks(tasks, &written),
            Err(WriteError::NoSpace { written, unwritten }) => {
                self.apply_acknowledged_tasks(tasks, &written);
                let left: Vec<WriteTask> = unwritten.iter().map(|at| tasks[*at].clone()).collect();
                if self.random_below(3) == 0 {
                    self.crash_and_check_recovery(&left)
                } else {
                    self.retry_unwritten_tasks(&left)
                }
            }
            Err(WriteError::Fatal(_)) => self.crash_and_check_recovery(tasks),
        }
    }

    fn truncate_and_release_segments(&mut self) {
        for id in 0..3 {
            let group = self.model.entry(id).or_default();
            let index = group
                .hard_state
                .commit
                .min(group.entries.keys().next_back().copied().unwrap_or(0));
            let term = group.entries.get(&index).map_or(0, |entry| entry.term);
            if index > group.truncated.0 {
                group.truncated = (index, term);
                self.writer.set_truncation_point(id, (index, term));
            }
        }
        let segments = self.writer.segments();
        for segment in segments.fully_truncated_segment_ids() {
            if self.random_below(3) > 0 {
                segments.release(segment);
            }
        }
    }

    fn crash_and_check_recovery(&mut self, unacknowledged: &[WriteTask]) {
        self.crashes += 1;
        if self.random_below(2) == 0 {
            self.disk.restart();
        } else {
            self.disk.kill_process();
        }
        if self.random_below(3) == 0 {
            // Crash again during recovery.
            let operations = self.random_below(40);
            self.disk.crash_after(operations);
            let config = super::small_segment_config();
            let opened = super::Log::open_on_disk(
                std::sync::Arc::new(self.disk.clone()),
                "/log".as_ref(),
                config,
            );
            drop(opened);
            self.disk.restart();
        }
        let (writer, reader, recovered) = open_test_log(&self.disk);
        let steps = records_of_tasks(unacknowledged);
        let mut model = LogModel::new();
        for id in 0..3 {
            let nothing = RecoveredGroup::default();
            let found = recovered.groups.get(&id).unwrap_or(&nothing);
            let Some(group) = match_unacknowledged_prefix(id, &self.model, &steps, found) else {
                let entries: Vec<_> = found
                    .entries
                    .iter()
                    .map(|entry| (entry.index, entry.term))
                    .collect();
                panic!(
                    "group {id}: acknowledged {}\nrecovered {:?}, truncated {:?}, {entries:?}",
                    summarize_group(&self.model.entry(id).or_default().clone()),
                    found.hard_state,
                    found.truncated,
                )
            };
            model.insert(id, group);
        }
        for (id, found) in &recovered.groups {
            for at in &found.entries {
                let read = reader.read_entry(at.location, *id, at.index);
                let expected = model.get(id).and_then(|group| group.entries.get(&at.index));
                assert_eq!(
                    read.ok().as_ref(),
                    expected,
                    "group {id}, entry {}",
                    at.index
                );
            }
            let group = model.entry(*id).or_default();
            group.truncated = found.truncated;
            group.hard_state.commit = found.hard_state.commit;
        }
        (self.writer, self.reader, self.model) = (writer, reader, model);
    }

    fn run_random_operation(&mut self) {
        match self.random_below(24) {
            0..=13 => self.write(),
            14..=16 => self.truncate_and_release_segments(),
            17 => {
                if self.writer.write_durability_marker().is_err() {
                    self.crash_and_check_recovery(&[]);
                }
            }
            18 => self.writer.segments().recycle_and_create_spares(),
            19 => self.crash_and_check_recovery(&[]),
            20 => self.disk.fail_next_sync(),
            21 => self.disk.fail_next_write(std::io::ErrorKind::StorageFull),
            22 => {
                let foreign = self.random_below(3) * (700 << 10);
                self.disk.set_foreign_bytes(foreign);
            }
            _ => {
                let operations = self.random_below(30);
                self.disk.crash_after(operations);
            }
        }
    }
}

/// Exactly the acknowledged data is recovered, terms and votes never regress, and recycled data
/// never reappears.
#[test]
fn random_crashes_recover_exactly_the_acknowledged_data() {
    let (mut crashes, mut recycled) = (0, 0);
    for seed in 0..400 {
        let mut history = CrashHarness::new(seed);
        for _ in 0..120 {
            history.run_random_operation();
        }
        history.crash_and_check_recovery(&[]);
        crashes += history.crashes;
        recycled += history
            .writer
            .segments()
            .list()
            .first()
            .map_or(0, |first| first.id - 1);
    }
    assert!(
        crashes > 2_000 && recycled > 500,
        "{crashes} crashes, {recycled} segments recycled: the test proves little"
    );
}
