//! Runs the checks against zones served by Knot DNS and an HTTPS policy host.

mod dmarc;
mod faults;
#[allow(dead_code, reason = "the resolver's own tests need all of it")]
#[path = "../../../../mail/dns/tests/support/knot.rs"]
mod knot;
mod verdicts;
mod world;
