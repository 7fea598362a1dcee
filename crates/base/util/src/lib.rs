//! Small helpers that several crates share.

mod address_scope;
pub mod clock;
mod log_limiter;
pub mod os_error;
pub mod text;

pub use address_scope::{AddressScope, address_scope};
pub use log_limiter::LogLimiter;
