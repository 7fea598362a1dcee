//! Formats a DNS record for a zone file (RFC 1035 section 5.1) and for a DNS provider's web form.

use std::fmt;
use std::net::IpAddr;

/// Maximum bytes in one character string of a TXT record (RFC 1035 section 3.3).
const STRING_BYTES_MAX: usize = 255;

/// A DNS record. `Display` formats it as a line of a zone file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The record's fully qualified DNS name, without a trailing dot.
    pub name: String,
    /// `TXT`, `MX`, `A`, `AAAA` or `PTR`.
    pub kind: &'static str,
    /// The record data for a web form. TXT data is one unquoted string.
    pub value: String,
    data: String,
}

impl Record {
    /// A TXT record.
    pub fn txt(name: &str, text: impl AsRef<[u8]>) -> Record {
        let text = text.as_ref();
        let strings: Vec<String> = text
            .chunks(STRING_BYTES_MAX)
            .map(quote_character_string)
            .collect();
        Record {
            name: name.to_owned(),
            kind: "TXT",
            value: String::from_utf8_lossy(text).into_owned(),
            data: if strings.is_empty() {
                quote_character_string(b"")
            } else {
                strings.join(" ")
            },
        }
    }

    /// Returns one TXT record per text.
    pub(crate) fn txt_records(name: &str, texts: &[Vec<u8>]) -> Vec<Record> {
        texts.iter().map(|text| Record::txt(name, text)).collect()
    }

    /// Returns an MX record. An empty host makes a null MX.
    pub(crate) fn mx(name: &str, preference: u16, host: &str) -> Record {
        Record::with_unquoted_data(name, "MX", format!("{preference} {host}."))
    }

    pub(crate) fn a_or_aaaa(name: &str, address: IpAddr) -> Record {
        let kind = if address.is_ipv4() { "A" } else { "AAAA" };
        Record::with_unquoted_data(name, kind, address.to_string())
    }

    pub(crate) fn ptr(address: IpAddr, host: &str) -> Record {
        let zone = if address.is_ipv4() { "in-addr" } else { "ip6" };
        let name = format!("{}.{zone}.arpa", dns::reversed_ip_labels(address));
        Record::with_unquoted_data(&name, "PTR", format!("{host}."))
    }

    fn with_unquoted_data(name: &str, kind: &'static str, data: String) -> Record {
        Record {
            name: name.to_owned(),
            kind,
            value: data.clone(),
            data,
        }
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. IN {} {}", self.name, self.kind, self.data)
    }
}

/// Quotes a character string. Non-printable bytes are escaped as `\DDD`, which also makes them
/// visible.
fn quote_character_string(bytes: &[u8]) -> String {
    let mut text = String::from('"');
    for &byte in bytes {
        match byte {
            b'"' | b'\\' => text.extend(['\\', char::from(byte)]),
            b' '..=b'~' => text.push(char::from(byte)),
            _ => text += &format!("\\{byte:03}"),
        }
    }
    text + "\""
}
