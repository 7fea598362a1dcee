//! The trace of a run: a hash that must be equal for two runs of a seed, and optional log lines.

use leader::{LeaderResponse, LeaseStreamId};
use message::Ulid;
use prost::Message as _;
use proto::v1;
use proto::v1::lease_request::What as Request;
use queue::{ItemId, LeaseToken};
use replica::node::Message;

use crate::net::{ClientCallId, SimulatedClient};

/// A running hash of all significant events, in order.
pub struct EventTrace {
    hash: u64,
    print: bool,
}

impl EventTrace {
    pub fn new(seed: u64, print: bool) -> EventTrace {
        EventTrace { hash: seed, print }
    }

    pub fn hash(&self) -> u64 {
        self.hash
    }

    pub fn hash_word(&mut self, word: u64) {
        self.hash = (self.hash.rotate_left(5) ^ word).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    }

    pub fn hash_words(&mut self, words: &[u64]) {
        words.iter().for_each(|word| self.hash_word(*word));
    }

    pub fn hash_bytes(&mut self, bytes: &[u8]) {
        self.hash_word(bytes.len() as u64);
        for piece in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..piece.len()].copy_from_slice(piece);
            self.hash_word(u64::from_le_bytes(word));
        }
    }

    /// Prints a line if tracing is enabled.
    pub fn print_if_enabled(&self, now: u64, text: impl FnOnce() -> String) {
        if self.print {
            println!("{now:6} {}", text());
        }
    }

    pub fn hash_raft_message(&mut self, message: &Message) {
        self.hash_words(&[
            message.from << 40 | message.to << 32 | (message.msg_type as u64) << 24,
            message.term << 32 | message.index,
            message.log_term << 32 | message.commit,
            (message.entries.len() as u64) << 1 | u64::from(message.reject),
        ]);
    }

    pub fn hash_client_call(&mut self, client: SimulatedClient, call: ClientCallId, word: u64) {
        self.hash_client(client);
        self.hash_word(word);
        match call {
            ClientCallId::Append { id } => self.hash_message_id(id, 1),
            ClientCallId::Chunk { id, seq } => self.hash_message_id(id, 1 << 32 | u64::from(seq)),
            ClientCallId::Abandon { id } => self.hash_message_id(id, 2),
            ClientCallId::Act => self.hash_word(3),
            ClientCallId::Settle { item, token, .. } => self.hash_item_and_token(item, token),
        }
    }

    pub fn hash_response(
        &mut self,
        client: SimulatedClient,
        call: ClientCallId,
        answer: &LeaderResponse,
    ) {
        let word = match answer {
            LeaderResponse::Append(outcome, _) => *outcome as u64,
            LeaderResponse::Settle(outcome, _) => 100 + *outcome as u64,
            LeaderResponse::Duplicate(original) => original.0 as u64,
            LeaderResponse::Act(_) => 200,
            LeaderResponse::Records(response) => 300 + response.revision,
        };
        self.hash_client_call(client, call, word);
    }

    pub fn hash_lease_request(&mut self, id: LeaseStreamId, request: &Request) {
        self.hash_word(id);
        let what = Some(request.clone());
        self.hash_bytes(&v1::LeaseRequest { what }.encode_to_vec());
    }

    pub fn hash_lease_event(&mut self, id: LeaseStreamId, event: &v1::LeaseEvent) {
        self.hash_word(id);
        self.hash_bytes(&event.encode_to_vec());
    }

    fn hash_client(&mut self, actor: SimulatedClient) {
        match actor {
            SimulatedClient::Edge(e) => self.hash_word(e as u64),
            SimulatedClient::Delivery(d) => self.hash_word(100 + d as u64),
            SimulatedClient::Admin => self.hash_word(200),
        }
    }

    fn hash_message_id(&mut self, id: Ulid, word: u64) {
        self.hash_word(word);
        self.hash_bytes(&id.to_bytes());
    }

    fn hash_item_and_token(&mut self, item: ItemId, token: LeaseToken) {
        self.hash_message_id(item.message, u64::from(item.number) << 48 | token.0);
    }
}
