//! Selects the header fields that authentication looks at.

pub(crate) use message::header::Field;
use message::header::field_name;

/// Returns the fields before the first blank line. Non-field lines are skipped, so that they cannot
/// hide later fields.
pub(crate) fn parse_fields(block: &[u8]) -> Vec<Field<'_>> {
    message::header::split_fields(block)
        .take_while(|field| !matches!(field.whole, [b'\n', ..] | [b'\r', b'\n', ..]))
        .filter(|field| field_name(field.whole).is_some())
        .collect()
}
