//! Conversions between the core types and their network and disk formats. The core types derive no
//! serialization.

pub mod config;
pub mod control;
pub mod log;
pub mod members;
pub mod raft;
pub mod snapshot;
