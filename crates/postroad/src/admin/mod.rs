//! The administration commands. Each queries the queue or a file and prints text or JSON. Exit
//! codes: 0 success, 1 failure, 2 usage error, 3 unreachable.

pub mod account;
pub mod backup;
pub mod check;
pub mod config;
pub mod dkim;
pub mod dns;
pub mod get;
pub mod history;
pub mod import;
pub mod init;
pub mod key_files;
pub mod kubectl;
pub mod members;
mod names;
mod new_file;
mod password;
pub mod pause;
pub mod pki;
mod prune;
pub mod queue;
mod removal;
pub mod reputation;
pub mod salvage;
mod seal_secrets;
pub mod send;
pub mod sink;
mod smtp_connect;
mod spool;
pub mod status;
pub mod suppress;
mod suppress_file;
pub mod upgrade;
pub mod warm_up;
pub mod why;
