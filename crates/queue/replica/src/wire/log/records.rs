//! Protobuf conversion and size limits for writes of key-value records.

use bytes::Bytes;
use events::{Event, EventKind};
use prost::Message as _;
use proto::limits::{
    RECORD_KEY_MAX, RECORD_VALUE_MAX, RECORD_WRITE_BYTES_MAX, RECORD_WRITES_MAX,
    RECORDS_MIN_STATE_MACHINE_VERSION,
};
use proto::v1;
use queue::{Record, RecordBatch, RecordWrite, Timestamp};

use super::{CONTEXT_BYTES_MAX, WireError};

/// Maximum size in bytes of an encoded record write command. The log entry also needs room for the
/// version, time and framing.
const COMMAND_BYTES_MAX: usize = CONTEXT_BYTES_MAX - 64;

/// Maximum bytes of tags, lengths and numbers around one write's key and value.
const FRAMING_BYTES_PER_WRITE: usize = 32;

const _: () = assert!(
    RECORD_WRITE_BYTES_MAX + RECORD_WRITES_MAX * FRAMING_BYTES_PER_WRITE < COMMAND_BYTES_MAX
);
const _: () =
    assert!(RECORDS_MIN_STATE_MACHINE_VERSION == queue::version::KEY_VALUE_RECORDS_VERSION);

pub(super) fn to_wire(batch: &RecordBatch) -> v1::RecordsCommand {
    let write = |it: &RecordWrite| v1::RecordWrite {
        key: it.key.clone(),
        value: it.value.clone(),
        expected: it.expected,
        expires_ms: it.expires.map_or(0, |at| at.0),
    };
    v1::RecordsCommand {
        writes: batch.writes.iter().map(write).collect(),
        events: batch.events.iter().map(v1::Event::from).collect(),
    }
}

pub(super) fn from_wire(command: v1::RecordsCommand) -> Result<RecordBatch, WireError> {
    let write = |it: v1::RecordWrite| RecordWrite {
        key: it.key,
        value: it.value,
        expected: it.expected,
        expires: (it.expires_ms != 0).then_some(Timestamp(it.expires_ms)),
    };
    let events: Result<Vec<Event>, _> = command.events.into_iter().map(Event::try_from).collect();
    Ok(RecordBatch {
        writes: command.writes.into_iter().map(write).collect(),
        events: events.map_err(|problem| invalid_field_error("events", problem.to_string()))?,
    })
}

/// Converts a record to protobuf for clients.
pub fn record_to_wire(key: Bytes, record: &Record) -> v1::Record {
    v1::Record {
        key,
        value: record.value.clone(),
        revision: record.revision,
        expires_ms: record.expires.map_or(0, |at| at.0),
    }
}

/// Validates a request to write key-value records and converts it to the batch that is proposed.
///
/// # Errors
/// [`WireError::Field`] names the field and the limit.
pub fn batch_from_request(request: v1::WriteRecordsRequest) -> Result<RecordBatch, WireError> {
    let (writes, events) = (request.writes, request.events);
    check_limit("writes", writes.len(), "elements", RECORD_WRITES_MAX)?;
    check_limit("events", events.len(), "elements", RECORD_WRITES_MAX)?;
    let mut total_bytes = 0;
    for write in &writes {
        if write.key.is_empty() {
            return Err(invalid_field_error("key", "must not be empty".to_owned()));
        }
        if write.key.starts_with(queue::USAGE_COUNTER_KEY_PREFIX) {
            let problem = "record keys that start with usage/ are reserved for the queue's own \
             usage counters";
            return Err(invalid_field_error("key", problem.to_owned()));
        }
        let value = write.value.as_ref().map_or(0, Bytes::len);
        check_limit("key", write.key.len(), "bytes", RECORD_KEY_MAX)?;
        check_limit("value", value, "bytes", RECORD_VALUE_MAX)?;
        total_bytes += write.key.len() + value;
    }
    check_limit("writes", total_bytes, "bytes", RECORD_WRITE_BYTES_MAX)?;
    let batch = from_wire(v1::RecordsCommand { writes, events })?;
    let is_feedback = |event: &Event| {
        matches!(
            event.kind,
            EventKind::LateBounce | EventKind::Complained | EventKind::Unsubscribed
        )
    };
    if !batch.events.iter().all(is_feedback) {
        let problem =
            "clients can add only late bounces, complaints and unsubscribes to the history";
        return Err(invalid_field_error("events", problem.to_owned()));
    }
    check_limit(
        "request",
        to_wire(&batch).encoded_len(),
        "bytes",
        COMMAND_BYTES_MAX,
    )?;
    Ok(batch)
}

fn invalid_field_error(field: &'static str, problem: String) -> WireError {
    WireError::Field { field, problem }
}

fn check_limit(field: &'static str, found: usize, unit: &str, max: usize) -> Result<(), WireError> {
    if found <= max {
        return Ok(());
    }
    let problem = format!("{found} {unit} exceed the limit of {max}");
    Err(invalid_field_error(field, problem))
}

#[cfg(test)]
mod tests {
    use queue::{Command, LogEntry};

    use super::*;
    use crate::wire::log::{carries_mail, decode, encode};

    fn request(count: usize, key: usize, value: usize, kind: EventKind) -> v1::WriteRecordsRequest {
        let write = v1::RecordWrite {
            key: vec![b'k'; key].into(),
            value: Some(vec![b'v'; value].into()),
            expected: Some(u64::MAX),
            expires_ms: u64::MAX,
        };
        let event = Event {
            kind,
            detail: events::EventDetail::Feedback(Default::default()),
            ..Event::default()
        };
        v1::WriteRecordsRequest {
            shard: 0,
            writes: vec![write; count],
            events: vec![v1::Event::from(&event)],
        }
    }

    #[test]
    fn the_largest_requests_fit_into_an_entry_of_version_5() {
        for (count, key, value) in [(1, 768, 3_000), (1_000, 196, 0), (64, 72, 3_000)] {
            let batch =
                batch_from_request(request(count, key, value, EventKind::Complained)).unwrap();
            let facts = LogEntry {
                time: Timestamp(u64::MAX),
                command: Command::Records(batch),
            };
            let context = encode(&facts);
            assert!(context.len() <= CONTEXT_BYTES_MAX && !carries_mail(&context));
            assert_eq!(decode(&context, 5).unwrap(), facts);
            assert!(matches!(
                decode(&context, 4),
                Err(WireError::Version { .. })
            ));
        }
    }

    #[test]
    fn a_request_beyond_a_limit_is_refused_by_name() {
        let kind = EventKind::LateBounce;
        let mut long_event = request(1, 1, 1, kind);
        long_event.events[0].recipient = "r".repeat(300);
        long_event.events = vec![long_event.events[0].clone(); 1_000];
        let mut reserved = request(1, 1, 1, kind);
        reserved.writes[0].key = "usage/suppression/shop/".into();
        for (request, words) in [
            (reserved, "key: record keys that start with usage/"),
            (request(1, 0, 1, kind), "key: must not be empty"),
            (request(1, 769, 1, kind), "key: 769 bytes exceed"),
            (request(1, 1, 3_001, kind), "value: 3001 bytes exceed"),
            (request(1_001, 1, 1, kind), "writes: 1001 elements exceed"),
            (request(1_000, 197, 0, kind), "writes: 197000 bytes exceed"),
            (request(1, 1, 1, EventKind::Delivered), "events: "),
            (long_event, "request: "),
        ] {
            let error = batch_from_request(request).unwrap_err().to_string();
            assert!(error.starts_with(words), "{error}");
        }
    }

    #[test]
    fn labels_and_unsubscribes_need_version_6() {
        let mut labeled = request(1, 1, 1, EventKind::LateBounce);
        labeled.events[0].labels = Some(events::EventLabels::new(["a"], [], "").to_wire());
        for request in [labeled, request(1, 1, 1, EventKind::Unsubscribed)] {
            let entry = LogEntry {
                time: Timestamp(1),
                command: Command::Records(batch_from_request(request).unwrap()),
            };
            assert_eq!(decode(&encode(&entry), 6).unwrap(), entry);
            assert!(matches!(
                decode(&encode(&entry), 5),
                Err(WireError::Version { .. })
            ));
        }
    }
}
