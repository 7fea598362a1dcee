//! Deterministic simulation of a whole shard, on one thread in virtual time. Real Raft groups and
//! the real state machine run over simulated disks, network, edges and delivery nodes. A seed and a
//! profile define one run; see `tests/README.md`.

mod actions;
mod admin;
mod attempts;
mod bodies;
mod check;
mod churn;
mod collector;
mod converge;
mod delivery;
mod disk;
mod duplicates;
mod edge;
mod faults;
mod held;
mod history;
mod leader_output;
mod members;
mod memory;
mod message;
mod model;
mod net;
mod planted;
mod profile;
mod real_log;
mod recipients;
mod records;
mod replica;
mod rng;
mod rows;
mod run;
pub mod scenarios;
mod send_options;
mod serve;
mod settles;
#[cfg(feature = "planted-bugs")]
mod shipped_bugs;
mod snapshots;
mod step;
mod streams;
mod trace;
mod versions;
mod world;

pub use planted::{Bug, BugSearchStrategy, Planted, simulator_bugs};
pub use profile::FaultProfile;
pub use run::{SeedResults, find_failing_seed, number_from_env, run_seed, run_seeds_in_parallel};
#[cfg(feature = "planted-bugs")]
pub use shipped_bugs::all_bugs;
pub use world::RunStatistics;
