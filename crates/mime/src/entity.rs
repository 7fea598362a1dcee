//! What the header block of a message or part says of its body.

use crate::BOUNDARY_BYTES_MAX;
use crate::field::parameters::{self, Parameter};
use crate::header::{Field, fields};

/// Fields with a signature over the body (RFC 6376, RFC 8617).
const SIGNATURES: [&[u8]; 3] = [b"DKIM-Signature", b"ARC-Message-Signature", b"ARC-Seal"];

/// What programs call US-ASCII. The second is what the C library says where nobody chose a language.
const ASCII: [&str; 5] = ["us-ascii", "ansi_x3.4-1968", "ascii", "iso646-us", "646"];

/// Where a header block stands.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Place {
    /// It is that of a message.
    Message,
    /// It is that of a part.
    Part,
    /// It is that of a part that is a message unless it says otherwise (RFC 2046 section 5.1.5).
    Digest,
}

/// What a body is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// Parts between lines with this boundary.
    Multipart { boundary: Vec<u8>, is_digest: bool },
    /// A message (message/rfc822, message/global).
    Message,
    /// Text.
    Text(Charset),
    /// Fields of a report, which programs read without decoding them: they stay as legible as can be.
    Fields,
    /// Anything else.
    Other,
    /// It passes octet for octet, and so does its header block.
    Sealed,
}

/// What a text says of its character set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Charset {
    /// Its name, which counts.
    Declared,
    /// Nothing, or US-ASCII. Of plain text nothing else is known.
    Missing,
    /// Nothing, but the text itself may: HTML and XML do.
    PerhapsInside,
}

/// How a body is encoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Encoding {
    /// Not at all (7bit, 8bit, binary), or in words that nobody knows, which readers take for that.
    None,
    QuotedPrintable,
    Base64,
    /// x-uuencode and what else there was: known to its reader, if to anybody. The body passes as it is.
    Foreign,
}

/// A message or part.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Entity {
    pub(crate) kind: Kind,
    pub(crate) encoding: Encoding,
    pub(crate) is_message: bool,
}

impl Entity {
    /// `None`: two readers could understand it in two ways, or it has too many parameters.
    pub(crate) fn read(block: &[u8], place: Place) -> Option<Entity> {
        let is_message = place == Place::Message;
        let of = |kind, encoding| Entity {
            kind,
            encoding,
            is_message,
        };
        if is_message && is_signed(block) {
            return Some(of(Kind::Sealed, Encoding::None));
        }
        let one = |name: &[u8]| {
            let mut all = fields(block).filter(|field| field.is(name));
            let first = all.next().map_or(&b""[..], |field| field.value);
            let first = first.trim_ascii();
            let same = |other: Field<'_>| other.value.trim_ascii() == first;
            all.all(same).then_some(first)
        };
        let (media_type, parameters) = parameters::read(one(b"Content-Type")?)?;
        let encoding = one(b"Content-Transfer-Encoding")?;
        let encoding = encoding.to_ascii_lowercase();
        let mut words = encoding.split(|b| !(b.is_ascii_alphanumeric() || *b == b'-'));
        // Some write it in quotes.
        let encoding = match words.find(|word| !word.is_empty()).unwrap_or_default() {
            b"quoted-printable" => Encoding::QuotedPrintable,
            b"base64" => Encoding::Base64,
            other if other.starts_with(b"x-") => Encoding::Foreign,
            _ => Encoding::None,
        };
        let is_multipart = media_type.starts_with("multipart/");
        let kind = match media_type.split_once('/') {
            // `(a comment) multipart/mixed`, `multipart-mixed`: some readers find parts in it.
            _ if !is_multipart && !media_type.starts_with("text/") && has_boundary(&parameters) => {
                Kind::Sealed
            }
            _ if media_type.is_empty() && place == Place::Digest => Kind::Message,
            None => Kind::Text(Charset::Missing),
            Some(("multipart", subtype)) => multipart(subtype, &parameters),
            Some(("message", "rfc822" | "global" | "news")) => Kind::Message,
            // A piece of a message, and one that lies elsewhere.
            Some(("message", "partial" | "external-body")) => Kind::Sealed,
            Some(("message", _)) => Kind::Fields,
            Some(("application", "pkcs7-mime" | "x-pkcs7-mime")) => Kind::Sealed,
            Some(("text", subtype)) => Kind::Text(charset(subtype, &parameters)),
            Some(_) => Kind::Other,
        };
        Some(match (kind, encoding) {
            (kind, Encoding::None) => of(kind, encoding),
            // No tree may be encoded (RFC 2045 section 6.4), and readers that find one differ.
            (Kind::Multipart { .. }, _) => of(Kind::Sealed, Encoding::None),
            (Kind::Message, _) => of(Kind::Other, encoding),
            (kind, _) => of(kind, encoding),
        })
    }
}

/// Somebody signed the message that this header block belongs to: to change it would break that.
pub fn is_signed(block: &[u8]) -> bool {
    fields(block).any(|field| SIGNATURES.iter().any(|name| field.is(name)))
}

fn has_boundary(parameters: &[Parameter]) -> bool {
    parameters.iter().any(|one| one.name == "boundary")
}

fn multipart(subtype: &str, parameters: &[Parameter]) -> Kind {
    let mut all = parameters.iter().filter(|one| one.name == "boundary");
    let boundary = all.next();
    let boundary = boundary.map_or(&b""[..], |one| one.value.trim_ascii_end());
    // Of several, some readers take the first and some the last.
    let is_usable = (1..=BOUNDARY_BYTES_MAX).contains(&boundary.len())
        && boundary.is_ascii()
        && all.all(|other| other.value.trim_ascii_end() == boundary);
    // RFC 1847: what is signed or encrypted.
    if matches!(subtype, "signed" | "encrypted") || !is_usable {
        return Kind::Sealed;
    }
    Kind::Multipart {
        boundary: boundary.to_vec(),
        is_digest: subtype == "digest",
    }
}

fn charset(subtype: &str, parameters: &[Parameter]) -> Charset {
    let named = |one: &Parameter| one.name.trim_end_matches('*') == "charset";
    let declared = parameters.iter().find(|one| named(one));
    let is_ascii = |one: &Parameter| {
        let names = |name: &&str| one.value.eq_ignore_ascii_case(name.as_bytes());
        ASCII.iter().any(names)
    };
    match declared {
        Some(one) if !one.value.is_empty() && !is_ascii(one) => Charset::Declared,
        None if subtype != "plain" => Charset::PerhapsInside,
        _ => Charset::Missing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(block: &str) -> Option<Entity> {
        Entity::read(block.as_bytes(), Place::Message)
    }

    #[test]
    fn what_somebody_signed_or_encrypted_is_sealed() {
        for sealed in [
            "DKIM-Signature: v=1; a=rsa-sha256\r\n",
            "From: a@b\r\ndkim-signature : v=1\r\n",
            "ARC-Seal: i=1\r\n",
            "Content-Type:\r\n Multipart/Signed; boundary=b\r\n",
            "Content-Type: multipart/encrypted; boundary=b\r\n",
            "Content-Type: application/pkcs7-mime; name=smime.p7m\r\n",
            "Content-Type: multipart/mixed\r\n",
            "Content-Type: (mixed) multipart/mixed; boundary=b\r\n",
            "Content-Type: multipart-mixed; boundary=b\r\n",
            "Content-Type: multipart/mixed; boundary=b; boundary=c\r\n",
            "Content-Type: multipart/mixed; boundary=b\r\nContent-Transfer-Encoding: base64\r\n",
        ] {
            assert_eq!(read(sealed).unwrap().kind, Kind::Sealed, "{sealed}");
        }
        assert!(!is_signed(b"Subject: x\r\n DKIM-Signature: y\r\n"));
    }

    #[test]
    fn texts_are_known_with_their_charset_and_encoding() {
        for (block, charset, encoding) in [
            ("", Charset::Missing, Encoding::None),
            ("Content-Type: text\r\n", Charset::Missing, Encoding::None),
            (
                "Content-Type: text/plain; charset=\"us-ascii\"\r\nContent-Transfer-Encoding: 8-bit\r\n",
                Charset::Missing,
                Encoding::None,
            ),
            (
                "Content-Type: text/plain; charset=ANSI_X3.4-1968; boundary=b\r\nContent-Transfer-Encoding: \"base64\"\r\n",
                Charset::Missing,
                Encoding::Base64,
            ),
            (
                "content-type: TEXT/HTML\r\ncontent-transfer-encoding: Quoted-Printable;\r\n",
                Charset::PerhapsInside,
                Encoding::QuotedPrintable,
            ),
            (
                "Content-Type: text/html; CHARSET=latin1\r\nContent-Transfer-Encoding: BASE64\r\n",
                Charset::Declared,
                Encoding::Base64,
            ),
        ] {
            let found = read(block).unwrap();
            assert_eq!(
                (found.kind, found.encoding),
                (Kind::Text(charset), encoding)
            );
        }
    }

    #[test]
    fn fields_that_contradict_each_other_are_unclear() {
        let twice = "Content-Transfer-Encoding: 8bit\r\n".repeat(2);
        assert!(read(&twice).is_some());
        assert_eq!(
            read(&format!("{twice}Content-Transfer-Encoding: base64\r\n")),
            None
        );
    }
}
