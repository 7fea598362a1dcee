//! Why a delivery node leaves hosts alone for a while.

use std::sync::Arc;
use std::time::Duration;

/// How long a next hop is left alone, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pause {
    /// How long, from the moment when it was said.
    pub duration: Duration,
    /// For whom only the cause counts.
    pub cause: PauseCause,
    /// The same for people: what its hosts said, or what happened.
    pub text: Arc<str>,
}

/// Why a next hop is left alone. A person who mended the cause may end the pause, unless the next hop asked for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PauseCause {
    /// No host can be reached.
    Unreachable,
    /// It refuses us as we are set up, or ends connections.
    Refused,
    /// It said "later" itself: it is left alone until then.
    Asked,
}
