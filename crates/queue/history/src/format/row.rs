//! An event as arrays of numbers and borrowed texts, so that codecs treat all fields alike and
//! scans allocate nothing.

use std::sync::Arc;

use events::{
    AcceptanceDetails, BounceOrComplaint, CounterId, DeliveryAttempt, Event, EventDetail, EventId,
    EventKind, EventLabels, Reason,
};
use message::Ulid;

use super::extras::{
    ORIGINAL_RECIPIENT_FIELD, ORIGINAL_SENDER_FIELD, RowExtras, SOURCE_ADDRESS_FIELD,
};

// Indexes into `EventRow::numbers`. They are part of the on-disk format.
pub const LOG_INDEX_FIELD: usize = 0;
pub const EVENT_NUMBER_FIELD: usize = 1;
pub const EVENT_TIME_FIELD: usize = 2;
pub const ACCEPTED_TIME_FIELD: usize = 3;
pub const ITEM_NUMBER_FIELD: usize = 4;
/// Index of the numeric field that holds the event's `EventDetail` variant and its boolean flags.
const DETAIL_FLAGS_FIELD: usize = 5;
const FAILURE_REASON_FIELD: usize = 6;
pub const NUMERIC_FIELD_COUNT: usize = 11;

// Indexes into `EventRow::texts`. They are part of the on-disk format.
pub const RECIPIENT_LOCAL_PART_FIELD: usize = 0;
/// Index of the text field that holds the recipient's domain, including the leading `@`.
pub const RECIPIENT_DOMAIN_FIELD: usize = 1;
pub const SENDER_FIELD: usize = 2;
pub const MESSAGE_ID_FIELD: usize = 3;
pub const TENANT_FIELD: usize = 4;
pub const MAIL_CLASS_FIELD: usize = 5;
pub const NODE_NAME_FIELD: usize = 6;
/// Index of the first text field of the event's detail. For a delivery attempt it holds the host
/// name.
pub const FIRST_DETAIL_TEXT_FIELD: usize = 7;
pub const TEXT_FIELD_COUNT: usize = 12;

// Values and bits of the `DETAIL_FLAGS_FIELD` field. The low three bits hold the `EventDetail`
// variant; the others are booleans.
const ACCEPTANCE_DETAIL_TAG: u64 = 1;
const ATTEMPT_DETAIL_TAG: u64 = 2;
const ACTION_DETAIL_TAG: u64 = 3;
const FEEDBACK_DETAIL_TAG: u64 = 4;
const DETAIL_TAG_MASK: u64 = 7;
const SMART_HOST_FLAG: u64 = 8;
const AMBIGUOUS_RESULT_FLAG: u64 = 16;
const SUPERSEDES_FAILURE_FLAG: u64 = 32;
const IS_DSN_FLAG: u64 = 64;
const IS_ARCHIVE_FLAG: u64 = 128;

/// One mail event in flat form, as arrays of numbers and borrowed texts. Gap markers are never
/// stored in this form.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
pub struct EventRow<'a> {
    pub kind: EventKind,
    pub message: [u8; 16],
    pub numbers: [u64; NUMERIC_FIELD_COUNT],
    pub texts: [&'a [u8]; TEXT_FIELD_COUNT],
    pub extras: RowExtras<'a>,
}

/// Splits an address before its last `@`.
pub fn split_address(address: &[u8]) -> (&[u8], &[u8]) {
    address.split_at(memchr::memrchr(b'@', address).unwrap_or(address.len()))
}

/// Returns the events whose Raft log index is in `first..=last`. `rows` must be sorted by index.
pub fn rows_in_range<'r, 'a>(
    rows: &'r [EventRow<'a>],
    first: u64,
    last: u64,
) -> &'r [EventRow<'a>] {
    let rows = &rows[rows.partition_point(|row| row.log_index() < first)..];
    &rows[..rows.partition_point(|row| row.log_index() <= last)]
}

fn flatten_detail(
    detail: &EventDetail,
) -> (
    [u64; NUMERIC_FIELD_COUNT - DETAIL_FLAGS_FIELD],
    [&str; TEXT_FIELD_COUNT - FIRST_DETAIL_TEXT_FIELD],
) {
    let flag = |set: bool, bit: u64| if set { bit } else { 0 };
    let number = |reason: &Option<Reason>| reason.map_or(0, |reason| reason as u64);
    match detail {
        EventDetail::None | EventDetail::HistoryGap(_) => Default::default(),
        EventDetail::AcceptanceDetails(AcceptanceDetails {
            size,
            client_address,
            principal,
            listener,
            tls,
            is_dsn,
        }) => (
            [
                ACCEPTANCE_DETAIL_TAG | flag(*is_dsn, IS_DSN_FLAG),
                0,
                *size,
                0,
                0,
                0,
            ],
            [listener, client_address, tls, principal, ""],
        ),
        EventDetail::Attempt(it) => {
            let flags = flag(it.smart_host, SMART_HOST_FLAG)
                | flag(it.ambiguous, AMBIGUOUS_RESULT_FLAG)
                | flag(it.supersedes_failure, SUPERSEDES_FAILURE_FLAG);
            (
                [
                    ATTEMPT_DETAIL_TAG | flags,
                    number(&it.reason),
                    it.duration_ms.into(),
                    it.number.into(),
                    it.code.into(),
                    it.retry_at_ms,
                ],
                [&it.host, &it.address, &it.tls, &it.enhanced, &it.text],
            )
        }
        EventDetail::Action { actor, reason } => (
            [ACTION_DETAIL_TAG, 0, 0, 0, 0, 0],
            [actor, "", "", "", reason],
        ),
        EventDetail::Feedback(BounceOrComplaint {
            reporter,
            status,
            text,
            reason,
        }) => (
            [FEEDBACK_DETAIL_TAG, number(reason), 0, 0, 0, 0],
            [reporter, "", "", status, text],
        ),
    }
}

fn to_arc_str_lossy(text: &[u8]) -> Arc<str> {
    if text.is_empty() {
        Arc::default()
    } else {
        String::from_utf8_lossy(text).into()
    }
}

impl<'a> EventRow<'a> {
    pub fn new(event: &'a Event) -> Self {
        let mut row = Self {
            kind: event.kind,
            message: event.message.to_bytes(),
            extras: RowExtras::new(event),
            ..Self::default()
        };
        let (numbers, texts) = flatten_detail(&event.detail);
        let common = [
            event.id.index,
            event.id.number.into(),
            event.time_ms,
            event.accepted_ms,
            event.item.into(),
        ];
        row.numbers[..DETAIL_FLAGS_FIELD].copy_from_slice(&common);
        row.numbers[DETAIL_FLAGS_FIELD..].copy_from_slice(&numbers);
        if event.is_archive {
            row.numbers[DETAIL_FLAGS_FIELD] |= IS_ARCHIVE_FLAG;
        }
        (
            row.texts[RECIPIENT_LOCAL_PART_FIELD],
            row.texts[RECIPIENT_DOMAIN_FIELD],
        ) = split_address(event.recipient.as_bytes());
        let common = [
            &event.sender,
            &event.message_id,
            &event.tenant,
            &event.class,
            &event.node,
        ];
        row.texts[SENDER_FIELD..FIRST_DETAIL_TEXT_FIELD]
            .copy_from_slice(&common.map(|text| text.as_bytes()));
        row.texts[FIRST_DETAIL_TEXT_FIELD..].copy_from_slice(&texts.map(str::as_bytes));
        row
    }

    /// Builds the event. `labels` is the decoded form of this row's labels.
    pub fn event(&self, shard: u32, labels: Option<Arc<EventLabels>>) -> Event {
        Event {
            id: self.event_id(shard),
            time_ms: self.time_ms(),
            kind: self.kind,
            message: Ulid::from_bytes(self.message),
            item: self.numbers[ITEM_NUMBER_FIELD] as u32,
            recipient: to_arc_str_lossy(&self.texts[..SENDER_FIELD].concat()),
            sender: to_arc_str_lossy(self.texts[SENDER_FIELD]),
            message_id: to_arc_str_lossy(self.texts[MESSAGE_ID_FIELD]),
            tenant: to_arc_str_lossy(self.texts[TENANT_FIELD]),
            class: to_arc_str_lossy(self.texts[MAIL_CLASS_FIELD]),
            accepted_ms: self.numbers[ACCEPTED_TIME_FIELD],
            node: to_arc_str_lossy(self.texts[NODE_NAME_FIELD]),
            labels,
            send_at_ms: self.extras.send_at_ms,
            original_sender: to_arc_str_lossy(self.extras.texts[ORIGINAL_SENDER_FIELD]),
            original_recipient: to_arc_str_lossy(self.extras.texts[ORIGINAL_RECIPIENT_FIELD]),
            is_archive: self.is_archive(),
            principal: self.extras.principal.map(to_arc_str_lossy),
            detail: self.decode_detail(),
        }
    }

    fn decode_detail(&self) -> EventDetail {
        let [.., flags, _, amount, number, code, retry_ms] = self.numbers;
        let [name, address, tls, status, text] =
            std::array::from_fn(|at| to_arc_str_lossy(self.texts[FIRST_DETAIL_TEXT_FIELD + at]));
        match flags & DETAIL_TAG_MASK {
            ACCEPTANCE_DETAIL_TAG => EventDetail::AcceptanceDetails(AcceptanceDetails {
                size: amount,
                client_address: address,
                principal: status,
                listener: name,
                tls,
                is_dsn: flags & IS_DSN_FLAG != 0,
            }),
            ATTEMPT_DETAIL_TAG => EventDetail::Attempt(DeliveryAttempt {
                number: number as u32,
                host: name,
                address,
                source_address: to_arc_str_lossy(self.extras.texts[SOURCE_ADDRESS_FIELD]),
                tls,
                code: code as u16,
                enhanced: status,
                text,
                reason: self.failure_reason(),
                smart_host: flags & SMART_HOST_FLAG != 0,
                duration_ms: amount as u32,
                retry_at_ms: retry_ms,
                ambiguous: flags & AMBIGUOUS_RESULT_FLAG != 0,
                supersedes_failure: self.supersedes_failure(),
            }),
            ACTION_DETAIL_TAG => EventDetail::Action {
                actor: name,
                reason: text,
            },
            FEEDBACK_DETAIL_TAG => EventDetail::Feedback(BounceOrComplaint {
                reporter: name,
                status,
                text,
                reason: self.failure_reason(),
            }),
            _ => EventDetail::None,
        }
    }

    pub fn event_id(&self, shard: u32) -> EventId {
        EventId {
            shard,
            index: self.log_index(),
            number: self.numbers[EVENT_NUMBER_FIELD] as u32,
        }
    }

    pub fn log_index(&self) -> u64 {
        self.numbers[LOG_INDEX_FIELD]
    }

    pub fn time_ms(&self) -> u64 {
        self.numbers[EVENT_TIME_FIELD]
    }

    pub fn supersedes_failure(&self) -> bool {
        self.numbers[DETAIL_FLAGS_FIELD] & SUPERSEDES_FAILURE_FLAG != 0
    }

    /// Returns true for an event about an archive copy, which reports do not count.
    pub fn is_archive(&self) -> bool {
        self.numbers[DETAIL_FLAGS_FIELD] & IS_ARCHIVE_FLAG != 0
    }

    pub fn report_counter(&self) -> Option<CounterId> {
        CounterId::new(
            self.kind,
            self.failure_reason(),
            self.time_ms()
                .saturating_sub(self.numbers[ACCEPTED_TIME_FIELD].max(self.extras.send_at_ms)),
        )
    }

    fn failure_reason(&self) -> Option<Reason> {
        Reason::from_number(self.numbers[FAILURE_REASON_FIELD] as u32)
    }
}
