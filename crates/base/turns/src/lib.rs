//! A semaphore that tenants share fairly.
//!
//! One tenant can use all the *common* turns. Once they are taken, a tenant gets one of the *spare*
//! turns only if it holds fewer turns than are left. So a tenant that was idle need not wait for a
//! busy one. A turn that ends goes to the waiting tenant that holds the fewest.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// A limited number of concurrent turns. Clones share them.
#[derive(Clone)]
pub struct Turns(Arc<Mutex<State>>);

/// One tenant's turn, which ends when this is dropped.
#[must_use]
pub struct Turn {
    turns: Turns,
    tenant: Arc<str>,
    ticket: u64,
}

struct State {
    common: usize,
    spare: usize,
    taken: usize,
    /// Counts requests and ended turns, to order them.
    sequence: u64,
    /// The tenants that hold or await a turn.
    tenants: HashMap<Arc<str>, Tenant>,
}

#[derive(Default)]
struct Tenant {
    held: usize,
    /// The sequence number at which the tenant arrived, or its last turn ended.
    in_line_since: u64,
    waiters: BTreeMap<u64, oneshot::Sender<()>>,
}

impl Turns {
    /// Allows `common` turns to any tenant, and `spare` more to tenants that hold few.
    pub fn new(common: usize, spare: usize) -> Turns {
        Turns(Arc::new(Mutex::new(State {
            common,
            spare,
            taken: 0,
            sequence: 0,
            tenants: HashMap::new(),
        })))
    }

    /// Waits for a turn. The caller must bound the number of waiters. Cancel safe.
    pub async fn take(&self, tenant: &str) -> Turn {
        let (turn, granted) = self.get_in_line(tenant);
        // The sender is dropped unused only together with `turn`.
        let _ = granted.await;
        turn
    }

    /// Waits for a turn, unless the tenant would then have more than `waiters_max` waiters. Cancel
    /// safe.
    pub async fn take_bounded(&self, tenant: &str, waiters_max: usize) -> Option<Turn> {
        let (turn, granted) = self.get_in_line(tenant);
        if self.0.lock().tenants[tenant].waiters.len() > waiters_max {
            return None;
        }
        let _ = granted.await;
        Some(turn)
    }

    fn get_in_line(&self, tenant: &str) -> (Turn, oneshot::Receiver<()>) {
        let (grant, granted) = oneshot::channel();
        let tenant = Arc::<str>::from(tenant);
        let mut state = self.0.lock();
        state.sequence += 1;
        let ticket = state.sequence;
        let own = state.tenants.entry(tenant.clone()).or_insert(Tenant {
            in_line_since: ticket,
            ..Tenant::default()
        });
        own.waiters.insert(ticket, grant);
        state.grant_free_turns();
        let turn = Turn {
            turns: self.clone(),
            tenant,
            ticket,
        };
        (turn, granted)
    }
}

impl State {
    fn grant_free_turns(&mut self) {
        loop {
            let left = self.common + self.spare - self.taken;
            let waiting = self.tenants.values_mut();
            let next = waiting
                .filter(|tenant| !tenant.waiters.is_empty())
                .min_by_key(|tenant| (tenant.held, tenant.in_line_since))
                .filter(|tenant| self.taken < self.common || tenant.held < left);
            let Some(tenant) = next else { return };
            if let Some((_, grant)) = tenant.waiters.pop_first() {
                tenant.held += 1;
                self.taken += 1;
                // If the waiter is being cancelled, dropping its `Turn` passes the turn on.
                let _ = grant.send(());
            }
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let state = &mut *self.turns.0.lock();
        let Some(own) = state.tenants.get_mut(&self.tenant) else {
            return;
        };
        if own.waiters.remove(&self.ticket).is_none() {
            state.taken -= 1;
            state.sequence += 1;
            own.held -= 1;
            own.in_line_since = state.sequence;
        }
        if own.held == 0 && own.waiters.is_empty() {
            state.tenants.remove(&self.tenant);
        }
        state.grant_free_turns();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn take_all(turns: &Turns, tenant: &str) -> Vec<Turn> {
        std::iter::from_fn(|| turns.take(tenant).now_or_never()).collect()
    }

    #[test]
    fn a_lone_tenant_gets_the_common_turns_and_leaves_the_spare_ones() {
        let turns = Turns::new(40, 8);
        let held = ["a", "b", "c", "d", "e", "f"].map(|tenant| take_all(&turns, tenant));
        assert_eq!(held.each_ref().map(Vec::len), [40, 4, 2, 1, 1, 0]);
        drop(held);
        assert!(turns.0.lock().tenants.is_empty());
    }

    #[test]
    fn a_backlog_does_not_go_before_a_later_tenant() {
        let turns = Turns::new(1, 0);
        let first = take_all(&turns, "busy");
        let mut backlog = turns.take("busy").boxed();
        let mut later = turns.take("quiet").boxed();
        assert!((&mut backlog).now_or_never().is_none());
        assert!((&mut later).now_or_never().is_none());
        drop(first);
        assert!((&mut backlog).now_or_never().is_none());
        drop(later.now_or_never().unwrap());
        assert!(backlog.now_or_never().is_some());
    }

    #[test]
    fn waiters_are_bounded_for_each_tenant_and_end_with_their_caller() {
        let turns = Turns::new(1, 0);
        let first = take_all(&turns, "busy");
        let is_refused =
            |tenant| matches!(turns.take_bounded(tenant, 1).now_or_never(), Some(None));
        let mut waiter = turns.take_bounded("busy", 1).boxed();
        assert!((&mut waiter).now_or_never().is_none());
        assert!(is_refused("busy") && !is_refused("quiet"));
        // The waiter is cancelled after it was given the turn.
        drop((first, waiter));
        assert_eq!(take_all(&turns, "quiet").len(), 1);
    }
}
