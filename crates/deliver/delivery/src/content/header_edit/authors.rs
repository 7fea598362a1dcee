//! Leniently parses the names and addresses in a From field, and formats them per RFC 5322 section
//! 3.4.

use message::{Mailbox, author};

/// Maximum display name length in bytes. A longer name is dropped, because together with an address
/// it might exceed the 998-byte line limit.
const NAME_BYTES_MAX: usize = 700;

/// One entry of a From field.
pub(super) struct FromFieldEntry {
    /// A valid display name, or empty.
    pub(super) name: Vec<u8>,
    address: Option<Mailbox>,
}

impl FromFieldEntry {
    pub(super) fn has_address(&self, address: &str) -> bool {
        let own = self.address.as_ref();
        own.is_some_and(|own| own.to_string().eq_ignore_ascii_case(address))
    }

    /// Formats the entry as `Name <address>`. Returns `None` if it has no valid address.
    pub(super) fn format_mailbox(&self) -> Option<Vec<u8>> {
        Some(format_mailbox(
            &self.name,
            &self.address.as_ref()?.to_string(),
        ))
    }
}

/// Formats `Name <address>`. `name` must be a valid display name or empty.
pub(super) fn format_mailbox(name: &[u8], address: &str) -> Vec<u8> {
    let space = if name.is_empty() { "" } else { " " };
    [name, format!("{space}<{address}>").as_bytes()].concat()
}

/// Parses a From field's value into the entries that have a name or an address.
pub(super) fn parse(value: &[u8]) -> Vec<FromFieldEntry> {
    let read = |entry: &[u8]| {
        let addresses = author::parse_from_field_addresses(&[&b"From:"[..], entry].concat());
        FromFieldEntry {
            name: format_display_name(&extract_display_name(entry)),
            address: addresses.into_iter().flatten().last(),
        }
    };
    let all = split_address_list(value).into_iter().map(read);
    all.filter(|one| one.address.is_some() || !one.name.is_empty())
        .collect()
}

/// Splits a list after each address. A comma before the address belongs to the name, as in
/// `Shop, Inc. <a@shop.example>`.
fn split_address_list(value: &[u8]) -> Vec<&[u8]> {
    let (mut all, mut start) = (Vec::new(), 0);
    let (mut is_escaped, mut is_quoted, mut comments, mut has_address) = (false, false, 0, false);
    for (at, byte) in value.iter().enumerate() {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' if comments == 0 => is_quoted = !is_quoted,
            _ if is_quoted => {}
            b'(' => comments += 1,
            b')' if comments > 0 => comments -= 1,
            _ if comments > 0 => {}
            b'@' => has_address = true,
            b',' | b';' if has_address => {
                all.push(&value[start..at]);
                (start, has_address) = (at + 1, false);
            }
            _ => {}
        }
    }
    all.push(&value[start..]);
    all
}

/// Extracts the display name: the text before the angle brackets, or a comment as in `root (Cron
/// Daemon)`, or the words that are not an address.
fn extract_display_name(entry: &[u8]) -> Vec<u8> {
    let before = memchr::memrchr(b'<', entry).map(|at| entry[..at].trim_ascii());
    let comment = memchr::memchr(b'(', entry).zip(memchr::memrchr(b')', entry));
    let comment = comment.and_then(|(open, close)| entry.get(open + 1..close));
    match (before, comment) {
        (Some([]) | None, Some(comment)) => remove_quoting(comment),
        (Some(before), _) => remove_quoting(before),
        (None, None) => {
            let words = entry.split(u8::is_ascii_whitespace);
            let words: Vec<&[u8]> = words.filter(|word| !word.contains(&b'@')).collect();
            remove_quoting(&words.join(&b' '))
        }
    }
}

fn remove_quoting(text: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(text.len());
    let mut bytes = text.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => {}
            b'\\' => plain.extend(bytes.next()),
            byte => plain.push(*byte),
        }
    }
    plain
}

/// Writes a name on one line, in quotes where it needs them. Encoded words stay outside of quotes,
/// where readers decode them (RFC 2047 section 5).
fn format_display_name(name: &[u8]) -> Vec<u8> {
    let is_encoded = |word: &[u8]| word.starts_with(b"=?") && word.ends_with(b"?=");
    let is_special = |byte: &u8| b"()<>[]:;@\\,\"".contains(byte);
    let words = name.split(|byte| *byte == b' ' || byte.is_ascii_control());
    let words: Vec<&[u8]> = words.filter(|word| !word.is_empty()).collect();
    let mut written = Vec::new();
    for run in words.chunk_by(|one, next| is_encoded(one) == is_encoded(next)) {
        let text = run.join(&b' ');
        if !written.is_empty() {
            written.push(b' ');
        }
        if is_encoded(run[0]) {
            for byte in text {
                if is_special(&byte) {
                    written.extend_from_slice(format!("={byte:02X}").as_bytes());
                } else {
                    written.push(byte);
                }
            }
        } else if text.iter().any(|byte| is_special(byte) || *byte == b'.') {
            written.push(b'"');
            for byte in text {
                if matches!(byte, b'"' | b'\\') {
                    written.push(b'\\');
                }
                written.push(byte);
            }
            written.push(b'"');
        } else {
            written.extend(text);
        }
    }
    if written.len() > NAME_BYTES_MAX {
        written.clear();
    }
    written
}
