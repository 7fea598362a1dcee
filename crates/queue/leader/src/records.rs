//! Proposes record writes and the removal of expired records.

use bytes::Bytes;
use proto::v1::{self, WriteRecordsOutcome as Outcome};
use queue::version::RECORDS;
use queue::{Command, Effect, RECORDS_MAX, RecordBatch, RecordWrite, RecordsOutcome};

use super::planted::{Mutation as Bug, planted};
use super::waiter::Waiter;
use super::{Answer, Leader, LeaderContext, ShardRows};
use crate::RequestId;

impl Leader {
    /// Proposes a validated batch. `full` means too many of the shard's disks are full. Records can
    /// then still be deleted and replaced, so that users can free space and webhooks keep their
    /// cursors.
    pub fn write_records(
        &mut self,
        mut batch: RecordBatch,
        request: RequestId,
        full: bool,
        cx: &mut LeaderContext<'_, impl ShardRows>,
    ) {
        // Clients give expiries in wall time.
        for write in &mut batch.writes {
            write.expires = write.expires.map(|at| self.clock_offset().to_cluster(at.0));
        }
        match self.refuse_records(&batch, full, cx.rows) {
            Some(answer) => cx.out.answers.push((request, answer)),
            None => self.propose(
                Command::Records(batch),
                Bytes::new(),
                Waiter::Records(request),
                cx,
            ),
        }
    }

    fn refuse_records(
        &self,
        batch: &RecordBatch,
        full: bool,
        rows: &mut impl ShardRows,
    ) -> Option<Answer> {
        if !self.ready {
            return Some(retry_response(""));
        }
        let (shard, in_force) = (self.shard, rows.shard().version_in_force());
        if in_force < RECORDS && !planted(Bug::RecordsEarly) {
            let text = format!(
                "suppressions, webhooks and late bounces need version {RECORDS} of the stored format, and shard {shard} has \
                 version {in_force}; `postroad upgrade` shows what the new version waits for"
            );
            return Some(refusal(Outcome::OldFormat, text));
        }
        let creates =
            |write: &RecordWrite| write.value.is_some() && rows.records().get(&write.key).is_none();
        if full && (batch.writes.iter().any(creates) || planted(Bug::FullRefusesDeletes)) {
            let text = format!(
                "the disks of shard {shard} are full, so no record can be added; enlarge the volumes, or wait until queued mail is \
                 delivered"
            );
            return Some(refusal(Outcome::Full, text));
        }
        None
    }

    /// Proposes an empty batch if records have expired. Every batch removes some expired records.
    pub(super) fn expire_records(&mut self, cx: &mut LeaderContext<'_, impl ShardRows>) {
        let time = self.time(cx.now);
        if cx.rows.shard().records_due(time) && !planted(Bug::ExpiredRecordsStay) {
            let command = Command::Records(RecordBatch::default());
            self.propose(command, Bytes::new(), Waiter::Internal, cx);
        }
    }
}

/// Builds the response for an applied batch.
pub(super) fn answer(shard: u32, effects: &[Effect]) -> Answer {
    let outcome = effects.iter().find_map(|effect| match effect {
        Effect::Records { outcome, .. } => Some(*outcome),
        _ => None,
    });
    match outcome {
        Some(RecordsOutcome::Applied(revision)) => Answer::Records(v1::WriteRecordsResponse {
            outcome: Outcome::Applied.into(),
            revision,
            ..Default::default()
        }),
        Some(RecordsOutcome::Conflict) => refusal(Outcome::Conflict, String::new()),
        Some(RecordsOutcome::Full) => {
            let text = format!(
                "shard {shard} would exceed its limit of {RECORDS_MAX} records; remove suppressions or dead letters"
            );
            refusal(Outcome::Full, text)
        }
        None => retry_response(""),
    }
}

/// Makes the client repeat its request, at `leader_address` unless that is empty.
pub(super) fn retry_response(leader_address: &str) -> Answer {
    let leader_address = leader_address.to_owned();
    Answer::Records(v1::WriteRecordsResponse {
        not_leader: Some(v1::NotLeader { leader_address }),
        ..Default::default()
    })
}

fn refusal(outcome: Outcome, text: String) -> Answer {
    Answer::Records(v1::WriteRecordsResponse {
        outcome: outcome.into(),
        text,
        ..Default::default()
    })
}
