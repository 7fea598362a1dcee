//! Streaming body canonicalization and hashing (RFC 6376 sections 3.4.3 and 3.4.4). One pass serves
//! all signatures with the same canonicalization, whatever their `l=` lengths.

use aws_lc_rs::digest::{Context, Digest, SHA256};
use memchr::memchr;

use super::signature::Canonicalization;

/// Bytes buffered before hashing, because a hash call per line costs more than the copy.
const GATHER_BYTES: usize = 8 * 1024;

/// The number of canonical body bytes covered (`None` for all), and their hash.
pub(super) type PrefixHash = (Option<u64>, Digest);

/// Canonicalizes and hashes a body incrementally.
pub(super) struct BodyHasher {
    form: Canonicalization,
    /// Pending line endings, hashed only if more content follows.
    line_ends: u64,
    /// Pending whitespace, hashed only if more content follows on the line.
    space: bool,
    /// Whether the previous chunk ended with CR.
    cr: bool,
    /// Whether the body has any non-empty line.
    any: bool,
    sink: Sink,
}

struct Sink {
    context: Context,
    gathered: Vec<u8>,
    /// Number of bytes hashed so far.
    bytes_hashed: u64,
    /// The lengths that are not reached yet, the shortest last.
    lengths: Vec<u64>,
    hashed: Vec<PrefixHash>,
}

impl BodyHasher {
    /// Creates a hasher for the whole body and for each prefix length in `lengths`.
    pub(super) fn new(form: Canonicalization, mut lengths: Vec<u64>) -> BodyHasher {
        lengths.sort_unstable_by(|a, b| b.cmp(a));
        BodyHasher {
            form,
            line_ends: 0,
            space: false,
            cr: false,
            any: false,
            sink: Sink {
                context: Context::new(&SHA256),
                gathered: Vec::new(),
                bytes_hashed: 0,
                lengths,
                hashed: Vec::new(),
            },
        }
    }

    pub(super) fn form(&self) -> Canonicalization {
        self.form
    }

    pub(super) fn push(&mut self, mut piece: &[u8]) {
        while !piece.is_empty() {
            if std::mem::take(&mut self.cr) {
                if let Some(rest) = piece.strip_prefix(b"\n") {
                    (self.line_ends, self.space) = (self.line_ends + 1, false);
                    piece = rest;
                    continue;
                }
                self.data(b"\r");
            }
            let end = memchr(b'\r', piece);
            self.within_line(&piece[..end.unwrap_or(piece.len())]);
            self.cr = end.is_some();
            piece = &piece[end.map_or(piece.len(), |end| end + 1)..];
        }
    }

    /// Returns the hash of each prefix length reached, followed by that of the whole body, and the
    /// canonical body's length in bytes.
    pub(super) fn finish(mut self) -> (Vec<PrefixHash>, u64) {
        if self.cr {
            self.data(b"\r");
        }
        // An empty body canonicalizes to CRLF under simple, and to nothing under relaxed.
        if self.any || self.form == Canonicalization::Simple {
            self.sink.write(b"\r\n");
        }
        let mut sink = self.sink;
        sink.flush();
        sink.hashed.push((None, sink.context.finish()));
        (sink.hashed, sink.bytes_hashed)
    }

    fn within_line(&mut self, text: &[u8]) {
        let Some((first, rest)) = text.split_first() else {
            return;
        };
        if self.form == Canonicalization::Simple {
            return self.data(text);
        }
        // Most lines are already canonical. The check is branch-free so that the compiler can
        // vectorize it.
        let pairs = text.iter().zip(rest);
        let to_reduce = pairs.fold(false, |found, (a, b)| {
            found | (*b == b'\t') | ((*a == b' ') & (*b == b' '))
        });
        if !to_reduce && !matches!(first, b' ' | b'\t') && !text.ends_with(b" ") {
            return self.data(text);
        }
        for (number, word) in text.split(|byte| matches!(byte, b' ' | b'\t')).enumerate() {
            self.space |= number > 0;
            if !word.is_empty() {
                self.data(word);
            }
        }
    }

    /// Hashes `text`, preceded by any pending line endings and whitespace.
    fn data(&mut self, text: &[u8]) {
        for _ in 0..std::mem::take(&mut self.line_ends) {
            self.sink.write(b"\r\n");
        }
        if std::mem::take(&mut self.space) {
            self.sink.write(b" ");
        }
        self.any = true;
        self.sink.write(text);
    }
}

impl Sink {
    fn write(&mut self, bytes: &[u8]) {
        for part in bytes.chunks(GATHER_BYTES) {
            if self.gathered.len() + part.len() > GATHER_BYTES {
                self.flush();
            }
            self.gathered.extend_from_slice(part);
        }
    }

    fn flush(&mut self) {
        let mut rest = self.gathered.as_slice();
        while let Some(&length) = self.lengths.last() {
            let missing = usize::try_from(length - self.bytes_hashed).unwrap_or(usize::MAX);
            let Some((within, beyond)) = rest.split_at_checked(missing) else {
                break;
            };
            self.context.update(within);
            self.hashed
                .push((Some(length), self.context.clone().finish()));
            self.lengths.pop();
            (self.bytes_hashed, rest) = (length, beyond);
        }
        self.context.update(rest);
        self.bytes_hashed += rest.len() as u64;
        self.gathered.clear();
    }
}
