//! Streaming body canonicalization and hashing (RFC 6376 sections 3.4.3 and 3.4.4), for signing,
//! DKIM verification and ARC. One pass serves all signatures with the same canonicalization,
//! whatever their `l=` lengths.

use std::sync::LazyLock;

use aws_lc_rs::digest::{Context, Digest, SHA256};
use mail_auth::dkim::Canonicalization;
use memchr::memmem::Finder;

/// Bytes buffered before hashing, because a hash call per line costs more than the copy.
const HASH_BUFFER_BYTES: usize = 8 * 1024;
/// Runs of at least this many bytes skip the buffer, because the copy costs more than a hash call.
const UNBUFFERED_BYTES_MIN: usize = 1024;

/// Relaxed canonicalization changes a line only where one of these occurs.
static REDUCIBLE_WHITESPACE: LazyLock<[Finder<'static>; 3]> =
    LazyLock::new(|| ["\t", "  ", " \r"].map(Finder::new));

/// One hasher for each canonicalization that a message's signatures use.
#[derive(Default)]
pub(crate) struct BodyHashers(Vec<BodyHasher>);

/// The finished body hashes from [`BodyHashers`], one for each canonicalization that a message's
/// signatures use.
pub(crate) struct BodyHashes(Vec<HashedBody>);

/// How much of the body a matching hash covers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyCoverage {
    Whole,
    Prefix,
}

impl BodyHashers {
    /// Requests the hash of the first `length` bytes of the canonical body, or of the whole body if
    /// `length` is `None`. Must be called before any body data is pushed.
    pub(crate) fn request_hash(&mut self, form: Canonicalization, length: Option<u64>) {
        let found = self.0.iter().position(|hasher| hasher.form == form);
        let index = found.unwrap_or_else(|| {
            self.0.push(BodyHasher::new(form));
            self.0.len() - 1
        });
        let sink = &mut self.0[index].sink;
        debug_assert!(sink.bytes_hashed == 0 && sink.buffer.is_empty());
        sink.lengths.extend(length);
        sink.lengths.sort_unstable_by(|a, b| b.cmp(a));
    }

    pub(crate) fn push(&mut self, chunk: &[u8]) {
        for hasher in &mut self.0 {
            hasher.push(chunk);
        }
    }

    pub(crate) fn finish(self) -> BodyHashes {
        BodyHashes(self.0.into_iter().map(BodyHasher::finish).collect())
    }
}

impl BodyHashes {
    /// Compares the body hash for `form` and `length` with `expected`. Returns how much of the body
    /// the hash covers, or `None` if the hashes differ.
    pub(crate) fn compare_hash(
        &self,
        form: Canonicalization,
        length: Option<u64>,
        expected: &[u8],
    ) -> Option<BodyCoverage> {
        let body = self.0.iter().find(|body| body.form == form)?;
        // Some signers compute `l=` before canonicalization, so it can exceed the canonical length.
        let (hash, coverage) = match length.filter(|length| *length < body.length) {
            Some(length) => {
                let (_, hash) = body.prefixes.iter().find(|(one, _)| *one == length)?;
                (hash, BodyCoverage::Prefix)
            }
            None => (&body.hash, BodyCoverage::Whole),
        };
        (hash.as_ref() == expected).then_some(coverage)
    }
}

/// The hashes of a body in one canonicalization.
pub(super) struct HashedBody {
    form: Canonicalization,
    /// The hash of the whole canonical body.
    pub(super) hash: Digest,
    /// The length of the canonical body in bytes.
    length: u64,
    /// The hash of each requested prefix that the body is long enough for, by length.
    prefixes: Vec<(u64, Digest)>,
}

/// Canonicalizes and hashes a body incrementally.
pub(super) struct BodyHasher {
    form: Canonicalization,
    /// Number of pending line endings, which are hashed only if more content follows.
    pending_line_ends: u64,
    /// Whether whitespace is pending. It is hashed only if more content follows on the line.
    pending_space: bool,
    /// Whether the previous chunk ended with CR.
    pending_cr: bool,
    /// Whether the body has any non-empty line.
    has_content: bool,
    sink: HashWriter,
}

/// Hashes canonical bytes, and saves the hash at each requested prefix length.
struct HashWriter {
    context: Context,
    buffer: Vec<u8>,
    bytes_hashed: u64,
    /// The requested body prefix lengths (`l=`), in bytes, that hashing has not reached yet. The
    /// shortest is last.
    lengths: Vec<u64>,
    prefixes: Vec<(u64, Digest)>,
}

impl BodyHasher {
    pub(super) fn new(form: Canonicalization) -> BodyHasher {
        BodyHasher {
            form,
            pending_line_ends: 0,
            pending_space: false,
            pending_cr: false,
            has_content: false,
            sink: HashWriter {
                context: Context::new(&SHA256),
                buffer: Vec::with_capacity(HASH_BUFFER_BYTES),
                bytes_hashed: 0,
                lengths: Vec::new(),
                prefixes: Vec::new(),
            },
        }
    }

    /// Hashes each run that is already canonical in one piece, however many lines it has.
    pub(super) fn push(&mut self, chunk: &[u8]) {
        let is_relaxed = self.form == Canonicalization::Relaxed;
        // The next match of each pattern. A search is repeated only after its match was passed,
        // which keeps the time linear.
        let mut matches = [None; 3];
        let mut at = self.skip_to_content(chunk);
        while at < chunk.len() {
            let mut end = chunk.len();
            if is_relaxed {
                for (next, finder) in matches.iter_mut().zip(&*REDUCIBLE_WHITESPACE) {
                    let position = next.filter(|position| *position >= at).unwrap_or_else(|| {
                        let found = finder.find(&chunk[at..]);
                        found.map_or(chunk.len(), |found| at + found)
                    });
                    *next = Some(position);
                    end = end.min(position);
                }
            }
            // Leave trailing whitespace and line breaks out of the run: canonicalization may drop
            // them. The run starts with another byte, so it never becomes empty.
            let mut run = &chunk[at..end];
            loop {
                run = match run {
                    [rest @ .., b'\r', b'\n'] | [rest @ .., b'\r'] => rest,
                    [rest @ .., b' '] if is_relaxed => rest,
                    _ => break,
                };
            }
            self.write_content(run);
            at += run.len();
            at += self.skip_to_content(&chunk[at..]);
        }
    }

    /// Records the line endings and reducible whitespace at the start of `bytes` as pending.
    /// Returns their length.
    fn skip_to_content(&mut self, bytes: &[u8]) -> usize {
        for (at, byte) in bytes.iter().enumerate() {
            if std::mem::take(&mut self.pending_cr) {
                if *byte == b'\n' {
                    self.pending_line_ends += 1;
                    self.pending_space = false;
                    continue;
                }
                self.write_content(b"\r");
            }
            match byte {
                b'\r' => self.pending_cr = true,
                b' ' | b'\t' if self.form == Canonicalization::Relaxed => self.pending_space = true,
                _ => return at,
            }
        }
        bytes.len()
    }

    pub(super) fn finish(mut self) -> HashedBody {
        if self.pending_cr {
            self.write_content(b"\r");
        }
        // An empty body becomes CRLF under simple canonicalization, and stays empty under relaxed
        // canonicalization.
        if self.has_content || self.form == Canonicalization::Simple {
            self.sink.write(b"\r\n");
        }
        let mut sink = self.sink;
        sink.flush();
        HashedBody {
            form: self.form,
            hash: sink.context.finish(),
            length: sink.bytes_hashed,
            prefixes: sink.prefixes,
        }
    }

    /// Hashes `text`, preceded by any pending line endings and whitespace.
    fn write_content(&mut self, text: &[u8]) {
        for _ in 0..std::mem::take(&mut self.pending_line_ends) {
            self.sink.write(b"\r\n");
        }
        if std::mem::take(&mut self.pending_space) {
            self.sink.write(b" ");
        }
        self.has_content = true;
        self.sink.write(text);
    }
}

impl HashWriter {
    fn write(&mut self, bytes: &[u8]) {
        if bytes.len() >= UNBUFFERED_BYTES_MIN {
            self.flush();
            return self.hash(bytes);
        }
        if self.buffer.len() + bytes.len() > HASH_BUFFER_BYTES {
            self.flush();
        }
        self.buffer.extend_from_slice(bytes);
    }

    fn flush(&mut self) {
        let mut buffer = std::mem::take(&mut self.buffer);
        self.hash(&buffer);
        buffer.clear();
        self.buffer = buffer;
    }

    fn hash(&mut self, mut rest: &[u8]) {
        while let Some(&length) = self.lengths.last() {
            let missing = usize::try_from(length - self.bytes_hashed).unwrap_or(usize::MAX);
            let Some((within, beyond)) = rest.split_at_checked(missing) else {
                break;
            };
            self.context.update(within);
            self.prefixes.push((length, self.context.clone().finish()));
            self.lengths.pop();
            (self.bytes_hashed, rest) = (length, beyond);
        }
        self.context.update(rest);
        self.bytes_hashed += rest.len() as u64;
    }
}
