//! Content that stays at the edge until more of it has come: a header block that is inspected or repaired, or a whole message for milters.
//!
//! Content that streams gives its memory back before it waits for more. Held content cannot, so messages that are each half there could
//! wait for each other for ever. Two rules prevent that:
//!
//! - All held content together takes half of the node's memory at most. The other half always comes free again.
//! - When that half is used up, one message at a time goes on without being counted. So the bound is the node's memory and one message.
//!
//! A header block of ordinary size is not counted, so mail that streams does not depend on that half.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::append_core::CHUNK_BYTES_MAX;
use crate::memory::{GRAIN, Memory, Share};

/// Bytes of an unfinished header block that a session keeps without counting them, like its read buffer. Most blocks have under 10 KiB.
pub(crate) const HEADER_BYTES_FREE: usize = 16 << 10;

/// How long a message waits for memory before it is deferred. A client waits three minutes for us to read on (RFC 5321 section 4.5.3.2.5).
const WAIT_MAX: Duration = Duration::from_secs(150);

/// Octets that a message must grow by between two looks to keep its memory while that is short: with a look every two minutes, 9 kB a second.
const GROWTH_BYTES_MIN: usize = CHUNK_BYTES_MAX;

/// The part of a node's memory that may be held.
#[derive(Clone, Debug)]
pub(crate) struct Holdable {
    memory: Memory,
    /// In grains.
    free: Arc<Semaphore>,
    /// One permit: the right to go on without being counted.
    overdraft: Arc<Semaphore>,
}

/// One message's content. Its memory is given back when this is dropped, also if the content was taken out.
#[derive(Debug)]
pub(crate) struct Held {
    pub content: Vec<u8>,
    of: Holdable,
    cover: Cover,
    /// Bytes that were last asked for. They may be kept outside of `content`.
    covered: usize,
    /// When its growth was last looked at, and its octets then.
    looked: (Instant, usize),
}

#[derive(Debug)]
enum Cover {
    Counted(Option<OwnedSemaphorePermit>, Share),
    Overdraft { _right: OwnedSemaphorePermit },
}

impl Holdable {
    /// Of a memory that nobody uses yet.
    pub fn new(memory: &Memory) -> Holdable {
        Holdable {
            memory: memory.clone(),
            free: Arc::new(Semaphore::new(memory.free_grains() / 2)),
            overdraft: Arc::new(Semaphore::new(1)),
        }
    }

    /// Nothing yet.
    pub fn hold(&self) -> Held {
        Held {
            content: Vec::new(),
            of: self.clone(),
            cover: Cover::Counted(None, self.memory.share()),
            covered: 0,
            looked: (Instant::now(), 0),
        }
    }
}

impl Held {
    /// Counts so many octets as held, and waits for memory if it must; false: none came in time.
    pub async fn cover(&mut self, octets: usize) -> bool {
        self.covered = octets;
        let Cover::Counted(permits, share) = &mut self.cover else {
            return true;
        };
        let has = permits.as_ref().map_or(0, |has| has.num_permits());
        let missing = octets.div_ceil(GRAIN).saturating_sub(has) as u32;
        if missing == 0 {
            return true;
        }
        let more = match self.of.free.clone().try_acquire_many_owned(missing) {
            Ok(more) => more,
            Err(_) => {
                let came = Box::pin(self.of.wait(missing)).await;
                // The wait was not the client's fault.
                self.looked = (Instant::now(), octets);
                match came {
                    Came::Memory(more) => more,
                    Came::Overdraft(_right) => {
                        self.cover = Cover::Overdraft { _right };
                        return true;
                    }
                    Came::Nothing => return false,
                }
            }
        };
        match permits {
            Some(permits) => permits.merge(more),
            None => *permits = Some(more),
        }
        if !share.grow_now(octets) {
            share.grow(octets).await;
        }
        true
    }

    /// When its growth was last looked at.
    pub fn looked(&self) -> Instant {
        self.looked.0
    }

    /// Looks at its growth. True: it keeps memory from others and hardly grows, so it should be given up.
    pub fn is_in_the_way(&mut self, now: Instant) -> bool {
        let octets = self.content.len().max(self.covered);
        let (_, before) = std::mem::replace(&mut self.looked, (now, octets));
        let is_slow = octets.saturating_sub(before) < GROWTH_BYTES_MIN;
        is_slow && octets > 0 && self.of.free.available_permits() == 0
    }
}

/// How a wait ended.
enum Came {
    Memory(OwnedSemaphorePermit),
    Overdraft(OwnedSemaphorePermit),
    Nothing,
}

impl Holdable {
    async fn wait(&self, grains: u32) -> Came {
        metrics::counter!("postroad_memory_waits_total").increment(1);
        // Neither semaphore is ever closed.
        tokio::select! {
            biased;
            Ok(more) = self.free.clone().acquire_many_owned(grains) => Came::Memory(more),
            Ok(right) = self.overdraft.clone().acquire_owned() => Came::Overdraft(right),
            () = tokio::time::sleep(WAIT_MAX) => Came::Nothing,
        }
    }
}
