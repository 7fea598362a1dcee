//! The admin client: the queries and changes that the commands and the web console both make, and
//! the words in which both describe the results.
//!
//! [`connect`] returns the queue client that the other modules take. Results are returned, and only
//! warnings are printed, to standard error.

// Replaces the standard `print!` family of macros.
#[macro_use]
extern crate terminal;

pub mod actions;
mod connection;
pub mod content;
pub mod delay;
pub mod dns_check;
pub mod documents;
pub mod gateway;
pub mod health;
pub mod history;
pub mod item;
pub mod pauses;
pub mod report;
pub mod senders;
pub mod suppression_check;
pub mod suppressions;
pub mod webhooks;

pub use connection::{admin_user_name, connect, selected_data_dir, tenant_restriction};
