//! The six workloads and their messages.

use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// The domain whose mail is signed.
pub const SIGNING_DOMAIN: &str = "origin.test";
/// The domain for which unsigned mail is accepted.
pub const INBOUND_DOMAIN: &str = "example.com";
/// Starts the header field that numbers a message.
pub const NUMBER_FIELD: &str = "Message-ID: <";
/// Digits of a message's number. The width is fixed, so that a message is renumbered in place.
pub const NUMBER_DIGITS: usize = 12;
/// Larger bodies are attachments, and smaller ones text.
const TEXT_BYTES_MAX: usize = 1 << 20;
/// Text with single spaces and with indentation, which DKIM's relaxed canonicalisation shortens.
const TEXT_LINES: &str = "<tr><td class=\"item\" style=\"padding: 8px; color: #333333\">\r\n    \
    Thank you for your order. We will send it within two working days, and\r\n\
    you can follow the parcel on the page of your account at any time.\r\n</td></tr>\r\n";
/// A line of a base64 attachment.
const ATTACHMENT_LINE: &str =
    "JVBERi0xLjcKJeLjz9MKNCAwIG9iago8PC9GaWx0ZXIvRmxhdGVEZWNvZGUvTGVuZ3RoIDE4Mz4+\r\n";

/// A kind of mail, and how it is sent.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    pub name: &'static str,
    pub body_bytes: usize,
    /// STARTTLS on both sides, a login and an RSA-2048 DKIM signature.
    pub signed: bool,
    pub sessions: usize,
    pub keeps_connections: bool,
    /// The round-trip time to the next hop.
    pub round_trip: Duration,
    /// Messages of the warm-up and of the shortest run: several for each session.
    pub messages_min: u64,
}

pub const PLAIN: Workload = Workload {
    name: "plain",
    body_bytes: 10 << 10,
    signed: false,
    sessions: 100,
    keeps_connections: true,
    round_trip: Duration::ZERO,
    messages_min: 500,
};

pub const APP: Workload = Workload {
    name: "app",
    signed: true,
    sessions: 20,
    keeps_connections: false,
    messages_min: 100,
    ..PLAIN
};

pub const WORKLOADS: [Workload; 6] = [
    PLAIN,
    Workload {
        name: "alone",
        sessions: 1,
        messages_min: 100,
        ..PLAIN
    },
    APP,
    Workload {
        name: "campaign",
        body_bytes: 100 << 10,
        signed: true,
        sessions: 50,
        messages_min: 150,
        ..PLAIN
    },
    Workload {
        name: "large",
        body_bytes: 5 << 20,
        signed: true,
        sessions: 8,
        messages_min: 16,
        ..PLAIN
    },
    Workload {
        name: "far",
        signed: true,
        sessions: 20,
        round_trip: Duration::from_millis(40),
        messages_min: 200,
        ..PLAIN
    },
];

/// A workload's message. It is built once, so that sending and checking it cost little.
#[derive(Debug)]
pub struct Mail {
    pub workload: Workload,
    /// MAIL, RCPT and DATA.
    pub envelope: String,
    /// The header, which starts with [`NUMBER_FIELD`], and the empty line after it.
    pub header: String,
    /// The body and the final dot.
    pub body: String,
    /// The `bh=` tag of a DKIM signature with relaxed canonicalisation.
    pub body_hash_tag: String,
}

impl Mail {
    pub fn new(workload: Workload) -> Arc<Mail> {
        let (from, to) = if workload.signed {
            (SIGNING_DOMAIN, "away.test")
        } else {
            ("away.test", INBOUND_DOMAIN)
        };
        let (lines, content_type, encoding) = if workload.body_bytes > TEXT_BYTES_MAX {
            (ATTACHMENT_LINE, "application/pdf", "base64")
        } else {
            (TEXT_LINES, "text/html", "7bit")
        };
        let count = workload.body_bytes / lines.len();
        let canonical = lines.replace("    ", " ").repeat(count);
        let body_hash = STANDARD.encode(digest(&SHA256, canonical.as_bytes()));
        Arc::new(Mail {
            workload,
            envelope: format!("MAIL FROM:<shop@{from}>\r\nRCPT TO:<ann@{to}>\r\nDATA\r\n"),
            header: format!(
                "{NUMBER_FIELD}{:0NUMBER_DIGITS$}@{from}>\r\nFrom: <shop@{from}>\r\n\
                 To: <ann@{to}>\r\nSubject: Your order\r\n\
                 Date: Thu, 1 Jan 2026 12:00:00 +0000\r\nMIME-Version: 1.0\r\n\
                 Content-Type: {content_type}\r\nContent-Transfer-Encoding: {encoding}\r\n\r\n",
                0
            ),
            body: lines.repeat(count) + ".\r\n",
            body_hash_tag: format!("bh={body_hash}"),
        })
    }
}
