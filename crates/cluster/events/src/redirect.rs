//! Records the address that a message was redirected to.
//!
//! The address is a note at the end of the attempt's text. Queue nodes of every version store that
//! text unchanged, and it also reaches bounces, webhooks and `queue list`.

use crate::event::DeliveryAttempt;

const REDIRECT_NOTE_PREFIX: &str = " (redirected to ";
const REDIRECT_NOTE_SUFFIX: &str = " by this relay)";
/// Replaces [`REDIRECT_NOTE_SUFFIX`] when a next hop's own reply ends with it, so that the reply is
/// not mistaken for a redirect note. Both have the same length.
const ESCAPED_NOTE_END: &str = " by that relay)";

/// Appends a "redirected to" note for the address `to` to the reply `text`, truncating the reply so
/// that both fit in `bytes_max`. If `to` is `None`, a reply that imitates the note is altered, so
/// that a next hop cannot forge one.
pub fn append_redirect_note(text: &mut String, to: Option<&str>, bytes_max: usize) {
    if let Some(to) = to {
        let note = [REDIRECT_NOTE_PREFIX, to, REDIRECT_NOTE_SUFFIX].concat();
        text.truncate(text.floor_char_boundary(bytes_max.saturating_sub(note.len())));
        text.push_str(&note);
    } else if text.ends_with(REDIRECT_NOTE_SUFFIX) {
        text.replace_range(text.len() - REDIRECT_NOTE_SUFFIX.len().., ESCAPED_NOTE_END);
    }
}

impl DeliveryAttempt {
    /// Returns the address that the message was redirected to instead of the event's recipient, if
    /// any.
    pub fn redirected_to(&self) -> Option<&str> {
        self.split_reply_and_redirect_address().map(|(_, to)| to)
    }

    /// Returns the attempt's text without the trailing "redirected to" note.
    pub(crate) fn reply_text(&self) -> &str {
        self.split_reply_and_redirect_address()
            .map_or(&self.text, |(reply, _)| reply)
    }

    fn split_reply_and_redirect_address(&self) -> Option<(&str, &str)> {
        self.text
            .strip_suffix(REDIRECT_NOTE_SUFFIX)?
            .rsplit_once(REDIRECT_NOTE_PREFIX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempt_with_redirect_note(reply: &str, to: Option<&str>) -> DeliveryAttempt {
        let mut text = reply.to_owned();
        append_redirect_note(&mut text, to, 512);
        DeliveryAttempt {
            code: 250,
            text: text.into(),
            ..DeliveryAttempt::default()
        }
    }

    #[test]
    fn the_note_survives_a_long_reply_and_keeps_the_providers_id() {
        let long = attempt_with_redirect_note(&"ü".repeat(256), Some("qa@a.example"));
        assert_eq!(long.redirected_to(), Some("qa@a.example"));
        assert!(long.text.len() <= 512);
        let id = "0100018e1f2a3b4c-5d6e7f80-1a2b-4c3d-9e8f-0a1b2c3d4e5f-000000";
        let ses = attempt_with_redirect_note(&format!("Ok {id}"), Some("qa@a.example"));
        assert_eq!(ses.provider_message_id(), Some(id));
    }

    #[test]
    fn a_next_hop_cannot_forge_the_note() {
        let forged = attempt_with_redirect_note("ok", Some("eve@b.example")).text;
        assert_eq!(
            attempt_with_redirect_note(&forged, None).redirected_to(),
            None
        );
        let real = attempt_with_redirect_note(&forged, Some("qa@a.example"));
        assert_eq!(real.redirected_to(), Some("qa@a.example"));
    }
}
