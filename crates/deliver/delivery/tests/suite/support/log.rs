//! Captures a node's log output for tests.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use tracing::subscriber::DefaultGuard;

#[derive(Clone, Default)]
pub struct LogCapture(Arc<Mutex<Vec<u8>>>);

impl io::Write for LogCapture {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl LogCapture {
    /// Captures this thread's log until the guard is dropped.
    pub fn start_capturing() -> (LogCapture, DefaultGuard) {
        let lines = LogCapture::default();
        let to = lines.clone();
        let log = tracing_subscriber::fmt()
            .with_ansi(false)
            .with_writer(move || to.clone())
            .finish();
        (lines, tracing::subscriber::set_default(log))
    }

    pub fn captured_text(&self) -> String {
        String::from_utf8(self.0.lock().clone()).unwrap()
    }
}
