//! Tracks failing milters and block lists, so that each outage is logged once at its start and once
//! at its end.

use std::collections::HashSet;

use parking_lot::Mutex;

/// Names of the currently failing services. They come from the config, so the set stays small.
#[derive(Debug, Default)]
pub(crate) struct OutageTracker(Mutex<HashSet<String>>);

impl OutageTracker {
    /// Records a failure. Returns true if this starts an outage.
    pub fn record_failure(&self, name: &str) -> bool {
        self.0.lock().insert(name.to_owned())
    }

    /// Records a success. Returns true if this ends an outage.
    pub fn record_success(&self, name: &str) -> bool {
        self.0.lock().remove(name)
    }
}
