//! Deliberate delivery node bugs that the simulator must detect. Without the `planted-bugs`
//! feature, every check is a constant `false`.

/// A deliberate bug in a delivery node.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub enum Mutation {
    /// Final dots are sent although the leader has stopped responding.
    NoFence,
    /// A keepalive counts from when its response arrived instead of when it was sent.
    KeepaliveCountedFromResponse,
    /// The response to any `OpenSession` is accepted, not only to the latest.
    AcceptsStaleOpenResponse,
    /// A lease grant is forgotten as soon as it is settled or released.
    ForgetsGrants,
    /// Revoked items are still sent.
    RevokeIgnored,
    /// An item leased under an ended lease session is sent under the current session.
    SendsUnderWrongSession,
    /// A settle response for an earlier attempt ends the current one.
    StaleSettleEndsCurrentAttempt,
    /// Items past their final dot are not claimed when opening a new lease session.
    PastDotItemsNotClaimed,
    /// A final dot is sent without being journaled.
    FinalDotNotJournaled,
    /// Results are sent to the queue without being journaled.
    ResultsNotJournaled,
    /// Items past their final dot are released at shutdown.
    ReleasesInDoubtItems,
    /// A partially delivered item is released.
    ReleasesPartlyDeliveredItem,
    /// A delivery node that is leaving starts an attempt.
    StartsWhileLeaving,
    /// Two different messages share a DKIM signature.
    SignatureSharedAcrossMessages,
    /// Queue items of two different tenants share a DKIM signature.
    SignatureSharedAcrossTenants,
    /// Queue items with and without an authenticated principal share a DKIM signature.
    SignatureIgnoresPrincipal,
    /// Next hops that rewrite different header fields get the same signature.
    SignatureIgnoresRewrittenFields,
}

#[cfg(feature = "planted-bugs")]
mod cell {
    use std::cell::Cell;

    use super::Mutation;

    thread_local! {
        static PLANTED: Cell<Option<Mutation>> = const { Cell::new(None) };
    }

    /// Enables a bug on the current thread, or disables it with `None`.
    pub fn plant(mutation: Option<Mutation>) {
        PLANTED.set(mutation);
    }

    pub(crate) fn planted(mutation: Mutation) -> bool {
        PLANTED.get() == Some(mutation)
    }
}

#[cfg(not(feature = "planted-bugs"))]
mod cell {
    use super::Mutation;

    pub(crate) const fn planted(_mutation: Mutation) -> bool {
        false
    }
}

#[cfg(feature = "planted-bugs")]
pub use cell::plant;
pub(crate) use cell::planted;
