//! Fuzz checks for both sides of an SMTP session. The input is one byte of flags, then the peer's
//! data.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use message::{Domain, Envelope, Host, Mailbox, Reply, ReversePath};
use sasl::Mechanism;
use sasl::client::Credentials;
use sasl::server::CredentialCheck;
use smtp::limits::{REPLY_LINE_BYTES_MAX, REPLY_LINES_MAX};
use smtp::{client, server};

use crate::peers::{SAMPLE_SCRAM_VERIFIER, has_only_crlf};
use crate::{packet_size_for_input, split_off_flags_byte};

/// Splits the input into lines, as a non-pipelining peer sends them, or into arbitrary packets.
fn split_into_packets(input: &[u8], by_line: bool) -> impl Iterator<Item = Bytes> {
    let packets: Vec<&[u8]> = if by_line {
        input.split_inclusive(|byte| *byte == b'\n').collect()
    } else {
        input.chunks(packet_size_for_input(input)).collect()
    };
    packets.into_iter().map(Bytes::copy_from_slice)
}

/// Fuzzes the SMTP server, with the input as the client's data. Checks that replies and message
/// content are bounded and have no bare CR or LF, and that the size reported for a completed
/// message matches the content received.
pub fn smtp_server(input: &[u8]) -> bool {
    use server::{Answer, Output, Question};
    const MESSAGE_BYTES_MAX: u64 = 4096;
    let ([by_line, is_trusted, refuses, ..], input) = split_off_flags_byte(input);
    let mut config = server::Config::new(Host::Domain(Domain::localhost()));
    config.message_bytes_max = MESSAGE_BYTES_MAX;
    config.header_bytes_max = 1024;
    config.recipients_max = 3;
    config.starttls = server::StartTls::Offered;
    config.auth.mechanisms = Mechanism::ALL.into();
    config.auth.allow_plaintext = true;
    let now = Instant::now();
    let mut session = server::Session::new(Arc::new(config), now);
    if is_trusted {
        session.allow_relay_without_login();
    }
    let mut packets = split_into_packets(input, by_line);
    let (mut replies, mut content, mut has_committed) = (Vec::new(), Vec::new(), false);
    loop {
        match session.drain() {
            Output::Write(bytes) => replies.extend_from_slice(&bytes),
            Output::Body(bytes) => content.extend_from_slice(&bytes),
            Output::Forget => content.clear(),
            Output::StartTls => session.answer(Answer::Secured, now),
            Output::Ask(question) => {
                let answer = match question {
                    Question::Login(CredentialCheck::Verifiers { .. }) => Answer::Verifiers {
                        verifiers: vec![SAMPLE_SCRAM_VERIFIER.clone()],
                        nonce: "def".into(),
                    },
                    Question::Login(_) | Question::Data(_) if refuses => {
                        Answer::Refuse(Reply::auth_failed())
                    }
                    Question::CommitRequest(commit) => {
                        assert_eq!(commit.size, content.len() as u64);
                        assert!(commit.size <= MESSAGE_BYTES_MAX && has_only_crlf(&content));
                        assert!((1..=3).contains(&commit.envelope.recipients.len()));
                        content.clear();
                        has_committed = true;
                        Answer::Committed(Reply::new(250, None, "queued"))
                    }
                    _ => Answer::Accept,
                };
                session.answer(answer, now);
            }
            Output::Wait(_) => match packets.next() {
                Some(packet) => session.feed(packet, now),
                None => break,
            },
            Output::Close => break,
        }
        // Bound the reply size by a factor that covers EHLO, which has the highest ratio of reply
        // size to command size.
        assert!(replies.len() <= 64 * input.len() + 4096);
        assert!(content.len() as u64 <= MESSAGE_BYTES_MAX);
    }
    assert!(has_only_crlf(&replies));
    has_committed
}

/// Fuzzes the SMTP client: sends two messages, with the input as the server's replies. Checks that
/// the commands are bounded and that each recipient gets one result of bounded size.
pub fn smtp_client(input: &[u8]) -> bool {
    use client::{Answer, Output, Question};
    // Three times the reply limit, because each invalid byte becomes a three-byte U+FFFD.
    const TEXT_BYTES_MAX: usize = 3 * REPLY_LINES_MAX * REPLY_LINE_BYTES_MAX;
    const SAMPLE_MESSAGE: &[u8] = b"Subject: x\r\n\r\n.\r\n";
    let ([by_line, lmtp, chunking, starttls, logs_in, ..], input) = split_off_flags_byte(input);
    let mut config = client::Config::new(Host::Domain(Domain::localhost()));
    (config.lmtp, config.chunking, config.nonce) = (lmtp, chunking, "abc".into());
    if starttls {
        config.tls = client::StartTlsPolicy::Opportunistic;
    }
    config.login = logs_in.then(|| Credentials::Password {
        username: "ann".into(),
        password: "pencil".into(),
    });
    let mut envelope = Envelope::new(ReversePath::Null);
    let recipients = ["bob@else.example", "carol@else.example"];
    envelope.recipients.extend(
        recipients
            .iter()
            .flat_map(|text| Mailbox::parse(text, false)),
    );
    let transaction = Box::new(client::Transaction {
        envelope,
        size: SAMPLE_MESSAGE.len() as u64,
    });
    let now = Instant::now();
    let mut session = client::Session::new(Arc::new(config), now);
    let mut packets = split_into_packets(input, by_line);
    let (mut sent, mut done, mut written, mut is_delivered) = (0, 0, 0, false);
    loop {
        match session.next_output() {
            Output::Write(bytes) => written += bytes.len(),
            Output::Ask(Question::Next) if sent == 2 => session.handle_answer(Answer::Quit, now),
            Output::Ask(Question::Next) => {
                sent += 1;
                session.handle_answer(Answer::Send(transaction.clone()), now);
            }
            Output::Ask(Question::Body) => {
                let bytes = Bytes::from_static(SAMPLE_MESSAGE);
                session.handle_answer(Answer::Body { bytes, last: true }, now);
            }
            Output::Ask(Question::ConfirmFinalDot) => session.handle_answer(Answer::Proceed, now),
            Output::StartTls => session.handle_answer(Answer::Secured, now),
            Output::Done(outcome) => {
                done += 1;
                assert_eq!(outcome.recipients.len(), recipients.len());
                for result in outcome.recipients {
                    assert!(result.text.len() <= TEXT_BYTES_MAX);
                    is_delivered |= result.verdict == client::DeliveryVerdict::Delivered;
                }
            }
            Output::Broken(failure) => assert!(failure.text.len() <= TEXT_BYTES_MAX),
            Output::Wait(_) => match packets.next() {
                Some(packet) => session.feed(packet, now),
                None => session.connection_lost("the input ended", now),
            },
            Output::Close => break,
        }
        // The output may grow with the input, because SCRAM echoes the server's nonce.
        assert!(written <= input.len() + 2048);
    }
    // The session may have closed before the last transaction started.
    assert!(done == sent || done + 1 == sent);
    is_delivered
}
