//! Names from their text. Any octet may stand in a label (RFC 1035 section 3.1), and zones use that: an MX record may name
//! `mx_1.example` or `-mx.example`, and the name is looked up as it stands.

use hickory_resolver::proto::rr::Name;

/// A complete name from its text, with or without final dot. A backslash stands before a character that is not what it seems, or
/// before three octal digits of an octet: as the library writes names. `None`: no name can be that long or have an empty label.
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
    // The final dot.
    if labels.len() > 1 && labels.last().is_some_and(Vec::is_empty) {
        labels.pop();
    }
    Name::from_labels(labels).ok()
}

/// This machine itself, which no name server is asked for.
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
