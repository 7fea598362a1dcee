//! Which milters and block lists do not work at present, so that the log has a line when that begins and one when it ends.

use std::collections::HashSet;
use std::sync::Mutex;

use crate::lock;

/// Names that somebody declared, so there are few.
#[derive(Debug, Default)]
pub(crate) struct Outages(Mutex<HashSet<String>>);

impl Outages {
    /// It failed; true: that is news.
    pub fn record_failure(&self, name: &str) -> bool {
        lock(&self.0).insert(name.to_owned())
    }

    /// It worked; true: that is news.
    pub fn record_success(&self, name: &str) -> bool {
        lock(&self.0).remove(name)
    }
}
