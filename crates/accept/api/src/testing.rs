//! Helpers for the tests of this crate.

use crate::{Context, Outgoing};

/// 2027-01-15T08:00:00Z, and a fixed boundary.
pub(crate) const CONTEXT: Context = Context {
    now_ms: 1_800_000_000_000,
    random: 0x0123_4567_89ab_cdef_0123_4567_89ab_cdef,
};

/// Returns the whole content of a message.
pub(crate) fn content(outgoing: &Outgoing) -> Vec<u8> {
    outgoing.content.concat()
}
