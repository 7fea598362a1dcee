//! The `ReceivedField` trace field that each hop prepends to a message (RFC 5321 section 4.4).

use std::fmt::Write;
use std::net::IpAddr;
use std::ops::Range;

use crate::address::Mailbox;
use crate::time::format_rfc5322_date;

/// The protocol named in the `with` clause of a `ReceivedField` field (RFC 3848, RFC 6531 4.3,
/// RFC 5321 4.4).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReceivedProtocol {
    /// Whether the client greeted with EHLO rather than HELO.
    pub extended: bool,
    /// Whether the session used TLS.
    pub tls: bool,
    /// Whether the client authenticated with AUTH.
    pub authenticated: bool,
    /// SMTPUTF8 was declared for this message.
    pub utf8: bool,
    /// The message was submitted over HTTP instead of SMTP.
    pub http: bool,
}

impl ReceivedProtocol {
    /// Returns the protocol keyword, such as `ESMTPSA`. Those for HTTP are customary but not
    /// registered.
    pub fn as_str(self) -> &'static str {
        if self.http {
            return if self.tls { "HTTPS" } else { "HTTP" };
        }
        match (self.extended, self.utf8, self.tls, self.authenticated) {
            (false, ..) => "SMTP",
            (true, false, false, false) => "ESMTP",
            (true, false, true, false) => "ESMTPS",
            (true, false, false, true) => "ESMTPA",
            (true, false, true, true) => "ESMTPSA",
            (true, true, false, false) => "UTF8SMTP",
            (true, true, true, false) => "UTF8SMTPS",
            (true, true, false, true) => "UTF8SMTPA",
            (true, true, true, true) => "UTF8SMTPSA",
        }
    }
}

/// The contents of a `ReceivedField` field.
#[derive(Clone, Debug)]
pub struct ReceivedField<'a> {
    /// The client's HELO name. Already validated, so it has no whitespace or parentheses.
    pub helo: &'a str,
    /// The client's IP address.
    pub client: IpAddr,
    /// The client's reverse DNS name, if it was looked up and confirmed.
    pub client_name: Option<&'a str>,
    /// This server's host name.
    pub by: &'a str,
    /// The protocol over which the message arrived.
    pub protocol: ReceivedProtocol,
    /// Human-readable TLS version and cipher suite: `TLSv1.3 TLS_AES_256_GCM_SHA384`.
    pub tls: Option<&'a str>,
    /// The message's id.
    pub id: &'a str,
    /// All recipients of the transaction. The `for` clause is written only for a single recipient,
    /// so that recipients are not disclosed to each other (RFC 5321 7.2).
    pub recipients: &'a [Mailbox],
    /// Time of receipt, in milliseconds since the Unix epoch.
    pub unix_millis: u64,
}

impl ReceivedField<'_> {
    /// Formats the `ReceivedField` field with its final CRLF, folded so that each group of clauses
    /// has its own line.
    pub fn compose(&self) -> Vec<u8> {
        let mut text = String::with_capacity(256);
        let address = match self.client {
            IpAddr::V4(address) => format!("[{address}]"),
            IpAddr::V6(address) => format!("[IPv6:{address}]"),
        };
        let _ = write!(text, "Received: from {}", self.helo);
        let _ = match self.client_name {
            Some(name) => write!(text, " ({name} {address})"),
            None => write!(text, " ({address})"),
        };
        if let Some(tls) = self.tls {
            let _ = write!(
                text,
                "\r\n\t({})",
                tls.replace(['(', ')', '\\', '\r', '\n'], " ")
            );
        }
        let _ = write!(
            text,
            "\r\n\tby {} with {} id {}",
            self.by,
            self.protocol.as_str(),
            self.id
        );
        if let [recipient] = self.recipients {
            // RFC 6531 3.7.3: a non-ASCII address may appear only if the message declared SMTPUTF8.
            if recipient.is_ascii() || self.protocol.utf8 {
                let _ = write!(text, "\r\n\tfor <{recipient}>");
            }
        }
        let _ = write!(text, ";\r\n\t{}\r\n", format_rfc5322_date(self.unix_millis));
        text.into_bytes()
    }

    /// Returns the part of a composed field that describes the client: its HELO name, address and
    /// TLS parameters. Without it, the field starts with its `by` clause.
    pub fn client_clause(composed: &[u8]) -> Range<usize> {
        let by = memchr::memmem::find(composed, b"\r\n\tby ");
        by.map_or(0..0, |at| "Received: ".len()..at + "\r\n\t".len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn received_field_names_only_a_single_recipient() {
        let one = [Mailbox::parse("a@example.org", false).unwrap()];
        let two = [
            one[0].clone(),
            Mailbox::parse("b@example.org", false).unwrap(),
        ];
        let mut received = ReceivedField {
            helo: "client.example",
            client: "192.0.2.7".parse().unwrap(),
            client_name: None,
            by: "mx.example.org",
            protocol: ReceivedProtocol {
                extended: true,
                ..ReceivedProtocol::default()
            },
            tls: None,
            id: "01ARZ3NDEKTSV4RRFFQ69G5FAV",
            recipients: &one,
            unix_millis: 1_700_000_000_000,
        };
        let text = String::from_utf8(received.compose()).unwrap();
        assert_eq!(
            text,
            "Received: from client.example ([192.0.2.7])\r\n\tby mx.example.org with ESMTP id \
             01ARZ3NDEKTSV4RRFFQ69G5FAV\r\n\tfor <a@example.org>;\r\n\tTue, 14 Nov 2023 22:13:20 +0000\r\n"
        );
        received.recipients = &two;
        received.tls = Some("TLSv1.3 (x)");
        received.client = "2001:db8::1".parse().unwrap();
        received.client_name = Some("c.example");
        let text = String::from_utf8(received.compose()).unwrap();
        assert!(
            !text.contains("for <")
                && text.contains("(c.example [IPv6:2001:db8::1])\r\n\t(TLSv1.3  x )")
        );
    }
}
