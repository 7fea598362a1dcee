//! Hides addresses in every log line, as `logAddresses` demands.
//!
//! Code that logs a known address redacts it itself, since it can also hide a bare local part. This
//! layer covers the texts in which nobody expects one: errors, replies, user names and libraries.

use std::fmt;
use std::io::{self, Write};

use message::AddressDetail;
use settings::Command;
use tracing::field::{Field, Visit};

/// The process's setting.
#[derive(Clone, Copy)]
pub(super) struct Redaction {
    /// The value of `--log-addresses`.
    flag: Option<AddressDetail>,
}

impl Redaction {
    pub(super) fn for_command(command: &Command) -> Redaction {
        let flag = match command {
            Command::Up(settings) => settings.logs.log_addresses,
            Command::Edge(settings) => settings.logs.log_addresses,
            Command::Delivery(settings) => settings.logs.log_addresses,
            Command::Queue(settings) => settings.node.logs.log_addresses,
            _ => None,
        };
        Redaction { flag }
    }

    pub(super) fn detail(self) -> AddressDetail {
        self.flag.unwrap_or_else(config::declared_log_detail)
    }
}

/// Redacts each value of a text line by itself, because `to=` could be the start of an address.
pub(super) struct RedactingVisitor<'a>(pub &'a mut dyn Visit, pub AddressDetail);

impl Visit for RedactingVisitor<'_> {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.record_str(field, &self.1.redact(value));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let text = format!("{value:?}");
        (self.0).record_debug(field, &format_args!("{}", self.1.redact(&text)));
    }
}

/// Redacts the strings of a JSON line. Each write must be a whole line.
pub(super) struct RedactingJsonWriter<W>(pub W, pub AddressDetail);

impl<W: Write> Write for RedactingJsonWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.1 == AddressDetail::Full {
            return self.0.write(bytes);
        }
        let line = redact_json(&String::from_utf8_lossy(bytes), self.1);
        self.0.write_all(line.as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Works on the text, so that the fields keep their order.
fn redact_json(mut rest: &str, detail: AddressDetail) -> String {
    let mut redacted = String::with_capacity(rest.len());
    while let Some(start) = rest.find('"') {
        let mut strings = serde_json::Deserializer::from_str(&rest[start..]).into_iter::<String>();
        let Some(Ok(text)) = strings.next() else {
            break;
        };
        redacted += &rest[..start];
        redacted += &serde_json::Value::from(detail.redact(&text)).to_string();
        rest = &rest[start + strings.byte_offset()..];
    }
    redacted + &*detail.redact(rest)
}
