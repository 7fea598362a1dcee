//! An event as arrays of numbers and borrowed texts, so that codecs treat all fields alike and
//! scans allocate nothing.

use std::sync::Arc;

use events::{Acceptance, Attempt, Counter, Detail, Event, EventId, Feedback, Kind, Reason};
use message::Ulid;

// Indexes into `Row::numbers`. They are part of the on-disk format.
pub const INDEX: usize = 0;
pub const NUMBER: usize = 1;
pub const TIME: usize = 2;
pub const ACCEPTED: usize = 3;
pub const ITEM: usize = 4;
/// Index of the numeric field that holds the event's `Detail` variant and its boolean flags.
const FLAGS: usize = 5;
const REASON: usize = 6;
pub const NUMBERS: usize = 11;

// Indexes into `Row::texts`. They are part of the on-disk format.
pub const LOCAL_PART: usize = 0;
/// Index of the text field that holds the recipient's domain, including the leading `@`.
pub const DOMAIN: usize = 1;
pub const SENDER: usize = 2;
pub const MESSAGE_ID: usize = 3;
pub const TENANT: usize = 4;
pub const CLASS: usize = 5;
pub const NODE: usize = 6;
/// Index of the first text field of the event's detail. For a delivery attempt it holds the host
/// name.
pub const HOST: usize = 7;
pub const TEXTS: usize = 12;

// Values and bits of the `FLAGS` field. The low three bits hold the `Detail` variant; the others
// are booleans.
const ACCEPTANCE: u64 = 1;
const ATTEMPT: u64 = 2;
const ACTION: u64 = 3;
const FEEDBACK: u64 = 4;
const VARIANT: u64 = 7;
const SMART_HOST: u64 = 8;
const AMBIGUOUS: u64 = 16;
const CORRECTS: u64 = 32;
const IS_REPORT: u64 = 64;

/// One mail event in flat form, as arrays of numbers and borrowed texts. Gap markers are never
/// stored in this form.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
pub struct Row<'a> {
    pub kind: Kind,
    pub message: [u8; 16],
    pub numbers: [u64; NUMBERS],
    pub texts: [&'a [u8]; TEXTS],
}

/// Splits an address before its last `@`.
pub fn split_address(address: &[u8]) -> (&[u8], &[u8]) {
    address.split_at(memchr::memrchr(b'@', address).unwrap_or(address.len()))
}

/// Returns the events whose Raft log index is in `first..=last`. `rows` must be sorted by index.
pub fn rows_in_range<'r, 'a>(rows: &'r [Row<'a>], first: u64, last: u64) -> &'r [Row<'a>] {
    let rows = &rows[rows.partition_point(|row| row.index() < first)..];
    &rows[..rows.partition_point(|row| row.index() <= last)]
}

fn flatten(detail: &Detail) -> ([u64; NUMBERS - FLAGS], [&str; TEXTS - HOST]) {
    let flag = |set: bool, bit: u64| if set { bit } else { 0 };
    let number = |reason: &Option<Reason>| reason.map_or(0, |reason| reason as u64);
    match detail {
        Detail::None | Detail::Gap(_) => Default::default(),
        Detail::Acceptance(Acceptance {
            size,
            client_address,
            principal,
            listener,
            tls,
            is_dsn: is_report,
        }) => (
            [ACCEPTANCE | flag(*is_report, IS_REPORT), 0, *size, 0, 0, 0],
            [listener, client_address, tls, principal, ""],
        ),
        Detail::Attempt(it) => {
            let flags = flag(it.smart_host, SMART_HOST)
                | flag(it.ambiguous, AMBIGUOUS)
                | flag(it.supersedes_failure, CORRECTS);
            (
                [
                    ATTEMPT | flags,
                    number(&it.reason),
                    it.duration_ms.into(),
                    it.number.into(),
                    it.code.into(),
                    it.retry_at_ms,
                ],
                [&it.host, &it.address, &it.tls, &it.enhanced, &it.text],
            )
        }
        Detail::Action { actor, reason } => ([ACTION, 0, 0, 0, 0, 0], [actor, "", "", "", reason]),
        Detail::Feedback(Feedback {
            reporter,
            status,
            text,
            reason,
        }) => (
            [FEEDBACK, number(reason), 0, 0, 0, 0],
            [reporter, "", "", status, text],
        ),
    }
}

fn owned(text: &[u8]) -> Arc<str> {
    if text.is_empty() {
        Arc::default()
    } else {
        String::from_utf8_lossy(text).into()
    }
}

impl<'a> Row<'a> {
    pub fn new(event: &'a Event) -> Self {
        let mut row = Self {
            kind: event.kind,
            message: event.message.to_bytes(),
            ..Self::default()
        };
        let (numbers, texts) = flatten(&event.detail);
        let common = [
            event.id.index,
            event.id.number.into(),
            event.time_ms,
            event.accepted_ms,
            event.item.into(),
        ];
        row.numbers[..FLAGS].copy_from_slice(&common);
        row.numbers[FLAGS..].copy_from_slice(&numbers);
        (row.texts[LOCAL_PART], row.texts[DOMAIN]) = split_address(event.recipient.as_bytes());
        let common = [
            &event.sender,
            &event.message_id,
            &event.tenant,
            &event.class,
            &event.node,
        ];
        row.texts[SENDER..HOST].copy_from_slice(&common.map(|text| text.as_bytes()));
        row.texts[HOST..].copy_from_slice(&texts.map(str::as_bytes));
        row
    }

    pub fn event(&self, shard: u32) -> Event {
        Event {
            id: self.id(shard),
            time_ms: self.time_ms(),
            kind: self.kind,
            message: Ulid::from_bytes(self.message),
            item: self.numbers[ITEM] as u32,
            recipient: owned(&self.texts[..SENDER].concat()),
            sender: owned(self.texts[SENDER]),
            message_id: owned(self.texts[MESSAGE_ID]),
            tenant: owned(self.texts[TENANT]),
            class: owned(self.texts[CLASS]),
            accepted_ms: self.numbers[ACCEPTED],
            node: owned(self.texts[NODE]),
            detail: self.detail(),
        }
    }

    fn detail(&self) -> Detail {
        let [.., flags, _, amount, number, code, retry_ms] = self.numbers;
        let [name, address, tls, status, text] =
            std::array::from_fn(|at| owned(self.texts[HOST + at]));
        match flags & VARIANT {
            ACCEPTANCE => Detail::Acceptance(Acceptance {
                size: amount,
                client_address: address,
                principal: status,
                listener: name,
                tls,
                is_dsn: flags & IS_REPORT != 0,
            }),
            ATTEMPT => Detail::Attempt(Attempt {
                number: number as u32,
                host: name,
                address,
                tls,
                code: code as u16,
                enhanced: status,
                text,
                reason: self.reason(),
                smart_host: flags & SMART_HOST != 0,
                duration_ms: amount as u32,
                retry_at_ms: retry_ms,
                ambiguous: flags & AMBIGUOUS != 0,
                supersedes_failure: self.corrects(),
            }),
            ACTION => Detail::Action {
                actor: name,
                reason: text,
            },
            FEEDBACK => Detail::Feedback(Feedback {
                reporter: name,
                status,
                text,
                reason: self.reason(),
            }),
            _ => Detail::None,
        }
    }

    pub fn id(&self, shard: u32) -> EventId {
        EventId {
            shard,
            index: self.index(),
            number: self.numbers[NUMBER] as u32,
        }
    }

    pub fn index(&self) -> u64 {
        self.numbers[INDEX]
    }

    pub fn time_ms(&self) -> u64 {
        self.numbers[TIME]
    }

    pub fn corrects(&self) -> bool {
        self.numbers[FLAGS] & CORRECTS != 0
    }

    pub fn counter(&self) -> Option<Counter> {
        Counter::new(
            self.kind,
            self.reason(),
            self.time_ms().saturating_sub(self.numbers[ACCEPTED]),
        )
    }

    fn reason(&self) -> Option<Reason> {
        Reason::from_number(self.numbers[REASON] as u32)
    }
}
