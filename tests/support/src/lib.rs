//! DNS fixtures that the tests of several crates share.

pub mod fake_dns;
pub mod knot;
pub mod spf_cases;
