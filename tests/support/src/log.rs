//! The log of the code under test.
//!
//! All tests in a process share one subscriber. `tracing` caches for the whole process whether a
//! log line is wanted, so a subscriber for one thread would miss lines that another test hit first.

use std::cell::RefCell;
use std::io;
use std::sync::Once;

use tracing_subscriber::filter::{EnvFilter, LevelFilter, dynamic_filter_fn};
use tracing_subscriber::fmt;
use tracing_subscriber::prelude::*;

thread_local! {
    static CAPTURED: RefCell<Option<Vec<u8>>> = const { RefCell::new(None) };
}

/// Installs the subscriber, which prints the lines that `RUST_LOG` selects.
pub fn init() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        let printed = fmt::layer().with_test_writer();
        let captured = fmt::layer().with_ansi(false).with_writer(|| CaptureWriter);
        let is_captured = dynamic_filter_fn(|line, _| {
            let is_capturing = CAPTURED.try_with(|text| text.borrow().is_some());
            *line.level() <= LevelFilter::INFO && is_capturing == Ok(true)
        });
        tracing_subscriber::registry()
            .with(printed.with_filter(EnvFilter::from_default_env()))
            .with(captured.with_filter(is_captured.with_max_level_hint(LevelFilter::INFO)))
            .init();
    });
}

/// Collects what the current thread logs at level INFO and above, until it is dropped.
pub struct LogCapture(());

impl LogCapture {
    /// Starts collecting.
    pub fn start() -> LogCapture {
        init();
        CAPTURED.set(Some(Vec::new()));
        LogCapture(())
    }

    /// Returns the lines so far.
    pub fn text(&self) -> String {
        let bytes = CAPTURED.with_borrow(|text| text.clone());
        String::from_utf8(bytes.expect("the thread that started the capture")).expect("UTF-8")
    }
}

impl Drop for LogCapture {
    fn drop(&mut self) {
        CAPTURED.set(None);
    }
}

struct CaptureWriter;

impl io::Write for CaptureWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        CAPTURED.with_borrow_mut(|text| text.iter_mut().for_each(|text| text.extend(bytes)));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
