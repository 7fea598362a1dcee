//! A fair queue for a limited number of places. Tenants take turns, and so do a tenant's accounts.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{Ledger, Owner};

/// How many places may be taken at a time. A turn that needs several places begins as soon as one
/// is free, so that cheaper turns cannot starve it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TurnLimits {
    pub node: usize,
    pub tenant: usize,
    pub account: usize,
    /// Maximum waiters of one account.
    pub waiters: usize,
}

#[derive(Clone, Debug)]
pub(crate) struct Turns(Arc<Mutex<TurnsState>>);

#[derive(Debug)]
struct TurnsState {
    limits: TurnLimits,
    taken: Ledger,
    /// The waiters by tenant and account, each in the order of their next turn. No list is empty.
    tenants: VecDeque<VecDeque<AccountQueue>>,
    last_id: u64,
}

#[derive(Debug)]
struct AccountQueue {
    owner: Owner,
    waiters: VecDeque<Waiter>,
}

#[derive(Debug)]
struct Waiter {
    id: u64,
    places: usize,
    wake: oneshot::Sender<()>,
}

/// Places that are taken or waited for. Dropping it gives up either.
#[derive(Debug)]
pub(crate) struct Turn {
    turns: Turns,
    owner: Owner,
    id: u64,
    places: usize,
}

impl Turns {
    pub fn new(limits: TurnLimits) -> Turns {
        Turns(Arc::new(Mutex::new(TurnsState {
            limits,
            taken: Ledger::default(),
            tenants: VecDeque::new(),
            last_id: 0,
        })))
    }

    /// Waits for a turn. Returns `None` at once if the account has too many waiters.
    pub async fn take(&self, owner: &Owner, places: usize) -> Option<Turn> {
        let (id, wait) = self.0.lock().join(owner, places)?;
        let turn = Turn {
            turns: self.clone(),
            owner: owner.clone(),
            id,
            places,
        };
        if let Some(wait) = wait {
            wait.await.ok()?;
        }
        Some(turn)
    }
}

impl TurnsState {
    fn has_place_for(&self, owner: &Owner) -> bool {
        let (taken, limits) = (self.taken.usage(owner), &self.limits);
        taken.node < limits.node && taken.tenant < limits.tenant && taken.account < limits.account
    }

    /// Returns the turn's ID, and what to wait for unless it begins at once. It overtakes nobody,
    /// because no waiter is left who could have a place.
    fn join(
        &mut self,
        owner: &Owner,
        places: usize,
    ) -> Option<(u64, Option<oneshot::Receiver<()>>)> {
        self.last_id += 1;
        let id = self.last_id;
        if self.has_place_for(owner) {
            self.taken.add(owner, places);
            return Some((id, None));
        }
        let tenant = self.position_of_tenant(owner).unwrap_or_else(|| {
            self.tenants.push_back(VecDeque::new());
            self.tenants.len() - 1
        });
        let accounts = &mut self.tenants[tenant];
        let account = accounts.iter().position(|it| it.owner == *owner);
        let account = account.unwrap_or_else(|| {
            let (owner, waiters) = (owner.clone(), VecDeque::new());
            accounts.push_back(AccountQueue { owner, waiters });
            accounts.len() - 1
        });
        let waiters = &mut accounts[account].waiters;
        if waiters.len() >= self.limits.waiters.max(1) {
            return None;
        }
        let (wake, wait) = oneshot::channel();
        waiters.push_back(Waiter { id, places, wake });
        Some((id, Some(wait)))
    }

    fn position_of_tenant(&self, owner: &Owner) -> Option<usize> {
        let mut tenants = self.tenants.iter();
        tenants.position(|accounts| accounts[0].owner.tenant == owner.tenant)
    }

    /// Removes a waiter. Returns `None` if its turn has already begun.
    fn leave(&mut self, owner: &Owner, id: u64) -> Option<Waiter> {
        let tenant = self.position_of_tenant(owner)?;
        let accounts = &mut self.tenants[tenant];
        let account = accounts.iter().position(|it| it.owner == *owner)?;
        let waiters = &mut accounts[account].waiters;
        let waiter = waiters.remove(waiters.binary_search_by_key(&id, |it| it.id).ok()?);
        if waiters.is_empty() {
            accounts.remove(account);
        }
        if accounts.is_empty() {
            self.tenants.remove(tenant);
        }
        waiter
    }

    /// Begins the next turn, and moves its account and tenant to the back. Returns `None` if no
    /// waiter can have a place.
    fn begin_next(&mut self) -> Option<()> {
        let mut tenants = self.tenants.iter().enumerate();
        let (tenant, account) = tenants.find_map(|(tenant, accounts)| {
            let account = accounts.iter().position(|it| self.has_place_for(&it.owner));
            Some((tenant, account?))
        })?;
        let mut accounts = self.tenants.remove(tenant)?;
        let mut queue = accounts.remove(account)?;
        let waiter = queue.waiters.pop_front()?;
        self.taken.add(&queue.owner, waiter.places);
        // If the waiter is being cancelled, its `Turn` gives the places back.
        let _ = waiter.wake.send(());
        if !queue.waiters.is_empty() {
            accounts.push_back(queue);
        }
        if !accounts.is_empty() {
            self.tenants.push_back(accounts);
        }
        Some(())
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut state = self.turns.0.lock();
        if state.leave(&self.owner, self.id).is_none() {
            state.taken.remove(&self.owner, self.places);
            while state.begin_next().is_some() {}
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use futures::{FutureExt, poll};

    use super::*;

    const ONE_AT_A_TIME: TurnLimits = TurnLimits {
        node: 1,
        tenant: 1,
        account: 1,
        waiters: 3,
    };

    #[tokio::test]
    async fn tenants_and_their_accounts_take_turns() {
        let (turns, order) = (Turns::new(ONE_AT_A_TIME), Mutex::new(Vec::new()));
        let first = turns.take(&Owner::default(), 1).await;
        let run = async |name: &'static str| {
            let _turn = turns.take(&Owner::new(&name[..1], name), 1).await.unwrap();
            order.lock().push(name);
        };
        let mut all = join_all(["a1", "a1", "a1", "a2", "b1", "b1"].map(run));
        assert!(poll!(&mut all).is_pending());
        drop(first);
        all.await;
        assert_eq!(*order.lock(), ["a1", "b1", "a2", "b1", "a1", "a1"]);
    }

    #[tokio::test]
    async fn waiters_are_bounded_and_can_leave() {
        let (turns, owner) = (Turns::new(ONE_AT_A_TIME), Owner::new("a", "1"));
        let first = turns.take(&owner, 5).await;
        let mut waiters = Vec::from_iter((0..3).map(|_| Box::pin(turns.take(&owner, 1))));
        for waiter in &mut waiters {
            assert!(poll!(waiter).is_pending());
        }
        assert!(turns.take(&owner, 1).await.is_none());
        waiters.pop();
        assert!(
            turns.take(&owner, 1).now_or_never().is_none(),
            "it may wait"
        );

        // The first waiter has its turn, but leaves before it learns that.
        drop((first, waiters));
        let state = turns.0.lock();
        assert!(state.tenants.is_empty() && state.taken.usage(&owner).node == 0);
    }
}
