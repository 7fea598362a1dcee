//! Counts how much of one resource each tenant and account holds.
//!
//! A share is a fraction of what the others leave. A tenant that is alone can therefore use most of
//! the resource, and there is always some left for the next.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use super::Owner;

/// A numerator and a denominator.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fraction(pub usize, pub usize);

impl Fraction {
    pub fn of(self, whole: usize) -> usize {
        whole.saturating_mul(self.0) / self.1
    }
}

/// How much of a resource one owner may hold.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shares {
    /// Of what the other tenants leave.
    pub tenant: Fraction,
    /// Of what the tenant's other accounts leave of its share.
    pub account: Fraction,
}

/// What the whole node, one tenant and one of its accounts hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Usage {
    pub node: usize,
    pub tenant: usize,
    pub account: usize,
}

/// The amounts that are held. It has no entry for an owner that holds nothing.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    total: usize,
    tenants: HashMap<Arc<str>, usize>,
    accounts: HashMap<Owner, usize>,
}

impl Ledger {
    pub fn usage(&self, owner: &Owner) -> Usage {
        Usage {
            node: self.total,
            tenant: self.tenants.get(&owner.tenant).copied().unwrap_or(0),
            account: self.accounts.get(owner).copied().unwrap_or(0),
        }
    }

    /// Returns how much more `owner` may take of a resource of this capacity.
    pub fn room(&self, owner: &Owner, capacity: usize, shares: Shares) -> usize {
        // Rounding down must not shut a newcomer out of a very small resource.
        let share = |fraction: Fraction, left: usize| fraction.of(left).max(left.min(1));
        let held = self.usage(owner);
        let left = capacity.saturating_sub(held.node - held.tenant);
        let left = share(shares.tenant, left).saturating_sub(held.tenant - held.account);
        share(shares.account, left).saturating_sub(held.account)
    }

    pub fn add(&mut self, owner: &Owner, amount: usize) {
        if amount > 0 {
            self.total += amount;
            *self.tenants.entry(owner.tenant.clone()).or_default() += amount;
            *self.accounts.entry(owner.clone()).or_default() += amount;
        }
    }

    pub fn remove(&mut self, owner: &Owner, amount: usize) {
        if amount > 0 {
            self.total -= amount;
            subtract(&mut self.tenants, &owner.tenant, amount);
            subtract(&mut self.accounts, owner, amount);
        }
    }
}

fn subtract<K: Eq + Hash>(amounts: &mut HashMap<K, usize>, key: &K, amount: usize) {
    debug_assert!(amounts.contains_key(key));
    if let Some(held) = amounts.get_mut(key) {
        *held -= amount;
        if *held == 0 {
            amounts.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_is_a_fraction_of_what_the_others_leave() {
        let shares = Shares {
            tenant: Fraction(3, 4),
            account: Fraction(1, 2),
        };
        let (a1, a2, b1) = (
            Owner::new("a", "1"),
            Owner::new("a", "2"),
            Owner::new("b", "1"),
        );
        let mut ledger = Ledger::default();
        let rooms = |ledger: &Ledger| [&a1, &a2, &b1].map(|it| ledger.room(it, 64, shares));
        assert_eq!(rooms(&ledger), [24, 24, 24]);
        ledger.add(&a1, 24);
        assert_eq!(rooms(&ledger), [0, 12, 15]);
        ledger.remove(&a1, 24);
        assert!(ledger.tenants.is_empty() && ledger.accounts.is_empty());
        assert_eq!(ledger.room(&a1, 1, shares), 1);
    }
}
