//! Formats the SMTP login settings for an application. They are printed only once, because the
//! password is not stored.

use std::fmt::Write;

use sasl::Secret;
use serde_json::{Value, json};
use terminal::table::sanitize_for_terminal;

use super::Handout;

/// The default port if the server is given without one (RFC 6409).
const SUBMISSION_PORT: &str = "587";

/// The SMTP settings that an application needs to log in.
pub struct ClientSettings<'a> {
    pub server: &'a str,
    pub username: &'a str,
    /// The generated password, or `None` if the user supplied one.
    pub password: Option<&'a Secret>,
    pub senders: &'a [String],
}

impl ClientSettings<'_> {
    fn host_and_port(&self) -> (&str, &str) {
        let parts = self.server.rsplit_once(':');
        // Do not mistake the last group of a bare IPv6 address for a port.
        let parts = parts.filter(|(host, _)| !host.contains(':') || host.ends_with(']'));
        let (host, port) = parts.unwrap_or((self.server, SUBMISSION_PORT));
        (host.trim_matches(['[', ']']), port)
    }
}

impl Handout for ClientSettings<'_> {
    fn to_text(&self) -> String {
        let (host, port) = self.host_and_port();
        let senders: Vec<String> = self.senders.iter().map(|one| sender(one)).collect();
        let password = match self.password {
            Some(password) => password.expose(),
            None => "(the password you provided)",
        };
        let mut text = String::new();
        for (name, value) in [
            ("host", host),
            ("port", port),
            ("encryption", "STARTTLS"),
            ("username", self.username),
            ("password", password),
            ("sender", &senders.join(", ")),
        ] {
            // Writing to a `String` cannot fail.
            let _ = writeln!(text, "{name:<12}{}", sanitize_for_terminal(value));
        }
        if self.password.is_some() {
            text.push_str("\nSave the password now: it will not be shown again.\n");
        }
        text
    }

    fn to_json(&self) -> Value {
        let (host, port) = self.host_and_port();
        json!({ "host": host, "port": port.parse::<u16>().ok(), "encryption": "STARTTLS",
                "username": self.username, "password": self.password.map(Secret::expose),
                "senders": self.senders })
    }
}

fn sender(declared: &str) -> String {
    match declared.strip_prefix("*.") {
        Some(above) => format!("any address in a subdomain of {above}"),
        None if declared.contains('@') => declared.into(),
        None => format!("any address @{declared}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prints_all_client_settings() {
        let password = Secret::from("s3cret");
        let shown = |server, senders: &[&str]| {
            let senders: Vec<String> = senders.iter().map(|one| (*one).into()).collect();
            let shown = ClientSettings {
                server,
                username: "shop@default",
                password: Some(&password),
                senders: &senders,
            };
            (shown.to_text(), shown.to_json())
        };
        let (lines, json) = shown(
            "[::1]:2525",
            &["shop.example", "ann@a.example", "*.b.example"],
        );
        let settings = lines.lines().take(6).collect::<Vec<_>>();
        assert_eq!(
            settings,
            [
                "host        ::1",
                "port        2525",
                "encryption  STARTTLS",
                "username    shop@default",
                "password    s3cret",
                "sender      any address @shop.example, ann@a.example, any address in a subdomain \
                 of b.example",
            ]
        );
        assert_eq!(
            (&json["port"], &json["password"]),
            (&json!(2525), &json!("s3cret"))
        );
        for (server, host, port) in [("mail.example", "mail.example", 587), ("::1", "::1", 587)] {
            let (_, json) = shown(server, &[]);
            assert_eq!((&json["host"], &json["port"]), (&json!(host), &json!(port)));
        }
    }
}
