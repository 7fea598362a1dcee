//! Verification against public suites, the examples of the standards, and mail that another library
//! signed.

mod blocklist;
mod bounds;
mod dkim;
mod dmarc;
mod field;
mod spf;
mod support;
mod tree_walk;
