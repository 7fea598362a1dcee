//! Clients that send with idempotency keys, labels and send times, and the model that checks that a
//! key queues one message and that no message is leased early.

use std::collections::BTreeMap;

use bytes::Bytes;
use leader::LeaderResponse;
use message::Ulid;
use proto::v1;
use queue::{Command, Effect, Idempotency, IdempotencyKey, LogEntry, Timestamp};

use crate::world::Simulation;

/// One in this many requests has an idempotency key. Half of those repeat a recent key.
const KEY_ONE_IN: u64 = 3;
/// A repeated key is one of this many latest ones, so its first request is often still in flight.
const RECENT_KEYS: u64 = 3;
/// One in this many requests with a key differs from the other requests with that key.
const OTHER_DIGEST_ONE_IN: u64 = 8;
/// One in this many messages has labels.
const LABELS_ONE_IN: u64 = 4;
/// One in this many messages has a send time.
const SCHEDULED_ONE_IN: u64 = 8;
/// Latest send time, in ms from now. It spans leader changes, holds and short lifetimes.
const SCHEDULE_AHEAD_MS_MAX: u64 = 40_000;
/// The tenant that submits all labelled mail. Other tenants receive some of it.
const SUBMITTER_TENANT: &str = "two";

/// What a simulated client asks for with one message.
#[derive(Default)]
pub struct ClientOptions {
    pub idempotency: Option<Idempotency>,
    tag: Option<String>,
    not_before_ms: u64,
}

impl ClientOptions {
    pub fn add_to(&self, facts: &mut v1::MessageFacts) {
        facts.idempotency = self.idempotency.map(|it| v1::Idempotency {
            key: Bytes::copy_from_slice(&it.key.0),
            request_digest: Bytes::copy_from_slice(&it.request_digest),
        });
        facts.not_before_ms = self.not_before_ms;
        if let Some(tag) = &self.tag {
            facts.submitter_tenant = SUBMITTER_TENANT.into();
            facts.labels = Some(v1::Labels {
                tags: vec![tag.clone()],
                ..Default::default()
            });
        }
    }
}

impl Simulation {
    /// Chooses the options of the next message. A repeated key stands for a client that retries on
    /// any edge, which gives the message a new ID.
    pub fn random_client_options(&mut self, wall_ms: u64) -> ClientOptions {
        let (rng, keys) = (
            &mut self.options_rng,
            &mut self.model.send_options.keys_made,
        );
        let idempotency = rng.one_in(KEY_ONE_IN).then(|| {
            let number = if rng.one_in(2) {
                keys.saturating_sub(rng.below(RECENT_KEYS))
            } else {
                *keys += 1;
                *keys
            };
            let mut key = [0; 32];
            key[..8].copy_from_slice(&number.to_le_bytes());
            Idempotency {
                key: IdempotencyKey(key),
                request_digest: [u8::from(rng.one_in(OTHER_DIGEST_ONE_IN)); 32],
            }
        });
        // After wall clocks jump back, scheduled mail rightly waits for longer than a run lasts.
        let has_steady_clocks = self.faults.wall_jump == 0 && self.faults.all_walls_jump == 0;
        let is_scheduled = has_steady_clocks && rng.one_in(SCHEDULED_ONE_IN);
        ClientOptions {
            idempotency,
            tag: rng
                .one_in(LABELS_ONE_IN)
                .then(|| self.attempted.to_string()),
            not_before_ms: u64::from(is_scheduled) * (wall_ms + rng.below(SCHEDULE_AHEAD_MS_MAX)),
        }
    }
}

/// The keys and send times of all messages. A run is shorter than the lifetime of a key.
#[derive(Default)]
pub struct SendOptionsModel {
    keys_made: u64,
    /// The key of each message that an edge has begun.
    pub requests: BTreeMap<Ulid, Idempotency>,
    /// The message that each key queued, and its request's digest.
    first_uses: BTreeMap<IdempotencyKey, (Ulid, [u8; 32])>,
    /// The send time of each queued message that has one.
    pub send_times: BTreeMap<Ulid, Timestamp>,
    /// Number of appends that met their key's first use only when they were applied.
    pub races: u64,
}

impl SendOptionsModel {
    /// Checks the effects of an entry that was applied at cluster time `now`.
    pub fn check_entry(
        &mut self,
        entry: &LogEntry,
        effects: &[Effect],
        now: Timestamp,
    ) -> Result<(), String> {
        if let Command::Append(append) = &entry.command {
            let (message, options) = (append.facts.message, &append.facts.options);
            if effects.contains(&Effect::Created { message }) {
                self.send_times
                    .extend(options.not_before.map(|at| (message, at)));
                if let Some(it) = options.idempotency
                    && let Some((first, _)) =
                        self.first_uses.insert(it.key, (message, it.request_digest))
                {
                    return Err(format!("{first} and {message} are queued under one key"));
                }
            }
        }
        for effect in effects {
            match effect {
                Effect::KeyReused { .. } => self.races += 1,
                Effect::Granted { item, .. } => {
                    if let Some(at) = self.send_times.get(&item.message).filter(|at| now < **at) {
                        return Err(format!("{item:?} is leased at {now:?}, before {at:?}"));
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Checks a leader's answer that the key of message `id` is used: the first request must be
    /// committed, and must be the same request exactly if the answer names it.
    pub fn check_key_answer(&self, id: Ulid, answer: &LeaderResponse) -> Result<(), String> {
        let conflict = LeaderResponse::Append(v1::AppendOutcome::KeyConflict, String::new());
        if *answer != conflict && !matches!(answer, LeaderResponse::Duplicate(_)) {
            return Ok(());
        }
        let expected = self.requests.get(&id).and_then(|request| {
            let (first, digest) = self.first_uses.get(&request.key)?;
            Some(if *digest == request.request_digest {
                LeaderResponse::Duplicate(*first)
            } else {
                conflict
            })
        });
        if expected.as_ref() == Some(answer) {
            Ok(())
        } else {
            Err(format!(
                "{id} is answered {answer:?} instead of {expected:?}"
            ))
        }
    }
}
