//! Queries. They run on the caller's thread, on a snapshot of the shards.

mod cursor;
mod find;
mod matrix;
mod report;
mod source;

pub use cursor::{export, read, seek};
pub use find::find;
pub use report::report;
pub use source::QueryError;
