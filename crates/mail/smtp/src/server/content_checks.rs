//! Measures message content and checks it against the limits, however the content is framed: by
//! DATA, by BDAT, or by another protocol such as HTTP.

use std::sync::Arc;

use bytes::Bytes;
use message::header::HeaderScanner;
use message::{Envelope, Reply};

use crate::line_ends::LineEndingNormalizer;
use crate::server::CommitRequest;

/// The limits on the content of one message.
#[derive(Clone, Copy, Debug)]
pub(super) struct ContentLimits {
    pub message_bytes_max: u64,
    pub header_bytes_max: usize,
    pub received_max: u32,
}

/// What is known about the content received so far.
#[derive(Debug)]
pub(super) struct ContentMeter {
    limits: ContentLimits,
    scanner: HeaderScanner,
    /// The header block is above its limit.
    header_too_large: bool,
    /// Whether any byte above 127 was received.
    eight_bit: bool,
    /// Size in bytes without dot-stuffing, including discarded bytes.
    pub size: u64,
    /// Total bytes of length-prefixed chunks before line endings are normalized. Counted separately
    /// because `size` does not grow during a run of carriage returns.
    pub chunk_bytes: u64,
}

impl ContentMeter {
    pub fn new(limits: ContentLimits) -> ContentMeter {
        ContentMeter {
            limits,
            scanner: HeaderScanner::new(limits.header_bytes_max),
            header_too_large: false,
            eight_bit: false,
            size: 0,
            chunk_bytes: 0,
        }
    }

    /// Measures the next piece of content, whose lines end with CRLF.
    pub fn measure(&mut self, piece: &[u8]) {
        self.size += piece.len() as u64;
        self.header_too_large = self.header_too_large || self.scanner.push(piece).is_err();
        self.eight_bit = self.eight_bit || !piece.is_ascii();
    }

    /// Returns a rejection if the content so far exceeds a limit. All measures only grow, so a
    /// rejected message stays rejected.
    pub fn limit_rejection(&self) -> Option<Reply> {
        if self.header_too_large {
            Some(Reply::header_too_large())
        } else if self.size.max(self.chunk_bytes) > self.limits.message_bytes_max {
            // RFC 1870 6.3: enforce the limit while reading, regardless of the declared size.
            Some(Reply::too_large())
        } else if self.scanner.received_field_count() > self.limits.received_max {
            Some(Reply::too_many_hops())
        } else {
            None
        }
    }

    pub fn into_commit_request(self, envelope: Arc<Envelope>) -> CommitRequest {
        CommitRequest {
            envelope,
            size: self.size,
            eight_bit: self.eight_bit,
            header: self.scanner.finish(),
        }
    }
}

/// A submitter's content that arrives outside an SMTP session. It is repaired and checked like the
/// chunks of BDAT.
#[derive(Debug)]
pub struct SubmittedContent {
    normalizer: LineEndingNormalizer,
    meter: ContentMeter,
}

impl SubmittedContent {
    /// Starts a message of at most `message_bytes_max` bytes.
    pub fn new(message_bytes_max: u64) -> SubmittedContent {
        SubmittedContent {
            normalizer: LineEndingNormalizer::for_bdat(),
            meter: ContentMeter::new(ContentLimits {
                message_bytes_max,
                header_bytes_max: message::limits::HEADER_BYTES_MAX,
                received_max: message::limits::RECEIVED_FIELDS_MAX,
            }),
        }
    }

    /// Returns the next piece with its line endings normalized. It is copied only if that changes
    /// it.
    ///
    /// # Errors
    /// Returns the rejection once the content exceeds a limit.
    pub fn push(&mut self, piece: Bytes) -> Result<Bytes, Reply> {
        self.meter.chunk_bytes += piece.len() as u64;
        let piece = self.normalizer.normalize_chunk(piece);
        self.meter.measure(&piece);
        self.meter.limit_rejection().map_or(Ok(piece), Err)
    }

    /// Returns whether the content ends mid-line. The caller must then push CRLF before it
    /// finishes, because delivery with DATA requires it (RFC 5321 4.1.1.4).
    pub fn is_within_line(&self) -> bool {
        self.normalizer.is_within_line()
    }

    /// Ends the content.
    pub fn finish(self, envelope: Arc<Envelope>) -> CommitRequest {
        self.meter.into_commit_request(envelope)
    }
}

#[cfg(test)]
mod tests {
    use message::ReversePath;

    use super::*;

    #[test]
    fn submitted_content_is_normalized_and_measured_in_any_pieces() {
        let sent = "Subject: é\n\n.\na\r\n..b\rc\r";
        let expected = "Subject: é\r\n\r\n.\r\na\r\n..b c\r\n";
        for size in 1..=sent.len() {
            let (mut content, mut taken) = (SubmittedContent::new(100), Vec::new());
            for piece in sent.as_bytes().chunks(size) {
                taken.extend(content.push(Bytes::copy_from_slice(piece)).unwrap());
            }
            assert!(content.is_within_line());
            taken.extend(content.push(Bytes::from_static(b"\r\n")).unwrap());
            assert_eq!(taken, expected.as_bytes(), "in pieces of {size}");
            let commit = content.finish(Envelope::new(ReversePath::Null).into());
            assert_eq!(commit.size, expected.len() as u64);
            assert!(commit.eight_bit && commit.header.eight_bit);
        }
    }

    #[test]
    fn submitted_content_has_the_limits_of_smtp() {
        for (line, count, reply) in [
            ("\n", 300_000, Reply::too_large()),
            ("\r", 500_001, Reply::too_large()),
            ("Received: x\n", 101, Reply::too_many_hops()),
            ("X-Padding: 0123456789\n", 12_000, Reply::header_too_large()),
        ] {
            let pushed = SubmittedContent::new(500_000).push(line.repeat(count).into());
            assert_eq!(pushed.err(), Some(reply), "{line:?}");
        }
    }
}
