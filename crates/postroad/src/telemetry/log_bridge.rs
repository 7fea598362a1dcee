//! Forwards records from the `log` facade to `tracing`. Errors logged by the fjall storage engine
//! are also passed to the replica's state store, regardless of `POSTROAD_LOG`, because only these
//! log records distinguish a full disk from a broken one.

use tracing_log::log::{self, Level, LevelFilter, Log, Metadata, Record};
use tracing_log::{AsLog, LogTracer};

struct LogBridge(LogTracer);

/// Installs the logger that forwards `log` records to `tracing`. Call it after the `tracing`
/// subscriber is set.
pub(super) fn install() {
    if log::set_boxed_logger(Box::new(LogBridge(LogTracer::new()))).is_ok() {
        let shown = tracing::level_filters::LevelFilter::current().as_log();
        log::set_max_level(std::cmp::max(shown, LevelFilter::Error));
    }
}

fn is_fjall_error(metadata: &Metadata<'_>) -> bool {
    metadata.level() == Level::Error && metadata.target().starts_with("fjall")
}

impl Log for LogBridge {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        is_fjall_error(metadata) || self.0.enabled(metadata)
    }

    fn log(&self, record: &Record<'_>) {
        if is_fjall_error(record.metadata()) {
            replica::state::note_fjall_error(&record.args().to_string());
        }
        self.0.log(record);
    }

    fn flush(&self) {}
}
