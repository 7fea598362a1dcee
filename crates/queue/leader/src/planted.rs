//! Injected leader bugs that the simulator must detect. Without the `planted-bugs` feature every
//! check is a constant `false`.

/// A bug that can be injected into a leader.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub enum Mutation {
    /// A leased item is sent when its grant is proposed, before it is applied.
    HandOutEarly,
    /// Lease sessions end before their nodes fence themselves.
    SessionsShort,
    /// The state machine version is raised without checking what other nodes support.
    VersionEarly,
    /// Items are treated as due or expired three seconds early.
    Hasty,
    /// A failure under an old token is not refused before the log.
    PassesStale,
    /// A reattached lease session is not resent the items that its node did not list.
    ReattachSilent,
    /// The credit of a grant that was not made is not given back.
    CreditForgotten,
    /// A settle is acknowledged when proposed, before it is applied.
    SettledEarly,
    /// A message is acknowledged when proposed, before it is committed.
    AnsweredEarly,
    /// A keepalive is acknowledged on arrival, before it is applied.
    KeptAliveEarly,
    /// An item is handed out to every node.
    HandedToAll,
    /// A leader starts deciding after applying any entry, not only one of its own term.
    DecidesEarly,
    /// An item fails without a bounce.
    FailsSilently,
    /// A lease is revoked after a failed body read, although another handout delivered the item to
    /// its node.
    TakesBackBlindly,
    /// A deposed leader with stale rows reports unknown items as finished.
    TrustsOldRows,
    /// The head of a chunked message is treated as its whole body.
    HeadForBody,
    /// A bounce lists only the first of several failed recipients.
    NamesOne,
    /// A version 4 append is accepted before that version is active.
    AppendsEarly,
    /// A delivery node that does not support the active version gets a lease session.
    OldNodeServed,
    /// A new version skips its one-hour wait.
    UpgradeSkipsWait,
    /// A new version comes into force while it is held.
    UpgradeIgnoresHold,
    /// A new version does not wait for edge and delivery nodes.
    UpgradeIgnoresClients,
    /// A delay notice names a recipient against its NOTIFY.
    NoticeUnwanted,
    /// Each late item gets a delay notice of its own.
    NoticePerItem,
    /// A handout lacks the digest of the head.
    HeadNotHandedOut,
    /// A handout names the message's owner instead of the item's.
    OwnerOfMessage,
    /// A DSN belongs to the message's owner instead of its recipients' owner.
    ReportOfFirstOwner,
    /// A handout lacks RET and ENVID.
    MessageDsnDropped,
    /// A handout lacks NOTIFY and ORCPT.
    RecipientDsnDropped,
    /// A DSN omits ENVID.
    EnvidIgnored,
    /// A DSN omits ORCPT.
    OrcptIgnored,
    /// A DSN lacks the content despite RET=FULL.
    RetIgnored,
    /// A new version still waits after the upgrade is finished.
    UpgradeIgnoresFinish,
    /// Records are written before version 5 is in force.
    RecordsEarly,
    /// A full disk refuses to delete or replace records.
    FullRefusesDeletes,
    /// Expired records stay until somebody writes.
    ExpiredRecordsStay,
    /// Cluster time follows a wall clock that jumps far ahead.
    FollowsClockJump,
    /// The age of a message id is measured in cluster time instead of wall time.
    StaleByClusterTime,
}

#[cfg(feature = "planted-bugs")]
mod cell {
    use std::cell::Cell;

    use queue::{Effect, LeaseToken};

    use super::Mutation;

    thread_local! {
        static PLANTED: Cell<Option<Mutation>> = const { Cell::new(None) };
        static APPLIED: Cell<u64> = const { Cell::new(0) };
    }

    /// Injects a bug into the leaders that this thread runs from now on. `None` removes it.
    pub fn plant(mutation: Option<Mutation>) {
        PLANTED.set(mutation);
        APPLIED.set(0);
    }

    pub(crate) fn planted(mutation: Mutation) -> bool {
        PLANTED.get() == Some(mutation)
    }

    /// Tracks the index of the last applied entry, using the tokens of its grants.
    pub(crate) fn follow(effects: &[Effect]) {
        let token = effects.iter().find_map(|effect| match effect {
            Effect::Granted { token, .. } => Some(token.0),
            _ => None,
        });
        APPLIED.set(token.unwrap_or(APPLIED.get() + 1));
    }

    /// Predicts a grant's token, given the number of entries in flight.
    pub(crate) fn guess(under_way: usize) -> LeaseToken {
        LeaseToken(APPLIED.get() + under_way as u64)
    }
}

#[cfg(not(feature = "planted-bugs"))]
mod cell {
    use queue::{Effect, LeaseToken};

    use super::Mutation;

    pub(crate) const fn planted(_mutation: Mutation) -> bool {
        false
    }

    pub(crate) const fn follow(_effects: &[Effect]) {}

    pub(crate) const fn guess(_under_way: usize) -> LeaseToken {
        LeaseToken(0)
    }
}

#[cfg(feature = "planted-bugs")]
pub use cell::plant;
pub(crate) use cell::{follow, guess, planted};
