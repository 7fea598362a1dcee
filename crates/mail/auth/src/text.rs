//! Helpers for domain names and untrusted text.

use message::Domain;

/// Maximum length of a DNS name in bytes, without the trailing dot (RFC 1035 section 2.3.4).
pub(crate) const NAME_BYTES_MAX: usize = 253;
/// Maximum length of a DNS label in bytes.
const LABEL_BYTES_MAX: usize = 63;

/// Returns whether `name`, without a trailing dot, has valid lengths for a DNS query.
pub(crate) fn is_valid_dns_name(name: &str) -> bool {
    let fits = |label: &str| (1..=LABEL_BYTES_MAX).contains(&label.len());
    name.len() <= NAME_BYTES_MAX && name.split('.').all(fits)
}

/// Normalizes a domain to lower-case A-labels (RFC 8616 section 3). Returns `None` if the domain is
/// invalid.
pub(crate) fn normalize_domain(text: &str) -> Option<String> {
    let domain = Domain::parse(text).ok()?;
    Some(domain.as_str().to_owned())
}

/// Returns whether `name` is `parent` or a subdomain of it. Both must be in lower case.
pub(crate) fn is_same_or_subdomain(name: &str, parent: &str) -> bool {
    let below = name.strip_suffix(parent);
    below.is_some_and(|below| below.is_empty() || below.ends_with('.'))
}

/// Returns the number of trailing labels that two names share.
pub fn common_suffix_label_count(one: &str, other: &str) -> usize {
    let pairs = one.rsplit('.').zip(other.rsplit('.'));
    pairs.take_while(|(one, other)| one == other).count()
}

/// Returns the first `bytes_max` bytes, with `?` for each that is not printable ASCII.
pub(crate) fn to_printable_ascii(text: &[u8], bytes_max: usize) -> String {
    let shown = |byte: &u8| match byte {
        b' '..=b'~' => char::from(*byte),
        _ => '?',
    };
    text.iter().take(bytes_max).map(shown).collect()
}

/// Returns the first `bytes_max` bytes of `text`, percent-encoding each byte that is not printable
/// ASCII or is in `reserved`.
pub(crate) fn percent_escape(text: &[u8], bytes_max: usize, reserved: &[u8]) -> String {
    let mut shown = String::new();
    for &byte in text.iter().take(bytes_max) {
        if matches!(byte, b' '..=b'~') && !reserved.contains(&byte) {
            shown.push(char::from(byte));
        } else {
            shown += &format!("%{byte:02X}");
        }
    }
    shown
}

/// Parses a string of digits, saturating on overflow.
pub(crate) fn parse_number(text: &str) -> Option<u64> {
    let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    digits.then(|| text.parse().unwrap_or(u64::MAX))
}
