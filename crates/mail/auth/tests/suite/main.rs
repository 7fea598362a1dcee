//! Verification against public suites, the examples of the standards, and mail that another library
//! signed.

mod arc;
mod blocklist;
mod bounds;
mod dkim;
mod dmarc;
mod field;
mod mail_auth_gaps;
mod mail_auth_policy_gaps;
mod sign;
mod spf;
mod support;
mod tree_walk;
