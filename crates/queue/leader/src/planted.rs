//! Injected leader bugs that the simulator must detect. Without the `planted-bugs` feature every
//! check is a constant `false`.

/// A bug that can be injected into a leader.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub enum PlantedBug {
    /// A leased item is sent when its grant is proposed, before it is applied.
    HandOutEarly,
    /// Lease sessions expire too early, before their delivery nodes stop sending.
    SessionsShort,
    /// The state machine version is raised without checking what other nodes support.
    VersionEarly,
    /// Items are treated as due or expired three seconds early.
    Hasty,
    /// A failure reported under a stale lease token is proposed to the log instead of being
    /// rejected.
    PassesStale,
    /// When a lease session reattaches, the leader does not resend the leased items that its
    /// delivery node did not list.
    ReattachSilent,
    /// The flow-control credit of a skipped lease grant is not refunded.
    CreditForgotten,
    /// A delivery result is acknowledged when proposed, before it is applied.
    SettledEarly,
    /// A message is acknowledged when proposed, before it is committed.
    AnsweredEarly,
    /// A keepalive is acknowledged on arrival, before it is applied.
    KeptAliveEarly,
    /// A leased item is sent to every delivery node.
    HandedToAll,
    /// A leader starts deciding after applying any entry, not only one of its own term.
    DecidesEarly,
    /// An item fails without a bounce.
    FailsSilently,
    /// A lease is revoked after a failed body read, although the item already reached its node in
    /// another transmission.
    TakesBackBlindly,
    /// A deposed leader with stale state reports unknown queue items as finished.
    TrustsOldRows,
    /// The separately stored leading header fields of a chunked message are treated as its whole
    /// body.
    HeadForBody,
    /// A bounce lists only the first of several failed recipients.
    NamesOne,
    /// An append that needs a newer state machine version is accepted before that version is active.
    AppendsEarly,
    /// A delivery node that does not support the active version gets a lease session.
    OldNodeServed,
    /// A new state machine version is activated without its one-hour waiting period.
    UpgradeSkipsWait,
    /// A new state machine version is activated although an administrator put the upgrade on hold.
    UpgradeIgnoresHold,
    /// A new state machine version is activated before edge and delivery nodes support it.
    UpgradeIgnoresClients,
    /// A delay notification lists a recipient whose NOTIFY parameter did not request one.
    NoticeUnwanted,
    /// Each delayed item gets its own delay notification, instead of one per message.
    NoticePerItem,
    /// A leased item is sent without the digest of the message's separately stored leading header
    /// fields.
    HeadNotHandedOut,
    /// A leased item is sent with the message's tenant instead of the item's own.
    OwnerOfMessage,
    /// A DSN belongs to the message's owner instead of its recipients' owner.
    ReportOfFirstOwner,
    /// A leased item is sent without the DSN parameters RET and ENVID.
    MessageDsnDropped,
    /// A leased item is sent without the DSN parameters NOTIFY and ORCPT.
    RecipientDsnDropped,
    /// A DSN omits ENVID.
    EnvidIgnored,
    /// A DSN omits ORCPT.
    OrcptIgnored,
    /// A DSN lacks the content despite RET=FULL.
    RetIgnored,
    /// A new state machine version still waits after an administrator has requested that the
    /// upgrade finish.
    UpgradeIgnoresFinish,
    /// Key-value records are written before state machine version 5 is active.
    RecordsEarly,
    /// When the disk is full, the leader also rejects deleting or replacing key-value records.
    FullRefusesDeletes,
    /// Expired key-value records are not removed until the next write.
    ExpiredRecordsStay,
    /// Cluster time follows a wall clock that jumps far ahead.
    FollowsClockJump,
    /// The age of a message id is measured in cluster time instead of wall time.
    StaleByClusterTime,
    /// An append with an idempotency key is acknowledged at commit, before its key is checked.
    KeyAnsweredAtCommit,
    /// A retry with a used idempotency key is refused when the disks are full.
    FullRefusesDuplicates,
    /// Expired idempotency keys stay until the shard has other entries.
    ExpiredKeysStay,
    /// The lifetime of scheduled mail counts from its arrival.
    ExpiryFromArrival,
    /// Scheduled mail is sent when cluster time is there, although wall time is not.
    SendTimeByClusterTime,
    /// A leased item is sent with the message's envelope sender instead of the item's own.
    ItemReturnPathIgnored,
    /// A result's source address is written before state machine version 6 is active.
    SourceAddressEarly,
}

#[cfg(feature = "planted-bugs")]
mod cell {
    use std::cell::Cell;

    use queue::{Effect, LeaseToken};

    use super::PlantedBug;

    thread_local! {
        static INJECTED_BUG: Cell<Option<PlantedBug>> = const { Cell::new(None) };
        static LAST_APPLIED_INDEX: Cell<u64> = const { Cell::new(0) };
    }

    /// Injects a bug into the leaders that this thread runs from now on. `None` removes it.
    pub fn plant(mutation: Option<PlantedBug>) {
        INJECTED_BUG.set(mutation);
        LAST_APPLIED_INDEX.set(0);
    }

    pub(crate) fn planted(mutation: PlantedBug) -> bool {
        INJECTED_BUG.get() == Some(mutation)
    }

    /// Tracks the index of the last applied log entry, using the lease tokens among its effects.
    /// Used by the injected bug that sends items before their lease is applied.
    pub(crate) fn follow(effects: &[Effect]) {
        let token = effects.iter().find_map(|effect| match effect {
            Effect::Granted { token, .. } => Some(token.0),
            _ => None,
        });
        LAST_APPLIED_INDEX.set(token.unwrap_or(LAST_APPLIED_INDEX.get() + 1));
    }

    /// Predicts the lease token (log index) of a proposed lease grant, given the number of log
    /// entries in flight.
    pub(crate) fn guess(entries_in_flight: usize) -> LeaseToken {
        LeaseToken(LAST_APPLIED_INDEX.get() + entries_in_flight as u64)
    }
}

#[cfg(not(feature = "planted-bugs"))]
mod cell {
    use queue::{Effect, LeaseToken};

    use super::PlantedBug;

    pub(crate) const fn planted(_mutation: PlantedBug) -> bool {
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
