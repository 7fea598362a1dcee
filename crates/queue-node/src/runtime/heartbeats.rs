//! The heartbeats of all groups, and the responses to those of other nodes, leave together: one frame to each node at each beat.
//!
//! Each frame wakes threads on two nodes, which is most of what an idle node costs. To Raft this is a network that delays
//! and loses some messages; the simulation has such networks.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};

/// See the module.
#[derive(Default)]
pub struct Heartbeats {
    /// The newest of each group and peer.
    held: BTreeMap<(u32, u64), Message>,
}

impl Heartbeats {
    /// Takes heartbeats and their responses out of a group's messages.
    pub fn hold(&mut self, group: u32, messages: &mut Vec<Message>) {
        use MessageType::{MsgHeartbeat, MsgHeartbeatResponse};
        let waits =
            |m: &mut Message| matches!(m.get_msg_type(), MsgHeartbeat | MsgHeartbeatResponse);
        for message in messages.extract_if(.., waits) {
            self.held.insert((group, message.to), message);
        }
    }

    /// Returns what was held, with the group of each.
    pub fn take(&mut self) -> impl Iterator<Item = (u32, Message)> + use<> {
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
        let mut heartbeats = Heartbeats::default();
        let urgent = [MsgAppend, MsgAppendResponse, MsgRequestVote].map(|kind| message(kind, 2, 0));
        let mut messages = vec![message(MsgHeartbeat, 2, 7), message(MsgHeartbeat, 3, 7)];
        messages.extend(urgent.clone());
        heartbeats.hold(1, &mut messages);
        assert_eq!(messages, urgent);
        heartbeats.hold(1, &mut vec![message(MsgHeartbeat, 2, 8)]);
        heartbeats.hold(2, &mut vec![message(MsgHeartbeatResponse, 2, 0)]);

        let held: Vec<_> = heartbeats
            .take()
            .map(|(g, m)| (g, m.to, m.commit))
            .collect();
        assert_eq!(held, [(1, 2, 8), (1, 3, 7), (2, 2, 0)]);
        assert_eq!(heartbeats.take().count(), 0);
    }
}
