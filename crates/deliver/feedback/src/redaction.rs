//! Distinguishes a redacted recipient address in a complaint from an unrelated address.

/// Words that stand in for a local part or a domain.
const REDACTION_PLACEHOLDERS: [&str; 7] = [
    "anonymized",
    "anonymous",
    "hidden",
    "masked",
    "redacted",
    "removed",
    "undisclosed",
];
/// Minimum length of a digest that replaces a local part: 80 bits in hexadecimal.
const DIGEST_CHARS_MIN: usize = 20;

/// Whether `named` can be a redacted form of `recipient`. Both are in lower case.
pub(crate) fn may_be_redaction_of(named: &str, recipient: &str) -> bool {
    let Some((local, domain)) = named.rsplit_once('@') else {
        // Text without an `@`, such as `redacted`, could stand for any recipient.
        return true;
    };
    let (real_local, real_domain) = recipient.rsplit_once('@').unwrap_or_default();
    let is_same_domain = domain == real_domain
        || is_masked_form_of(domain, real_domain)
        || domain.split('.').next().is_some_and(is_placeholder);
    is_same_domain
        && (is_placeholder(local)
            || is_masked_form_of(local, real_local)
            || looks_like_digest(local))
}

/// Returns whether `text` is a placeholder such as `redacted`, `[removed]` or `xxx`, or only
/// punctuation.
fn is_placeholder(text: &str) -> bool {
    let word = text.trim_matches(|c: char| !c.is_alphanumeric());
    word.is_empty()
        || REDACTION_PLACEHOLDERS.contains(&word)
        || word.len() >= 3 && word.bytes().all(|b| b == b'x')
}

/// Returns whether `text` is a masked form of `real`, such as `b***b` for `bob`. The visible prefix
/// and suffix must match.
fn is_masked_form_of(text: &str, real: &str) -> bool {
    let (Some((start, _)), Some((_, end))) = (text.split_once('*'), text.rsplit_once('*')) else {
        return false;
    };
    real.starts_with(start) && real.ends_with(end)
}

/// Returns whether `text` looks like a digest in hexadecimal or padded base64.
fn looks_like_digest(text: &str) -> bool {
    let is_base64 = |b: u8| b.is_ascii_alphanumeric() || b"+/-_".contains(&b);
    let unpadded = text.trim_end_matches('=');
    text.len() >= DIGEST_CHARS_MIN
        && (text.bytes().all(|b| b.is_ascii_hexdigit())
            || unpadded.len() < text.len() && unpadded.bytes().all(is_base64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_placeholders_masks_and_digests_are_redactions() {
        for (named, expected) in [
            ("", true),
            ("redacted", true),
            ("redacted@else.example", true),
            ("[removed]@else.example", true),
            ("xxxxx@xxxx.xxx", true),
            ("redacted@redacted.invalid", true),
            ("***@***", true),
            ("b**b@e***.example", true),
            ("9f9d51bc70ef21ca5c14f307980a29d8@else.example", true),
            ("sbgazn2nhaucuavyg5+vfdpx8ss=@else.example", true),
            ("eve@else.example", false),
            ("x@else.example", false),
            ("e**@else.example", false),
            ("bob@other.example", false),
            ("redacted@other.example", false),
            ("eve@redacted.invalid", false),
            ("not-redacted@else.example", false),
            ("alexandrawolkensteinberger@else.example", false),
            ("eve@else..example", false),
        ] {
            assert_eq!(
                may_be_redaction_of(named, "bob@else.example"),
                expected,
                "{named}"
            );
        }
    }
}
