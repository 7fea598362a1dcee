//! Derives the reason class of a rejection from its matching rule, or else from its status code and
//! text.

use message::Reason;
use message::{EnhancedCode, Reply};

use super::phrases::UNKNOWN_USER_PHRASES;
use super::rules::CLASSIFICATION_RULES;
use super::{FailureScope, NextHopKind, NormalizedReplyText};
use crate::client::types::Stage;

/// Phrases that refer to the sender. Hosts reject senders with the same codes and wording as
/// recipients, often only after RCPT.
const SENDER_PHRASES: &[&str] = &[
    "sender",
    "sender's",
    "from address",
    "mail from",
    "mailfrom",
    "envelope from",
    "return path",
    "reverse path",
];

/// Phrases that can also apply to an existing address. A reply with one of them never puts the
/// recipient on the suppression list.
const ADDRESS_MAY_EXIST: &[&str] = &[
    "full",
    "quota",
    "space",
    "storage",
    "frozen",
    "too many",
    "rate",
    "limit",
    "exceeded",
    "temporary",
    "temporarily",
    "try later",
    "try again later",
    "dns",
    "authentication",
    "permission",
    "not allowed",
    "not authorized",
    "not permitted",
    "or access denied",
];

/// Phrases for each failure class, used when the status code is uninformative. The first match
/// wins. `UnknownRecipient` puts the address on the suppression list, so every entry that can
/// describe a valid address precedes it.
const PHRASES_BY_FAILURE_REASON: &[(Reason, &[&str])] = &[
    (
        Reason::Mailbox,
        &[
            "quota",
            "mailbox full",
            "mailbox is full",
            "overquota",
            "is full",
            "inbox full",
            "storage allocation",
            "out of storage",
            "mailbox size",
            "mailbox limit",
            "suspended",
            "deactivated",
            "locked",
            "disabled",
            "inactive",
        ],
    ),
    (
        Reason::Reputation,
        &[
            "reputation",
            "blocklist",
            "blocklisted",
            "block list",
            "blacklist",
            "blacklisted",
            "black list",
            "black listed",
            "dnsbl",
            "rbl",
            "spamhaus",
        ],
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
            "message size",
        ],
    ),
    (
        Reason::UnknownDomain,
        &[
            "domain not found",
            "no such domain",
            "domain does not exist",
            "domain name not found",
            "host unknown",
            "unknown host",
            "null mx",
        ],
    ),
    (
        Reason::Policy,
        &[
            "blocked",
            "banned",
            "greylisted",
            "relaying denied",
            "relay access denied",
            "unable to relay",
        ],
    ),
    (Reason::UnknownRecipient, UNKNOWN_USER_PHRASES),
    (
        Reason::UnknownRecipient,
        &[
            "user not found",
            "user does not exist",
            "account does not exist",
            "user doesn't have",
            "account not found",
            "address not found",
            "user doesn't exist",
            "no such address",
            "no such account",
            "not our user",
            "invalid mailbox",
            "unknown local part",
            "unknown or illegal",
            "recipient name is not recognized",
        ],
    ),
    (
        Reason::Policy,
        &["policy", "denied", "not allowed", "not permitted"],
    ),
];

/// Classifies a rejection from an unknown stage, as quoted in a DSN. `code` may be 0, and
/// `enhanced` may be empty.
pub fn classify_rejection(code: u16, enhanced: &str, text: &str) -> Reason {
    let reply = Reply {
        code,
        enhanced: EnhancedCode::parse(enhanced),
        text: text.to_owned().into(),
    };
    reason_from_reply(&reply, Stage::Rcpt, NextHopKind::Mx)
}

/// Returns the reason class of a negative reply.
pub fn reason_from_reply(reply: &Reply, stage: Stage, hop: NextHopKind) -> Reason {
    let words = NormalizedReplyText::normalize(&reply.text, stage);
    let rule = CLASSIFICATION_RULES
        .iter()
        .find(|rule| rule.matches(stage, reply, &words, hop));
    if let Some(reason) = rule.and_then(|rule| rule.reason) {
        return reason;
    }
    let scope = rule.map_or(FailureScope::Message, |rule| rule.scope);
    // Check separately for a block of this relay's IP address. It is reported as
    // `Reason::Reputation` even if the code is temporary, or if an earlier rule matched, such as
    // the rule for 421.
    let is_block = CLASSIFICATION_RULES.iter().any(|rule| {
        rule.reason == Some(Reason::Reputation)
            && rule.matches_with_any_code(stage, reply, &words, hop)
    });
    match scope {
        FailureScope::Setup => Reason::Setup,
        _ if is_block => Reason::Reputation,
        FailureScope::Session => Reason::Connection,
        FailureScope::Message => match reason_from_status_and_text(reply, &words) {
            Reason::UnknownRecipient | Reason::UnknownDomain
                if stage == Stage::Mail || words.contains_any_phrase(SENDER_PHRASES) =>
            {
                Reason::Policy
            }
            Reason::UnknownRecipient if words.contains_any_phrase(ADDRESS_MAY_EXIST) => {
                Reason::Other
            }
            reason => reason,
        },
    }
}

/// Classifies by the enhanced status code (RFC 3463 section 3) and the text.
fn reason_from_status_and_text(reply: &Reply, words: &NormalizedReplyText) -> Reason {
    let by_words = PHRASES_BY_FAILURE_REASON
        .iter()
        .find(|(_, phrases)| words.contains_any_phrase(phrases))
        .map(|(reason, _)| *reason);
    let status = reply.enhanced.or_else(|| status_in_text(&reply.text));
    match status.map(|code| (code.subject, code.detail)) {
        Some((1, 1 | 3 | 6)) => by_words.unwrap_or(Reason::UnknownRecipient),
        // IronPort's reply for an unknown recipient starts with these words. Match only at the
        // start, because Postfix writes "Recipient address rejected" before every cause.
        Some((1, 0)) if words.0.starts_with(" address rejected ") => {
            by_words.unwrap_or(Reason::UnknownRecipient)
        }
        // Exchange reports an unknown recipient with X.1.10, the code for a null MX.
        Some((1, 10)) if by_words == Some(Reason::UnknownRecipient) => Reason::UnknownRecipient,
        // Microsoft 365 sends this reply for an address that is not in the organisation's
        // directory.
        Some((4, 1)) if words.contains_phrase("recipient address rejected access denied") => {
            Reason::UnknownRecipient
        }
        // Outlook.com sends this reply for an unknown recipient. The code X.5.0 is required,
        // because the words alone are RFC 5321's text for any 550.
        Some((5, 0)) if words.contains_phrase("mailbox unavailable") => {
            by_words.unwrap_or(Reason::UnknownRecipient)
        }
        Some((1, 2 | 10) | (4, 4)) => Reason::UnknownDomain,
        Some((1, 7 | 8)) => Reason::Policy,
        Some((2, 1 | 2)) => Reason::Mailbox,
        Some((2, 3) | (3, 4) | (6, _)) => Reason::Content,
        Some((4, 1..=3)) => by_words.unwrap_or(Reason::Connection),
        Some((7, _)) => by_words.unwrap_or(Reason::Policy),
        _ => by_words.unwrap_or(Reason::Other),
    }
}

/// Parses an enhanced status code written in the text as `#5.1.0`, as IronPort and qmail do.
fn status_in_text(text: &str) -> Option<EnhancedCode> {
    let (_, rest) = text.split_once('#')?;
    let code = rest
        .split(|c: char| !c.is_ascii_digit() && c != '.')
        .next()?;
    EnhancedCode::parse(code.trim_end_matches('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_replies_map_to_failure_reasons() {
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
            assert_eq!(classify_rejection(code, enhanced, text), expected, "{text}");
        }
    }

    #[test]
    fn recognizes_provider_specific_unknown_recipient() {
        for (enhanced, text) in [
            (
                "5.4.1",
                "Recipient address rejected: Access denied. AS(201806281) [a.example]",
            ),
            (
                "5.4.1",
                "[bob@else.example]: Recipient address rejected: Access denied",
            ),
            (
                "5.5.0",
                "Requested action not taken: mailbox unavailable (S2017062302).",
            ),
            ("", "#5.1.0 Address rejected."),
            ("5.1.0", "Address rejected bob@else.example"),
            ("", "Sorry. (#5.1.1)"),
        ] {
            assert_eq!(
                classify_rejection(550, enhanced, text),
                Reason::UnknownRecipient,
                "{text}"
            );
        }
    }

    #[test]
    fn possibly_valid_address_is_not_unknown_recipient() {
        use Reason::*;
        for (code, enhanced, text, expected) in [
            (
                554,
                "5.7.1",
                "Recipient address rejected: Access denied",
                Policy,
            ),
            (550, "5.4.1", "Relay Access Denied", Policy),
            (
                550,
                "",
                "Requested action not taken: mailbox unavailable",
                Other,
            ),
            (
                550,
                "5.5.0",
                "mailbox unavailable for policy reasons",
                Policy,
            ),
            (550, "5.1.0", "Recipient address rejected: try later", Other),
            (550, "5.1.1", "Mailbox over quota", Mailbox),
            (550, "5.1.1", "You are blacklisted", Reputation),
            (550, "5.1.1", "Access denied", Policy),
            (550, "5.1.1", "Not enough disk space", Other),
            (550, "5.1.1", "Too many invalid recipients", Other),
            (550, "5.1.1", "Recipient temporarily unavailable", Other),
            (550, "5.5.0", "mailbox unavailable: invalid DNS MX", Other),
            (
                550,
                "5.7.1",
                "Invalid recipient: relay not permitted",
                Other,
            ),
            (550, "", "This user doesn't have enough storage", Other),
            (550, "", "Mailbox not found or access denied", Other),
            (550, "5.1.1", "Envelope from: no such user", Policy),
            (550, "5.2.1", "User unknown", Mailbox),
            (550, "", "Invalid recipient: your IP is blocked", Reputation),
            (550, "", "No such user, or the message is spam", Content),
            (552, "", "Mailbox is full", Mailbox),
            (
                552,
                "",
                "Requested mail action aborted: exceeded storage allocation",
                Mailbox,
            ),
            (552, "5.5.0", "user is over quota", Mailbox),
            (552, "", "Message size exceeds the limit", Content),
            (
                421,
                "4.7.0",
                "Mail from 192.0.2.7 deferred due to unexpected volume",
                Reputation,
            ),
        ] {
            assert_eq!(classify_rejection(code, enhanced, text), expected, "{text}");
        }
    }

    #[test]
    fn mail_from_rejection_is_never_unknown_recipient() {
        let reply = Reply {
            code: 550,
            enhanced: None,
            text: "User unknown".into(),
        };
        assert_eq!(
            reason_from_reply(&reply, Stage::Mail, NextHopKind::Mx),
            Reason::Policy
        );
    }
}
