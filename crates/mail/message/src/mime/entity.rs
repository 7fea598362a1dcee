//! Classifies a MIME entity (a message or part) from its header block.

use memchr::memmem;

use crate::header::{Field, split_fields};
use crate::mime::BOUNDARY_BYTES_MAX;
use crate::mime::field::parameters::{self, Parameter};

/// Fields with a signature over the body (RFC 6376, RFC 8617).
const SIGNATURE_FIELD_NAMES: [&[u8]; 3] =
    [b"DKIM-Signature", b"ARC-Message-Signature", b"ARC-Seal"];

/// Media types, or their suffixes, that indicate signed or encrypted content.
const SIGNED_OR_ENCRYPTED_MEDIA_TYPES: [&[u8]; 5] = [
    b"multipart/signed",
    b"multipart/encrypted",
    b"pkcs7-mime",
    b"pkcs7-signature",
    b"pgp-signature",
];

/// Aliases of US-ASCII. The C library reports `ansi_x3.4-1968` in the default locale.
const US_ASCII_ALIASES: [&str; 5] = ["us-ascii", "ansi_x3.4-1968", "ascii", "iso646-us", "646"];

/// The context in which a header block appears.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HeaderContext {
    /// The header of a message.
    Message,
    /// The header of a body part.
    Part,
    /// The header of a digest part, whose default type is a message (RFC 2046 section 5.1.5).
    Digest,
    /// The header of a signed or encrypted part (RFC 1847).
    Protected,
    /// The header of a message whose MIME structure cannot be parsed, so that the body is treated
    /// as one unit.
    Unstructured,
}

/// The type of an entity's body.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum BodyKind {
    /// A multipart with a usable boundary.
    Multipart {
        boundary: Vec<u8>,
        is_digest: bool,
        /// Number of leading parts that are signed or encrypted.
        protected_parts: u32,
    },
    /// A multipart without a boundary, in which no mail client can find parts.
    NoParts,
    /// A structure that some mail clients may parse, but this crate cannot.
    Opaque,
    /// The body is signed or encrypted, but the header is not.
    ProtectedBody,
    /// A message (message/rfc822, message/global).
    Message,
    /// A text body, with whether its charset is declared.
    Text(CharsetDeclaration),
    /// Machine-readable report fields. Programs read them without decoding, so they must stay as
    /// legible as possible.
    Fields,
    /// Any other media type, such as an image or attachment.
    Other,
    /// Signed or encrypted. Header and body are both copied byte for byte.
    Protected,
}

/// Whether a text part declares its charset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CharsetDeclaration {
    /// The header declares a charset.
    Declared,
    /// No charset or US-ASCII is declared, and the body cannot declare one.
    Missing,
    /// The header declares none, but the body may, as in HTML and XML.
    MaybeInBody,
}

/// How a body is encoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TransferEncoding {
    /// No encoding (7bit, 8bit, binary), or an unknown one, which mail clients treat the same way.
    None,
    QuotedPrintable,
    Base64,
    /// A uuencoded body. Only the file name in its first line can have 8-bit bytes.
    Uuencode,
}

/// A message or part.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Entity {
    pub(crate) kind: BodyKind,
    pub(crate) encoding: TransferEncoding,
    pub(crate) is_message: bool,
}

impl Entity {
    /// Returns whether both the header and the body are copied without conversion.
    pub(crate) fn is_copied_verbatim(&self, forces_ascii: bool) -> bool {
        self.kind == BodyKind::Protected || self.kind == BodyKind::Opaque && !forces_ascii
    }

    /// Classifies a header block. Returns `None` if it is ambiguous or has too many parameters.
    pub(crate) fn from_header(block: &[u8], place: HeaderContext) -> Option<Entity> {
        let is_message = matches!(place, HeaderContext::Message | HeaderContext::Unstructured);
        let of = |kind, encoding| Entity {
            kind,
            encoding,
            is_message,
        };
        if place == HeaderContext::Protected || is_message && has_dkim_or_arc_signature(block) {
            return Some(of(BodyKind::Protected, TransferEncoding::None));
        }
        if place == HeaderContext::Unstructured {
            let mut search = ProtectedContentSearch::default();
            let types = split_fields(block).filter(|field| field.has_name(b"Content-Type"));
            types.for_each(|field| search.push(field.value));
            let kind = if search.found {
                BodyKind::ProtectedBody
            } else {
                BodyKind::Opaque
            };
            return Some(of(kind, TransferEncoding::None));
        }
        let one = |name: &[u8]| {
            let mut all = split_fields(block).filter(|field| field.has_name(name));
            let first = all.next().map_or(&b""[..], |field| field.value);
            let first = first.trim_ascii();
            let same = |other: Field<'_>| other.value.trim_ascii() == first;
            all.all(same).then_some(first)
        };
        let (media_type, parameters) = parameters::parse(one(b"Content-Type")?)?;
        let encoding = one(b"Content-Transfer-Encoding")?;
        let encoding = encoding.to_ascii_lowercase();
        let mut words = encoding.split(|b| !(b.is_ascii_alphanumeric() || *b == b'-'));
        // Take the first word of Content-Transfer-Encoding, because some senders quote the value.
        let encoding = match words.find(|word| !word.is_empty()).unwrap_or_default() {
            b"quoted-printable" => TransferEncoding::QuotedPrintable,
            b"base64" => TransferEncoding::Base64,
            b"x-uuencode" | b"x-uue" | b"uuencode" | b"uue" => TransferEncoding::Uuencode,
            _ => TransferEncoding::None,
        };
        let is_multipart = media_type.starts_with("multipart/");
        let kind = match media_type.split_once('/') {
            // A malformed media type with a boundary, such as `(a comment) multipart/mixed` or
            // `multipart-mixed`. Some mail clients still find parts in it.
            _ if !is_multipart && !media_type.starts_with("text/") && has_boundary(&parameters) => {
                BodyKind::Opaque
            }
            _ if media_type.is_empty() && place == HeaderContext::Digest => BodyKind::Message,
            None => BodyKind::Text(CharsetDeclaration::Missing),
            Some(("multipart", subtype)) => classify_multipart(subtype, &parameters),
            Some(("message", "rfc822" | "global" | "news")) => BodyKind::Message,
            // A message fragment, or a reference to an external body.
            Some(("message", "partial" | "external-body")) => BodyKind::Opaque,
            Some(("message", _)) => BodyKind::Fields,
            Some(("application", "pkcs7-mime" | "x-pkcs7-mime")) => BodyKind::ProtectedBody,
            Some(("text", subtype)) => BodyKind::Text(classify_charset(subtype, &parameters)),
            Some(_) => BodyKind::Other,
        };
        Some(match (kind, encoding) {
            (kind, TransferEncoding::None) => of(kind, encoding),
            // A multipart cannot be encoded (RFC 2045 section 6.4), so the label is ignored.
            (kind @ BodyKind::Multipart { .. }, _) => of(kind, TransferEncoding::None),
            (BodyKind::Message, _) => of(BodyKind::Other, encoding),
            (kind, _) => of(kind, encoding),
        })
    }
}

/// Returns whether the header block has a DKIM or ARC signature, which changing the message would
/// break.
pub fn has_dkim_or_arc_signature(block: &[u8]) -> bool {
    split_fields(block).any(|field| {
        SIGNATURE_FIELD_NAMES
            .iter()
            .any(|name| field.has_name(name))
    })
}

/// Looks for any sign of signed or encrypted content in text whose structure is unknown.
#[derive(Debug, Default)]
pub(crate) struct ProtectedContentSearch {
    /// The last bytes of the text so far, in lower case, kept because a searched name may continue
    /// in the next chunk.
    tail: Vec<u8>,
    pub(crate) found: bool,
}

impl ProtectedContentSearch {
    /// Number of bytes kept between chunks. Must exceed the length of the longest searched name.
    const CHUNK_OVERLAP_BYTES: usize = 32;

    pub(crate) fn push(&mut self, text: &[u8]) {
        self.tail.extend(text.iter().map(u8::to_ascii_lowercase));
        let mut names = SIGNATURE_FIELD_NAMES
            .iter()
            .chain(&SIGNED_OR_ENCRYPTED_MEDIA_TYPES);
        self.found |=
            names.any(|name| memmem::find(&self.tail, &name.to_ascii_lowercase()).is_some());
        let searched = self.tail.len().saturating_sub(Self::CHUNK_OVERLAP_BYTES);
        self.tail.drain(..searched);
    }
}

/// Returns whether there is a `boundary` parameter, including RFC 2231 forms such as `boundary*0`.
fn has_boundary(parameters: &[Parameter]) -> bool {
    parameters
        .iter()
        .any(|one| one.name.split('*').next() == Some("boundary"))
}

fn classify_multipart(subtype: &str, parameters: &[Parameter]) -> BodyKind {
    let mut all = parameters.iter().filter(|one| one.name == "boundary");
    let boundary = all.next();
    let boundary = boundary.map_or(&b""[..], |one| one.value.trim_ascii_end());
    // Conflicting `boundary` parameters are unusable, because some mail clients take the first and
    // others the last.
    let is_usable = (1..=BOUNDARY_BYTES_MAX).contains(&boundary.len())
        && boundary.is_ascii()
        && all.all(|other| other.value.trim_ascii_end() == boundary);
    // RFC 1847: a signature covers the first part only.
    let protected_parts = match subtype {
        "signed" => 1,
        "encrypted" => u32::MAX,
        _ => 0,
    };
    if is_usable {
        BodyKind::Multipart {
            boundary: boundary.to_vec(),
            is_digest: subtype == "digest",
            protected_parts,
        }
    } else if protected_parts > 0 {
        BodyKind::ProtectedBody
    } else if has_boundary(parameters) {
        BodyKind::Opaque
    } else {
        BodyKind::NoParts
    }
}

fn classify_charset(subtype: &str, parameters: &[Parameter]) -> CharsetDeclaration {
    let named = |one: &Parameter| one.name.trim_end_matches('*') == "charset";
    let declared = parameters.iter().find(|one| named(one));
    let is_ascii = |one: &Parameter| {
        let names = |name: &&str| one.value.eq_ignore_ascii_case(name.as_bytes());
        US_ASCII_ALIASES.iter().any(names)
    };
    match declared {
        Some(one) if !one.value.is_empty() && !is_ascii(one) => CharsetDeclaration::Declared,
        None if subtype != "plain" => CharsetDeclaration::MaybeInBody,
        _ => CharsetDeclaration::Missing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(block: &str) -> Option<Entity> {
        Entity::from_header(block.as_bytes(), HeaderContext::Message)
    }

    #[test]
    fn message_with_signature_field_is_protected() {
        for sealed in [
            "DKIM-Signature: v=1; a=rsa-sha256\r\n",
            "From: a@b\r\ndkim-signature : v=1\r\n",
            "ARC-Seal: i=1\r\n",
        ] {
            assert_eq!(read(sealed).unwrap().kind, BodyKind::Protected, "{sealed}");
        }
        assert!(!has_dkim_or_arc_signature(
            b"Subject: x\r\n DKIM-Signature: y\r\n"
        ));
    }

    #[test]
    fn detects_charset_and_encoding_of_text() {
        for (block, charset, encoding) in [
            ("", CharsetDeclaration::Missing, TransferEncoding::None),
            (
                "Content-Type: text\r\n",
                CharsetDeclaration::Missing,
                TransferEncoding::None,
            ),
            (
                "Content-Type: text/plain; charset=\"us-ascii\"\r\nContent-Transfer-Encoding: 8-bit\r\n",
                CharsetDeclaration::Missing,
                TransferEncoding::None,
            ),
            (
                "Content-Type: text/plain; charset=ANSI_X3.4-1968; boundary=b\r\nContent-Transfer-Encoding: \"base64\"\r\n",
                CharsetDeclaration::Missing,
                TransferEncoding::Base64,
            ),
            (
                "content-type: TEXT/HTML\r\ncontent-transfer-encoding: Quoted-Printable;\r\n",
                CharsetDeclaration::MaybeInBody,
                TransferEncoding::QuotedPrintable,
            ),
            (
                "Content-Type: text/html; CHARSET=latin1\r\nContent-Transfer-Encoding: BASE64\r\n",
                CharsetDeclaration::Declared,
                TransferEncoding::Base64,
            ),
        ] {
            let found = read(block).unwrap();
            assert_eq!(
                (found.kind, found.encoding),
                (BodyKind::Text(charset), encoding)
            );
        }
    }

    #[test]
    fn conflicting_fields_are_ambiguous() {
        let twice = "Content-Transfer-Encoding: 8bit\r\n".repeat(2);
        assert!(read(&twice).is_some());
        assert_eq!(
            read(&format!("{twice}Content-Transfer-Encoding: base64\r\n")),
            None
        );
    }
}
