//! Queue nodes in one process, over real TLS and real disks.

mod appends;
mod declared;
mod history;
mod kubectl;
mod local;
mod machines;
mod overdue;
mod records;
mod renewal;
mod room;
mod send_options;
mod shares;
mod tenants;
mod unsubscribe;
mod upgrade;
mod version_gates;
