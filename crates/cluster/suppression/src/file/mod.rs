//! Imports and exports suppression lists, without I/O. Reads CSV and JSON as written by providers
//! and spreadsheets. Writes CSV that is safe from formula injection.

mod dates;
mod error;
mod export;
mod failure;
mod import;
mod json;
#[cfg(test)]
mod json_tests;
mod layout;
#[cfg(test)]
mod tests;
mod text;

pub use dates::DayMonthOrder;
pub use error::ImportError;
pub use export::{escape_cell, export_csv};
pub use import::{ImportOptions, ImportResult, parse_suppression_list};
pub use json::JsonError;
