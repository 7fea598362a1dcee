//! Parses DNS names. A label may contain any byte (RFC 1035 section 3.1), and MX records do name
//! hosts such as `mx_1.example` or `-mx.example`, so names are looked up unchanged.

use hickory_resolver::proto::rr::Name;

/// Parses a fully qualified name, with or without a trailing dot. A backslash escapes one character
/// or introduces three octal digits, as the DNS library writes names. Returns `None` for an
/// overlong name or an empty label.
pub(crate) fn parse(text: &str) -> Option<Name> {
    let mut labels = vec![Vec::new()];
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        let byte = match byte {
            b'.' => {
                labels.push(Vec::new());
                continue;
            }
            b'\\' => match bytes.next()? {
                first @ b'0'..=b'7' => {
                    let digits = [first, bytes.next()?, bytes.next()?];
                    u8::from_str_radix(std::str::from_utf8(&digits).ok()?, 8).ok()?
                }
                other => other,
            },
            other => other,
        };
        labels.last_mut()?.push(byte);
    }
    // Drop the empty label that follows a trailing dot.
    if labels.len() > 1 && labels.last().is_some_and(Vec::is_empty) {
        labels.pop();
    }
    Name::from_labels(labels).ok()
}

/// Returns whether `name` is `localhost` or a subdomain of it. Such names are never sent to a name
/// server.
pub(crate) fn is_localhost(name: &str) -> bool {
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    name == "localhost" || name.ends_with(".localhost")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_names_round_trip() {
        let names: [&[&[u8]]; 3] = [
            &[b"mx_1", b"example"],
            &[b"-mx", b"a b", b"b\xc3\xbccher", b"x.y", b"\\"],
            &[b"[192", b"0", b"2", b"1]"],
        ];
        for labels in names {
            let name = Name::from_labels(labels.iter().copied()).expect("a name");
            assert_eq!(parse(&name.to_ascii()), Some(name));
        }
        assert_eq!(parse("MX.example"), parse("mx.example."));
        for none in ["", "a..b", &"a".repeat(64), &"abc.".repeat(70)] {
            assert_eq!(parse(none), None, "{none}");
        }
    }

    #[test]
    fn localhost_includes_subdomains() {
        for (name, is) in [
            ("localhost", true),
            ("LOCALHOST.", true),
            ("mail.localhost", true),
            ("notlocalhost", false),
            ("localhost.example", false),
        ] {
            assert_eq!(is_localhost(name), is, "{name}");
        }
    }
}
