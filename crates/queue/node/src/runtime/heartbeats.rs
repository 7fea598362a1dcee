//! Coalesces the Raft heartbeats and heartbeat responses of all groups into one gRPC message per
//! node per interval.
//!
//! Each message wakes threads on two nodes, which is most of an idle node's cost. To Raft this
//! looks like a network that delays and drops messages, which the simulation covers.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};

/// Buffer for coalescing Raft heartbeats and their responses.
#[derive(Default)]
pub struct HeartbeatBuffer {
    /// The newest heartbeat or heartbeat response for each group and peer.
    held: BTreeMap<(u32, u64), Message>,
}

impl HeartbeatBuffer {
    /// Moves heartbeats and heartbeat responses from a Raft group's outgoing `messages` into the
    /// buffer.
    pub fn extract_heartbeats(&mut self, group: u32, messages: &mut Vec<Message>) {
        use MessageType::{MsgHeartbeat, MsgHeartbeatResponse};
        let waits =
            |m: &mut Message| matches!(m.get_msg_type(), MsgHeartbeat | MsgHeartbeatResponse);
        for message in messages.extract_if(.., waits) {
            self.held.insert((group, message.to), message);
        }
    }

    /// Takes all buffered heartbeats and responses, each with its Raft group.
    pub fn take_buffered(&mut self) -> impl Iterator<Item = (u32, Message)> + use<> {
        let due = std::mem::take(&mut self.held).into_iter();
        due.map(|((group, _), message)| (group, message))
    }
}

#[cfg(test)]
mod tests {
    use MessageType::*;

    use super::*;

    fn message(kind: MessageType, to: u64, commit: u64) -> Message {
        let mut message = Message::default();
        message.set_msg_type(kind);
        (message.to, message.commit) = (to, commit);
        message
    }

    #[test]
    fn holds_only_newest_heartbeat_per_group_and_peer() {
        let mut heartbeats = HeartbeatBuffer::default();
        let urgent = [MsgAppend, MsgAppendResponse, MsgRequestVote].map(|kind| message(kind, 2, 0));
        let mut messages = vec![message(MsgHeartbeat, 2, 7), message(MsgHeartbeat, 3, 7)];
        messages.extend(urgent.clone());
        heartbeats.extract_heartbeats(1, &mut messages);
        assert_eq!(messages, urgent);
        heartbeats.extract_heartbeats(1, &mut vec![message(MsgHeartbeat, 2, 8)]);
        heartbeats.extract_heartbeats(2, &mut vec![message(MsgHeartbeatResponse, 2, 0)]);

        let held: Vec<_> = heartbeats
            .take_buffered()
            .map(|(g, m)| (g, m.to, m.commit))
            .collect();
        assert_eq!(held, [(1, 2, 8), (1, 3, 7), (2, 2, 0)]);
        assert_eq!(heartbeats.take_buffered().count(), 0);
    }
}
