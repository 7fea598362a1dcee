//! What a sender wants to be told of its mail: the parameters that RFC 3461 adds to MAIL (RET, ENVID) and RCPT (NOTIFY, ORCPT).
//! ENVID and ORCPT keep the form in which they came (xtext), so that they are passed on as they are. Only raw UTF-8 is escaped.

use std::fmt;

/// Octets of ENVID (RFC 3461 section 4.4).
pub const ENVID_BYTES_MAX: usize = 100;
/// Octets of ORCPT (RFC 3461 section 4.2).
pub const ORCPT_BYTES_MAX: usize = 500;

/// NOTIFY: of which ends of a recipient the sender wants to hear. Without it a failure is told, and a delay too.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Notify {
    /// It was delivered, or given to a server that tells nobody.
    pub success: bool,
    /// It will not be.
    pub failure: bool,
    /// It is late.
    pub delay: bool,
}

const WORDS: [&str; 3] = ["SUCCESS", "FAILURE", "DELAY"];

impl Notify {
    /// Reads `NEVER`, or a list of the other words.
    pub fn parse(text: &str) -> Option<Notify> {
        if text.eq_ignore_ascii_case("NEVER") {
            return Some(Notify::default());
        }
        let mut flags = [false; 3];
        for word in text.split(',') {
            let known = WORDS
                .iter()
                .position(|known| word.eq_ignore_ascii_case(known));
            flags[known?] = true;
        }
        Some(Notify::from(flags))
    }

    /// As a number, for storage: 0 is NEVER.
    pub fn bits(self) -> u8 {
        let flags = [self.success, self.failure, self.delay];
        (0..3).map(|n| u8::from(flags[n]) << n).sum()
    }

    /// The reverse; `None` for what is no such number.
    pub fn from_bits(bits: u8) -> Option<Notify> {
        (bits < 8).then(|| Notify::from([0, 1, 2].map(|n| bits >> n & 1 == 1)))
    }
}

impl From<[bool; 3]> for Notify {
    fn from([success, failure, delay]: [bool; 3]) -> Notify {
        Notify {
            success,
            failure,
            delay,
        }
    }
}

impl fmt::Display for Notify {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let flags = [self.success, self.failure, self.delay];
        let flags = WORDS.iter().zip(flags).filter(|(_, flags)| *flags);
        let words: Vec<&str> = flags.map(|(word, _)| *word).collect();
        match words.is_empty() {
            true => f.write_str("NEVER"),
            false => f.write_str(&words.join(",")),
        }
    }
}

/// What RCPT asked for.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RecipientDsn {
    /// NOTIFY.
    pub notify: Option<Notify>,
    /// ORCPT: the address that the sender wrote to, before anybody changed it; empty: not given.
    pub original: String,
}

impl RecipientDsn {
    /// Whether RCPT had none of the parameters.
    pub fn is_empty(&self) -> bool {
        self.notify.is_none() && self.original.is_empty()
    }

    /// Adds the notifications that another RCPT for the same address asks for. ORCPT has one value,
    /// so it stays as it is.
    pub fn merge(&mut self, other: &RecipientDsn) {
        const IMPLIED: Notify = Notify {
            success: false,
            failure: true,
            delay: true,
        };
        let bits = |dsn: &RecipientDsn| dsn.notify.unwrap_or(IMPLIED).bits();
        let union = bits(self) | bits(other);
        if union != bits(self) {
            self.notify = Notify::from_bits(union);
        }
    }

    /// Returns the stored form of an ORCPT value, or `None` if the value is not valid.
    ///
    /// An address of the type `utf-8` may hold raw UTF-8 (RFC 6533 section 3). That becomes `\x{HEX}`, which every next hop accepts.
    /// If the escapes make the value too long to pass on, the result is empty: the recipient is accepted without ORCPT.
    pub fn parse_orcpt(text: &str) -> Option<String> {
        let (kind, _) = text.split_once(';')?;
        if text.is_ascii() || !kind.eq_ignore_ascii_case("utf-8") {
            return RecipientDsn::is_valid_orcpt(text).then(|| text.to_owned());
        }
        let escape = |c: char| match c.is_ascii() {
            true => c.to_string(),
            false => format!("\\x{{{:X}}}", u32::from(c)),
        };
        let mut escaped: String = text.chars().map(escape).collect();
        let valid = text.len() <= ORCPT_BYTES_MAX && is_xtext(&escaped);
        if escaped.len() > ORCPT_BYTES_MAX {
            escaped.clear();
        }
        valid.then_some(escaped)
    }

    /// Whether `text` is fit for ORCPT: a type, a semicolon, an address without spaces.
    pub fn is_valid_orcpt(text: &str) -> bool {
        let parts = text.split_once(';');
        parts.is_some_and(|(kind, address)| !kind.is_empty() && !address.is_empty())
            && text.len() <= ORCPT_BYTES_MAX
            && is_xtext(text)
    }
}

/// RET: how much of a message a report of its failure brings back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReturnContent {
    /// FULL.
    Whole,
    /// HDRS.
    Header,
}

/// What MAIL asked for.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MessageDsn {
    /// RET.
    pub returned: Option<ReturnContent>,
    /// ENVID: the sender's own name for this mail; empty: not given.
    pub envid: String,
}

impl MessageDsn {
    /// Whether MAIL had none of the parameters.
    pub fn is_empty(&self) -> bool {
        self.returned.is_none() && self.envid.is_empty()
    }

    /// Whether `text` is fit for ENVID.
    pub fn is_valid_envid(text: &str) -> bool {
        !text.is_empty() && text.len() <= ENVID_BYTES_MAX && is_xtext(text)
    }
}

/// Printable ASCII without spaces. RFC 3461 section 4 wants `+` and `=` as `+2B` and `+3D`; not all programs know.
fn is_xtext(text: &str) -> bool {
    text.bytes().all(|b| b.is_ascii_graphic())
}

/// What xtext stands for: `+HH` is an octet. What is no such pair stays as it is.
pub fn from_xtext(text: &str) -> String {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let [first, tail @ ..] = rest {
        let pair = match tail {
            [high, low, ..] if *first == b'+' => hex(*high).zip(hex(*low)),
            _ => None,
        };
        out.push(pair.map_or(*first, |(high, low)| high << 4 | low));
        rest = &tail[pair.map_or(0, |_| 2)..];
    }
    String::from_utf8_lossy(&out).into_owned()
}

fn hex(digit: u8) -> Option<u8> {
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
            let notify = Notify::parse(text).unwrap();
            assert_eq!(notify.to_string(), written);
            assert_eq!(Notify::from_bits(notify.bits()), Some(notify));
        }
        for wrong in ["", "NEVER,DELAY", "SUCCESS,", "ALWAYS"] {
            assert_eq!(Notify::parse(wrong), None, "{wrong}");
        }
        assert_eq!(Notify::from_bits(8), None);
    }

    #[test]
    fn a_merge_keeps_every_notification_that_was_asked_for() {
        let dsn = |notify: &str| RecipientDsn {
            notify: Notify::parse(notify),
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
            assert_eq!(from_xtext(text), meant);
        }
        assert!(RecipientDsn::is_valid_orcpt("rfc822;bob@shop.example"));
        for wrong in ["bob@shop.example", "rfc822;", ";bob", "rfc822;a b"] {
            assert!(!RecipientDsn::is_valid_orcpt(wrong), "{wrong}");
        }
        assert!(
            MessageDsn::is_valid_envid("QQ314159") && !MessageDsn::is_valid_envid(&"x".repeat(101))
        );
    }
}
