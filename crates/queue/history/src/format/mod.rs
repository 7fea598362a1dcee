//! Binary event formats for the journal, segments and replica transfer. All decoders validate their
//! input.

pub mod block;
pub mod bloom;
pub mod export;
pub mod extras;
pub mod frame;
mod hex;
pub mod rollup;
pub mod row;
pub mod run;
pub mod segment;
pub mod span;
pub mod usage;
