//! Sanitizes text from a milter for SMTP replies and logs.

use message::{EnhancedCode, Reply, ReplyLine};

use crate::limits::{REASON_BYTES_MAX, REPLY_LINES_MAX};
use crate::types::Error;

/// Parses a milter's custom reply, ensuring an enhanced code of the same class (RFC 2034 section
/// 4). A malformed rejection still rejects.
pub(crate) fn parse_rejection_reply(raw: &[u8]) -> Result<Reply, Error> {
    let default_reply = match raw.first() {
        Some(b'4') => Reply::filter_deferred(),
        Some(b'5') => Reply::filter_rejected(),
        _ => {
            return Err(Error::Protocol(
                "a custom SMTP reply that is not 4xx or 5xx",
            ));
        }
    };
    let lines = raw.split(|byte| *byte == b'\n');
    let lines = lines.map_while(|line| ReplyLine::parse(line.trim_ascii_end()));
    let lines: Vec<_> = lines.take(REPLY_LINES_MAX).collect();
    let Some(code) = lines.first().map(|line| line.code) else {
        return Ok(default_reply);
    };
    let mut enhanced = None;
    let mut texts = Vec::new();
    for line in lines {
        // Sendmail treats the text as a format string, so filters double each percent sign.
        let text = to_printable_ascii(line.text).replace("%%", "%");
        let (head, tail) = text.split_once(' ').unwrap_or((&text, ""));
        let own = EnhancedCode::parse(head);
        enhanced = enhanced.or(own.filter(|own| u16::from(own.class) == code / 100));
        texts.push(if own.is_some() { tail } else { &text }.to_owned());
    }
    let text = if texts.iter().all(String::is_empty) {
        default_reply.text
    } else {
        texts.join("\n").into()
    };
    Ok(Reply::new(code, enhanced.or(default_reply.enhanced), text))
}

/// Truncates and sanitizes a quarantine reason, or a name or address for an error message.
pub(crate) fn sanitize_reason(raw: &[u8]) -> String {
    to_printable_ascii(&raw[..raw.len().min(REASON_BYTES_MAX)])
}

/// Converts text to printable ASCII, as replies require (RFC 5321 section 4.2).
fn to_printable_ascii(raw: &[u8]) -> String {
    let shown = |byte: &u8| match *byte {
        byte if byte.is_ascii_control() => ' ',
        byte if byte.is_ascii() => char::from(byte),
        _ => '?',
    };
    raw.iter().map(shown).collect()
}
