//! Writes to standard output and standard error.
//!
//! The standard `println!` panics on a closed pipe, as in `postroad queue list | head -1`. These
//! macros replace it in every crate that declares `#[macro_use] extern crate terminal`. They
//! discard such output and let the command finish, because it may have other work to do.
//!
//! They also escape control characters and direction overrides, which may come from the network.

use std::fmt::Arguments;
use std::io::{self, ErrorKind, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use message::escape;

use crate::failure::Failure;

/// The first error on standard output other than a broken pipe.
static FIRST_STDOUT_ERROR: OnceLock<io::Error> = OnceLock::new();
static STDOUT_CLOSED: AtomicBool = AtomicBool::new(false);

/// Writes escaped text to standard output.
#[macro_export]
macro_rules! print {
    ($($text:tt)*) => { $crate::out::write(format_args!($($text)*)) };
}

/// Writes an escaped line to standard output.
#[macro_export]
macro_rules! println {
    () => { $crate::out::write(format_args!("\n")) };
    ($($text:tt)*) => { $crate::out::write(format_args!("{}\n", format_args!($($text)*))) };
}

/// Writes escaped text to standard error.
#[macro_export]
macro_rules! eprint {
    ($($text:tt)*) => { $crate::out::warn(format_args!($($text)*)) };
}

/// Writes an escaped line to standard error.
#[macro_export]
macro_rules! eprintln {
    ($($text:tt)*) => { $crate::out::warn(format_args!("{}\n", format_args!($($text)*))) };
}

/// Writes escaped text to standard output.
pub fn write(text: Arguments<'_>) {
    record_write_result(
        io::stdout()
            .lock()
            .write_all(escape_control_chars(text).as_bytes()),
    );
}

/// Writes to standard output without escaping. Text from the network must not reach a terminal this
/// way.
pub fn write_raw(bytes: &[u8]) {
    record_write_result(io::stdout().lock().write_all(bytes));
}

/// Writes escaped text to standard error, without operating system error numbers. Write errors are
/// ignored, because there is nowhere to report them.
pub fn warn(text: Arguments<'_>) {
    let text = escape_control_chars(text);
    let _ = io::stderr()
        .lock()
        .write_all(util::os_error::strip_codes(&text).as_bytes());
}

/// Escapes the text. Keeps a leading byte order mark, which CSV exports need.
fn escape_control_chars(text: Arguments<'_>) -> String {
    let text = text.to_string();
    let (bom, rest) = text.split_at(text.len() - text.trim_start_matches('\u{feff}').len());
    [bom, &escape::multi_line(rest)].concat()
}

/// Returns whether a write to standard output has failed. A command that only prints can then stop
/// early.
pub fn is_stdout_closed() -> bool {
    STDOUT_CLOSED.load(Ordering::Relaxed)
}

fn record_write_result(written: io::Result<()>) {
    STDOUT_CLOSED.fetch_or(written.is_err(), Ordering::Relaxed);
    if let Err(error) = written
        && error.kind() != ErrorKind::BrokenPipe
    {
        let _ = FIRST_STDOUT_ERROR.set(error);
    }
}

/// Flushes standard output.
///
/// # Errors
/// A write failed, for example on a full disk. A closed pipe is not an error.
pub fn flush_stdout() -> Result<(), Failure> {
    record_write_result(io::stdout().lock().flush());
    match FIRST_STDOUT_ERROR.get() {
        None => Ok(()),
        Some(error) => Err(Failure::Failed(format!(
            "output is incomplete: failed to write to standard output: {error}"
        ))),
    }
}

/// Prints one JSON document to standard output.
pub fn print_json(value: &serde_json::Value) {
    println!("{value:#}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_escaped_except_line_feeds_and_leading_bom() {
        let text = "\u{feff}a\u{202e}\u{feff}\x1b[2J\n";
        assert_eq!(
            escape_control_chars(format_args!("{text}")),
            "\u{feff}a\\u202e\\ufeff\\u001b[2J\n"
        );
    }
}
