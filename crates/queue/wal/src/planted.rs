//! Deliberate log bugs that the simulator must detect. Without the `planted-bugs` feature, every
//! check for one is a constant `false`.

/// A bug that can be injected into the log.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub enum InjectedBug {
    /// A write is acknowledged without fdatasync.
    NoSync,
    /// The directory entry of a new segment is not synced.
    NoDirSync,
    /// Recovery accepts a final batch with torn payloads.
    AcceptTornBatch,
    /// Recovery skips old segments although their entries are not truncated.
    SkipNeededSegments,
}

#[cfg(feature = "planted-bugs")]
mod cell {
    use std::cell::Cell;

    use super::InjectedBug;

    thread_local! {
        static INJECTED_BUG: Cell<Option<InjectedBug>> = const { Cell::new(None) };
    }

    /// Injects a bug into all logs this thread writes or opens from now on. `None` disables
    /// injection.
    pub fn inject_bug(mutation: Option<InjectedBug>) {
        INJECTED_BUG.set(mutation);
    }

    pub(crate) fn planted(mutation: InjectedBug) -> bool {
        INJECTED_BUG.get() == Some(mutation)
    }
}

#[cfg(not(feature = "planted-bugs"))]
mod cell {
    use super::InjectedBug;

    pub(crate) const fn planted(_mutation: InjectedBug) -> bool {
        false
    }
}

#[cfg(feature = "planted-bugs")]
pub use cell::inject_bug;
pub(crate) use cell::planted;
