//! Idempotency keys, since version 6. A shard remembers which message each key queued, also after
//! that message has left the queue.
//!
//! Keys leave only by expiry. There is no limit on their number that tenants would share, so one
//! tenant's keys cannot push out another's. Each key costs its tenant an accepted message.

use message::Ulid;

use crate::planted::{PlantedBug, planted};
use crate::{Rows, ShardState, Timestamp};

/// How long a key is remembered, counted from its Append, in ms of cluster time. Changing this
/// requires a new state machine version.
pub const IDEMPOTENCY_WINDOW_MS: u64 = 24 * 60 * 60 * 1000;

/// Maximum expired keys removed by an entry about mail. An entry adds at most one key, so removal
/// keeps up. Changing this requires a new state machine version.
pub const KEYS_EXPIRED_PER_ENTRY_MAX: usize = 16;

/// How long the oldest key stays after its expiry, in ms, so that one scan removes several keys.
/// Changing this requires a new state machine version.
const KEY_CLEANUP_DELAY_MS: u64 = 1_000;

/// The hash of a submitter's identity and its idempotency key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct IdempotencyKey(pub [u8; 32]);

/// The idempotency key of an append, and what distinguishes a retry from another request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Idempotency {
    /// The key's hash.
    pub key: IdempotencyKey,
    /// The hash of the client's request.
    pub request_digest: [u8; 32],
}

/// The stored row of an idempotency key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IdempotencyRecord {
    /// The message that the first request queued.
    pub message: Ulid,
    /// The hash of the first request.
    pub request_digest: [u8; 32],
    /// Cluster time from which the key counts as unused.
    pub expires: Timestamp,
}

/// How an append relates to the earlier one that used its idempotency key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyReuse {
    /// It repeats the request that queued this message.
    Duplicate(Ulid),
    /// It is a different request.
    Conflict,
}

impl Idempotency {
    /// Looks the key up. Returns `None` if it is unused at `now`.
    pub fn reuse(&self, rows: &mut (impl Rows + ?Sized), now: Timestamp) -> Option<KeyReuse> {
        let first = rows.idempotency_keys().get(&self.key)?;
        if first.expires <= now {
            return None;
        }
        if first.request_digest == self.request_digest || planted(PlantedBug::KeyDigestIgnored) {
            Some(KeyReuse::Duplicate(first.message))
        } else {
            Some(KeyReuse::Conflict)
        }
    }

    /// Stores the key for a message that is created at `state.time`.
    pub(crate) fn store(&self, message: Ulid, rows: &mut dyn Rows, state: &mut ShardState) {
        // An expired row may still be there, and its index row would remove the new one.
        if let Some(old) = rows.idempotency_keys().get(&self.key)
            && !planted(PlantedBug::OldKeyExpiryKept)
        {
            rows.idempotency_expiries().delete(&(old.expires, self.key));
        }
        let expires = state.time.plus_ms(if planted(PlantedBug::KeyExpiresEarly) {
            crate::DEDUPE_WINDOW_MS
        } else {
            IDEMPOTENCY_WINDOW_MS
        });
        let record = IdempotencyRecord {
            message,
            request_digest: self.request_digest,
            expires,
        };
        rows.idempotency_keys().put(self.key, record);
        rows.idempotency_expiries().put((expires, self.key), ());
        // Cluster time is monotonic, so an existing lower bound stays valid.
        state.next_key_expiry.get_or_insert(expires);
    }
}

impl ShardState {
    /// Whether it is time to remove expired idempotency keys.
    pub fn is_key_cleanup_due(&self, now: Timestamp) -> bool {
        self.next_key_expiry
            .is_some_and(|next| next.plus_ms(KEY_CLEANUP_DELAY_MS) <= now)
    }
}

/// Removes at most `limit` keys that have expired at `state.time`.
pub(crate) fn expire_keys(rows: &mut dyn Rows, state: &mut ShardState, limit: usize) {
    if !state.is_key_cleanup_due(state.time) {
        return;
    }
    let from = state.next_key_expiry.take();
    let from = from.map(|at| (at, IdempotencyKey([0; 32])));
    let page = rows.idempotency_expiries().range(from.as_ref(), limit + 1);
    for (removed, ((at, key), _)) in page.into_iter().enumerate() {
        if at > state.time || removed == limit {
            state.next_key_expiry = Some(at);
            return;
        }
        rows.idempotency_expiries().delete(&(at, key));
        rows.idempotency_keys().delete(&key);
    }
}
