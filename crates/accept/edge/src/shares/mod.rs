//! Divides what the clients of an edge node share among tenants, and among a tenant's accounts.
//!
//! ```text
//! owner.rs   whom something is charged to
//! ledger.rs  who holds how much, and how much more each may take
//! memory.rs  the memory budget
//! turns.rs   a fair queue for a limited number of places
//! window.rs  limits what one tenant has at the queue while other tenants send too
//! ```

mod ledger;
mod memory;
mod owner;
mod turns;
mod window;

pub(crate) use ledger::{Fraction, Ledger, Shares};
pub(crate) use memory::{ALLOCATION_UNIT_BYTES, MemoryBudget, MemoryReservation, MemoryUse};
pub(crate) use owner::Owner;
pub(crate) use turns::{Turn, TurnLimits, Turns};
pub(crate) use window::SendWindows;
