//! Why a file, or one of its rows, cannot be imported. Each message says how to fix the file.

use super::json::JsonError;
use super::layout::TABLE_SEARCH_LINES_MAX;
use crate::entry::EntryError;

const ADD_HEADER_ROW_HINT: &str = "add a header row that names the column of addresses `email`";

/// A problem that makes the whole file unreadable. Line numbers start at 1.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The file starts with the magic number of another format.
    #[error("the file is {0}; save the list as CSV in UTF-8")]
    OtherFormat(&'static str),
    /// The text encoding named in the import options is unknown.
    #[error("the encoding {0:?} is not known; give a name such as windows-1252 or shift_jis")]
    UnknownEncoding(String),
    /// The bytes are not valid in the file's encoding.
    #[error("line {line}: the text is not valid {encoding}; save the list as CSV in UTF-8")]
    InvalidText {
        /// The first invalid line.
        line: usize,
        /// The name of the encoding.
        encoding: &'static str,
    },
    /// A CSV quote that opens on the given line number is never closed.
    #[error("line {0}: a quote is not closed; close it or remove it")]
    UnclosedQuote(usize),
    /// The file holds only whitespace.
    #[error("the file is empty; export the list again")]
    Empty,
    /// The file starts with neither a header row nor an address.
    #[error("the first {TABLE_SEARCH_LINES_MAX} lines have no mail address; {ADD_HEADER_ROW_HINT}")]
    NoAddress,
    /// There is no header row, and this line does not show which column holds the addresses.
    #[error(
        "line {0}: the row does not have exactly one valid mail address; correct it, or \
         {ADD_HEADER_ROW_HINT}"
    )]
    NoAddressColumn(usize),
    /// The file is JSON, but not a readable list.
    #[error(transparent)]
    Json(#[from] JsonError),
}

/// A problem that makes one row invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum RowError {
    #[error(
        "the row has {cells} cells and the table's first row has {width}; put quotes around text \
         that contains the separator"
    )]
    TooManyCells { cells: usize, width: usize },
    #[error(
        "the address is not ASCII and the file is not UTF-8; give its encoding, such as \
         --encoding windows-1252"
    )]
    GuessedEncoding,
    #[error(
        "the row is for the tenant {named}, not for {chosen}; leave out --tenant, or remove the \
         column"
    )]
    OtherTenant { named: String, chosen: String },
    #[error("{0:?} is not a cause; write manual, bounce, complaint or unsubscribe")]
    UnknownCause(String),
    #[error("the date {0:?} is ambiguous; give --date-order dmy or --date-order mdy")]
    AmbiguousDate(String),
    #[error("{0:?} cannot be read as a date; write it as 2024-01-31 or 2024-01-31T08:00:00Z")]
    InvalidDate(String),
    #[error(transparent)]
    Entry(#[from] EntryError),
    #[error(transparent)]
    EventId(#[from] events::ParseError),
}
