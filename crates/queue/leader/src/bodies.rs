//! A cache of recent message bodies, so that leasing items and composing DSNs need no disk read.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use message::Ulid;

/// A FIFO cache of recent message bodies, bounded in bytes and shared by all of a node's shards.
/// Bodies share their allocation with the Raft entry cache, so the main cost is the map.
pub struct BodyCache {
    limit: usize,
    bytes: usize,
    bodies: HashMap<Ulid, Bytes>,
    order: VecDeque<(Ulid, usize)>,
}

impl BodyCache {
    /// Creates a cache that holds at most `limit` bytes.
    pub fn new(limit: usize) -> BodyCache {
        BodyCache {
            limit,
            bytes: 0,
            bodies: HashMap::new(),
            order: VecDeque::new(),
        }
    }

    /// Caches a body, evicting the oldest ones if needed.
    pub fn insert(&mut self, message: Ulid, body: Bytes) {
        let size = body.len();
        if size == 0 || size > self.limit {
            return;
        }
        if self.bodies.insert(message, body).is_none() {
            self.bytes += size;
            self.order.push_back((message, size));
        }
        while self.bytes > self.limit || self.order.len() > 2 * self.bodies.len() + 64 {
            let Some((oldest, size)) = self.order.pop_front() else {
                break;
            };
            if self.bodies.remove(&oldest).is_some() {
                self.bytes -= size;
            }
        }
    }

    /// Returns a cached body.
    pub fn get(&self, message: &Ulid) -> Option<Bytes> {
        self.bodies.get(message).cloned()
    }

    /// Evicts the body of a finished message.
    pub fn remove(&mut self, message: &Ulid) {
        if let Some(body) = self.bodies.remove(message) {
            self.bytes -= body.len();
        }
    }
}
