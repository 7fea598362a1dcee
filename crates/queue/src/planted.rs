//! Bugs that the simulator must find. They exist only behind the feature `planted-bugs`; without it, asking for one is
//! a constant `false`, and `apply` reads nothing but its arguments.

/// A bug of the state machine.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub enum Mutation {
    /// The id of a finished message is forgotten within seconds.
    ForgetEarly,
    /// An item expires though its time has not come.
    ExpireEarly,
    /// An item is granted though it is not due.
    GrantEarly,
    /// A failure or deferral under an old token counts.
    StaleCounts,
    /// A success under an old token does not count.
    LateSuccessRefused,
    /// A lease session ends, and what it held stays leased.
    SessionsLeaveItems,
    /// What an entry does depends on what else its replica did.
    OwnOpinion,
    /// An upload that nobody ends is kept for ever.
    UploadsStay,
    /// Nothing says that a report is due.
    ReportForgotten,
    /// A report goes out, and what it told of is still to be told.
    ToldAgain,
    /// An item that waits for its next attempt is the message's tenant's, whosever it was.
    OwnerForgotten,
    /// What is to begin held is due at once.
    HoldIgnored,
    /// A report that the queue wrote gets no `AcceptedPut` event.
    ReportWithoutEvent,
    /// A hold gets no event.
    HoldWithoutEvent,
    /// A deferral is recorded as a bounce.
    DeferralEventFinal,
    /// Senders hear of failures of which they do not want to hear.
    NotifyIgnored,
    /// A node's machine is written before version 4 is in force.
    MachineEarly,
    /// A report is applied although an earlier one named its recipients.
    StaleReport,
    /// A report does not wait for the other recipients.
    ReportEarly,
    /// Each further failure postpones the report.
    ReportLate,
    /// A late success does not undo a failure that is not reported yet.
    FailureStays,
    /// A success is not reported although NOTIFY asks for it.
    SuccessUntold,
    /// A success is reported although the next hop reports it too.
    DsnPassedIgnored,
    /// A delay notice is sent again.
    NoticeRepeated,
    /// An append is accepted although its head does not match its digest.
    HeadUnchecked,
    /// A record is written although it does not have the expected revision.
    RevisionIgnored,
    /// A rewritten record expires at its former time.
    OldExpiryKept,
    /// A shard takes more records than its limit.
    RecordsUnlimited,
}

#[cfg(feature = "planted-bugs")]
mod cell {
    use std::cell::Cell;

    use super::Mutation;

    thread_local! {
        static PLANTED: Cell<Option<Mutation>> = const { Cell::new(None) };
        static APPLIED: Cell<u64> = const { Cell::new(0) };
    }

    /// Plants a bug in what this thread applies from now on, or none.
    pub fn plant(mutation: Option<Mutation>) {
        PLANTED.set(mutation);
    }

    pub(crate) fn planted(mutation: Mutation) -> bool {
        PLANTED.get() == Some(mutation)
    }

    /// Something that differs from replica to replica.
    pub(crate) fn opinion() -> u64 {
        if !planted(Mutation::OwnOpinion) {
            return 0;
        }
        APPLIED.set(APPLIED.get() + 1);
        u64::from(APPLIED.get().is_multiple_of(31))
    }
}

#[cfg(not(feature = "planted-bugs"))]
mod cell {
    use super::Mutation;

    pub(crate) const fn planted(_mutation: Mutation) -> bool {
        false
    }

    pub(crate) const fn opinion() -> u64 {
        planted(Mutation::OwnOpinion) as u64
    }
}

#[cfg(feature = "planted-bugs")]
pub use cell::plant;
pub(crate) use cell::{opinion, planted};
