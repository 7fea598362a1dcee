//! Keeps senders' counts and holds, and the monitor's cursors, as records of one shard.
//!
//! Every write also rewrites an empty record, the *fence*, which gives that record a new revision.
//! The monitor writes only if the fence still has the revision that the monitor last saw. So it
//! cannot undo `postroad reputation release`, or overwrite the counts of a newer shard leader.

use std::collections::BTreeMap;

use bytes::Bytes;
use events::EventId;
use prost::Message;
use proto::v1::{self, RecordWrite};
use resource::reputation::{COUNTS_RECORD_PREFIX, HOLD_RECORD_PREFIX, REPUTATION_SHARD, Sender};
use rpc::client::{RECORD_KEY_MAX, RECORD_WRITE_BYTES_MAX, RecordWriteOutcome};
use rpc::{CallError, QueueClient};

use crate::counts::{SenderCounts, WINDOW_MS};

const FENCE_KEY: &str = "reputation-fence";
const CURSOR_PREFIX: &str = "reputation-cursor/";
/// Upper bound for the size of encoded counts, in bytes. A test checks it.
pub(crate) const COUNTS_BYTES_MAX: usize = 1_200;
/// Number of records that always fit in one write, along with the fence.
const RECORDS_PER_WRITE_MAX: usize =
    RECORD_WRITE_BYTES_MAX / (RECORD_KEY_MAX + COUNTS_BYTES_MAX) - 1;

/// A hold on a sender's new mail. It does not expire.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Hold {
    /// When the hold began, in ms since the Unix epoch.
    #[prost(uint64, tag = "1")]
    pub since_ms: u64,
    /// A description, for people, of the rate that exceeded its threshold.
    #[prost(string, tag = "2")]
    pub cause: String,
}

/// Everything that is stored about one sender.
#[derive(Default)]
pub struct SenderStatus {
    /// The recent counts.
    pub counts: SenderCounts,
    /// The hold in effect, if any.
    pub hold: Option<Hold>,
}

/// Returns the time that the queue nodes agree on, in ms since the Unix epoch.
pub fn queue_time_ms(queue: &QueueClient) -> u64 {
    let now = std::time::Instant::now();
    let agreed = queue.current_topology().cluster_time_ms(now);
    agreed.unwrap_or_else(util::clock::unix_ms)
}

async fn list(queue: &QueueClient, prefix: String) -> Result<Vec<v1::Record>, CallError> {
    let records = queue.records_client();
    records
        .list_by_prefix(REPUTATION_SHARD, prefix.into(), Bytes::new(), u32::MAX)
        .await
}

/// Returns the counts and holds of one tenant's senders, or of all senders if `tenant` is `None`.
pub async fn load_senders(
    queue: &QueueClient,
    tenant: Option<&str>,
) -> Result<BTreeMap<Sender, SenderStatus>, CallError> {
    let below = tenant.map(|name| format!("{name}/")).unwrap_or_default();
    let mut senders: BTreeMap<Sender, SenderStatus> = BTreeMap::new();
    for record in list(queue, format!("{COUNTS_RECORD_PREFIX}{below}")).await? {
        if let Some(sender) = Sender::from_record_key(COUNTS_RECORD_PREFIX, &record.key) {
            senders.entry(sender).or_default().counts =
                SenderCounts::decode(record.value).unwrap_or_default();
        }
    }
    for record in list(queue, format!("{HOLD_RECORD_PREFIX}{below}")).await? {
        if let Some(sender) = Sender::from_record_key(HOLD_RECORD_PREFIX, &record.key) {
            senders.entry(sender).or_default().hold =
                Some(Hold::decode(record.value).unwrap_or_default());
        }
    }
    Ok(senders)
}

/// Returns, by shard, the last event that the stored counts include.
pub(crate) async fn load_cursors(queue: &QueueClient) -> Result<BTreeMap<u32, EventId>, CallError> {
    let records = list(queue, CURSOR_PREFIX.into()).await?.into_iter();
    let cursors = records.filter_map(|record| v1::EventId::decode(record.value).ok());
    Ok(cursors
        .map(EventId::from)
        .map(|it| (it.shard, it))
        .collect())
}

/// Returns the fence's revision, or 0 if nothing was written yet.
pub(crate) async fn load_fence(queue: &QueueClient) -> Result<u64, CallError> {
    let records = queue.records_client();
    let mut found = records
        .get(REPUTATION_SHARD, vec![FENCE_KEY.into()])
        .await?;
    Ok(found.pop().flatten().map_or(0, |record| record.revision))
}

fn put(key: String, value: &impl Message) -> RecordWrite {
    RecordWrite {
        key: key.into(),
        value: Some(value.encode_to_vec().into()),
        expected: None,
        expires_ms: 0,
    }
}

pub(crate) fn put_counts(sender: &Sender, counts: &SenderCounts, now_ms: u64) -> RecordWrite {
    RecordWrite {
        expires_ms: now_ms + WINDOW_MS,
        ..put(sender.record_key(COUNTS_RECORD_PREFIX), counts)
    }
}

pub(crate) fn put_hold(sender: &Sender, hold: &Hold) -> RecordWrite {
    put(sender.record_key(HOLD_RECORD_PREFIX), hold)
}

pub(crate) fn put_cursor(cursor: EventId) -> RecordWrite {
    let key = format!("{CURSOR_PREFIX}{}", cursor.shard);
    put(key, &v1::EventId::from(cursor))
}

/// Applies the writes in order, as long as the fence has the revision `fence`. Returns its new
/// revision, or `None` if someone else has written.
pub(crate) async fn write_fenced(
    queue: &QueueClient,
    mut fence: u64,
    writes: &[RecordWrite],
) -> Result<Option<u64>, CallError> {
    let records = queue.records_client();
    for part in writes.chunks(RECORDS_PER_WRITE_MAX) {
        let mut part = part.to_vec();
        part.push(RecordWrite {
            expected: Some(fence),
            ..put(FENCE_KEY.into(), &())
        });
        match records.write(REPUTATION_SHARD, part, Vec::new()).await? {
            RecordWriteOutcome::Applied { revision } => fence = revision,
            RecordWriteOutcome::Conflict => return Ok(None),
        }
    }
    Ok(Some(fence))
}

/// Atomically ends a sender's hold and restarts its counts with mail accepted from `from_ms`.
pub async fn end_hold(queue: &QueueClient, sender: &Sender, from_ms: u64) -> Result<(), CallError> {
    let writes = vec![
        RecordWrite {
            value: None,
            ..put_hold(sender, &Hold::default())
        },
        put_counts(sender, &SenderCounts::starting_at(from_ms), from_ms),
        put(FENCE_KEY.into(), &()),
    ];
    let records = queue.records_client();
    records.write(REPUTATION_SHARD, writes, Vec::new()).await?;
    Ok(())
}
