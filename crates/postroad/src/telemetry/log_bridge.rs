//! Forwards records from the `log` facade to `tracing`. Errors from fjall also go to the metadata
//! store, regardless of `POSTROAD_LOG`, because only they distinguish a full disk from a broken
//! one.

use tracing_log::log::{self, Level, LevelFilter, Log, Metadata, Record};
use tracing_log::{AsLog, LogTracer};

struct Bridge(LogTracer);

/// Installs the bridge. Call it after the `tracing` subscriber is set.
pub(super) fn install() {
    if log::set_boxed_logger(Box::new(Bridge(LogTracer::new()))).is_ok() {
        let shown = tracing::level_filters::LevelFilter::current().as_log();
        log::set_max_level(std::cmp::max(shown, LevelFilter::Error));
    }
}

fn is_fjall_error(metadata: &Metadata<'_>) -> bool {
    metadata.level() == Level::Error && metadata.target().starts_with("fjall")
}

impl Log for Bridge {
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
