//! The trace of a run: a hash that must be equal for two runs of a seed, and optional log lines.

use leader::{Answer, StreamId};
use message::Ulid;
use prost::Message as _;
use proto::v1;
use proto::v1::lease_request::What as Request;
use queue::{ItemId, LeaseToken};
use replica::node::Message;

use crate::net::{Actor, Call};

/// A running hash of all significant events, in order.
pub struct Trace {
    hash: u64,
    print: bool,
}

impl Trace {
    pub fn new(seed: u64, print: bool) -> Trace {
        Trace { hash: seed, print }
    }

    pub fn hash(&self) -> u64 {
        self.hash
    }

    pub fn fold(&mut self, word: u64) {
        self.hash = (self.hash.rotate_left(5) ^ word).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    }

    pub fn fold_all(&mut self, words: &[u64]) {
        words.iter().for_each(|word| self.fold(*word));
    }

    pub fn fold_bytes(&mut self, bytes: &[u8]) {
        self.fold(bytes.len() as u64);
        for piece in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..piece.len()].copy_from_slice(piece);
            self.fold(u64::from_le_bytes(word));
        }
    }

    /// Prints a line if tracing is enabled.
    pub fn note(&self, now: u64, text: impl FnOnce() -> String) {
        if self.print {
            println!("{now:6} {}", text());
        }
    }

    pub fn fold_message(&mut self, message: &Message) {
        self.fold_all(&[
            message.from << 40 | message.to << 32 | (message.msg_type as u64) << 24,
            message.term << 32 | message.index,
            message.log_term << 32 | message.commit,
            (message.entries.len() as u64) << 1 | u64::from(message.reject),
        ]);
    }

    pub fn fold_call(&mut self, client: Actor, call: Call, word: u64) {
        self.fold_actor(client);
        self.fold(word);
        match call {
            Call::Append { id } => self.fold_id(id, 1),
            Call::Chunk { id, seq } => self.fold_id(id, 1 << 32 | u64::from(seq)),
            Call::Abandon { id } => self.fold_id(id, 2),
            Call::Act => self.fold(3),
            Call::Settle { item, token, .. } => self.fold_item(item, token),
        }
    }

    pub fn fold_answer(&mut self, client: Actor, call: Call, answer: &Answer) {
        let word = match answer {
            Answer::Append(outcome, _) => *outcome as u64,
            Answer::Settle(outcome, _) => 100 + *outcome as u64,
            Answer::Act(_) => 200,
            Answer::Records(response) => 300 + response.revision,
        };
        self.fold_call(client, call, word);
    }

    pub fn fold_request(&mut self, id: StreamId, request: &Request) {
        self.fold(id);
        let what = Some(request.clone());
        self.fold_bytes(&v1::LeaseRequest { what }.encode_to_vec());
    }

    pub fn fold_event(&mut self, id: StreamId, event: &v1::LeaseEvent) {
        self.fold(id);
        self.fold_bytes(&event.encode_to_vec());
    }

    fn fold_actor(&mut self, actor: Actor) {
        match actor {
            Actor::Edge(e) => self.fold(e as u64),
            Actor::Delivery(d) => self.fold(100 + d as u64),
            Actor::Admin => self.fold(200),
        }
    }

    fn fold_id(&mut self, id: Ulid, word: u64) {
        self.fold(word);
        self.fold_bytes(&id.to_bytes());
    }

    fn fold_item(&mut self, item: ItemId, token: LeaseToken) {
        self.fold_id(item.message, u64::from(item.number) << 48 | token.0);
    }
}
