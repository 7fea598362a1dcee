//! Tests the state machine, scheduler and queries through the crate's public API.

mod common;
mod history;
mod model;
mod records;
mod scheduler;
mod scripts;
mod view;
