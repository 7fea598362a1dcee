//! Tests for the client and server sessions, driven without sockets.
#![allow(clippy::disallowed_methods, reason = "a test may read the clock")]

mod alignment;
mod chunks;
mod client_scripts;
mod common;
mod logins;
mod properties;
mod recipients;
mod server_scripts;
mod smuggling;
