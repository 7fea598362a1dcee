//! Parameters of MAIL and RCPT: parse and print.

use std::fmt;

use message::{DsnNotifyFlags, MessageDsnParams, RecipientDsnParams, ReturnContent};

use super::CommandError;
use crate::extension::MT_PRIORITY_KEYWORD;

/// Parameters of MAIL.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MailParameters {
    /// SIZE (RFC 1870), in bytes.
    pub size: Option<u64>,
    /// BODY=8BITMIME (RFC 6152); `BODY=7BIT` is the default.
    pub eight_bit: bool,
    /// SMTPUTF8 (RFC 6531).
    pub smtputf8: bool,
    /// RET and ENVID (RFC 3461).
    pub dsn: MessageDsnParams,
    /// MT-PRIORITY (RFC 6710), -9 to 9.
    pub priority: Option<i8>,
}

/// Writes each parameter with a leading space.
impl fmt::Display for MailParameters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(size) = self.size {
            write!(f, " SIZE={size}")?;
        }
        if self.eight_bit {
            f.write_str(" BODY=8BITMIME")?;
        }
        if self.smtputf8 {
            f.write_str(" SMTPUTF8")?;
        }
        match self.dsn.returned {
            Some(ReturnContent::Whole) => f.write_str(" RET=FULL")?,
            Some(ReturnContent::Header) => f.write_str(" RET=HDRS")?,
            None => {}
        }
        if !self.dsn.envid.is_empty() {
            write!(f, " ENVID={}", self.dsn.envid)?;
        }
        if let Some(priority) = self.priority {
            write!(f, " MT-PRIORITY={priority}")?;
        }
        Ok(())
    }
}

impl MailParameters {
    pub(super) fn parse(text: &str) -> Result<MailParameters, CommandError> {
        let mut parameters = MailParameters::default();
        let mut seen = [false; 6];
        for word in text.split_ascii_whitespace() {
            let (keyword, value) = word
                .split_once('=')
                .map_or((word, None), |(k, v)| (k, Some(v)));
            let which = if keyword.eq_ignore_ascii_case("SIZE") {
                // RFC 1870 section 3: at most 20 digits.
                let digits = value.filter(|v| {
                    !v.is_empty() && v.len() <= 20 && v.bytes().all(|b| b.is_ascii_digit())
                });
                let size = digits.ok_or(CommandError::BadArguments)?.parse();
                parameters.size = Some(size.unwrap_or(u64::MAX));
                0
            } else if keyword.eq_ignore_ascii_case("BODY") {
                parameters.eight_bit = match value {
                    Some(v) if v.eq_ignore_ascii_case("8BITMIME") => true,
                    Some(v) if v.eq_ignore_ascii_case("7BIT") => false,
                    _ => return Err(CommandError::BadArguments),
                };
                1
            } else if keyword.eq_ignore_ascii_case("SMTPUTF8") {
                parameters.smtputf8 = value
                    .is_none()
                    .then_some(true)
                    .ok_or(CommandError::BadArguments)?;
                2
            } else if keyword.eq_ignore_ascii_case("RET") {
                parameters.dsn.returned = Some(match value {
                    Some(v) if v.eq_ignore_ascii_case("FULL") => ReturnContent::Whole,
                    Some(v) if v.eq_ignore_ascii_case("HDRS") => ReturnContent::Header,
                    _ => return Err(CommandError::BadArguments),
                });
                3
            } else if keyword.eq_ignore_ascii_case("ENVID") {
                let envid = value.filter(|value| MessageDsnParams::is_valid_envid(value));
                parameters.dsn.envid = envid.ok_or(CommandError::BadArguments)?.to_owned();
                4
            } else if keyword.eq_ignore_ascii_case("AUTH") {
                // RFC 4954 section 5: the original submitter's identity. It is accepted and
                // ignored.
                value.ok_or(CommandError::BadArguments)?;
                5
            } else if keyword.eq_ignore_ascii_case(MT_PRIORITY_KEYWORD) {
                // RFC 6710 section 4.1: a repeated MT-PRIORITY parameter gets the same reply as an
                // invalid value.
                let first = value.filter(|_| parameters.priority.is_none());
                let priority = first.and_then(parse_priority);
                parameters.priority = Some(priority.ok_or(CommandError::BadPriority)?);
                continue;
            } else {
                return Err(CommandError::UnknownParameter);
            };
            if std::mem::replace(&mut seen[which], true) {
                return Err(CommandError::BadArguments);
            }
        }
        Ok(parameters)
    }
}

/// Parses an MT-PRIORITY value: one digit, with a minus sign allowed only before 1 to 9 (RFC 6710
/// section 7).
fn parse_priority(value: &str) -> Option<i8> {
    match value.as_bytes() {
        [b'0'..=b'9'] | [b'-', b'1'..=b'9'] => value.parse().ok(),
        _ => None,
    }
}

/// Parses the parameters of RCPT (RFC 3461 section 4).
pub(super) fn parse_rcpt_parameters(text: &str) -> Result<RecipientDsnParams, CommandError> {
    let mut dsn = RecipientDsnParams::default();
    let mut has_original = false;
    for word in text.split_ascii_whitespace() {
        let (keyword, value) = word.split_once('=').unwrap_or((word, ""));
        if keyword.eq_ignore_ascii_case("NOTIFY") && dsn.notify.is_none() {
            dsn.notify = Some(DsnNotifyFlags::parse(value).ok_or(CommandError::BadArguments)?);
        } else if keyword.eq_ignore_ascii_case("ORCPT") && !has_original {
            has_original = true;
            dsn.original =
                RecipientDsnParams::parse_orcpt(value).ok_or(CommandError::BadArguments)?;
        } else if ["NOTIFY", "ORCPT"].contains(&&*keyword.to_ascii_uppercase()) {
            return Err(CommandError::BadArguments);
        } else {
            return Err(CommandError::UnknownParameter);
        }
    }
    Ok(dsn)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_priority_is_read_and_printed() {
        for priority in -9..=9 {
            let parameters = MailParameters::parse(&format!("mt-Priority={priority} SIZE=1"));
            let parameters = parameters.unwrap();
            assert_eq!(parameters.priority, Some(priority));
            let printed = format!(" SIZE=1 MT-PRIORITY={priority}");
            assert_eq!(parameters.to_string(), printed);
        }
        assert_eq!(MailParameters::parse("SIZE=1").unwrap().priority, None);
    }

    #[test]
    fn a_priority_outside_the_grammar_or_a_second_one_is_refused() {
        for rest in [
            "",
            "=",
            "=10",
            "=-10",
            "=+1",
            "=-0",
            "=01",
            "=-",
            "=high",
            "=\u{663}",
            "=1 MT-PRIORITY=1",
            "=0 SIZE=1 mt-priority=2",
        ] {
            let parsed = MailParameters::parse(&format!("MT-PRIORITY{rest}"));
            assert_eq!(parsed, Err(CommandError::BadPriority), "{rest}");
        }
        let at_rcpt = parse_rcpt_parameters("MT-PRIORITY=1");
        assert_eq!(at_rcpt, Err(CommandError::UnknownParameter));
    }

    #[test]
    fn raw_utf8_in_orcpt_is_escaped() {
        let stored = |value: &str| {
            parse_rcpt_parameters(&format!("ORCPT={value}"))
                .ok()
                .map(|dsn| dsn.original)
        };
        let escaped = r"UTF-8;j\x{FC}rgen@\x{4F8B}.example";
        assert_eq!(stored("UTF-8;jürgen@例.example").unwrap(), escaped);
        assert_eq!(stored(escaped).unwrap(), escaped);
        let long = format!("utf-8;a@{}.example", "ü".repeat(100));
        assert_eq!(stored(&long).unwrap(), "");
        assert_eq!(stored(&format!("{long} ORCPT={escaped}")), None);
        assert_eq!(stored("rfc822;jürgen@shop.example"), None);
        assert_eq!(stored("utf-8;ü\0@shop.example"), None);
    }
}
