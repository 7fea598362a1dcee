//! Forwards raft-rs `slog` output to `tracing`. Only info level and above is forwarded, because
//! debug output contains whole messages, including mail.

use std::fmt::{self, Write};

use slog::{Drain, Level, Logger, OwnedKVList, Record, Serializer, o};

/// Returns a `slog` logger for one Raft group's `RawNode` that forwards to `tracing`.
pub fn logger(group: u32, peer: u64) -> Logger {
    Logger::root(SlogToTracingDrain { group, peer }, o!())
}

struct SlogToTracingDrain {
    group: u32,
    peer: u64,
}

impl Drain for SlogToTracingDrain {
    type Ok = ();
    type Err = slog::Never;

    fn log(&self, record: &Record<'_>, _values: &OwnedKVList) -> Result<(), slog::Never> {
        let (group, peer) = (self.group, self.peer);
        match record.level() {
            Level::Critical | Level::Error if tracing::enabled!(target: "raft", tracing::Level::ERROR) =>
            {
                tracing::error!(target: "raft", group, peer, "{}", format_record(record));
            }
            Level::Warning if tracing::enabled!(target: "raft", tracing::Level::WARN) => {
                tracing::warn!(target: "raft", group, peer, "{}", format_record(record));
            }
            Level::Info if tracing::enabled!(target: "raft", tracing::Level::INFO) => {
                tracing::info!(target: "raft", group, peer, "{}", format_record(record));
            }
            _ => {}
        }
        Ok(())
    }

    fn is_enabled(&self, level: Level) -> bool {
        level.is_at_least(Level::Info)
    }
}

/// Formats a log record's message followed by its key-value pairs.
fn format_record(record: &Record<'_>) -> String {
    let mut line = LogLineBuffer(record.msg().to_string());
    // A value that cannot be formatted is left out: the message itself is what matters.
    let _ = slog::KV::serialize(&record.kv(), record, &mut line);
    line.0
}

struct LogLineBuffer(String);

impl Serializer for LogLineBuffer {
    fn emit_arguments(&mut self, key: slog::Key, value: &fmt::Arguments<'_>) -> slog::Result {
        write!(self.0, " {key}={value}").map_err(slog::Error::Fmt)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_lines_are_never_formatted() {
        let logger = logger(1, 1);
        assert!(logger.is_enabled(Level::Info));
        assert!(!logger.is_enabled(Level::Debug));
    }

    #[test]
    fn key_value_pairs_follow_the_message() {
        let mut line = LogLineBuffer("became leader".into());
        line.emit_arguments("term", &format_args!("{}", 7))
            .expect("a string takes all text");
        assert_eq!(line.0, "became leader term=7");
    }
}
