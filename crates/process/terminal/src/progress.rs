//! A progress line for long commands, shown only if standard error is a terminal.

use std::io::{self, IsTerminal, Stderr, Write};
use std::time::{Duration, Instant};

/// Minimum interval between redraws, so that a slow terminal does not slow the work.
const REDRAW_INTERVAL: Duration = Duration::from_millis(100);

/// A progress counter that is redrawn in place, and erased when dropped.
///
/// It writes directly to the stream, because this crate's `eprint!` escapes carriage returns.
pub struct ProgressLine<W: Write = Stderr> {
    terminal: Option<W>,
    label: &'static str,
    done: usize,
    total: Option<usize>,
    /// When the line on the screen was drawn, and its length.
    last_draw: Option<(Instant, usize)>,
}

impl ProgressLine {
    /// Creates a progress line on standard error. Nothing is drawn before the first
    /// [`ProgressLine::advance`].
    pub fn start(label: &'static str, total: Option<usize>) -> Self {
        let terminal = io::stderr().is_terminal().then(io::stderr);
        Self::new(terminal, label, total)
    }

    /// Creates a progress counter that never draws, for work done in a server.
    pub fn hidden() -> Self {
        Self::new(None, "", None)
    }
}

impl<W: Write> ProgressLine<W> {
    fn new(terminal: Option<W>, label: &'static str, total: Option<usize>) -> Self {
        Self {
            terminal,
            label,
            done: 0,
            total,
            last_draw: None,
        }
    }

    /// Adds to the count.
    pub fn advance(&mut self, count: usize) {
        self.done += count;
        let Some(terminal) = &mut self.terminal else {
            return;
        };
        if self
            .last_draw
            .is_some_and(|(at, _)| at.elapsed() < REDRAW_INTERVAL)
        {
            return;
        }
        // The line never gets shorter, so it fully overwrites the previous one.
        let line = match self.total {
            Some(total) => format!("{}: {} of {total}", self.label, self.done),
            None => format!("{}: {}", self.label, self.done),
        };
        let _ = write!(terminal, "\r{line}");
        self.last_draw = Some((Instant::now(), line.len()));
    }

    /// Erases the line, so that something else can be printed.
    pub fn clear(&mut self) {
        if let (Some(terminal), Some((_, length))) = (&mut self.terminal, self.last_draw.take()) {
            let _ = write!(terminal, "\r{}\r", " ".repeat(length));
        }
    }
}

impl<W: Write> Drop for ProgressLine<W> {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_is_drawn_in_place_and_erased() {
        for (total, line) in [(Some(9), "Rows: 2 of 9"), (None, "Rows: 2")] {
            let mut screen: Vec<u8> = Vec::new();
            let mut progress = ProgressLine::new(Some(&mut screen), "Rows", total);
            progress.advance(2);
            drop(progress);
            let expected = format!("\r{line}\r{}\r", " ".repeat(line.len()));
            assert_eq!(String::from_utf8(screen).unwrap(), expected);
        }
    }
}
