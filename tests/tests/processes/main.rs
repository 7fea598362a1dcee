//! Tests with real processes on one machine, a recording client and injected faults.

mod alias_files;
mod collect;
mod config;
mod disk;
mod doctor;
mod hang;
mod history;
mod http;
mod kills;
mod limits;
mod load;
mod manual;
mod members;
mod names;
mod pacing;
mod release;
mod reputation;
mod retired;
mod snapshot;
mod tenants;
mod traces;
mod webhooks;
