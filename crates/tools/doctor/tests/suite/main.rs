//! Runs the checks against zones served by Knot DNS and an HTTPS policy host.

mod dmarc;
mod faults;
mod verdicts;
mod world;
