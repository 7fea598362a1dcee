//! Scripted dialogue tests for the server session.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use message::{EnhancedCode, Host, Reply};
use sasl::server::CredentialCheck;
use sasl::{Mechanism, SALT_BYTES, ScramVerifier};
use smtp::server::{Answer, Config, Output, Question, Session, StartTls};

use crate::common::{ScriptedSession, escape_line_endings, push_written_lines, run_all_scripts};

struct ScriptedServer {
    session: Session,
    config: Config,
    started: bool,
    /// Accept all questions automatically and omit them from the transcript.
    auto: bool,
    show_protocol: bool,
    show_refused: bool,
    deadline: Option<Instant>,
    now: Instant,
    closed: bool,
}

fn parse_script_reply(text: &str) -> Reply {
    let (code, rest) = text.split_once(' ').unwrap();
    let (enhanced, rest) = rest.split_once(' ').unwrap();
    Reply::new(
        code.parse().unwrap(),
        EnhancedCode::parse(enhanced),
        rest.to_owned(),
    )
}

fn format_login(login: &CredentialCheck) -> String {
    match login {
        CredentialCheck::Password {
            username,
            expect_password_check: password,
        } => {
            format!("password {} of {username}", password.expose())
        }
        CredentialCheck::Verifiers { username } => format!("verifiers of {username}"),
        CredentialCheck::Proven { username, proven } => {
            format!("{username} proven {}", proven.is_some())
        }
        CredentialCheck::Token { username, token } => {
            format!("token {} of {username}", token.expose())
        }
    }
}

fn format_question(question: &Question) -> String {
    match question {
        Question::Connect => "connect".into(),
        Question::DefaultDomain => "default domain".into(),
        Question::Login(login) => format!("login, {}", format_login(login)),
        Question::Mail(command) => format!(
            "mail <{}> size {:?} eight_bit {} smtputf8 {}{}",
            command.return_path,
            command.size,
            command.eight_bit,
            command.smtputf8,
            command
                .priority
                .map_or_else(String::new, |asked| format!(" priority {asked}"))
        ),
        Question::Rcpt(mailbox, _) => format!("rcpt <{mailbox}> to {}", mailbox.destination()),
        Question::Data(envelope) => format!("data for {:?}", envelope.recipients),
        Question::CommitRequest(commit) => format!(
            "commit <{}> to {:?}, {} octets, header {}, message-id {:?}",
            commit.envelope.return_path,
            commit.envelope.recipients,
            commit.size,
            commit.header.size,
            commit.header.message_id
        ),
    }
}

impl ScriptedSession for ScriptedServer {
    fn apply_script_line(&mut self, keyword: &str, rest: &str, now: Instant) -> Option<()> {
        match keyword.trim_end() {
            "config:" => {
                let (key, value) = rest.split_once('=').unwrap();
                let number: u64 = value.parse().unwrap();
                match key {
                    "message_bytes_max" => self.config.message_bytes_max = number,
                    "recipients_max" => self.config.recipients_max = number as usize,
                    "errors_max" => self.config.errors_max = number as u32,
                    "received_max" => self.config.received_max = number as u32,
                    "text_line_bytes_max" => self.config.text_line_bytes_max = number as usize,
                    "transactions_max" => self.config.transactions_max = number,
                    "refuse_early_talkers" => self.config.refuse_early_talkers = number == 1,
                    "starttls" => {
                        let modes = [StartTls::Off, StartTls::Offered, StartTls::Required];
                        self.config.starttls = modes[number as usize];
                    }
                    "auth" => self.config.auth.mechanisms = Mechanism::ALL.into(),
                    "auth_in_clear" => self.config.auth.allow_plaintext = number == 1,
                    "auth_required" => self.config.auth.required = number == 1,
                    "withhold_priority" => self.config.disabled_extensions.push("MT-PRIORITY"),
                    "withhold_chunking" => self.config.disabled_extensions.push("CHUNKING"),
                    _ => panic!("{key}"),
                }
                assert!(!self.started, "configuration comes first");
                self.session = Session::new(Arc::new(self.config.clone()), now);
            }
            "auto" => self.auto = true,
            "trust" => self.session.allow_relay_without_login(),
            "expect_login" => self.session.enable_lenient_parsing(),
            "start" => self.started = true,
            "start_over_tls" => {
                self.session = Session::over_tls(Arc::new(self.config.clone()), now);
                self.started = true;
            }
            "protocol?" => self.show_protocol = true,
            "refused?" => self.show_refused = true,
            "answer:" => {
                let (verb, rest) = rest.split_once(' ').unwrap_or((rest, ""));
                let answer = match verb {
                    "accept" => Answer::Accept,
                    "verifiers" => Answer::Verifiers {
                        verifiers: vec![ScramVerifier::from_password(rest, [1; SALT_BYTES])],
                        nonce: "s3rver".into(),
                    },
                    "domain" => {
                        Answer::DefaultDomain(message::Domain::parse(rest).or(Err("set one")))
                    }
                    "refuse" => Answer::Refuse(parse_script_reply(rest)),
                    "committed" => Answer::Committed(Reply::queued_as(rest)),
                    "close" => Answer::CloseSilently,
                    "secured" => Answer::Secured,
                    "shutdown" => Answer::ShuttingDown,
                    _ => panic!("{verb}"),
                };
                self.session.answer(answer, now);
            }
            _ => return None,
        }
        self.now = now;
        Some(())
    }

    fn feed(&mut self, bytes: &[u8], now: Instant) {
        self.now = now;
        self.session.feed(Bytes::copy_from_slice(bytes), now);
    }

    fn peer_line_prefix(&self) -> char {
        'C'
    }

    fn drain_outputs(&mut self, events: &mut Vec<String>) {
        if !self.started || self.closed {
            return;
        }
        if std::mem::take(&mut self.show_protocol) {
            events.push(format!("protocol {}", self.session.protocol().as_str()));
        }
        if std::mem::take(&mut self.show_refused) {
            let refused = self.session.take_rejections().into_iter();
            events.extend(refused.map(|refused| {
                let command = refused.command;
                format!("refused {command:?}: {}", refused.reply)
            }));
        }
        loop {
            match self.session.drain() {
                Output::Write(bytes) => push_written_lines('S', &bytes, events),
                Output::Ask(Question::CommitRequest(_)) if self.auto => {
                    events.push("commit".into());
                    self.session
                        .answer(Answer::Committed(Reply::queued_as("ID")), self.now);
                }
                Output::Ask(_) if self.auto => self.session.answer(Answer::Accept, self.now),
                Output::Ask(question) => {
                    events.push(format!("ask: {}", format_question(&question)))
                }
                Output::Body(bytes) => events.push(format!("body {}", escape_line_endings(&bytes))),
                Output::Forget => events.push("forget".into()),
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
        self.now = now;
        self.session.tick(now);
    }
}

#[test]
fn server_scripts_match_expected_output() {
    run_all_scripts("server", |now| {
        let config = Config::new(Host::parse("mx.example.org").unwrap());
        let session = Session::new(Arc::new(config.clone()), now);
        Box::new(ScriptedServer {
            session,
            config,
            started: false,
            auto: false,
            show_protocol: false,
            show_refused: false,
            deadline: None,
            now,
            closed: false,
        })
    });
}
