//! What the program says to people and scripts, on standard output and standard error.
//!
//! The standard library's `println!` panics when nobody reads any more, as in `postroad queue list | head -1`. The macros of this
//! file stand in its place in the whole program: what nobody reads is left out, and the command goes on to its end, for it may have
//! more to do than to talk.
//!
//! They also escape control characters and direction overrides, which may come from the network.

use std::fmt::Arguments;
use std::io::{self, ErrorKind, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use mail::escape;

use crate::failure::Failure;

/// Why something could not be written that somebody waits for.
static WRITE_ERROR: OnceLock<io::Error> = OnceLock::new();
static CLOSED: AtomicBool = AtomicBool::new(false);

macro_rules! print {
    ($($text:tt)*) => { $crate::out::write(format_args!($($text)*)) };
}

macro_rules! println {
    () => { $crate::out::write(format_args!("\n")) };
    ($($text:tt)*) => { $crate::out::write(format_args!("{}\n", format_args!($($text)*))) };
}

macro_rules! eprint {
    ($($text:tt)*) => { $crate::out::warn(format_args!($($text)*)) };
}

macro_rules! eprintln {
    ($($text:tt)*) => { $crate::out::warn(format_args!("{}\n", format_args!($($text)*))) };
}

/// To standard output.
pub fn write(text: Arguments<'_>) {
    record_write_result(io::stdout().lock().write_all(escaped(text).as_bytes()));
}

/// To standard output, without escaping. Text from the network must not reach a terminal this way.
pub fn write_raw(bytes: &[u8]) {
    record_write_result(io::stdout().lock().write_all(bytes));
}

/// To standard error. Where that cannot be written to, nobody can be told.
pub fn warn(text: Arguments<'_>) {
    let _ = io::stderr().lock().write_all(escaped(text).as_bytes());
}

/// A byte order mark at the start stays: CSV exports need it.
fn escaped(text: Arguments<'_>) -> String {
    let text = text.to_string();
    let (mark, rest) = text.split_at(text.len() - text.trim_start_matches('\u{feff}').len());
    [mark, &escape::lines(rest)].concat()
}

/// Whether a write to standard output has failed. A command that only prints can end then.
pub fn is_closed() -> bool {
    CLOSED.load(Ordering::Relaxed)
}

fn record_write_result(written: io::Result<()>) {
    CLOSED.fetch_or(written.is_err(), Ordering::Relaxed);
    if let Err(error) = written
        && error.kind() != ErrorKind::BrokenPipe
    {
        let _ = WRITE_ERROR.set(error);
    }
}

/// Writes what is left.
///
/// # Errors
/// Something could not be written, as to a file on a full disk. A reader that left is no error.
pub fn finish() -> Result<(), Failure> {
    record_write_result(io::stdout().lock().flush());
    match WRITE_ERROR.get() {
        None => Ok(()),
        Some(error) => Err(Failure::Failed(format!(
            "the answer is not whole, as standard output cannot be written to: {error}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_escaped_but_for_line_feeds_and_a_leading_byte_order_mark() {
        let text = "\u{feff}a\u{202e}\u{feff}\x1b[2J\n";
        assert_eq!(
            escaped(format_args!("{text}")),
            "\u{feff}a\\u202e\\ufeff\\u001b[2J\n"
        );
    }
}
