//! The digest of a body: computed at the edge, checked by the queue and before delivery.

use std::fmt;

/// xxh3-128 of a body. It finds damage; it is no signature: nodes are authenticated by their certificates.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Digest(pub [u8; 16]);

impl Digest {
    /// The digest of a whole body.
    pub fn compute(body: &[u8]) -> Digest {
        Digest(xxhash_rust::xxh3::xxh3_128(body).to_be_bytes())
    }

    /// From 16 octets as they travel; `None` for any other length.
    pub fn from_slice(bytes: &[u8]) -> Option<Digest> {
        bytes.try_into().ok().map(Digest)
    }
}

/// Builds a [`Digest`] from a body that comes in pieces.
#[derive(Clone, Default)]
pub struct Digester(xxhash_rust::xxh3::Xxh3);

impl Digester {
    /// Takes the next octets of the body.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// The digest of all octets so far.
    pub fn finish(&self) -> Digest {
        Digest(self.0.digest128().to_be_bytes())
    }
}

/// The first octets of a body: the fields that the relay added. They are known at the final dot only, when the content is stored
/// already, so each part has a digest of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HeadDigest {
    /// Octets.
    pub size: u32,
    /// Of these octets.
    pub digest: Digest,
}

/// What the parts of a body must be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BodyDigest {
    /// `None`: the body has one part.
    pub head: Option<HeadDigest>,
    /// Of what follows the head.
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
    /// Whether these are the digests of `body`.
    pub fn matches(self, body: &[u8]) -> bool {
        let mut check = BodyVerifier::new(self);
        check.update(body);
        check.is_valid()
    }
}

/// Compares a body that comes in pieces with its digests.
#[derive(Clone)]
pub struct BodyVerifier {
    expected: BodyDigest,
    /// Octets of the head that are still to come.
    head_left: usize,
    damaged: bool,
    digester: Digester,
}

impl BodyVerifier {
    /// Nothing came yet.
    pub fn new(expected: BodyDigest) -> BodyVerifier {
        BodyVerifier {
            expected,
            head_left: expected.head.map_or(0, |head| head.size as usize),
            damaged: false,
            digester: Digester::default(),
        }
    }

    /// Takes the next octets of the body.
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

    /// Whether all octets so far are the body.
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
            head: Some(HeadDigest {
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
