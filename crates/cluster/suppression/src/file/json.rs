//! Extracts suppression records from the JSON that the APIs of SES, SendGrid and Postmark return.

use csv::StringRecord;
use serde_json::{Deserializer, Map, Value};

use super::layout::normalize_keyword;

/// Lowercased names of the JSON fields that hold the records in an API response: two for SES, two
/// for Postmark and one for SendGrid. PowerShell wraps an array in `value`.
const RECORD_LIST_FIELDS: [&str; 6] = [
    "suppresseddestinationsummaries",
    "suppresseddestination",
    "suppressions",
    "bounces",
    "result",
    "value",
];

/// A JSON file that cannot be read as a list of records.
#[derive(Debug, thiserror::Error)]
#[error("invalid JSON: {0}; correct the file, or export the list again")]
pub struct JsonError(#[from] serde_json::Error);

/// The SendGrid suppression list that a record came from. Records do not name their list, so it is
/// inferred from their set of fields.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SendGridList {
    BouncesOrBlocks,
    InvalidEmails,
    SpamReports,
    Unsubscribes,
}

impl SendGridList {
    pub(super) fn from_field_names(names: &StringRecord) -> Option<SendGridList> {
        let mut names: Vec<&str> = names.iter().collect();
        names.sort_unstable();
        match names[..] {
            ["created", "email", "reason", "status"] | ["email", "reason", "status"] => {
                Some(SendGridList::BouncesOrBlocks)
            }
            ["created", "email", "reason"] => Some(SendGridList::InvalidEmails),
            ["created", "email", "ip"] => Some(SendGridList::SpamReports),
            ["created", "email"] => Some(SendGridList::Unsubscribes),
            _ => None,
        }
    }
}

/// Returns whether the text looks like JSON. Checks more than the first character, because a CSV
/// title or an address may also begin with a bracket.
pub(super) fn looks_like_json(text: &str) -> bool {
    let text = strip_code_fence(text).trim_start();
    if let Some(rest) = text.strip_prefix('[') {
        let rest = rest.trim_start();
        return rest.is_empty() || rest.starts_with(['{', '[', ']', '"', '\'']);
    }
    let rest = text.strip_prefix('{').map(str::trim_start);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['}', '"', '\'']))
}

/// Strips the code fence from text that was copied from a chat.
fn strip_code_fence(text: &str) -> &str {
    match text.strip_prefix("```") {
        Some(rest) => rest
            .trim_start_matches(char::is_alphabetic)
            .trim_end()
            .trim_end_matches('`'),
        None => text,
    }
}

/// Calls `each` with the field names and values of every record in `text`, which may hold several
/// concatenated API response pages. Returns whether the pages indicate that the provider has more
/// records.
pub(super) fn for_each_json_record(
    text: &str,
    each: &mut dyn FnMut(StringRecord, StringRecord),
) -> Result<bool, JsonError> {
    // Each of several concatenated files may begin with a byte order mark.
    let text = strip_code_fence(text).replace('\u{feff}', "");
    let mut pages = RecordVisitor {
        each,
        records: 0,
        total: 0,
        has_next_token: false,
    };
    for value in Deserializer::from_str(&text).into_iter::<Value>() {
        pages.visit(value?);
    }
    Ok(pages.has_next_token || pages.records < pages.total)
}

struct RecordVisitor<'a> {
    each: &'a mut dyn FnMut(StringRecord, StringRecord),
    records: u64,
    /// Postmark's count of the records on all pages.
    total: u64,
    /// Whether the latest SES page points to a further page.
    has_next_token: bool,
}

impl RecordVisitor<'_> {
    /// Finds the records in a JSON value recursively. The JSON parser's limit of 128 levels bounds
    /// the recursion.
    fn visit(&mut self, value: Value) {
        match value {
            Value::Null => {}
            Value::Array(items) => {
                for item in items {
                    self.visit(item);
                }
            }
            Value::Object(fields) => self.visit_object(fields),
            address => self.emit_record(Map::from_iter([("email".to_owned(), address)])),
        }
    }

    fn visit_object(&mut self, fields: Map<String, Value>) {
        let is_list = |name: &str, value: &Value| {
            (value.is_array() || value.is_object())
                && RECORD_LIST_FIELDS.contains(&normalize_keyword(name).as_str())
        };
        if !fields.iter().any(|(name, value)| is_list(name, value)) {
            self.emit_record(fields);
            return;
        }
        let token = fields.get("NextToken").and_then(Value::as_str);
        self.has_next_token = token.is_some_and(|token| !token.is_empty());
        let total = fields.get("TotalCount").and_then(Value::as_u64);
        self.total = self.total.max(total.unwrap_or(0));
        for (name, value) in fields {
            if is_list(&name, &value) {
                self.visit(value);
            }
        }
    }

    fn emit_record(&mut self, fields: Map<String, Value>) {
        self.records += 1;
        let names: StringRecord = fields.keys().collect();
        let values = fields.into_iter().map(|(_, value)| match value {
            Value::Null => String::new(),
            Value::String(text) => text,
            other => other.to_string(),
        });
        (self.each)(names, values.collect());
    }
}
