//! The phrases by which bounces, delay notifications and automatic replies are told apart.
//!
//! Phrases are in lower case. Functions that take a `text` expect it from [`normalize`].

/// Parts of the From field of a mail server's own messages.
const SERVER_AUTHORS: &[&str] = &[
    "daemon",
    "postmaster",
    "post_master",
    "mail delivery",
    "mail.delivery",
    "mail administrator",
    "system administrator",
    "<>",
];

/// Parts of the subject of a bounce.
const FAILURE_SUBJECTS: &[&str] = &[
    "undeliver",
    "not deliver",
    "not be deliver",
    "non-deliver",
    "nondeliver",
    "unable to deliver",
    "delivery fail",
    "delivery has fail",
    "delivery error",
    "delivery problem",
    "failure",
    "failed",
    "returned mail",
    "returned message",
    "mail error",
    "error sending",
    ": error",
    "rejected",
    "unzustellbar",
    "non remis",
    "non distribu",
    "no se puede entregar",
    "non recapitabile",
    "onbestelbaar",
    "не доставлено",
    "配信不能",
    "退信",
];

/// Phrases in the text of a bounce.
const FAILURES: &[&str] = &[
    "not be delivered",
    "not delivered",
    "n't be delivered",
    "n't delivered",
    "not deliver",
    "unable to deliver",
    "able to deliver your",
    "undeliverable",
    "undelivered",
    "delivery failed",
    "delivery has failed",
    "delivery failure",
    "failed permanently",
    "permanent error",
    "permanent failure",
    "fatal error",
    "delivery error",
    "error delivering",
    "trouble delivering",
    "did not reach",
    "could not be reached",
    "was rejected",
    "were rejected",
    "has been rejected",
    "address failed",
    "addresses failed",
    "address(es) failed",
    "while attempting to deliver",
    "while trying to deliver",
    "user unknown",
    "unknown user",
    "no such user",
    "invalid user",
    "mailbox is full",
    "mailbox full",
    "not a member of",
];

/// Phrases that say that the server is still trying.
const DELAYS: &[&str] = &[
    "warning message only",
    "only a warning",
    "just a warning",
    "only a temporary failure",
    "only a notification",
    "not need to resend",
    "not need to re-send",
    "n't need to resend",
    "no need to resend",
    "will be retried",
    "will retry",
    "will keep trying",
    "will keep retrying",
    "will continue to be attempted",
    "will continue trying",
    "will continue to try",
    "will continue to attempt",
    "attempts will continue",
    "still being retried",
    "still trying",
    "not yet been delivered",
    "not been delivered yet",
    "n't been delivered yet",
    "has been delayed",
    "is delayed",
    "has been enqueued and undeliverable",
];

/// Phrases that say that the server has given up. They outweigh a delay in a quoted reply.
const FINAL_FAILURES: &[&str] = &[
    "is a permanent error",
    "permanent fatal error",
    "failed permanently",
    "given up",
    "giving up",
    "not going to try again",
];

/// Phrases in a notification of success.
const SUCCESSES: &[&str] = &[
    "success",
    "relay",
    "delivered to",
    "been delivered",
    "was delivered",
    "receipt",
];

/// Beginnings of the subject of a delay notification. The original subject may follow.
const DELAY_SUBJECTS: &[&str] = &[
    "warning",
    "delayed",
    "delivery delayed",
    "message delayed",
    "delivery status notification (delay",
    "delivery status notification: delay",
    "mail delivery status notification (delay",
    "mail delivery delayed",
];

/// Beginnings of the subject of a reply by a person or a vacation program.
const REPLY_SUBJECTS: &[&str] = &[
    "re:",
    "aw:",
    "auto:",
    "auto reply",
    "auto-reply",
    "autoreply",
    "auto response",
    "automatic reply",
    "automatische antwort",
    "abwesenheit",
    "réponse automatique",
    "respuesta automática",
    "resposta automática",
    "risposta automatica",
    "automatisch antwoord",
    "out of office",
    "out of the office",
];

/// Fields with which the header of a returned message begins.
const TRACE_FIELDS: &[&str] = &[
    "received:",
    "return-path:",
    "dkim-signature:",
    "x-received:",
    "arc-seal:",
    "authentication-results:",
];

/// Names for the returned message in the line before it.
const RETURNED_MESSAGE: &[&str] = &[
    "original message",
    "original mail",
    "copy of the message",
    "copy of your message",
    "returned message",
    "unsent message",
    "undelivered message",
    "message header",
    "message text",
];

/// Lines in which a notice repeats the header of the original message.
const QUOTED_FIELDS: &[&str] = &[
    "To:",
    "Cc:",
    "CC:",
    "From:",
    "Subject:",
    "The subject of the message",
];

/// Phrases that show that a reply was about the sender or an address behind an alias, or that the
/// mailbox exists.
const DOUBT_PHRASES: &[&str] = &[
    "after mail from",
    "after pipelined mail from",
    "mail from command",
    "mail command",
    "[mail_from]",
    "our mail from",
    ">>> mail from",
    "sender was rejected",
    "expanded from",
    "generated from",
    "is disabled",
    "is full",
    "over quota",
];

/// Phrases that show that a reply answered the content.
const AFTER_CONTENT: &[&str] = &["end of data", "after i sent the message", "final data"];

/// Lower case, with single spaces between words, so that phrases match across line breaks.
pub(super) fn normalize(text: &str) -> String {
    let words: Vec<&str> = text.split_whitespace().collect();
    words.join(" ").to_lowercase().replace('’', "'")
}

pub(super) fn is_server(author: &str) -> bool {
    contains_any(author, SERVER_AUTHORS)
}

pub(super) fn is_failure_subject(subject: &str) -> bool {
    contains_any(subject, FAILURE_SUBJECTS)
}

pub(super) fn is_failure(text: &str) -> bool {
    contains_any(text, FAILURES)
}

pub(super) fn is_success(text: &str) -> bool {
    contains_any(text, SUCCESSES)
}

pub(super) fn is_delay(subject: &str, text: &str) -> bool {
    (starts_with_any(subject, DELAY_SUBJECTS) || contains_any(text, DELAYS))
        && !contains_any(&text.replace("before giving up", ""), FINAL_FAILURES)
}

pub(super) fn is_reply(subject: &str) -> bool {
    starts_with_any(subject, REPLY_SUBJECTS)
}

pub(super) fn raises_doubt(text: &str) -> bool {
    contains_any(text, DOUBT_PHRASES)
}

pub(super) fn is_after_content(text: &str) -> bool {
    contains_any(text, AFTER_CONTENT)
}

/// A line like `----- Transcript of session follows -----`.
pub(super) fn is_heading(line: &str) -> bool {
    starts_with_any(line, &["---", "|--", "===", "***"])
}

/// A heading above recipients whose mail is delivered or only delayed.
pub(super) fn is_non_failure_heading(line: &str) -> bool {
    contains_any(&line.to_lowercase(), &["non-fatal", "successful"])
}

pub(super) fn quotes_header_field(line: &str) -> bool {
    starts_with_any(line, QUOTED_FIELDS)
}

/// Whether the rest of the text is the returned message.
pub(super) fn starts_returned_message(line: &str) -> bool {
    let line = line.to_lowercase();
    let words = line.trim_matches(|c: char| !c.is_alphanumeric());
    let announces = is_heading(&line) || words.ends_with("follow") || words.ends_with("follows");
    starts_with_any(line.trim_start_matches('>'), TRACE_FIELDS)
        || announces && contains_any(words, RETURNED_MESSAGE)
        || RETURNED_MESSAGE.contains(&words)
}

fn contains_any(text: &str, phrases: &[&str]) -> bool {
    phrases.iter().any(|phrase| text.contains(phrase))
}

fn starts_with_any(text: &str, phrases: &[&str]) -> bool {
    let text = text.trim_start();
    phrases.iter().any(|phrase| text.starts_with(phrase))
}
