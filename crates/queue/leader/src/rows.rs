//! The replica state that a shard's leader reads.

use queue::Rows;
use replica::state::GroupState;
use wal::RecordLocation;

/// A shard's state machine tables, plus the disk locations of the Raft log entries they refer to.
pub trait ShardRows: Rows {
    /// Returns the log location of the entry at `index`, or `None` if nothing live refers to it.
    fn locate_log_entry(&self, index: u64) -> Option<RecordLocation>;
}

impl ShardRows for GroupState {
    fn locate_log_entry(&self, index: u64) -> Option<RecordLocation> {
        GroupState::locate_body(self, index)
    }
}
