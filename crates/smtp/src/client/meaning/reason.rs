//! The reason class of a refusal: that of its row in the table of replies, or else what its status code and words say.

use events::Reason;
use mail::{EnhancedCode, Reply};

use super::rules::RULES;
use super::{About, NextHop, ReplyText};
use crate::client::types::Stage;

/// Hosts refuse a sender with the same codes and words as a recipient, and often only after RCPT.
const SENDER: &[&str] = &[
    "sender",
    "sender's",
    "from address",
    "mail from",
    "return path",
];

/// For replies whose status code says little. The first row that fits counts.
const PHRASES: &[(Reason, &[&str])] = &[
    (
        Reason::Mailbox,
        &[
            "quota",
            "mailbox full",
            "mailbox is full",
            "disabled",
            "inactive",
        ],
    ),
    (
        Reason::Reputation,
        &["reputation", "blocklist", "blacklist", "blacklisted"],
    ),
    (
        Reason::Content,
        &[
            "spam",
            "unsolicited",
            "virus",
            "malware",
            "content",
            "too large",
            "too big",
        ],
    ),
    (
        Reason::UnknownDomain,
        &[
            "domain not found",
            "no such domain",
            "domain does not exist",
        ],
    ),
    (
        Reason::UnknownRecipient,
        &[
            "user not found",
            "mailbox not found",
            "recipient not found",
            "user does not exist",
            "mailbox does not exist",
            "account does not exist",
            "user doesn't have",
        ],
    ),
    (
        Reason::Policy,
        &[
            "policy",
            "denied",
            "not allowed",
            "not permitted",
            "greylisted",
        ],
    ),
];

/// The class of a refusal at an unknown stage, as a delivery report quotes it. `code` may be 0, and `enhanced` empty.
pub fn reason(code: u16, enhanced: &str, text: &str) -> Reason {
    let reply = Reply {
        code,
        enhanced: EnhancedCode::parse(enhanced),
        text: text.to_owned().into(),
    };
    reason_of(&reply, Stage::Rcpt, NextHop::Mx)
}

/// The class of a reply that is no success.
pub fn reason_of(reply: &Reply, stage: Stage, hop: NextHop) -> Reason {
    let words = ReplyText::of(&reply.text, stage);
    let says = |phrases: &[&str]| phrases.iter().any(|phrase| words.say(phrase));
    let rule = RULES
        .iter()
        .find(|rule| rule.matches(stage, reply, &words, hop));
    let by_rule = rule.and_then(|rule| match rule.about {
        _ if rule.reason.is_some() => rule.reason,
        About::Setup => Some(Reason::Setup),
        About::Session => Some(Reason::Connection),
        About::Message => None,
    });
    let by_words = PHRASES
        .iter()
        .find(|(_, phrases)| says(phrases))
        .map(|(reason, _)| *reason);
    // RFC 3463 section 3.
    let by_status = match reply.enhanced.map(|code| (code.subject, code.detail)) {
        Some((1, 1 | 3 | 6)) => Reason::UnknownRecipient,
        // Exchange gives an unknown recipient the code of a null MX.
        Some((1, 10)) if words.say("recipient not found") => Reason::UnknownRecipient,
        Some((1, 2 | 10) | (4, 4)) => Reason::UnknownDomain,
        Some((1, 7 | 8)) => Reason::Policy,
        Some((2, 1 | 2)) => Reason::Mailbox,
        Some((2, 3) | (3, 4) | (6, _)) => Reason::Content,
        Some((4, 1..=3)) => by_words.unwrap_or(Reason::Connection),
        Some((7, _)) => by_words.unwrap_or(Reason::Policy),
        _ => by_words.unwrap_or(Reason::Other),
    };
    match by_rule.unwrap_or(by_status) {
        Reason::UnknownRecipient | Reason::UnknownDomain
            if stage == Stage::Mail || says(SENDER) =>
        {
            Reason::Policy
        }
        reason => reason,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_get_their_class() {
        use Reason::*;
        for (code, enhanced, text, expected) in [
            (550, "5.1.1", "<sender@spam.example>: no", UnknownRecipient),
            (550, "", "No such user here", UnknownRecipient),
            (550, "5.1.10", "Recipient not found", UnknownRecipient),
            (556, "5.1.10", "null MX", UnknownDomain),
            (552, "5.2.2", "no room", Mailbox),
            (554, "5.7.1", "This looks like spam", Content),
            (550, "", "DMARC check failed", Policy),
            (
                550,
                "5.1.1",
                "Sender address rejected: User unknown",
                Policy,
            ),
            (554, "5.7.1", "Client host [192.0.2.7] blocked", Reputation),
            (530, "5.7.0", "Must issue STARTTLS first", Setup),
            (421, "4.3.2", "Shutting down", Connection),
            (452, "4.5.3", "Too many recipients", Policy),
            (550, "", "No", Other),
        ] {
            assert_eq!(reason(code, enhanced, text), expected, "{text}");
        }
    }

    #[test]
    fn a_refusal_of_mail_is_never_about_the_recipient() {
        let reply = Reply {
            code: 550,
            enhanced: None,
            text: "User unknown".into(),
        };
        assert_eq!(reason_of(&reply, Stage::Mail, NextHop::Mx), Reason::Policy);
    }
}
