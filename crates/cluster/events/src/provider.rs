//! Extracts a next hop's own message id from its reply.

use crate::event::DeliveryAttempt;
use crate::filter::trim_angle_brackets;

/// Minimum length in bytes of a provider's message id after a plain "Ok" reply. Anything shorter is
/// a word or a timestamp.
const UNLABELLED_ID_LEN_MIN: usize = 32;

impl DeliveryAttempt {
    /// Returns the next hop's own id for the message, if its reply contains one. Mailgun's reply
    /// has none, because Mailgun uses the Message-ID.
    pub fn provider_message_id(&self) -> Option<&str> {
        if !(200..300).contains(&self.code) {
            return None;
        }
        let parts = self
            .reply_text()
            .split([' ', '\t', '\r', '\n', ',', ';', '[', ']', '(', ')']);
        let words: Vec<&str> = parts.filter(|word| !word.is_empty()).collect();
        let labelled = (0..words.len()).find_map(|at| match words[at..] {
            // Reply format of Postfix, SendGrid, Postmark and Postroad.
            ["queued" | "Queued", "as", id, ..] => Some(id),
            // Reply formats of Gmail and Sendmail.
            [id, "-", "gsmtp", ..] | [id, "Message", "accepted", "for", "delivery"] => {
                let has = |class: fn(&u8) -> bool| id.as_bytes().iter().any(class);
                (has(u8::is_ascii_digit) && has(u8::is_ascii_alphabetic)).then_some(id)
            }
            // Reply format of Amazon SES.
            ["Ok", id] if id.len() >= UNLABELLED_ID_LEN_MIN => Some(id),
            // Reply formats of Exim (`id=`) and Exchange (`InternalId=`).
            [word, ..] => word
                .strip_prefix("id=")
                .or_else(|| word.strip_prefix("InternalId=")),
            [] => None,
        });
        // Exchange Online replies to a submission with the Message-ID, which its message trace uses
        // as the id.
        let submitted = words
            .windows(2)
            .find(|pair| pair[0].starts_with('<') && pair[1].starts_with("Hostname="));
        labelled
            .or(submitted.map(|pair| pair[0]))
            .map(trim_angle_brackets)
            .filter(|id| !id.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_found_in_the_replies_of_common_servers() {
        let id = |code, text: &str| {
            let attempt = DeliveryAttempt {
                code,
                text: text.into(),
                ..DeliveryAttempt::default()
            };
            attempt.provider_message_id().map(str::to_owned)
        };
        for (reply, expected) in [
            (
                "Ok {}",
                "0100018e1f2a3b4c-5d6e7f80-1a2b-4c3d-9e8f-0a1b2c3d4e5f-000000",
            ),
            ("Ok: queued as {}", "-kR7_bQ2T9uXw3ZyAq1mLg"),
            ("250 2.0.0 Ok: queued as {}", "4XkT2p0Zq1z9sW"),
            ("OK id={}", "1rAbCd-0003xY-2K"),
            ("OK  1790000000 {} - gsmtp", "a640c23a62f3a-b1si42.17"),
            (
                "<a@b.example> [InternalId={}, Hostname=c.example] Queued mail for delivery",
                "8126",
            ),
            ("OK <{}> [Hostname=c.example]", "a@b.example"),
            ("{} Message accepted for delivery", "4A3Bx9Kq012345"),
        ] {
            let text = reply.replace("{}", expected);
            assert_eq!(id(250, &text).as_deref(), Some(expected));
            assert_eq!(id(550, &text), None);
        }
        for text in [
            "",
            "Great success",
            "Ok queued",
            "OK id=",
            "2.0.0 Message accepted for delivery",
        ] {
            assert_eq!(id(250, text), None, "{text}");
        }
    }
}
