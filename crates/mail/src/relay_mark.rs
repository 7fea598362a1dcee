//! The mark by which a delivery node recognizes the edge nodes of its own relay.
//!
//! An edge ends the first line of its EHLO or HELO reply with it. It is part of the session and not
//! of the message, so no tenant can remove it, and a content filter that returns our mail from its
//! own address keeps working. It is no secret: a server that copies it only makes us defer the mail
//! for that server.

use std::fmt::Write;

use crate::{Digest, Reply};

/// Bytes of the digest that are shown: enough that no two relays share a mark.
const MARK_BYTES: usize = 8;
/// The mark of an edge that has not reached its queue yet, and so may belong to any relay.
const UNKNOWN: &str = "(relay starting)";

/// Identifies a relay in its reply to EHLO or HELO.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelayMark(String);

impl RelayMark {
    /// The mark of the relay with this cluster id, which is empty while it is not known.
    pub fn new(cluster_id: &[u8]) -> RelayMark {
        if cluster_id.is_empty() {
            return RelayMark(UNKNOWN.into());
        }
        let digest = Digest::compute(&[b"relay mark ", cluster_id].concat());
        let mut text = String::from("(relay ");
        for byte in &digest.0[..MARK_BYTES] {
            let _ = write!(text, "{byte:02x}");
        }
        RelayMark(text + ")")
    }

    /// The text for that reply.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether this reply to EHLO or HELO may come from the same relay.
    pub fn matches_reply(&self, reply: &Reply) -> bool {
        let first = reply.lines().next().unwrap_or_default();
        first.ends_with(&self.0) || first.ends_with(UNKNOWN)
    }
}
