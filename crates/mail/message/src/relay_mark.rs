//! Loop detection: a marker by which a delivery node recognizes the edge nodes of its own relay.
//!
//! An edge appends the marker to the first line of its EHLO or HELO reply. It is not part of the
//! message, so tenants cannot remove it, and content filters that reinject mail from their own
//! address keep working. It is not secret: a server that copies it only causes its own mail to be
//! deferred.

use std::fmt::Write;

use crate::{Digest, Reply};

/// Number of digest bytes in the marker; enough to avoid collisions between relays.
const MARKER_DIGEST_BYTES: usize = 8;
/// Marker of an edge that has not reached its queue yet, and so could belong to any relay.
const UNKNOWN_CLUSTER_MARKER: &str = "(relay starting)";

/// A marker that an edge node appends to its EHLO or HELO reply, so that delivery nodes of the same
/// relay can detect a mail loop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoopDetectionMarker(String);

impl LoopDetectionMarker {
    /// Creates the marker for a cluster. `cluster_id` is empty while it is unknown.
    pub fn new(cluster_id: &[u8]) -> LoopDetectionMarker {
        if cluster_id.is_empty() {
            return LoopDetectionMarker(UNKNOWN_CLUSTER_MARKER.into());
        }
        let digest = Digest::compute(&[b"relay mark ", cluster_id].concat());
        let mut text = String::from("(relay ");
        for byte in &digest.0[..MARKER_DIGEST_BYTES] {
            let _ = write!(text, "{byte:02x}");
        }
        LoopDetectionMarker(text + ")")
    }

    /// Returns the text to append to the EHLO or HELO reply.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether this reply to EHLO or HELO may come from the same relay.
    pub fn matches_reply(&self, reply: &Reply) -> bool {
        let first = reply.lines().next().unwrap_or_default();
        first.ends_with(&self.0) || first.ends_with(UNKNOWN_CLUSTER_MARKER)
    }
}
