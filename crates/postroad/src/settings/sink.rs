//! Flags of `postroad sink`.

use clap::{Args, Subcommand};

use super::moment::TimeArgument;
use super::{Connection, Output};

/// `postroad sink`.
#[derive(Debug, Subcommand)]
pub enum SinkCommand {
    /// List the sinks with their state, lag and dead letters
    List {
        #[command(flatten)]
        connection: Connection,
        /// Output format
        #[arg(short, long, value_enum, default_value = "table")]
        output: Output,
    },
    /// Have a delivery node send a test event, and show the response
    Test(SinkName),
    /// Send a sink's events again from a point in time
    Replay {
        #[command(flatten)]
        sink: SinkName,
        /// Where to start: an age such as 2h, a date, or an RFC 3339 time
        #[arg(long, value_name = "TIME")]
        since: TimeArgument,
    },
    /// List the events that the receiver refused, or send them again
    DeadLetters(DeadLetters),
}

/// Names one sink.
#[derive(Debug, Args)]
pub struct SinkName {
    /// The EventSink: NAME, or NAMESPACE/NAME
    #[arg(value_name = "SINK")]
    pub name: String,
    #[command(flatten)]
    pub connection: Connection,
}

/// `postroad sink dead-letters`.
#[derive(Debug, Args)]
pub struct DeadLetters {
    #[command(flatten)]
    pub sink: SinkName,
    /// Send each one again, and remove those that the receiver accepts
    #[arg(long, conflicts_with_all = ["discard", "output"])]
    pub redeliver: bool,
    /// Remove them without sending them
    #[arg(long, conflicts_with = "output")]
    pub discard: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}
