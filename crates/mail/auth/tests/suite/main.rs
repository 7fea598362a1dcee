//! Tests of mail authentication against public test suites, RFC examples, and mail signed by
//! another library.

mod arc;
mod blocklist;
mod bounds;
mod dkim;
mod dmarc;
mod field;
mod mail_auth_gaps;
mod mail_auth_policy_gaps;
mod seal;
mod sign;
mod spf;
mod support;
mod tree_walk;
