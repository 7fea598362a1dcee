//! Records a late bounce or complaint once, even if the same message arrives repeatedly.
//!
//! One log entry writes the event and a marker record. The marker holds the event's time until the
//! suppression rule has processed the event, and is empty afterwards. A retry therefore finishes
//! work interrupted by a crash. A duplicate neither counts as a bounce on a second day nor restores
//! a manually removed suppression.

use bytes::Bytes;
use events::{Event, EventId};
use message::Digest;
use proto::v1;
use resource::SuppressionSettings;
use rpc::QueueClient;
use rpc::client::{CallError, RecordWriteOutcome};

use crate::address::{DAY_MS, address_expiry_ms};

/// Records `event` unless it is already recorded. Returns whether the event is new.
pub(crate) async fn record_event_once(
    queue: &QueueClient,
    mut event: Event,
    settings: SuppressionSettings,
) -> Result<bool, CallError> {
    let records = queue.records_client();
    let shard = queue.current_topology().shard_of_message(event.message);
    let recipient =
        u128::from_be_bytes(Digest::compute(event.recipient.to_lowercase().as_bytes()).0);
    let key = format!(
        "feedback/{}/{}/{}/{recipient:032x}",
        event.tenant, event.message, event.kind
    );
    let mut marker = v1::RecordWrite {
        key: key.into(),
        value: Some(Bytes::copy_from_slice(&event.time_ms.to_be_bytes())),
        expected: Some(0),
        // Keep the deduplication marker for a day longer than the signed return path is valid.
        expires_ms: address_expiry_ms(event.message, event.send_at_ms > 0) + DAY_MS,
    };
    let mut found = records
        .get(shard, vec![marker.key.clone()])
        .await?
        .pop()
        .flatten();
    let mut is_new = false;
    if found.is_none() {
        let written = records
            .write(shard, vec![marker.clone()], vec![event.clone()])
            .await?;
        is_new = written != RecordWriteOutcome::Conflict;
        found = records
            .get(shard, vec![marker.key.clone()])
            .await?
            .pop()
            .flatten();
    }
    if let Some(record) = found
        && let Ok(time) = <[u8; 8]>::try_from(&record.value[..])
    {
        event.id = EventId {
            shard,
            index: record.revision,
            number: 0,
        };
        event.time_ms = u64::from_be_bytes(time);
        suppression::apply_bounce_or_complaint(queue, &event, settings).await?;
        marker.value = Some(Bytes::new());
        marker.expected = Some(record.revision);
        records.write(shard, vec![marker], Vec::new()).await?;
    }
    Ok(is_new)
}
