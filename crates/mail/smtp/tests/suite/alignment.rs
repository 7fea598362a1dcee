//! Runs the client against a model server that adds or omits one reply, at every position of every
//! kind of dialogue, and compares the reported results with what the server really did.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use message::{Envelope, Host, Mailbox, ReversePath};
use smtp::client::{
    Answer, Config, DeliveryVerdict, Output, Question, SendAheadFailure, Session, Transaction,
};

#[derive(Clone, Copy, PartialEq, Debug)]
enum Dialect {
    OneByOne,
    Pipelining,
    Ahead,
    Chunking,
    ChunkingAndAhead,
    Lmtp,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Fault {
    Omit,
    Repeat,
    Append(&'static str),
}

/// The recipients of a message, named for what the server does: `unknown` and `grey` are rejected
/// and deferred at RCPT, and `spam` has its content rejected.
const ENVELOPES: [&[&str]; 9] = [
    &["good"],
    &["spam"],
    &["unknown"],
    &["grey"],
    &["good", "good"],
    &["good", "unknown"],
    &["unknown", "good"],
    &["unknown", "grey"],
    &["good", "spam"],
];

struct ModelServer {
    dialect: Dialect,
    /// The fault, and the number of the reply that it applies to. The reply to EHLO has number 0.
    fault: Option<(Fault, usize)>,
    replies_sent: usize,
    /// The reply at which the fault happened.
    faulty_reply: Option<&'static str>,
    output: VecDeque<&'static str>,
    is_reading_content: bool,
    recipients: Vec<String>,
    delivered: HashSet<String>,
    rejected: HashSet<String>,
}

impl ModelServer {
    fn reply(&mut self, text: &'static str) {
        let fault = self.fault.filter(|(_, at)| *at == self.replies_sent);
        self.replies_sent += 1;
        let Some((fault, _)) = fault else {
            return self.output.push_back(text);
        };
        self.faulty_reply = Some(text);
        match fault {
            Fault::Omit => {}
            Fault::Repeat => self.output.extend([text, text]),
            Fault::Append(surplus) => self.output.extend([text, surplus]),
        }
    }

    fn read_line(&mut self, line: &str) {
        match line.split([' ', ':']).next().unwrap() {
            "." => self.end_message(),
            _ if self.is_reading_content => {}
            "EHLO" | "LHLO" if self.dialect == Dialect::OneByOne => self.reply("250 mx"),
            "EHLO" | "LHLO" => self.reply("250-mx\r\n250-CHUNKING\r\n250 PIPELINING"),
            "MAIL" | "RSET" => {
                self.recipients.clear();
                self.reply("250 ok");
            }
            "RCPT" => {
                let address = line.split(['<', '>']).nth(1).unwrap().to_owned();
                if address.starts_with("unknown") {
                    self.rejected.insert(address);
                    self.reply("550 5.1.1 no such user");
                } else if address.starts_with("grey") {
                    self.reply("450 later");
                } else {
                    self.recipients.push(address);
                    self.reply("250 ok");
                }
            }
            "DATA" if self.recipients.is_empty() => self.reply("554 no recipients"),
            "DATA" => {
                self.is_reading_content = true;
                self.reply("354 go on");
            }
            "BDAT" => {}
            // The one line of content ends the chunk.
            "x" if self.recipients.is_empty() => self.reply("554 no recipients"),
            "x" => self.end_message(),
            "QUIT" => self.reply("221 bye"),
            other => panic!("{other}"),
        }
    }

    fn end_message(&mut self) {
        self.is_reading_content = false;
        let recipients = std::mem::take(&mut self.recipients);
        let per_reply = match self.dialect {
            Dialect::Lmtp => 1,
            _ => recipients.len().max(1),
        };
        for group in recipients.chunks(per_reply) {
            if group.iter().any(|address| address.starts_with("spam")) {
                self.rejected.extend(group.iter().cloned());
                self.reply("550 content rejected");
            } else {
                self.delivered.extend(group.iter().cloned());
                self.reply("250 queued");
            }
        }
    }
}

fn transaction(number: usize, names: &[&str]) -> Transaction {
    let mut envelope = Envelope::new(ReversePath::parse("a@example.org", false).unwrap());
    let addresses = (names.iter().enumerate())
        .map(|(at, name)| Mailbox::parse(&format!("{name}{number}{at}@example.net"), false));
    envelope.recipients = addresses.map(Result::unwrap).collect();
    Transaction { envelope, size: 3 }
}

/// Sends the messages over one connection. Returns the server, and the verdicts on which the caller
/// of the session would act. With `is_late`, a reply arrives only when the client waits for one.
fn run(
    dialect: Dialect,
    messages: &[Transaction],
    fault: Option<(Fault, usize)>,
    is_late: bool,
) -> (ModelServer, Vec<(String, DeliveryVerdict)>) {
    let mut server = ModelServer {
        dialect,
        fault,
        replies_sent: 0,
        faulty_reply: None,
        output: VecDeque::from(["220 mx"]),
        is_reading_content: false,
        recipients: Vec::new(),
        delivered: HashSet::new(),
        rejected: HashSet::new(),
    };
    let mut config = Config::new(Host::parse("relay.example.org").unwrap());
    config.lmtp = dialect == Dialect::Lmtp;
    config.chunking = matches!(dialect, Dialect::Chunking | Dialect::ChunkingAndAhead);
    let mut now = Instant::now();
    let mut session = Session::new(Arc::new(config), now);
    let (mut started, mut verdicts) = (0, Vec::new());
    loop {
        match session.next_output() {
            Output::Write(bytes) => {
                let text = std::str::from_utf8(&bytes).unwrap();
                text.lines().for_each(|line| server.read_line(line));
            }
            Output::Ask(Question::Next) => {
                let next = messages.get(started).cloned().map(Box::new);
                started += 1;
                session.handle_answer(next.map_or(Answer::Quit, Answer::Send), now);
            }
            Output::Ask(Question::Body) => {
                let bytes = Bytes::from_static(b"x\r\n");
                session.handle_answer(Answer::Body { bytes, last: true }, now);
            }
            Output::Ask(Question::ConfirmFinalDot) => {
                session.handle_answer(Answer::Proceed, now);
                if matches!(dialect, Dialect::Ahead | Dialect::ChunkingAndAhead)
                    && let Some(next) = messages.get(started)
                {
                    session.send_ahead(next);
                }
            }
            Output::Done(outcome) => {
                if session.sending_ahead_failure(&outcome) != Some(SendAheadFailure::Rejected) {
                    let addresses = messages[started - 1].envelope.recipients.iter();
                    let found = outcome.recipients.iter().map(|one| one.verdict);
                    verdicts.extend(addresses.map(ToString::to_string).zip(found));
                }
            }
            Output::Wait(until) if server.output.is_empty() => {
                now = until;
                session.check_timeout(now);
            }
            Output::Wait(_) => {
                let count = if is_late { 1 } else { server.output.len() };
                for text in server.output.drain(..count) {
                    session.feed(format!("{text}\r\n").into(), now);
                }
            }
            Output::Broken(_) => {}
            Output::StartTls => panic!("STARTTLS is not offered"),
            Output::Close => return (server, verdicts),
        }
    }
}

/// Returns whether no client could tell this fault from a correct server's behaviour in time.
fn is_undetectable(dialect: Dialect, fault: Fault, reply: &str, is_late: bool) -> bool {
    match fault {
        // The surplus reply is the first after the content.
        Fault::Append(_) => is_late && reply.starts_with("354"),
        Fault::Omit => {
            dialect == Dialect::Lmtp && matches!(reply, "250 queued" | "550 content rejected")
        }
        Fault::Repeat => false,
    }
}

fn for_each_dialogue(mut check: impl FnMut(Dialect, &[Transaction])) {
    for dialect in [
        Dialect::OneByOne,
        Dialect::Pipelining,
        Dialect::Ahead,
        Dialect::Chunking,
        Dialect::ChunkingAndAhead,
        Dialect::Lmtp,
    ] {
        for first in ENVELOPES {
            for second in ENVELOPES {
                let all = [first, second, &["spam"]].into_iter().enumerate();
                let messages: Vec<_> = all.map(|(n, names)| transaction(n, names)).collect();
                check(dialect, &messages);
            }
        }
    }
}

#[test]
fn correct_server_gets_its_own_verdicts() {
    for_each_dialogue(|dialect, messages| {
        let (server, verdicts) = run(dialect, messages, None, true);
        for (address, verdict) in &verdicts {
            let wanted = if server.delivered.contains(address) {
                DeliveryVerdict::Delivered
            } else if server.rejected.contains(address) {
                DeliveryVerdict::Failed
            } else {
                DeliveryVerdict::Deferred
            };
            assert_eq!(*verdict, wanted, "{dialect:?} {address}: {verdicts:?}");
        }
        let is_reported = |address| verdicts.iter().any(|(known, _)| known == address);
        assert!(server.delivered.iter().all(is_reported), "{verdicts:?}");
    });
}

#[test]
fn shifted_reply_neither_delivers_nor_bounces() {
    let faults = [
        Fault::Omit,
        Fault::Repeat,
        Fault::Append("250 surplus"),
        Fault::Append("451 surplus"),
        Fault::Append("550 surplus"),
        Fault::Append("354 surplus"),
    ];
    let mut wrong = Vec::new();
    for_each_dialogue(|dialect, messages| {
        let replies = run(dialect, messages, None, true).0.replies_sent;
        let cases = (0..replies).flat_map(|at| faults.map(|fault| (fault, at)));
        for ((fault, at), is_late) in cases.flat_map(|case| [(case, false), (case, true)]) {
            let (server, verdicts) = run(dialect, messages, Some((fault, at)), is_late);
            if is_undetectable(dialect, fault, server.faulty_reply.unwrap(), is_late) {
                continue;
            }
            let is_true = |(address, verdict): &(String, DeliveryVerdict)| match verdict {
                DeliveryVerdict::Delivered => server.delivered.contains(address),
                DeliveryVerdict::Failed => server.rejected.contains(address),
                DeliveryVerdict::Deferred => true,
            };
            if !verdicts.iter().all(is_true) {
                wrong.push(format!(
                    "{dialect:?}, {fault:?} at {at}, late: {is_late}: {verdicts:?}"
                ));
            }
        }
    });
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
