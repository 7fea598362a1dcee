//! The `X-Postroad-*` header fields with which a submitter sets the options of a message.

use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;

use crate::labels::{LabelError, Labels};
use crate::mime::decode_header_text;

/// Maximum length of an idempotency key in bytes, the same as Resend allows.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 256;

/// A header field that sets an option.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OptionField {
    /// Tags, separated by commas. May be repeated.
    Tag,
    /// One `key=value` entry. May be repeated.
    Metadata,
    /// A key that makes sending the message again harmless.
    IdempotencyKey,
    /// The time before which the message is not sent.
    SendAt,
}

impl OptionField {
    /// Returns the field with this name, ignoring case.
    pub fn from_name(name: &str) -> Option<OptionField> {
        use OptionField::{IdempotencyKey, Metadata, SendAt, Tag};
        let mut all = [Tag, Metadata, IdempotencyKey, SendAt].into_iter();
        all.find(|field| field.name().eq_ignore_ascii_case(name))
    }

    /// Returns the field's name.
    pub fn name(self) -> &'static str {
        match self {
            OptionField::Tag => "X-Postroad-Tag",
            OptionField::Metadata => "X-Postroad-Metadata",
            OptionField::IdempotencyKey => "X-Postroad-Idempotency-Key",
            OptionField::SendAt => "X-Postroad-Send-At",
        }
    }
}

/// The options that the header of one message sets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldOptions {
    /// The tags and metadata.
    pub labels: Labels,
    /// The idempotency key.
    pub idempotency_key: Option<String>,
    /// The send time, in milliseconds since the Unix epoch.
    pub send_at_ms: Option<u64>,
}

/// Why the value of an option is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionError {
    /// A tag or a metadata entry is invalid or exceeds a limit.
    #[error(transparent)]
    Label(#[from] LabelError),
    /// A metadata entry has no equals sign.
    #[error("expected key=value")]
    NoValue,
    /// The idempotency key is empty or too long.
    #[error("an idempotency key must be 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes long")]
    KeyLength,
    /// The send time cannot be parsed.
    #[error("expected a time with a UTC offset, such as 2030-01-31T09:00:00Z")]
    Time,
    /// An option that has one value was set more than once.
    #[error("this option must not be given more than once")]
    Repeated,
}

/// A header field with an invalid value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}: {error}", field.name())]
pub struct InvalidOptionField {
    /// The first invalid field.
    pub field: OptionField,
    /// What is wrong with its value.
    pub error: OptionError,
}

/// Checks the length of an idempotency key.
///
/// # Errors
/// Fails if the key is empty or longer than [`IDEMPOTENCY_KEY_BYTES_MAX`].
pub fn check_idempotency_key(key: &str) -> Result<(), OptionError> {
    let is_valid = (1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len());
    is_valid.then_some(()).ok_or(OptionError::KeyLength)
}

impl FieldOptions {
    /// Applies one field. `value` is the text after the colon. It may be folded and contain encoded
    /// words, because mail libraries write non-ASCII and long values that way.
    pub(crate) fn apply(&mut self, field: OptionField, value: &[u8]) -> Result<(), OptionError> {
        let text = decode_header_text(value);
        match field {
            OptionField::Tag => {
                for tag in text.split(',').map(str::trim).filter(|tag| !tag.is_empty()) {
                    self.labels.add_tag(tag)?;
                }
                Ok(())
            }
            OptionField::Metadata => {
                let (key, value) = text.split_once('=').ok_or(OptionError::NoValue)?;
                Ok(self.labels.set_metadata(key.trim(), value.trim())?)
            }
            OptionField::IdempotencyKey => {
                check_idempotency_key(&text)?;
                set_once(&mut self.idempotency_key, text)
            }
            OptionField::SendAt => set_once(&mut self.send_at_ms, parse_unix_ms(&text)?),
        }
    }
}

fn set_once<T>(option: &mut Option<T>, value: T) -> Result<(), OptionError> {
    match option.replace(value) {
        Some(_) => Err(OptionError::Repeated),
        None => Ok(()),
    }
}

/// Parses a time in the format of RFC 3339, or of the Date field (RFC 5322 section 3.3). A time
/// before the Unix epoch becomes the epoch.
fn parse_unix_ms(text: &str) -> Result<u64, OptionError> {
    let time = text.parse::<Timestamp>();
    let time = time.or_else(|_| DateTimeParser::new().parse_timestamp(text));
    let unix_ms = time.map_err(|_| OptionError::Time)?.as_millisecond();
    Ok(u64::try_from(unix_ms).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::OptionField::{IdempotencyKey, Metadata, SendAt, Tag};
    use super::*;

    fn parse(fields: &[(OptionField, &str)]) -> Result<FieldOptions, OptionError> {
        let mut options = FieldOptions::default();
        for (field, value) in fields {
            options.apply(*field, value.as_bytes())?;
        }
        Ok(options)
    }

    #[test]
    fn values_are_unfolded_and_decoded() {
        let options = parse(&[
            (Tag, " receipt,\r\n\tweekly\tnews ,,\r\n"),
            (Tag, " =?utf-8?q?Gr=C3=BC?=\r\n =?iso-8859-1?b?32U=?= dir"),
            (Metadata, " url = https://x.example/?a=b,c\r\n"),
            (IdempotencyKey, "\r\n order/1\r\n"),
        ]);
        let options = options.unwrap();
        let tags = ["receipt", "weekly news", "Grüße dir"];
        assert_eq!(options.labels.tags(), tags);
        let url = &options.labels.metadata()["url"];
        assert_eq!(url, "https://x.example/?a=b,c");
        assert_eq!(options.idempotency_key.as_deref(), Some("order/1"));
    }

    #[test]
    fn send_time_has_either_format_and_needs_an_offset() {
        for (text, unix_ms) in [
            ("2023-11-14T22:13:20Z", Ok(1_700_000_000_000)),
            ("2023-11-14T23:13:20.5+01:00", Ok(1_700_000_000_500)),
            ("Tue, 14 Nov 2023 17:13:20 -0500", Ok(1_700_000_000_000)),
            ("1960-01-01T00:00:00Z", Ok(0)),
            ("2023-11-14T22:13:20", Err(OptionError::Time)),
            ("1700000000", Err(OptionError::Time)),
            ("", Err(OptionError::Time)),
        ] {
            let parsed = parse(&[(SendAt, text)]).map(|options| options.send_at_ms.unwrap());
            assert_eq!(parsed, unix_ms, "{text}");
        }
    }

    #[test]
    fn invalid_values_are_refused() {
        let long = "k".repeat(IDEMPOTENCY_KEY_BYTES_MAX + 1);
        let line_break = OptionError::Label(LabelError::ControlCharacter);
        assert_eq!(parse(&[(Tag, "=?utf-8?q?a=0D=0Ab?=")]), Err(line_break));
        assert_eq!(parse(&[(Metadata, "order")]), Err(OptionError::NoValue));
        for key in [" \r\n", &long] {
            assert_eq!(parse(&[(IdempotencyKey, key)]), Err(OptionError::KeyLength));
        }
        let twice = [(IdempotencyKey, "a"), (IdempotencyKey, "b")];
        assert_eq!(parse(&twice), Err(OptionError::Repeated));
    }
}
