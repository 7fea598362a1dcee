//! Authentication tests: client and server interoperate with every mechanism, survive any input,
//! and leak no secret.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use message::{Host, Reply};
use proptest::prelude::*;
use sasl::client::Credentials;
use sasl::server::CredentialCheck;
use sasl::{Mechanism, SALT_BYTES, ScramVerifier, line};
use smtp::{client, server};

const CORRECT_PASSWORD: &str = "hunter2";

fn server_session(mechanisms: &[Mechanism], now: Instant) -> server::Session {
    let mut config = server::Config::new(Host::parse("mx.example.org").unwrap());
    config.auth.mechanisms = mechanisms.into();
    config.auth.required = true;
    config.refuse_early_talkers = false;
    server::Session::over_tls(Arc::new(config), now)
}

fn client_session(login: Credentials, now: Instant) -> client::Session {
    let mut config = client::Config::new(Host::parse("c.example").unwrap());
    config.login = Some(login);
    config.nonce = "c1ient".into();
    client::Session::with_implicit_tls(Arc::new(config), now)
}

fn credentials_for(mechanism: Mechanism, secret: &str) -> Credentials {
    let username = "ann".to_owned();
    match mechanism {
        Mechanism::XOAuth2 | Mechanism::OAuthBearer => Credentials::Token {
            username,
            token: secret.into(),
        },
        _ => Credentials::Password {
            username,
            password: secret.into(),
        },
    }
}

/// Decides a login for the user `ann`, whose password is also her token.
fn decide_login(login: CredentialCheck, verifier: &ScramVerifier) -> server::Answer {
    assert_eq!(login.username(), "ann");
    let good = match login {
        CredentialCheck::Verifiers { .. } => {
            return server::Answer::Verifiers {
                verifiers: vec![verifier.clone()],
                nonce: "s3rver".into(),
            };
        }
        CredentialCheck::Password {
            expect_password_check: password,
            ..
        } => verifier.matches_password(password.expose()),
        CredentialCheck::Proven { proven, .. } => proven.is_some(),
        CredentialCheck::Token { token, .. } => token.expose() == CORRECT_PASSWORD,
    };
    if good {
        server::Answer::Accept
    } else {
        server::Answer::Refuse(Reply::auth_failed())
    }
}

/// Runs a login. Returns the client's failure, if any, and whether the server authenticated it.
fn run_login(mechanism: Mechanism, secret: &str) -> (Option<client::SessionFailure>, bool) {
    let now = Instant::now();
    let verifier = ScramVerifier::from_password(CORRECT_PASSWORD, [1; SALT_BYTES]);
    let mut server = server_session(&[mechanism], now);
    let mut client = client_session(credentials_for(mechanism, secret), now);
    for _ in 0..20 {
        loop {
            match server.drain() {
                server::Output::Write(bytes) => client.feed(bytes, now),
                server::Output::Ask(server::Question::Login(login)) => {
                    server.answer(decide_login(login, &verifier), now);
                }
                server::Output::Ask(_) => server.answer(server::Answer::Accept, now),
                server::Output::Wait(_) => break,
                other => panic!("{other:?}"),
            }
        }
        loop {
            match client.next_output() {
                client::Output::Write(bytes) => server.feed(bytes, now),
                client::Output::Wait(_) => break,
                client::Output::Broken(failure) => {
                    return (Some(failure), server.is_authenticated());
                }
                client::Output::Ask(client::Question::Next) => {
                    return (None, server.is_authenticated());
                }
                other => panic!("{other:?}"),
            }
        }
    }
    panic!("{mechanism}: both wait for the other");
}

#[test]
fn client_and_server_interoperate_for_each_mechanism() {
    // The 4,000-byte wrong secret also covers an initial response that is too long for the AUTH
    // command and is sent on its own line.
    for mechanism in Mechanism::ALL {
        assert_eq!(
            run_login(mechanism, CORRECT_PASSWORD),
            (None, true),
            "{mechanism}"
        );
        for wrong in ["hunter3".to_owned(), "x".repeat(4000)] {
            let (failure, logged_in) = run_login(mechanism, &wrong);
            let failure = failure.expect("the password is wrong");
            let what = (failure.stage, failure.scope, failure.verdict);
            let waits = client::DeliveryVerdict::Deferred;
            let expected = (client::Stage::Auth, client::FailureScope::Setup, waits);
            assert_eq!(what, expected, "{mechanism}: {failure:?}");
            assert_eq!(failure.reply, Some(Reply::auth_failed()), "{mechanism}");
            assert!(!logged_in, "{mechanism}");
        }
    }
}

/// Generates mostly plausible AUTH lines, all with the same password.
fn any_auth_line() -> impl Strategy<Value = Vec<u8>> {
    let encoded = |text: String| line::encode(text.as_bytes()).expose().to_owned();
    let plain = encoded(format!("\0ann\0{CORRECT_PASSWORD}"));
    let token = encoded(format!(
        "user=ann\x01auth=Bearer {CORRECT_PASSWORD}\x01\x01"
    ));
    let secret = encoded(CORRECT_PASSWORD.into());
    let name = prop::sample::select(Mechanism::ALL.map(Mechanism::name).to_vec());
    prop_oneof![
        4 => name.prop_map(|name| format!("AUTH {name}").into_bytes()),
        2 => Just(format!("AUTH PLAIN {plain}").into_bytes()),
        2 => Just(format!("auth login {secret}").into_bytes()),
        2 => Just(format!("AUTH XOAUTH2 {token}").into_bytes()),
        2 => Just(b"AUTH SCRAM-SHA-256 biwsbj1hbm4scj1jMWllbnQ=".to_vec()),
        4 => Just(plain.into_bytes()),
        4 => Just(secret.clone().into_bytes()),
        // A secret that starts like a verb.
        2 => Just(format!("mail{secret}").into_bytes()),
        1 => Just(format!("AUTH {CORRECT_PASSWORD}").into_bytes()),
        1 => Just(CORRECT_PASSWORD.into()),
        1 => Just(b"*".to_vec()),
        1 => Just(b"".to_vec()),
        1 => Just(b"EHLO c.example".to_vec()),
        1 => Just(b"MAIL FROM:<a@example.com>".to_vec()),
        1 => "[a-zA-Z0-9+/=]{0,40}".prop_map(String::into_bytes),
        1 => prop::collection::vec(any::<u8>(), 0..40),
    ]
}

fn any_login_answers() -> impl Strategy<Value = Vec<server::Answer>> {
    let verifier = ScramVerifier::from_password(CORRECT_PASSWORD, [1; SALT_BYTES]);
    let answer = prop_oneof![
        Just(server::Answer::Accept),
        Just(server::Answer::Refuse(Reply::auth_failed())),
        Just(server::Answer::Refuse(Reply::auth_unavailable())),
        Just(server::Answer::Verifiers {
            verifiers: vec![verifier],
            nonce: "s3rver".into(),
        }),
    ];
    prop::collection::vec(answer, 1..8)
}

proptest! {
    #[test]
    fn server_auth_survives_any_input_and_leaks_no_secret(
        lines in prop::collection::vec(any_auth_line(), 0..20),
        answers in any_login_answers(),
        piece in 1..200usize,
    ) {
        let now = Instant::now();
        let mut session = server_session(&Mechanism::ALL, now);
        let mut answers = answers.iter().cycle();
        let input = [b"EHLO c.example\r\n".to_vec(), lines.join(&b"\r\n"[..])].concat();
        let mut shown = String::new();
        let mut pieces = input.chunks(piece);
        loop {
            let output = session.drain();
            let refused = session.take_rejections();
            shown += &format!("{session:?} {refused:?}\n");
            match output {
                server::Output::Ask(server::Question::Login(_)) => {
                    session.answer(answers.next().unwrap().clone(), now);
                }
                server::Output::Ask(_) => session.answer(server::Answer::Accept, now),
                server::Output::Wait(until) => {
                    prop_assert!(until > now);
                    let Some(piece) = pieces.next() else { break };
                    session.feed(Bytes::copy_from_slice(piece), now);
                }
                server::Output::Close => break,
                server::Output::Write(_) | server::Output::Forget => {}
                other => prop_assert!(false, "{other:?}"),
            }
        }
        // Check that the debug output contains the secret neither in plain text nor in base64 at
        // any alignment.
        for secret in [CORRECT_PASSWORD, "aHVudGVy", "bnRlcj", "dW50ZXIy"] {
            prop_assert!(!shown.contains(secret), "{secret} in {shown}");
        }
    }

    #[test]
    fn client_auth_terminates_for_any_replies(replies in prop::collection::vec(prop_oneof![
        4 => "334 [a-zA-Z0-9+/]{0,12}={0,2}\r\n",
        2 => Just("334 cj1jMWllbnRzM3J2ZXIscz1BUUVCQVFFQkFRRUJBUUVCQVFFQkFRPT0saT00MDk2\r\n".to_owned()),
        1 => "(235|334|454|535)[ -][ -~]{0,20}\r\n",
        1 => "[ -~]{0,20}\r\n",
    ], 0..12), mechanism in 0..Mechanism::ALL.len()) {
        let mut now = Instant::now();
        let mechanism = Mechanism::ALL[mechanism];
        let mut session = client_session(credentials_for(mechanism, CORRECT_PASSWORD), now);
        let hello = format!("220 mx\r\n250-mx\r\n250 AUTH {mechanism}\r\n");
        let replies = std::iter::once(hello).chain(replies).collect::<String>();
        let mut lines = replies.split_inclusive("\r\n");
        loop {
            match session.next_output() {
                client::Output::Write(_) => {}
                // The login either succeeds or ends the session with a failure.
                client::Output::Ask(client::Question::Next) => break,
                client::Output::Broken(failure) => {
                    prop_assert_eq!(failure.verdict, client::DeliveryVerdict::Deferred);
                    let shown = format!("{failure:?} {session:?}");
                    prop_assert!(!shown.contains(CORRECT_PASSWORD));
                    break;
                }
                client::Output::Wait(until) => match lines.next() {
                    Some(line) => session.feed(Bytes::copy_from_slice(line.as_bytes()), now),
                    None => {
                        now = until;
                        session.check_timeout(now);
                    }
                },
                other => prop_assert!(false, "{other:?}"),
            }
        }
    }
}
