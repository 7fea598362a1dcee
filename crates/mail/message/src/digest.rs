//! Message body digests. An edge node computes the digest on receipt; the queue checks it, and it
//! is checked again before delivery.

use std::fmt;

/// The xxh3-128 hash of a body. Detects corruption but is not cryptographic; nodes are
/// authenticated by their certificates.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Digest(pub [u8; 16]);

impl Digest {
    /// Computes the digest of a complete body.
    pub fn compute(body: &[u8]) -> Digest {
        Digest(xxhash_rust::xxh3::xxh3_128(body).to_be_bytes())
    }

    /// Parses the 16-byte wire form. Returns `None` for any other length.
    pub fn from_slice(bytes: &[u8]) -> Option<Digest> {
        bytes.try_into().ok().map(Digest)
    }
}

/// Computes a [`Digest`] incrementally.
#[derive(Clone, Default)]
pub struct DigestHasher(xxhash_rust::xxh3::Xxh3);

impl DigestHasher {
    /// Hashes the next bytes of the body.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the digest of the bytes so far.
    pub fn finish(&self) -> Digest {
        Digest(self.0.digest128().to_be_bytes())
    }
}

/// Size and digest of the header fields that the relay prepends to a message. The fields are known
/// only at the end of DATA, after the content is stored, so they have a separate digest.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PrependedHeaderDigest {
    /// Size in bytes.
    pub size: u32,
    /// Digest of the prepended fields.
    pub digest: Digest,
}

/// The expected digests of a stored message: one for the header fields that the relay prepended,
/// and one for the received content.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BodyDigest {
    /// The size and digest of the header fields that the relay prepended, or `None` if `content`
    /// covers the whole message.
    pub head: Option<PrependedHeaderDigest>,
    /// Digest of the content that follows the prepended header fields.
    pub content: Digest,
}

impl From<Digest> for BodyDigest {
    fn from(content: Digest) -> BodyDigest {
        BodyDigest {
            head: None,
            content,
        }
    }
}

impl BodyDigest {
    /// Returns whether `body` matches these digests.
    pub fn matches(self, body: &[u8]) -> bool {
        let mut check = BodyVerifier::new(self);
        check.update(body);
        check.is_valid()
    }
}

/// Verifies a body against its digests incrementally.
#[derive(Clone)]
pub struct BodyVerifier {
    expected: BodyDigest,
    /// Number of bytes of the prepended header fields that have not been hashed yet.
    head_left: usize,
    damaged: bool,
    digester: DigestHasher,
}

impl BodyVerifier {
    /// Creates a verifier for the given digests.
    pub fn new(expected: BodyDigest) -> BodyVerifier {
        BodyVerifier {
            expected,
            head_left: expected.head.map_or(0, |head| head.size as usize),
            damaged: false,
            digester: DigestHasher::default(),
        }
    }

    /// Hashes the next bytes of the body.
    pub fn update(&mut self, bytes: &[u8]) {
        let (head, content) = bytes.split_at(self.head_left.min(bytes.len()));
        if !head.is_empty() {
            self.digester.update(head);
            self.head_left -= head.len();
            if self.head_left == 0 {
                let found = std::mem::take(&mut self.digester).finish();
                self.damaged = self.expected.head.is_none_or(|head| head.digest != found);
            }
        }
        self.digester.update(content);
    }

    /// Returns whether the bytes so far match the expected digests.
    pub fn is_valid(&self) -> bool {
        self.head_left == 0 && !self.damaged && self.digester.finish() == self.expected.content
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for b in self.0 {
            write!(f, "{b:02x}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verifies_both_parts_at_any_chunk_boundary() {
        let (head, content) = (b"Received: by mx\r\n", b"Subject: x\r\n\r\nbody\r\n");
        let whole = [&head[..], content].concat();
        let apart = BodyDigest {
            head: Some(PrependedHeaderDigest {
                size: head.len() as u32,
                digest: Digest::compute(head),
            }),
            content: Digest::compute(content),
        };
        for expected in [apart, Digest::compute(&whole).into()] {
            for cut in 0..=whole.len() {
                let mut check = BodyVerifier::new(expected);
                check.update(&whole[..cut]);
                assert_eq!(check.is_valid(), cut == whole.len());
                check.update(&whole[cut..]);
                assert!(check.is_valid());
            }
            for at in 0..whole.len() {
                let mut damaged = whole.clone();
                damaged[at] ^= 1;
                assert!(!expected.matches(&damaged), "octet {at}");
            }
        }
    }
}
