//! Scripted dialogue tests for the client session.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use message::{Envelope, Host, Mailbox, ReversePath};
use sasl::Mechanism;
use sasl::client::{Credentials, MechanismSelection};
use smtp::client::{
    Answer, Config, Output, Question, RecipientOutcome, Session, StartTlsPolicy, Transaction,
    TransactionOutcome,
};

use crate::common::{ScriptedSession, push_written_lines, run_all_scripts, script_text_to_bytes};

struct ScriptedClient {
    session: Session,
    lmtp: bool,
    chunking: bool,
    tls: StartTlsPolicy,
    login: Option<Credentials>,
    mechanisms: MechanismSelection,
    started: bool,
    deadline: Option<Instant>,
    closed: bool,
}

/// Parses a transaction from script syntax: `sender a@b,c@d size=10 8bit utf8`.
fn parse_script_transaction(text: &str) -> Transaction {
    let mut words = text.split(' ');
    let sender = words.next().unwrap();
    let sender = if sender == "<>" { "" } else { sender };
    let mut envelope = Envelope::new(ReversePath::parse(sender, true).unwrap());
    envelope.recipients = words
        .next()
        .unwrap()
        .split(',')
        .map(|a| Mailbox::parse(a, true).unwrap())
        .collect();
    let mut size = 10;
    for word in words {
        match word {
            "8bit" => envelope.eight_bit = true,
            "utf8" => envelope.smtputf8 = true,
            "dsn" => {
                envelope.dsn.envid = "order+2B7".into();
                envelope.dsn.returned = Some(message::ReturnContent::Header);
                let recipient_dsn = message::RecipientDsnParams {
                    notify: message::DsnNotifyFlags::parse("SUCCESS,FAILURE"),
                    original: "rfc822;b@old.example".into(),
                };
                envelope.recipient_dsn.insert(0, recipient_dsn);
            }
            _ => size = word.strip_prefix("size=").unwrap().parse().unwrap(),
        }
    }
    Transaction { envelope, size }
}

fn format_outcome(outcome: &RecipientOutcome) -> String {
    let code = outcome
        .reply
        .as_ref()
        .map_or("no reply".into(), |reply| reply.code.to_string());
    let ambiguous = if outcome.ambiguous { " ambiguous" } else { "" };
    format!(
        "{:?}{ambiguous} {:?} {code} {} {}",
        outcome.verdict, outcome.stage, outcome.enhanced, outcome.text
    )
}

impl ScriptedSession for ScriptedClient {
    fn apply_script_line(&mut self, keyword: &str, rest: &str, now: Instant) -> Option<()> {
        match keyword.trim_end() {
            "lmtp" => self.lmtp = true,
            "chunking" => self.chunking = true,
            "tls:" => {
                self.tls = match rest {
                    "opportunistic" => StartTlsPolicy::Opportunistic,
                    "required" => StartTlsPolicy::Required,
                    _ => panic!("{rest}"),
                }
            }
            "mechanism:" => {
                self.mechanisms = MechanismSelection::Only(Mechanism::parse(rest).unwrap())
            }
            "login:" => {
                let (kind, secret) = rest.split_once(' ').unwrap();
                let username = "ann".into();
                let secret = String::from_utf8(script_text_to_bytes(secret))
                    .unwrap()
                    .into();
                self.login = Some(match kind {
                    "password" => Credentials::Password {
                        username,
                        password: secret,
                    },
                    _ => Credentials::Token {
                        username,
                        token: secret,
                    },
                });
            }
            "start" | "start_over_tls" => {
                self.started = true;
                let mut config = Config::new(Host::parse("relay.example.org").unwrap());
                config.lmtp = self.lmtp;
                config.chunking = self.chunking;
                config.tls = self.tls;
                config.login = self.login.clone();
                config.mechanisms = self.mechanisms;
                config.nonce = "c1ient".into();
                self.session = match keyword.trim_end() {
                    "start" => Session::new(Arc::new(config), now),
                    _ => Session::with_implicit_tls(Arc::new(config), now),
                };
            }
            "ahead:" | "not_ahead:" => {
                let is_sent = self.session.send_ahead(&parse_script_transaction(rest));
                assert_eq!(is_sent, keyword == "ahead:", "{rest}");
            }
            "lost:" => self.session.connection_lost(rest, now),
            "answer:" => {
                let (verb, rest) = rest.split_once(' ').unwrap_or((rest, ""));
                let bytes = Bytes::from(script_text_to_bytes(rest));
                let answer = match verb {
                    "send" => Answer::Send(Box::new(parse_script_transaction(rest))),
                    "quit" => Answer::Quit,
                    "body" => Answer::Body { bytes, last: false },
                    "last" => Answer::Body { bytes, last: true },
                    "proceed" => Answer::Proceed,
                    "abort" => Answer::Abort,
                    "secured" => Answer::Secured,
                    _ => panic!("{verb}"),
                };
                self.session.handle_answer(answer, now);
            }
            _ => return None,
        }
        Some(())
    }

    fn feed(&mut self, bytes: &[u8], now: Instant) {
        self.session.feed(Bytes::copy_from_slice(bytes), now);
    }

    fn peer_line_prefix(&self) -> char {
        'S'
    }

    fn drain_outputs(&mut self, events: &mut Vec<String>) {
        if !self.started || self.closed {
            return;
        }
        loop {
            match self.session.next_output() {
                Output::Write(bytes) => push_written_lines('C', &bytes, events),
                Output::Ask(Question::Next) => events.push("ask: next".into()),
                Output::Ask(Question::Body) => events.push("ask: body".into()),
                Output::Ask(Question::ConfirmFinalDot) => events.push("ask: past dot".into()),
                Output::Done(outcome) => {
                    if let Some(failure) = self.session.sending_ahead_failure(&outcome) {
                        events.push(format!("sending ahead failed: {failure:?}"));
                    }
                    let TransactionOutcome { recipients } = outcome;
                    events.extend(
                        recipients
                            .iter()
                            .map(|outcome| format!("done: {}", format_outcome(outcome))),
                    );
                }
                Output::Broken(failure) => events.push(format!("broken: {failure:?}")),
                Output::StartTls => events.push("starttls".into()),
                Output::Wait(until) => return self.deadline = Some(until),
                Output::Close => {
                    self.closed = true;
                    return events.push("close".into());
                }
            }
        }
    }

    fn deadline(&mut self) -> Option<Instant> {
        self.deadline
    }

    fn advance_clock(&mut self, now: Instant) {
        self.session.check_timeout(now);
    }
}

#[test]
fn bdat_timeout_is_not_a_pipelining_failure() {
    let now = Instant::now();
    let mut config = Config::new(Host::parse("relay.example.org").unwrap());
    config.chunking = true;
    let mut session = Session::new(Arc::new(config), now);
    let replies = [
        "220 mx\r\n",
        "250-mx\r\n250-PIPELINING\r\n250 CHUNKING\r\n",
        "250 ok\r\n250 ok\r\n",
    ];
    let (mut replies, mut chunks) = (replies.into_iter(), 0);
    let outcome = loop {
        match session.next_output() {
            Output::Ask(Question::Next) => {
                let transaction = parse_script_transaction("a@example.org b@example.net");
                session.handle_answer(Answer::Send(Box::new(transaction)), now);
            }
            Output::Ask(Question::Body) => {
                chunks += 1;
                let (bytes, last) = ("a line\r\n".repeat(10_000).into(), chunks == 3);
                session.handle_answer(Answer::Body { bytes, last }, now);
            }
            Output::Wait(until) => match replies.next() {
                Some(reply) => session.feed(reply.into(), now),
                None => session.check_timeout(until),
            },
            Output::Write(_) => {}
            Output::Done(outcome) => break outcome,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(
        format_outcome(&outcome.recipients[0]),
        "Deferred Body no reply 4.4.2 timed out while sending the message data"
    );
    assert!(!session.pipelining_failed());
}

#[test]
fn client_scripts_match_expected_output() {
    run_all_scripts("client", |now| {
        let config = Arc::new(Config::new(Host::parse("relay.example.org").unwrap()));
        let session = Session::new(config, now);
        Box::new(ScriptedClient {
            session,
            lmtp: false,
            chunking: false,
            tls: StartTlsPolicy::Off,
            login: None,
            mechanisms: MechanismSelection::Any,
            started: false,
            deadline: None,
            closed: false,
        })
    });
}
