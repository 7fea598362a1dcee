//! Builds and parses the extension list of an EHLO reply (RFC 5321 section 4.1.1.1).

use std::collections::HashSet;

use message::{Host, Reply};
use sasl::Mechanism;

/// The keyword in the reply to EHLO, and the parameter of MAIL (RFC 6710 section 3).
pub(crate) const MT_PRIORITY_KEYWORD: &str = "MT-PRIORITY";

/// The keyword in the reply to EHLO that offers BDAT (RFC 3030 section 2).
pub const CHUNKING_KEYWORD: &str = "CHUNKING";

/// Builds the reply to EHLO, omitting the extensions in `withheld`. The reply has no enhanced
/// status codes (RFC 2034 section 4).
///
/// MT-PRIORITY is offered if `submitter` is set, and wherever AUTH is offered, because clients do
/// not repeat EHLO after a login.
pub(crate) fn build_ehlo_reply(
    host: &Host,
    helo: &str,
    message_bytes_max: u64,
    starttls: bool,
    mechanisms: &[Mechanism],
    submitter: bool,
    withheld: &[&str],
) -> Reply {
    let size = format!("SIZE {message_bytes_max}");
    let all = [
        "PIPELINING",
        &size,
        "8BITMIME",
        "SMTPUTF8",
        "ENHANCEDSTATUSCODES",
        "DSN",
        CHUNKING_KEYWORD,
    ];
    // RFC 6531 section 3.1: a server that offers SMTPUTF8 must also offer 8BITMIME.
    let is_withheld = |line: &str| {
        let keyword = line.split(' ').next().unwrap_or_default();
        withheld.contains(&keyword) || keyword == "SMTPUTF8" && withheld.contains(&"8BITMIME")
    };
    let mut text = format!("{host} greets {helo}\n");
    let priority = (submitter || !mechanisms.is_empty()).then_some(MT_PRIORITY_KEYWORD);
    let lines = all.into_iter().chain(priority);
    for line in lines.filter(|line| !is_withheld(line)) {
        text.push_str(line);
        text.push('\n');
    }
    if !mechanisms.is_empty() {
        let names: Vec<&str> = mechanisms.iter().map(|one| one.name()).collect();
        text.push_str(&format!("AUTH {}\n", names.join(" ")));
    }
    text.push_str(if starttls { "STARTTLS\nHELP" } else { "HELP" });
    Reply::new(250, None, text)
}

/// The extensions that a server advertised.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Extensions {
    /// PIPELINING (RFC 2920).
    pub pipelining: bool,
    /// SIZE (RFC 1870).
    pub size: bool,
    /// Maximum message size in bytes from SIZE, or `None` if there is no fixed limit.
    pub size_max: Option<u64>,
    /// 8BITMIME (RFC 6152).
    pub eight_bit: bool,
    /// SMTPUTF8 (RFC 6531).
    pub smtputf8: bool,
    /// ENHANCEDSTATUSCODES (RFC 2034).
    pub enhanced_codes: bool,
    /// STARTTLS (RFC 3207).
    pub starttls: bool,
    /// DSN (RFC 3461).
    pub dsn: bool,
    /// CHUNKING (RFC 3030).
    pub chunking: bool,
    /// AUTH mechanisms (RFC 4954), upper case and space-separated.
    pub auth: String,
}

impl Extensions {
    /// Parses the extensions from an EHLO reply, skipping the greeting on its first line.
    pub fn parse(reply: &Reply) -> Extensions {
        let mut found = Extensions::default();
        let mut mechanisms = Vec::new();
        for line in reply.lines().skip(1) {
            let mut words = line.split_ascii_whitespace();
            let keyword = words.next().unwrap_or_default().to_ascii_uppercase();
            match keyword.as_str() {
                "PIPELINING" => found.pipelining = true,
                "SIZE" => {
                    found.size = true;
                    // RFC 1870 section 4: a size of zero means that there is no fixed limit.
                    found.size_max = words.next().and_then(|n| n.parse().ok()).filter(|n| *n > 0);
                }
                "8BITMIME" => found.eight_bit = true,
                "SMTPUTF8" => found.smtputf8 = true,
                "ENHANCEDSTATUSCODES" => found.enhanced_codes = true,
                "STARTTLS" => found.starttls = true,
                "DSN" => found.dsn = true,
                "CHUNKING" => found.chunking = true,
                "AUTH" => mechanisms.extend(words.map(str::to_ascii_uppercase)),
                // Some servers write `AUTH=LOGIN`, as drafts of the standard did, alone or in
                // addition to the standard line.
                other => {
                    if let Some(first) = other.strip_prefix("AUTH=") {
                        mechanisms.push(first.to_owned());
                        mechanisms.extend(words.map(str::to_ascii_uppercase));
                    }
                }
            }
        }
        let mut seen = HashSet::new();
        mechanisms.retain(|name| !name.is_empty() && seen.insert(name.clone()));
        found.auth = mechanisms.join(" ");
        // RFC 6531 section 3.1: SMTPUTF8 implies 8BITMIME, but some servers do not advertise it.
        found.eight_bit |= found.smtputf8;
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mechanisms_are_collected_from_both_spellings_of_auth() {
        for (lines, expected) in [
            ("AUTH=LOGIN", "LOGIN"),
            ("auth=plain login", "PLAIN LOGIN"),
            ("AUTH= LOGIN", "LOGIN"),
            ("AUTH PLAIN LOGIN\nAUTH=PLAIN LOGIN", "PLAIN LOGIN"),
            ("AUTH=LOGIN\nAUTH GSSAPI NTLM", "LOGIN GSSAPI NTLM"),
            ("AUTH PLAIN\nAUTH XOAUTH2", "PLAIN XOAUTH2"),
            ("AUTH=\nAUTHOR LOGIN", ""),
        ] {
            let reply = Reply::new(250, None, format!("mx\n{lines}"));
            assert_eq!(Extensions::parse(&reply).auth, expected, "{lines}");
        }
    }

    #[test]
    fn advertised_extensions_round_trip() {
        let host = Host::parse("mx.example.org").unwrap();
        let found = Extensions::parse(&build_ehlo_reply(
            &host,
            "c.example",
            1000,
            false,
            &[],
            false,
            &[],
        ));
        assert!(
            found.pipelining
                && found.size
                && found.eight_bit
                && found.smtputf8
                && found.enhanced_codes
                && found.dsn
                && found.chunking
        );
        assert_eq!((found.size_max, found.starttls), (Some(1000), false));
        let found = Extensions::parse(&build_ehlo_reply(
            &host,
            "c.example",
            1000,
            true,
            &[Mechanism::Plain, Mechanism::Login],
            false,
            &[],
        ));
        assert!(found.starttls && found.enhanced_codes);
        assert_eq!(found.auth, "PLAIN LOGIN");
        let withheld = ["8BITMIME", "SIZE"];
        let found = Extensions::parse(&build_ehlo_reply(
            &host,
            "c.example",
            1000,
            true,
            &[],
            false,
            &withheld,
        ));
        assert!(found.pipelining && !found.size && !found.eight_bit && !found.smtputf8);
        let found = Extensions::parse(&Reply::new(250, None, "x\nsize 0\nAuth plain Login\nX-FOO"));
        assert_eq!(
            (found.size, found.size_max, &*found.auth),
            (true, None, "PLAIN LOGIN")
        );
    }
}
