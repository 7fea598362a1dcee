//! What a command reads, prints and fails with. Text from the network is escaped here before it
//! reaches a terminal.

mod failure;
pub mod input;
pub mod out;
mod progress;
pub mod table;

pub use failure::{Failure, QUEUE_UNREACHABLE_ADVICE};
pub use progress::ProgressLine;
