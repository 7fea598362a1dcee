//! What webhooks keep in each shard's records. Keys and tags are part of the stored format. A sink is named `NAMESPACE/NAME`.

use bytes::Bytes;
use events::{Event, EventId};
use prost::Message;
use proto::{CallError, QueueClient, v1};

/// The key of the [`Owner`].
pub const OWNER_KEY: &str = "sink-owner/";
/// The prefix of each [`Cursor`]; the sink follows.
pub const CURSOR_PREFIX: &str = "sink-cursor/";
/// The prefix of each [`DeadLetter`]; the sink and the event's id follow.
pub const DEAD_LETTER_PREFIX: &str = "sink-dead/";
/// The prefix of each [`Request`]; the sink and a random number follow.
pub const REQUEST_PREFIX: &str = "sink-request/";

/// How long a dead letter is kept: long enough to repair a receiver, but not for ever, because it holds addresses.
pub(crate) const DEAD_LETTER_TTL_MS: u64 = 30 * 24 * 3600 * 1000;

/// The lease on the shard's cursors. Each renewal gives the record a new revision.
#[derive(Clone, PartialEq, Message)]
pub struct Owner {
    /// The delivery node; empty after a release.
    #[prost(string, tag = "1")]
    pub node: String,
    /// Random for each claim.
    #[prost(fixed64, tag = "2")]
    pub claim: u64,
    /// The owner's clock at the last renewal; only for display.
    #[prost(uint64, tag = "3")]
    pub renewed_ms: u64,
}

/// How far a sink has come in one shard. Only the cursor of a deleted sink has an expiry.
#[derive(Clone, PartialEq, Message)]
pub struct Cursor {
    /// With `number`, the last event that is done.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// See `index`.
    #[prost(uint32, tag = "2")]
    pub number: u32,
    /// The position must first move back to this time: the sink's creation, or the start of a replay.
    #[prost(uint64, optional, tag = "3")]
    pub rewind_ms: Option<u64>,
    /// Part of each `webhook-id`. A replay changes it, so that receivers do not discard the requests as retries.
    #[prost(fixed32, tag = "4")]
    pub pass: u32,
    /// Events that the receiver accepted.
    #[prost(uint64, tag = "5")]
    pub sent: u64,
    /// The time of the oldest unsent event, or 0.
    #[prost(uint64, tag = "6")]
    pub oldest_ms: u64,
    /// Why the last attempt failed; empty after a success.
    #[prost(string, tag = "7")]
    pub problem: String,
    /// The sink is declared as suspended.
    #[prost(bool, tag = "8")]
    pub suspended: bool,
}

impl Cursor {
    pub(crate) fn starting_at(time_ms: u64) -> Cursor {
        let mut cursor = Cursor {
            index: u64::MAX,
            ..Cursor::default()
        };
        cursor.rewind(time_ms);
        cursor
    }

    pub(crate) fn rewind(&mut self, time_ms: u64) {
        self.rewind_ms = Some(time_ms.min(self.rewind_ms.unwrap_or(u64::MAX)));
        self.pass = rand::random();
    }

    pub(crate) fn position(&self, shard: u32) -> EventId {
        EventId {
            shard,
            index: self.index,
            number: self.number,
        }
    }
}

/// An event that the receiver refused while it accepted others.
#[derive(Clone, PartialEq, Message)]
pub struct DeadLetter {
    /// A copy of the event, which outlives the history.
    #[prost(message, optional, tag = "1")]
    pub event: Option<v1::Event>,
    /// When it was set aside.
    #[prost(uint64, tag = "2")]
    pub time_ms: u64,
    /// The receiver's last response.
    #[prost(string, tag = "3")]
    pub response: String,
}

impl DeadLetter {
    /// The event, or why this program cannot read it.
    pub fn to_event(&self) -> Result<Event, String> {
        Event::try_from(self.event.clone().unwrap_or_default())
    }
}

/// What a command asks of the shard's owner, who writes the answer into the same record.
#[derive(Clone, PartialEq, Message)]
pub struct Request {
    /// The sink.
    #[prost(string, tag = "1")]
    pub sink: String,
    /// What to do.
    #[prost(oneof = "Action", tags = "2, 3, 4")]
    pub action: Option<Action>,
    /// The result.
    #[prost(message, optional, tag = "5")]
    pub answer: Option<Answer>,
}

/// See [`Request`].
#[derive(Clone, Copy, PartialEq, prost::Oneof)]
pub enum Action {
    /// Send a test event.
    #[prost(message, tag = "2")]
    Test(()),
    /// Move the cursor back to this time.
    #[prost(uint64, tag = "3")]
    Replay(u64),
    /// Send the dead letters again.
    #[prost(message, tag = "4")]
    Redeliver(()),
}

/// See [`Request`].
#[derive(Clone, PartialEq, Message)]
pub struct Answer {
    /// The delivery node that did it.
    #[prost(string, tag = "1")]
    pub node: String,
    /// It succeeded.
    #[prost(bool, tag = "2")]
    pub ok: bool,
    /// What happened.
    #[prost(string, tag = "3")]
    pub text: String,
}

/// A decoded record.
pub struct StoredRecord<T> {
    /// The whole key.
    pub key: String,
    /// The value.
    pub value: T,
    /// For compare-and-set.
    pub revision: u64,
    /// When it expires, or 0.
    pub expires_ms: u64,
}

/// The records of one shard.
#[derive(Clone)]
pub struct Shard {
    /// The client of the queue.
    pub queue: QueueClient,
    /// The shard's number.
    pub number: u32,
}

impl Shard {
    /// All shards of a queue.
    pub async fn all(queue: &QueueClient) -> Result<Vec<Shard>, CallError> {
        let numbers = queue.records().shards().await?.into_iter();
        Ok(numbers
            .map(|number| Shard {
                queue: queue.clone(),
                number,
            })
            .collect())
    }

    /// One record.
    pub async fn get<T: Message + Default>(
        &self,
        key: &str,
    ) -> Result<Option<StoredRecord<T>>, CallError> {
        let keys = vec![Bytes::from(key.to_owned())];
        let mut found = self.queue.records().get(self.number, keys).await?;
        found.pop().flatten().map(decode).transpose()
    }

    /// All records with a prefix.
    pub async fn list<T: Message + Default>(
        &self,
        prefix: &str,
    ) -> Result<Vec<StoredRecord<T>>, CallError> {
        let (records, prefix) = (self.queue.records(), Bytes::from(prefix.to_owned()));
        let found = records
            .list(self.number, prefix, Bytes::new(), u32::MAX)
            .await?;
        found.into_iter().map(decode).collect()
    }

    /// A sink's dead letters, in the order of their events.
    pub async fn dead_letters(
        &self,
        sink: &str,
    ) -> Result<Vec<StoredRecord<DeadLetter>>, CallError> {
        self.list(&format!("{DEAD_LETTER_PREFIX}{sink}/")).await
    }

    /// Writes one record. A write whose expected revision does not match is skipped.
    pub async fn write(&self, write: v1::RecordWrite) -> Result<(), CallError> {
        self.queue
            .records()
            .write(self.number, vec![write], Vec::new())
            .await?;
        Ok(())
    }
}

/// An unconditional write. With `expires_ms` 0 the record does not expire.
pub fn put(key: &str, value: &impl Message, expires_ms: u64) -> v1::RecordWrite {
    v1::RecordWrite {
        value: Some(value.encode_to_vec().into()),
        expires_ms,
        ..delete(key)
    }
}

/// An unconditional deletion.
pub fn delete(key: &str) -> v1::RecordWrite {
    v1::RecordWrite {
        key: key.to_owned().into(),
        ..Default::default()
    }
}

fn decode<T: Message + Default>(record: v1::Record) -> Result<StoredRecord<T>, CallError> {
    let key = String::from_utf8_lossy(&record.key).into_owned();
    let value = T::decode(record.value).map_err(|error| CallError::Declined {
        text: format!("the record {key} cannot be read: {error}"),
    })?;
    Ok(StoredRecord {
        key,
        value,
        revision: record.revision,
        expires_ms: record.expires_ms,
    })
}
