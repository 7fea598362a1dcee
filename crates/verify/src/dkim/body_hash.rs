//! The hashes of a body in one canonical form (RFC 6376 sections 3.4.3 and 3.4.4), from pieces that end anywhere. One pass serves
//! all signatures of that form, whatever lengths they cover.

use aws_lc_rs::digest::{Context, Digest, SHA256};
use memchr::memchr;

use super::signature::Canonicalization;

/// Octets that are gathered before they are hashed: a call for each line costs more than the copy.
const GATHER_BYTES: usize = 8 * 1024;

/// A hash, and the octets of the canonical body that it covers; `None`: all.
pub(super) type PrefixHash = (Option<u64>, Digest);

/// Brings a body into its form and hashes that.
pub(super) struct BodyHasher {
    form: Canonicalization,
    /// Line ends that count only when something follows.
    line_ends: u64,
    /// White space that counts only when something follows within its line.
    space: bool,
    /// The last piece ended in a carriage return.
    cr: bool,
    /// The body is more than empty lines.
    any: bool,
    sink: Sink,
}

struct Sink {
    context: Context,
    gathered: Vec<u8>,
    /// Octets that the context has seen.
    bytes_hashed: u64,
    /// The lengths that are not reached yet, the shortest last.
    lengths: Vec<u64>,
    hashed: Vec<PrefixHash>,
}

impl BodyHasher {
    /// For the whole body, and for its first so many octets.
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

    /// The hashes of the lengths that the body reached, then that of the whole; and the octets of the whole.
    pub(super) fn finish(mut self) -> (Vec<PrefixHash>, u64) {
        if self.cr {
            self.data(b"\r");
        }
        // An empty body is one line end in the simple form, and nothing in the relaxed one.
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
        // Most lines are in the relaxed form already. No early exit and no branch, so that the compiler uses vectors.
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

    /// Something that counts, and with it all that waited.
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
