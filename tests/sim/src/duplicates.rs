//! What remote servers took, and why something was taken twice: each second delivery has a cause that SMTP or a crash
//! forces, or the run fails.

use std::collections::{BTreeMap, BTreeSet};

use queue::{ItemId, LeaseSessionId, LeaseToken, RecipientId};

/// Why a remote server may be sent the same item again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum DuplicateCause {
    /// The delivery node died after the final dot, before it had the reply.
    DiedPastDot,
    /// The power failed after the reply, and the journal with it, before its settle was committed.
    LostJournal,
    /// The node kept the reply, but its lease session ran out before its settle was committed.
    SessionExpired,
}

#[derive(Clone, Copy, Debug)]
struct Acceptance {
    session: LeaseSessionId,
    token: LeaseToken,
    duplicate_cause: Option<DuplicateCause>,
    settled: bool,
    /// The remote server tells the sender of it.
    dsn_passed: bool,
}

/// What the queue may know of a recipient that a remote server took.
#[derive(Clone, Copy, Debug)]
pub struct AcceptanceSummary {
    /// It may have known nothing of it, or too late.
    pub in_doubt: bool,
    /// The remote server tells the sender of it.
    pub dsn_passed: bool,
}

/// All that remote servers said 250 to.
#[derive(Default)]
pub struct Deliveries {
    acceptances: BTreeMap<RecipientId, Vec<Acceptance>>,
    /// Lease sessions that ended; by their time to live?
    ended: BTreeMap<LeaseSessionId, bool>,
    /// Grants that a late success of another node ended.
    revoked: BTreeSet<(ItemId, LeaseSessionId)>,
    /// Second deliveries by cause.
    pub duplicates: BTreeMap<DuplicateCause, u64>,
}

impl Deliveries {
    /// `None`: no remote server took it.
    pub fn taken(&self, recipient: RecipientId) -> Option<AcceptanceSummary> {
        let taken = self.acceptances.get(&recipient)?;
        let late = |it: &Acceptance| self.ended.get(&it.session) == Some(&true);
        Some(AcceptanceSummary {
            in_doubt: taken.len() > 1
                || taken
                    .iter()
                    .any(|it| it.duplicate_cause.is_some() || late(it)),
            dsn_passed: taken.iter().any(|it| it.dsn_passed),
        })
    }

    /// A remote server took it for a recipient. `duplicate_cause`: the node will never know.
    pub fn accepted(
        &mut self,
        recipient: RecipientId,
        (session, token): (LeaseSessionId, LeaseToken),
        duplicate_cause: Option<DuplicateCause>,
        dsn_passed: bool,
    ) -> Result<(), String> {
        let taken = self.acceptances.entry(recipient).or_default();
        let ran_out = |session| self.ended.get(session).copied().unwrap_or(false);
        // Its reply was so long in coming that another node had the item before.
        let late = ran_out(&session);
        for before in taken.iter() {
            let ran_out = late || ran_out(&before.session) && !before.settled;
            let ran_out = ran_out.then_some(DuplicateCause::SessionExpired);
            let Some(window) = before.duplicate_cause.or(ran_out) else {
                return Err(format!(
                    "{recipient:?} is delivered under {token:?} of {session:?} and was under {:?} of {:?}, without a cause",
                    before.token, before.session
                ));
            };
            *self.duplicates.entry(window).or_default() += 1;
        }
        taken.push(Acceptance {
            session,
            token,
            duplicate_cause,
            settled: false,
            dsn_passed,
        });
        Ok(())
    }

    /// Power failed at a node: what its journal had of this grant is lost.
    pub fn journal_lost(&mut self, item: ItemId, token: LeaseToken) {
        self.each(item, token, |taken| {
            if !taken.settled {
                taken.duplicate_cause = Some(DuplicateCause::LostJournal);
            }
        });
    }

    /// A settle of this grant stands in the log: from now on there is no excuse, unless it came too late.
    pub fn settled(&mut self, item: ItemId, token: LeaseToken) {
        let ended = &self.ended;
        for taken in item_acceptances(&mut self.acceptances, item) {
            if taken.token == token && !taken.settled {
                taken.settled = true;
                if ended.get(&taken.session) == Some(&true) {
                    taken.duplicate_cause = taken
                        .duplicate_cause
                        .or(Some(DuplicateCause::SessionExpired));
                }
            }
        }
    }

    /// A late success ended the grant of another node, which may not know of it yet.
    pub fn revoked(&mut self, item: ItemId, session: LeaseSessionId) {
        self.revoked.insert((item, session));
    }

    pub fn was_revoked(&self, item: ItemId, session: LeaseSessionId) -> bool {
        self.revoked.contains(&(item, session))
    }

    /// A node keeps an item over its own restart, under a new lease session and number.
    pub fn transfer_grant(
        &mut self,
        item: ItemId,
        old: LeaseToken,
        session: LeaseSessionId,
        new: LeaseToken,
    ) {
        self.each(item, old, |taken| {
            (taken.session, taken.token) = (session, new);
        });
    }

    pub fn session_ended(&mut self, session: LeaseSessionId, expired: bool) {
        self.ended.insert(session, expired);
    }

    fn each(&mut self, item: ItemId, token: LeaseToken, change: impl FnMut(&mut Acceptance)) {
        item_acceptances(&mut self.acceptances, item)
            .filter(|taken| taken.token == token)
            .for_each(change);
    }
}

/// Of all recipients of an item.
fn item_acceptances(
    taken: &mut BTreeMap<RecipientId, Vec<Acceptance>>,
    item: ItemId,
) -> impl Iterator<Item = &mut Acceptance> {
    let all = [0, u32::MAX].map(|number| RecipientId { item, number });
    taken
        .range_mut(all[0]..=all[1])
        .flat_map(|(_, taken)| taken)
}
