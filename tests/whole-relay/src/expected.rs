//! The breaches that are known and do not fail the test.

use crate::finding::Finding;

/// Kinds of finding, such as `Vanished/alias`, each with the reason why it is tolerated.
const EXPECTED: &[(&str, &str)] = &[(
    "OrdinaryRefused/late-bounce-after-restore",
    "inbound mail makes a new SRS key before `restore --suppressions` has restored the old one",
)];

impl Finding {
    /// Returns the reason why this kind of finding is tolerated, if it is.
    pub fn excuse(&self) -> Option<&'static str> {
        EXPECTED
            .iter()
            .find(|(kind, _)| *kind == self.kind)
            .map(|(_, reason)| *reason)
    }
}
