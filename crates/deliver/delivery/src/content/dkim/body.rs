//! Streaming relaxed body canonicalization (RFC 6376 section 3.4.4).

/// Output buffer size. Hashing small runs costs more than copying them.
const BUFFER_BYTES: usize = 16 * 1024;

/// A streaming relaxed body canonicalizer.
#[derive(Debug)]
pub(super) struct RelaxedCanonicalizer {
    out: Vec<u8>,
    /// Pending line endings, emitted only if content follows.
    line_ends: u64,
    /// Pending whitespace, emitted only if content follows on the same line.
    space: bool,
    /// A pending carriage return that may be part of a line ending.
    cr: bool,
    /// Whether any output has been produced.
    has_output: bool,
}

impl Default for RelaxedCanonicalizer {
    fn default() -> RelaxedCanonicalizer {
        RelaxedCanonicalizer {
            out: Vec::with_capacity(BUFFER_BYTES + 1),
            line_ends: 0,
            space: false,
            cr: false,
            has_output: false,
        }
    }
}

impl RelaxedCanonicalizer {
    /// Processes the next chunk and passes finished output to `emit`.
    pub(super) fn push(&mut self, mut piece: &[u8], mut emit: impl FnMut(&[u8])) {
        while let Some((&first, rest)) = piece.split_first() {
            if std::mem::take(&mut self.cr) {
                if first == b'\n' {
                    self.line_ends += 1;
                    // Trailing whitespace is removed.
                    self.space = false;
                    piece = rest;
                    continue;
                }
                self.data(b"\r", &mut emit);
            }
            match first {
                b' ' | b'\t' => self.space = true,
                b'\r' => self.cr = true,
                _ => {
                    let end = piece.iter().position(|b| matches!(b, b' ' | b'\t' | b'\r'));
                    let (run, after) = piece.split_at(end.unwrap_or(piece.len()));
                    self.data(run, &mut emit);
                    piece = after;
                    continue;
                }
            }
            piece = rest;
        }
    }

    /// Ends the body and emits the remaining output.
    pub(super) fn finish(mut self, mut emit: impl FnMut(&[u8])) {
        if std::mem::take(&mut self.cr) {
            self.data(b"\r", &mut emit);
        }
        // Trailing empty lines are removed. A non-empty body ends with CRLF.
        if self.has_output {
            self.out.extend_from_slice(b"\r\n");
        }
        emit(&self.out);
    }

    fn data(&mut self, run: &[u8], emit: &mut impl FnMut(&[u8])) {
        while self.line_ends > 0 {
            self.line_ends -= 1;
            self.out.extend_from_slice(b"\r\n");
            self.flush_if_full(emit);
        }
        if std::mem::take(&mut self.space) {
            self.out.push(b' ');
        }
        self.has_output = true;
        if run.len() < BUFFER_BYTES {
            self.out.extend_from_slice(run);
            self.flush_if_full(emit);
        } else {
            emit(&self.out);
            self.out.clear();
            emit(run);
        }
    }

    fn flush_if_full(&mut self, emit: &mut impl FnMut(&[u8])) {
        if self.out.len() >= BUFFER_BYTES {
            emit(&self.out);
            self.out.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn relaxed(body: &[u8], piece: usize) -> Vec<u8> {
        let mut out = Vec::new();
        let mut state = RelaxedCanonicalizer::default();
        for part in body.chunks(piece.max(1)) {
            state.push(part, |bytes| out.extend_from_slice(bytes));
        }
        state.finish(|bytes| out.extend_from_slice(bytes));
        out
    }

    /// A line-based reference implementation of the RFC's rules.
    fn reference_relaxed(body: &str) -> String {
        let mut lines: Vec<String> = body
            .split("\r\n")
            .map(|line| {
                let words: Vec<&str> = line.split([' ', '\t']).filter(|w| !w.is_empty()).collect();
                let lead = if line.starts_with([' ', '\t']) && !words.is_empty() {
                    " "
                } else {
                    ""
                };
                format!("{lead}{}", words.join(" "))
            })
            .collect();
        while lines.last().is_some_and(String::is_empty) {
            lines.pop();
        }
        lines.iter().map(|line| format!("{line}\r\n")).collect()
    }

    #[test]
    fn matches_rfc_example() {
        // RFC 6376 section 3.4.5.
        let body = b" C \r\nD \t E\r\n\r\n\r\n";
        assert_eq!(relaxed(body, 100), b" C\r\nD E\r\n");
        assert_eq!(relaxed(b"", 1), b"");
        assert_eq!(relaxed(b"\r\n \r\n\t\r\n", 1), b"");
        assert_eq!(relaxed(b"x\r\n \r\n\t\r\n", 1), b"x\r\n");
        assert_eq!(relaxed(b"no end", 3), b"no end\r\n");
        assert_eq!(relaxed(b"a\rb\r", 1), b"a\rb\r\r\n");
    }

    proptest! {
        #[test]
        fn any_body_in_any_pieces_is_as_the_rules_say(
            parts in proptest::collection::vec(prop_oneof![
                Just("\r\n".to_owned()), Just(" ".to_owned()), Just("\t".to_owned()),
                Just("word".to_owned()), Just("x".repeat(20_000)), Just("\r\n".repeat(9_000)), "[a-z]{1,3}",
            ], 0..40),
            piece in 1_usize..50_000,
        ) {
            let body = parts.concat();
            prop_assert_eq!(relaxed(body.as_bytes(), piece), reference_relaxed(&body).into_bytes());
        }
    }
}
