//! Bugs of a leader's decisions that the simulator must find. They exist only behind the feature `planted-bugs`; without it,
//! asking for one is a constant `false`.

/// A bug of a leader.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub enum Mutation {
    /// A grant is handed out when it is proposed.
    HandOutEarly,
    /// Lease sessions end before their nodes fence themselves.
    SessionsShort,
    /// The version of the state machine is raised without looking at what the others know.
    VersionEarly,
    /// What is due or expires in three seconds is taken to be due or expired.
    Hasty,
    /// A failure under an old token is not refused before the log.
    PassesStale,
    /// A lease session on a new stream is not given what its node does not list.
    ReattachSilent,
    /// The credit of a grant that was not made is not given back.
    CreditForgotten,
    /// A settle is answered when it is proposed.
    SettledEarly,
    /// A message is answered when it is proposed.
    AnsweredEarly,
    /// A keepalive is answered when it comes.
    KeptAliveEarly,
    /// An item is handed out to every node.
    HandedToAll,
    /// A leader decides when it has applied any entry, and not one of its own term.
    DecidesEarly,
    /// An item fails without a report.
    FailsSilently,
    /// An item whose body could not be read for one handout is taken back, though another handout brought it to its node.
    TakesBackBlindly,
    /// A leader that was replaced, and does not know it, says of items that it never heard of that they are over.
    TrustsOldRows,
    /// The head of a message whose content came in chunks is taken for all of it.
    HeadForBody,
    /// Of several recipients that failed a report names the first.
    NamesOne,
    /// An append of version 4 is taken before that version is in force.
    AppendsEarly,
    /// A delivery node that does not know the version in force gets a lease session.
    OldNodeServed,
    /// A new version does not wait for its hour.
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
    /// A report belongs to the message's owner instead of its recipients' owner.
    ReportOfFirstOwner,
    /// A handout lacks RET and ENVID.
    MessageDsnDropped,
    /// A handout lacks NOTIFY and ORCPT.
    RecipientDsnDropped,
    /// A report does not quote ENVID.
    EnvidIgnored,
    /// A report does not quote ORCPT.
    OrcptIgnored,
    /// A report lacks the content despite RET=FULL.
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

    /// Plants a bug in the leaders that this thread runs from now on, or none.
    pub fn plant(mutation: Option<Mutation>) {
        PLANTED.set(mutation);
        APPLIED.set(0);
    }

    pub(crate) fn planted(mutation: Mutation) -> bool {
        PLANTED.get() == Some(mutation)
    }

    /// An entry was applied: its grants tell its index.
    pub(crate) fn follow(effects: &[Effect]) {
        let token = effects.iter().find_map(|effect| match effect {
            Effect::Granted { token, .. } => Some(token.0),
            _ => None,
        });
        APPLIED.set(token.unwrap_or(APPLIED.get() + 1));
    }

    /// The token that a grant will probably have, with so many entries on their way.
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
