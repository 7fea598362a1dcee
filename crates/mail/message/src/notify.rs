//! The DSN parameters that RFC 3461 adds to MAIL (RET, ENVID) and RCPT (NOTIFY, ORCPT). ENVID and
//! ORCPT stay xtext-encoded, so they are relayed unchanged. Only raw UTF-8 is escaped.

use std::fmt;

/// Maximum length of ENVID in bytes (RFC 3461 section 4.4).
pub const ENVID_BYTES_MAX: usize = 100;
/// Maximum length of ORCPT in bytes (RFC 3461 section 4.2).
pub const ORCPT_BYTES_MAX: usize = 500;

/// The NOTIFY parameter: which delivery outcomes trigger a DSN. If it is absent, failures and
/// delays do.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DsnNotifyFlags {
    /// Notify on delivery, or on relay to a server without DSN support.
    pub success: bool,
    /// Notify on permanent failure.
    pub failure: bool,
    /// Notify on delay.
    pub delay: bool,
}

const NOTIFY_KEYWORDS: [&str; 3] = ["SUCCESS", "FAILURE", "DELAY"];

impl DsnNotifyFlags {
    /// Parses `NEVER`, or a comma-separated list of `SUCCESS`, `FAILURE` and `DELAY`.
    pub fn parse(text: &str) -> Option<DsnNotifyFlags> {
        if text.eq_ignore_ascii_case("NEVER") {
            return Some(DsnNotifyFlags::default());
        }
        let mut flags = [false; 3];
        for word in text.split(',') {
            let known = NOTIFY_KEYWORDS
                .iter()
                .position(|known| word.eq_ignore_ascii_case(known));
            flags[known?] = true;
        }
        Some(DsnNotifyFlags::from(flags))
    }

    /// Encodes the flags as a bit set for storage. 0 means NEVER.
    pub fn bits(self) -> u8 {
        let flags = [self.success, self.failure, self.delay];
        (0..3).map(|n| u8::from(flags[n]) << n).sum()
    }

    /// Decodes a stored bit set. Returns `None` if unknown bits are set.
    pub fn from_bits(bits: u8) -> Option<DsnNotifyFlags> {
        (bits < 8).then(|| DsnNotifyFlags::from([0, 1, 2].map(|n| bits >> n & 1 == 1)))
    }
}

impl From<[bool; 3]> for DsnNotifyFlags {
    fn from([success, failure, delay]: [bool; 3]) -> DsnNotifyFlags {
        DsnNotifyFlags {
            success,
            failure,
            delay,
        }
    }
}

impl fmt::Display for DsnNotifyFlags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flags = [self.success, self.failure, self.delay];
        let flags = NOTIFY_KEYWORDS
            .iter()
            .zip(flags)
            .filter(|(_, flags)| *flags);
        let words: Vec<&str> = flags.map(|(word, _)| *word).collect();
        if words.is_empty() {
            f.write_str("NEVER")
        } else {
            f.write_str(&words.join(","))
        }
    }
}

/// The DSN parameters of a RCPT command.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RecipientDsnParams {
    /// The NOTIFY parameter, if given.
    pub notify: Option<DsnNotifyFlags>,
    /// ORCPT: the recipient address before any rewriting, or empty if not given.
    pub original: String,
}

impl RecipientDsnParams {
    /// Returns whether the RCPT command had neither NOTIFY nor ORCPT.
    pub fn is_empty(&self) -> bool {
        self.notify.is_none() && self.original.is_empty()
    }

    /// Adds the notifications requested by another RCPT for the same address. ORCPT is
    /// single-valued and stays unchanged.
    pub fn merge(&mut self, other: &RecipientDsnParams) {
        const DEFAULT_NOTIFY_FLAGS: DsnNotifyFlags = DsnNotifyFlags {
            success: false,
            failure: true,
            delay: true,
        };
        let bits = |dsn: &RecipientDsnParams| dsn.notify.unwrap_or(DEFAULT_NOTIFY_FLAGS).bits();
        let union = bits(self) | bits(other);
        if union != bits(self) {
            self.notify = DsnNotifyFlags::from_bits(union);
        }
    }

    /// Returns the stored form of an ORCPT value, or `None` if the value is not valid.
    ///
    /// An address of the type `utf-8` may hold raw UTF-8 (RFC 6533 section 3). That becomes
    /// `\x{HEX}`, which every next hop accepts. If the escapes make the value too long to pass on,
    /// the result is empty: the recipient is accepted without ORCPT.
    pub fn parse_orcpt(text: &str) -> Option<String> {
        let (kind, _) = text.split_once(';')?;
        if text.is_ascii() || !kind.eq_ignore_ascii_case("utf-8") {
            return RecipientDsnParams::is_valid_orcpt(text).then(|| text.to_owned());
        }
        let escape = |c: char| {
            if c.is_ascii() {
                c.to_string()
            } else {
                format!("\\x{{{:X}}}", u32::from(c))
            }
        };
        let mut escaped: String = text.chars().map(escape).collect();
        let valid = text.len() <= ORCPT_BYTES_MAX && is_xtext(&escaped);
        if escaped.len() > ORCPT_BYTES_MAX {
            escaped.clear();
        }
        valid.then_some(escaped)
    }

    /// Returns whether `text` is a valid ORCPT value: a type, a semicolon and an address without
    /// spaces.
    pub fn is_valid_orcpt(text: &str) -> bool {
        let parts = text.split_once(';');
        parts.is_some_and(|(kind, address)| !kind.is_empty() && !address.is_empty())
            && text.len() <= ORCPT_BYTES_MAX
            && is_xtext(text)
    }
}

/// The RET parameter: how much of the original message a bounce includes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReturnContent {
    /// `FULL`: the entire message.
    Whole,
    /// `HDRS`: only the header.
    Header,
}

/// The DSN parameters of a MAIL command.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MessageDsnParams {
    /// The RET parameter, if given.
    pub returned: Option<ReturnContent>,
    /// ENVID: the sender's identifier for the message, or empty if not given.
    pub envid: String,
}

impl MessageDsnParams {
    /// Returns whether the MAIL command had neither RET nor ENVID.
    pub fn is_empty(&self) -> bool {
        self.returned.is_none() && self.envid.is_empty()
    }

    /// Returns whether `text` is a valid ENVID value.
    pub fn is_valid_envid(text: &str) -> bool {
        !text.is_empty() && text.len() <= ENVID_BYTES_MAX && is_xtext(text)
    }
}

/// Accepts any printable ASCII without spaces. RFC 3461 section 4 requires `+2B` and `+3D` for `+`
/// and `=`, but not all clients comply.
fn is_xtext(text: &str) -> bool {
    text.bytes().all(|b| b.is_ascii_graphic())
}

/// Decodes xtext, in which `+HH` is one byte. Invalid escapes are left unchanged.
pub fn decode_xtext(text: &str) -> String {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let [first, tail @ ..] = rest {
        let pair = match tail {
            [high, low, ..] if *first == b'+' => hex_digit_value(*high).zip(hex_digit_value(*low)),
            _ => None,
        };
        out.push(pair.map_or(*first, |(high, low)| high << 4 | low));
        rest = &tail[pair.map_or(0, |_| 2)..];
    }
    String::from_utf8_lossy(&out).into_owned()
}

fn hex_digit_value(digit: u8) -> Option<u8> {
    char::from(digit).to_digit(16).map(|value| value as u8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notify_round_trips_through_text_and_bits() {
        for (text, written) in [
            ("never", "NEVER"),
            ("Failure,SUCCESS", "SUCCESS,FAILURE"),
            ("DELAY", "DELAY"),
            ("SUCCESS,FAILURE,DELAY", "SUCCESS,FAILURE,DELAY"),
        ] {
            let notify = DsnNotifyFlags::parse(text).unwrap();
            assert_eq!(notify.to_string(), written);
            assert_eq!(DsnNotifyFlags::from_bits(notify.bits()), Some(notify));
        }
        for wrong in ["", "NEVER,DELAY", "SUCCESS,", "ALWAYS"] {
            assert_eq!(DsnNotifyFlags::parse(wrong), None, "{wrong}");
        }
        assert_eq!(DsnNotifyFlags::from_bits(8), None);
    }

    #[test]
    fn merge_keeps_all_requested_notifications() {
        let dsn = |notify: &str| RecipientDsnParams {
            notify: DsnNotifyFlags::parse(notify),
            original: String::new(),
        };
        for (first, second, expected) in [
            ("", "", ""),
            ("", "NEVER", ""),
            ("NEVER", "NEVER", "NEVER"),
            ("NEVER", "", "FAILURE,DELAY"),
            ("", "SUCCESS", "SUCCESS,FAILURE,DELAY"),
            ("FAILURE", "SUCCESS", "SUCCESS,FAILURE"),
        ] {
            let mut merged = dsn(first);
            merged.merge(&dsn(second));
            assert_eq!(merged, dsn(expected), "{first} and {second}");
        }
    }

    #[test]
    fn xtext_decoding_is_lenient() {
        for (text, meant) in [
            (
                "rfc822;bob+2Bnews@shop.example",
                "rfc822;bob+news@shop.example",
            ),
            (
                "rfc822;bob+news@shop.example",
                "rfc822;bob+news@shop.example",
            ),
            ("a+3Db+", "a=b+"),
            ("+C3+BC", "\u{fc}"),
            ("+\u{fc}", "+\u{fc}"),
        ] {
            assert_eq!(decode_xtext(text), meant);
        }
        assert!(RecipientDsnParams::is_valid_orcpt(
            "rfc822;bob@shop.example"
        ));
        for wrong in ["bob@shop.example", "rfc822;", ";bob", "rfc822;a b"] {
            assert!(!RecipientDsnParams::is_valid_orcpt(wrong), "{wrong}");
        }
        assert!(
            MessageDsnParams::is_valid_envid("QQ314159")
                && !MessageDsnParams::is_valid_envid(&"x".repeat(101))
        );
    }
}
