//! Tests that a repeated recipient gets one copy.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use message::{DsnNotifyFlags, Envelope, Host};
use smtp::server::{Answer, Config, Output, Question, Session};

use crate::smuggling::run_untrusted_session;

const EHLO_AND_MAIL_COMMANDS: &str = "EHLO c\r\nMAIL FROM:<a@example.com>\r\n";

/// Runs a transaction with the given RCPT commands. Returns the server's replies, the number of
/// recipients that the session asked its caller to approve, and the committed envelope.
fn run_transaction_with_rcpts(commands: &str) -> (String, usize, Arc<Envelope>) {
    let now = Instant::now();
    let mut config = Config::new(Host::parse("mx.example.org").unwrap());
    (config.recipients_max, config.refuse_early_talkers) = (2, false);
    let mut session = Session::new(Arc::new(config), now);
    session.feed(
        Bytes::from(format!("{EHLO_AND_MAIL_COMMANDS}{commands}DATA\r\n.\r\n")),
        now,
    );
    let (mut replies, mut rcpt_questions) = (String::new(), 0);
    loop {
        match session.drain() {
            Output::Write(bytes) => replies.push_str(&String::from_utf8_lossy(&bytes)),
            Output::Ask(Question::CommitRequest(commit)) => {
                return (replies, rcpt_questions, commit.envelope);
            }
            Output::Ask(question) => {
                rcpt_questions += usize::from(matches!(question, Question::Rcpt(..)));
                session.answer(Answer::Accept, now);
            }
            other => panic!("{other:?} after {replies}"),
        }
    }
}

#[test]
fn each_rcpt_is_accepted_and_the_recipient_is_listed_once() {
    let (replies, rcpt_questions, envelope) = run_transaction_with_rcpts(
        "RCPT TO:<B@example.org>\r\n\
         RCPT TO:<b@example.org> NOTIFY=FAILURE ORCPT=rfc822;one@example.org\r\n\
         RCPT TO:<b@EXAMPLE.org> NOTIFY=SUCCESS ORCPT=rfc822;two@example.org\r\n\
         RCPT TO:<\"B\"@example.org.>\r\n",
    );
    assert_eq!(
        (replies.matches("250 2.1.5").count(), rcpt_questions),
        (4, 2)
    );
    let recipients: Vec<String> = envelope.recipients.iter().map(String::from).collect();
    assert_eq!(recipients, ["B@example.org", "b@example.org"]);
    assert_eq!(envelope.recipient_dsn.len(), 1);
    let dsn = &envelope.recipient_dsn[&1];
    assert_eq!(dsn.notify, DsnNotifyFlags::parse("SUCCESS,FAILURE"));
    assert_eq!(dsn.original, "rfc822;one@example.org");
}

#[test]
fn repeated_recipients_are_limited() {
    for (count, closes) in [(1000, false), (2000, true)] {
        let commands = "RCPT TO:<b@example.org>\r\n".repeat(count);
        let (replies, _) = run_untrusted_session(
            format!("{EHLO_AND_MAIL_COMMANDS}{commands}").as_bytes(),
            4096,
        );
        assert_eq!(replies.ends_with("too many errors\r\n"), closes);
    }
}
