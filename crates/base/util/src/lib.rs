//! Small helpers that several crates share.

mod log_limiter;

pub use log_limiter::LogLimiter;
