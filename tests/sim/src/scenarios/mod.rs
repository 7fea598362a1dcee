//! Directed scenarios for rules that random runs rarely reach. Each drives the production state
//! machines and panics if its rule is broken. `tests/sim/tests/scenarios.rs` runs them as tests,
//! and `mutants` runs them with injected bugs.

mod idempotency;
mod leases;
mod metadata;
mod outage;
mod records;
mod reports;
mod send_options;
mod shard;
mod versions;

pub use idempotency::*;
pub use leases::*;
pub use metadata::*;
pub use outage::*;
pub use records::*;
pub use reports::*;
pub use send_options::*;
pub use versions::*;
