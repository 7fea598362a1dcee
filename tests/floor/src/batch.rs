//! A batch of messages that are sent and fsynced together. Encoded as the payload length followed
//! by length-prefixed messages.

use crate::smtp::ReceivedMessage;

/// Maximum messages per batch. Exceeds the number of sessions that `bench` opens.
pub const MESSAGES_PER_BATCH_MAX: usize = 1024;
/// Size of a length prefix, in bytes.
const LENGTH_PREFIX_BYTES: usize = size_of::<u64>();

/// An encoded batch. The buffer is reused between batches.
#[derive(Default)]
pub struct MessageBatch {
    buffer: Vec<u8>,
    end: usize,
}

impl MessageBatch {
    pub fn encode_messages(&mut self, messages: &[ReceivedMessage]) {
        let rest: usize = messages
            .iter()
            .map(|m| LENGTH_PREFIX_BYTES + m.content.len())
            .sum();
        self.buffer.clear();
        self.buffer.extend((rest as u64).to_le_bytes());
        for ReceivedMessage { content, .. } in messages {
            self.buffer.extend((content.len() as u64).to_le_bytes());
            self.buffer.extend_from_slice(content);
        }
        self.end = self.buffer.len();
    }

    /// Returns the buffer into which to read the batch's length prefix.
    pub fn length_prefix_mut(&mut self) -> &mut [u8] {
        &mut self.grow_to(LENGTH_PREFIX_BYTES)[..]
    }

    /// Returns the buffer into which to read the payload, once [`MessageBatch::length_prefix_mut`]
    /// is filled.
    pub fn payload_mut(&mut self) -> &mut [u8] {
        let rest = split_length_prefix(&self.buffer).map_or(0, |(length, _)| length);
        &mut self.grow_to(LENGTH_PREFIX_BYTES + rest)[LENGTH_PREFIX_BYTES..]
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.buffer[..self.end]
    }

    pub fn messages(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.as_bytes()[LENGTH_PREFIX_BYTES..];
        std::iter::from_fn(move || {
            let (length, after) = split_length_prefix(rest)?;
            rest = &after[length..];
            Some(&after[..length])
        })
    }

    fn grow_to(&mut self, end: usize) -> &mut [u8] {
        self.buffer.resize(self.buffer.len().max(end), 0);
        self.end = end;
        &mut self.buffer[..end]
    }
}

fn split_length_prefix(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<LENGTH_PREFIX_BYTES>()?;
    Some((u64::from_le_bytes(*length) as usize, rest))
}
