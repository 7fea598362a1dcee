//! Fuzz checks for PROXY headers, milter responses and both sides of SASL.

use std::sync::LazyLock;

use bytes::Bytes;
use message::{Mailbox, ReversePath};
use milter::limits::{HEADER_GROWTH_BYTES_MAX, REASON_BYTES_MAX, REPLY_LINES_MAX};
use milter::{
    ConversationState, EnvelopeChange, Message, MilterConversation, NextIoAction, SessionInfo,
    Stage, Verdict,
};
use sasl::client::Credentials;
use sasl::server::{CredentialCheck, ExchangeStep};
use sasl::{Mechanism, ScramVerifier};

use crate::packet_size_for_input;
use crate::proxy_header::Parser;

/// SCRAM verifier for the password `pencil`. One iteration keeps logins cheap.
pub(crate) static SAMPLE_SCRAM_VERIFIER: LazyLock<ScramVerifier> = LazyLock::new(|| {
    "SCRAM-SHA-256$1:c2FsdA==$Otk5kdnAo/6UDUcm0KaO+uESed84FVLF7Qg4N9v1MRA=:Uc4DDcQRN5WJ44eNiyKPEO+MJvVo84Ucr4WI9nixz60=".parse().expect("it is a verifier")
});

/// Checks that PROXY header parsing is independent of packet boundaries and stays within the
/// format's maximum length.
pub fn proxy(input: &[u8]) -> bool {
    let parse = |packet_bytes: usize| {
        let (mut parser, mut total) = (Parser::default(), 0);
        for packet in input.chunks(packet_bytes) {
            let (taken, header) = match parser.feed(packet) {
                Ok(progress) => progress,
                Err(error) => return Some(Err(error)),
            };
            assert!(taken == packet.len() || header.is_some() && taken < packet.len());
            total += taken;
            assert!(total <= 16 + usize::from(u16::MAX));
            if let Some(header) = header {
                return Some(Ok((header, total)));
            }
        }
        None
    };
    let parsed = parse(usize::MAX);
    assert_eq!(parse(packet_size_for_input(input)), parsed);
    matches!(parsed, Some(Ok(_)))
}

/// Feeds each input line as a SASL message to every mechanism, as both server and client.
pub fn sasl(input: &[u8]) -> bool {
    let text = String::from_utf8_lossy(input);
    assert!(sasl::line::decode(&text).is_none_or(|bytes| bytes.len() <= input.len()));
    if let Ok(verifier) = text.parse::<ScramVerifier>() {
        assert_eq!(verifier.to_string().parse(), Ok(verifier));
    }
    let messages = || input.split(|byte| *byte == b'\n').take(4);
    let credentials = Credentials::Password {
        username: "ann".into(),
        password: "pencil".into(),
    };
    let mut is_accepted = false;
    for mechanism in Mechanism::ALL {
        is_accepted |= run_sasl_server_exchange(mechanism, messages());
        let (mut client, _) = sasl::client::Exchange::new(mechanism, &credentials, "abc");
        for challenge in messages() {
            let Ok(response) = client.respond_to_challenge(challenge) else {
                break;
            };
            assert!(response.len() <= challenge.len() + 64);
        }
    }
    is_accepted
}

fn run_sasl_server_exchange<'a>(
    mechanism: Mechanism,
    responses: impl Iterator<Item = &'a [u8]>,
) -> bool {
    let mut server = sasl::server::Exchange::new(mechanism);
    for response in responses {
        let Ok(mut step) = server.handle_response(response) else {
            break;
        };
        if let ExchangeStep::Ask(login) = &step {
            assert!(login.username().len() <= 1024);
            step = match login {
                CredentialCheck::Verifiers { .. } => {
                    server.provide_verifiers(vec![SAMPLE_SCRAM_VERIFIER.clone()], "def")
                }
                CredentialCheck::Password {
                    expect_password_check: password,
                    ..
                } if !SAMPLE_SCRAM_VERIFIER.matches_password(password.expose()) => {
                    server.reject_login()
                }
                CredentialCheck::Token { .. } => server.reject_login(),
                // Without a valid SCRAM client proof, the exchange must reject the login even if
                // the caller accepts it.
                CredentialCheck::Proven { proven: None, .. } => {
                    assert_eq!(server.accept_login(), ExchangeStep::Refused);
                    ExchangeStep::Refused
                }
                _ => server.accept_login(),
            };
        }
        match step {
            ExchangeStep::Challenge(challenge) => assert!(challenge.len() <= 1024 + 128),
            step => return step == ExchangeStep::Accepted,
        }
    }
    false
}

/// Feeds the input as milter responses. Checks that the resulting changes and reply are bounded and
/// have no bare CR or LF.
pub fn milter(input: &[u8]) -> bool {
    const SAMPLE_MESSAGE: &[u8] =
        b"From: ann@shop.example\r\nSubject: two\r\n\tlines\r\n\r\nhello\r\n";
    const BODY_BYTES_MAX: u64 = 4096;
    let recipient = Mailbox::parse("bob@else.example", false).expect("it is an address");
    let session = SessionInfo {
        hostname: "mx.example".into(),
        listener: "smtp".into(),
        client: ([192, 0, 2, 1], 1025).into(),
        client_name: None,
        helo: "client.example".into(),
        tls: None,
        login: None,
        sender: ReversePath::Null,
        eight_bit: false,
        smtputf8: false,
    };
    let message = Message::new(Bytes::from_static(SAMPLE_MESSAGE));
    let content = Stage::Content {
        queue_id: "1",
        message: &message,
        body_bytes_max: BODY_BYTES_MAX,
    };
    let recipient = Stage::Recipient(&recipient);
    let mut stages = [recipient, recipient, content].into_iter();
    let mut state = ConversationState::default();
    let mut conversation = MilterConversation::new(&mut state, &session, Stage::Sender);
    let (mut packets, mut written) = (input.chunks(packet_size_for_input(input)), 0);
    let decision = loop {
        match conversation.next_action() {
            Ok(NextIoAction::Write(bytes)) => written += bytes.len(),
            Ok(NextIoAction::Read) => match packets.next() {
                Some(packet) => conversation.feed(packet),
                None => return false,
            },
            Ok(NextIoAction::Progress) => {}
            Ok(NextIoAction::Continue) => {
                let stage = stages.next().expect("the content ends with a verdict");
                conversation = MilterConversation::new(&mut state, &session, stage);
            }
            Ok(NextIoAction::Done(decision)) => break decision,
            Err(_) => return false,
        }
        // The output bound is generous because a milter may request macros, whose values are longer
        // than their names.
        assert!(written <= 32 * input.len() + 4096);
    };
    for change in &decision.envelope_changes {
        let text = match change {
            EnvelopeChange::Sender(sender) => sender.to_string(),
            EnvelopeChange::AddRecipient(recipient, dsn) => format!("{recipient}{}", dsn.original),
            EnvelopeChange::DeleteRecipient(recipient) => recipient.to_string(),
            EnvelopeChange::InvalidAddress(text) => text.clone(),
        };
        assert!(!text.contains(['\r', '\n']));
    }
    match &decision.verdict {
        Verdict::Refuse(reply) => {
            let wire = reply.to_bytes();
            assert!(wire.len() <= REPLY_LINES_MAX * 512 && has_only_crlf(&wire));
        }
        Verdict::Hold(reason) => assert!(reason.len() <= REASON_BYTES_MAX),
        Verdict::Accept | Verdict::Discard => {}
    }
    if let Ok(changed) = message.apply_changes(&decision.changes) {
        assert!(changed.header().len() <= SAMPLE_MESSAGE.len() + HEADER_GROWTH_BYTES_MAX);
        assert!(changed.body().len() as u64 <= 2 * BODY_BYTES_MAX + 2);
        let content = [&changed.header()[..], &changed.body()[..]].concat();
        assert!(has_only_crlf(&content));
        assert_eq!(
            Message::new(content.into()),
            changed,
            "the header ends elsewhere"
        );
    }
    true
}

/// Returns whether every CR and LF is part of a CRLF.
pub(crate) fn has_only_crlf(text: &[u8]) -> bool {
    let line_ends = text.windows(2).filter(|two| two == b"\r\n").count();
    text.iter()
        .filter(|byte| matches!(byte, b'\r' | b'\n'))
        .count()
        == 2 * line_ends
}
