//! Prints a JSON document that is too large to build in memory.

use std::io::{self, Write};

use events::LazyJson;

/// Bytes after which the collected lines are printed.
const PRINT_BYTES_MIN: usize = 64 << 10;

/// Prints the document as [`terminal::out::print_json`] would.
pub fn print_lazy_json(document: &LazyJson<'_>) {
    let mut lines = Lines(Vec::new());
    serde_json::to_writer_pretty(&mut lines, document).expect("the keys are strings");
    println!("{}", String::from_utf8_lossy(&lines.0));
}

/// Text that is not printed yet. `print!` escapes it, and so must get whole characters.
struct Lines(Vec<u8>);

impl Write for Lines {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        self.0.extend_from_slice(text);
        if self.0.len() >= PRINT_BYTES_MIN && text.ends_with(b"\n") {
            print!("{}", String::from_utf8_lossy(&self.0));
            self.0.clear();
        }
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
