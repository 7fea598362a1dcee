//! Property tests: packet boundaries do not matter, nothing panics, buffers stay bounded, and
//! client and server transfer any content byte for byte.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use message::{Envelope, Host, Mailbox, Reply, ReversePath};
use proptest::prelude::*;
use smtp::{client, server};

/// Test limits for a line and a header block, in bytes.
const TEST_LINE_BYTES_MAX: usize = 40;
const TEST_HEADER_BYTES_MAX: usize = 60;

fn parse_host(name: &str) -> Host {
    Host::parse(name).unwrap()
}

fn new_server_session(now: Instant) -> server::Session {
    let mut config = server::Config::new(parse_host("mx.example.org"));
    config.message_bytes_max = 300;
    config.recipients_max = 3;
    // Use limits small enough for the generated dialogues to reach.
    config.text_line_bytes_max = TEST_LINE_BYTES_MAX;
    config.header_bytes_max = TEST_HEADER_BYTES_MAX;
    config.refuse_early_talkers = false;
    server::Session::new(Arc::new(config), now)
}

/// Everything that a server session did, independent of chunking.
#[derive(Debug, Default, PartialEq)]
struct ServerTranscript {
    replies: Vec<u8>,
    questions: Vec<String>,
    committed: Vec<Vec<u8>>,
    closed: bool,
    body: Vec<u8>,
}

/// Drains the session, accepting everything except some recipients (one in five) and commits (one
/// in four, as queue full).
fn drain_into_transcript(
    session: &mut server::Session,
    transcript: &mut ServerTranscript,
    now: Instant,
) {
    for _ in 0..100_000 {
        match session.drain() {
            server::Output::Write(bytes) => transcript.replies.extend_from_slice(&bytes),
            server::Output::Body(bytes) => transcript.body.extend_from_slice(&bytes),
            server::Output::Forget => transcript.body.clear(),
            server::Output::Ask(question) => {
                let count = transcript.questions.len();
                transcript.questions.push(format!("{question:?}"));
                let answer = match question {
                    server::Question::CommitRequest(commit) => {
                        assert_eq!(commit.size, transcript.body.len() as u64);
                        assert!(commit.header.size as u64 <= commit.size);
                        transcript
                            .committed
                            .push(std::mem::take(&mut transcript.body));
                        match count % 4 {
                            0 => server::Answer::Refuse(Reply::queue_full()),
                            _ => server::Answer::Committed(Reply::committed()),
                        }
                    }
                    server::Question::Rcpt(..) if count.is_multiple_of(5) => {
                        server::Answer::Refuse(Reply::relay_denied())
                    }
                    _ => server::Answer::Accept,
                };
                session.answer(answer, now);
            }
            server::Output::Wait(until) => {
                assert!(until > now);
                return;
            }
            server::Output::StartTls => panic!("not offered"),
            server::Output::Close => return transcript.closed = true,
        }
    }
    panic!("the session never waits");
}

fn run_server_on_input(input: &[u8], pieces: &[usize]) -> ServerTranscript {
    let now = Instant::now();
    let mut session = new_server_session(now);
    let mut transcript = ServerTranscript::default();
    drain_into_transcript(&mut session, &mut transcript, now);
    let mut rest = input;
    for piece in pieces.iter().cycle() {
        if rest.is_empty() || transcript.closed {
            break;
        }
        let (head, tail) = rest.split_at((*piece).min(rest.len()));
        session.feed(Bytes::copy_from_slice(head), now);
        drain_into_transcript(&mut session, &mut transcript, now);
        rest = tail;
    }
    transcript
}

/// Generates a message near the line and header limits, including dot-stuffed lines.
fn any_message_dialogue() -> impl Strategy<Value = String> {
    let line = prop_oneof![
        2 => "[.]{0,3}x{36,42}\r\n",
        2 => "h: x{10,40}\r\n",
        1 => "[.: \t]{0,2}x{0,30}\r\n",
        1 => Just("\r\n".to_owned()),
    ];
    proptest::collection::vec(line, 0..8).prop_map(|lines| {
        let transaction = "MAIL FROM:<a@example.com>\r\nRCPT TO:<b@example.org>\r\nDATA\r\n";
        format!("EHLO c.example\r\n{transaction}{}.\r\n", lines.concat())
    })
}

/// Generates valid and almost valid dialogues.
fn any_client_dialogue() -> impl Strategy<Value = Vec<u8>> {
    let line = prop_oneof![
        4 => Just("EHLO c.example\r\n".to_owned()),
        8 => Just("MAIL FROM:<a@example.com> SIZE=100\r\n".to_owned()),
        8 => "RCPT TO:<[b-h]@example[.]org>\r\n",
        8 => Just("DATA\r\n".to_owned()),
        8 => Just("Received: x\r\n\r\nhello\r\n.\r\n".to_owned()),
        4 => Just(".\r\n".to_owned()),
        6 => any_message_dialogue(),
        4 => "BDAT [0-9]( LAST)?\r\n[.a]{0,6}(\r\n)?",
        2 => Just("BDAT 7\r\na\r\n.\r\n\rBDAT 2 LAST\r\n\nb".to_owned()),
        2 => Just("RSET\r\n".to_owned()),
        1 => "[A-Z]{4} [ -~]{0,20}\r\n",
        1 => "[.a\r\n]{1,8}",
        1 => "x{200,400}\r\n",
        1 => Just("QUIT\r\n".to_owned()),
    ];
    proptest::collection::vec(line, 0..40).prop_map(|lines| lines.concat().into_bytes())
}

/// Sends one message from a client session to a server session. Returns the received content and
/// the client's verdicts.
fn send_client_to_server(
    content: &[u8],
    pieces: usize,
    wire: usize,
    chunking: bool,
) -> (Vec<u8>, Vec<client::DeliveryVerdict>) {
    let now = Instant::now();
    let mut server = server::Session::new(
        Arc::new(server::Config::new(parse_host("mx.example.org"))),
        now,
    );
    let mut config = client::Config::new(parse_host("c.example"));
    config.chunking = chunking;
    let mut client = client::Session::new(Arc::new(config), now);
    let mut envelope = Envelope::new(ReversePath::parse("a@example.com", false).unwrap());
    envelope.recipients = vec![Mailbox::parse("b@example.org", false).unwrap()];
    let mut message = Some(client::Transaction {
        envelope,
        size: content.len() as u64,
    });
    let mut chunks = content.chunks(pieces).peekable();
    let (mut got, mut verdicts) = (Vec::new(), Vec::new());
    let (mut to_server, mut to_client) = (Vec::new(), Vec::new());
    let mut connected = false;
    loop {
        loop {
            match client.next_output() {
                client::Output::Write(bytes) => to_server.extend_from_slice(&bytes),
                client::Output::Ask(client::Question::Next) => client.handle_answer(
                    match message.take() {
                        Some(transaction) => client::Answer::Send(Box::new(transaction)),
                        None => client::Answer::Quit,
                    },
                    now,
                ),
                client::Output::Ask(client::Question::Body) => {
                    let bytes = Bytes::copy_from_slice(chunks.next().unwrap_or_default());
                    client.handle_answer(
                        client::Answer::Body {
                            bytes,
                            last: chunks.peek().is_none(),
                        },
                        now,
                    );
                }
                client::Output::Ask(client::Question::ConfirmFinalDot) => {
                    client.handle_answer(client::Answer::Proceed, now)
                }
                client::Output::Done(outcome) => {
                    verdicts.extend(outcome.recipients.iter().map(|r| r.verdict))
                }
                client::Output::Wait(_) => break,
                client::Output::Close => return (got, verdicts),
                other => panic!("{other:?}"),
            }
        }
        // In the first round, feed the server empty input so that it sends its greeting.
        let sent = std::mem::take(&mut to_server);
        let greeting = (!std::mem::replace(&mut connected, true)).then_some([].as_slice());
        for piece in greeting.into_iter().chain(sent.chunks(wire)) {
            server.feed(Bytes::copy_from_slice(piece), now);
            loop {
                match server.drain() {
                    server::Output::Write(bytes) => {
                        let by_data = memchr::memmem::find(&bytes, b"354 end data").is_some();
                        assert!(!(by_data && chunking));
                        to_client.extend_from_slice(&bytes);
                    }
                    server::Output::Body(bytes) => got.extend_from_slice(&bytes),
                    server::Output::Ask(server::Question::CommitRequest(commit)) => {
                        assert_eq!(commit.size, got.len() as u64);
                        server.answer(server::Answer::Committed(Reply::committed()), now);
                    }
                    server::Output::Ask(_) => server.answer(server::Answer::Accept, now),
                    server::Output::Wait(_) | server::Output::Close => break,
                    other => panic!("{other:?}"),
                }
            }
        }
        std::mem::take(&mut to_client)
            .chunks(wire)
            .for_each(|piece| client.feed(Bytes::copy_from_slice(piece), now));
    }
}

proptest! {
    #[test]
    fn packet_boundaries_do_not_affect_the_server(
        input in any_client_dialogue(),
        pieces in proptest::collection::vec(1..60usize, 1..5),
    ) {
        let whole = run_server_on_input(&input, &[input.len().max(1)]);
        let bytewise = run_server_on_input(&input, &[1]);
        let cut = run_server_on_input(&input, &pieces);
        // Compare everything except the body of an unfinished message, whose emitted length may
        // depend on packet boundaries.
        for other in [bytewise, cut] {
            prop_assert_eq!(
                String::from_utf8_lossy(&whole.replies),
                String::from_utf8_lossy(&other.replies)
            );
            prop_assert_eq!(&whole.questions, &other.questions);
            prop_assert_eq!(&whole.committed, &other.committed);
            prop_assert_eq!(whole.closed, other.closed);
        }
    }

    #[test]
    fn server_survives_arbitrary_input(
        input in proptest::collection::vec(any::<u8>(), 0..3000),
        piece in 1..500usize,
    ) {
        run_server_on_input(&input, &[piece]);
        let content = [
            b"EHLO c\r\nMAIL FROM:<>\r\nRCPT TO:<a@b.example>\r\nDATA\r\n".as_slice(),
            &input,
        ]
        .concat();
        run_server_on_input(&content, &[piece]);
    }

    #[test]
    fn client_reports_an_outcome_for_any_input(lines in proptest::collection::vec(prop_oneof![
        "[2-5][0-9]{2}[ -]?[ -~]{0,10}\r\n",
        "(220|250|354) ok\r\n",
        "(250 ok\r\n){3}354 go\r\n250 done\r\n",
        "[\\x00-\\x7f]{0,40}",
        Just("250-x\r\n250 PIPELINING\r\n".to_owned()),
        Just("220 x\r\n250-x\r\n250-CHUNKING\r\n250 PIPELINING\r\n".to_owned()),
    ], 0..20), piece in 1..50usize) {
        let mut now = Instant::now();
        let mut config = client::Config::new(parse_host("c.example"));
        config.chunking = true;
        let mut session = client::Session::new(Arc::new(config), now);
        let mut open = 0;
        let mut outcomes = 0;
        let mut closed = false;
        let input = lines.concat().into_bytes();
        let mut pieces = input.chunks(piece);
        while !closed {
            match session.next_output() {
                client::Output::Ask(client::Question::Next) => {
                    let mut envelope = Envelope::new(ReversePath::Null);
                    envelope.recipients = vec![Mailbox::parse("a@b.example", false).unwrap(); 2];
                    open += 1;
                    session.handle_answer(
                        client::Answer::Send(Box::new(client::Transaction { envelope, size: 1 })),
                        now,
                    );
                }
                client::Output::Ask(client::Question::Body) => {
                    session.handle_answer(
                        client::Answer::Body {
                            bytes: Bytes::from_static(b"x\r\n"),
                            last: true,
                        },
                        now,
                    );
                }
                client::Output::Ask(client::Question::ConfirmFinalDot) => {
                    session.handle_answer(client::Answer::Proceed, now)
                }
                client::Output::Done(outcome) => {
                    prop_assert_eq!(outcome.recipients.len(), 2);
                    outcomes += 1;
                }
                client::Output::Write(_) | client::Output::Broken(_) => {}
                client::Output::Wait(until) => match pieces.next() {
                    Some(piece) => session.feed(Bytes::copy_from_slice(piece), now),
                    None => {
                        now = until;
                        session.check_timeout(now);
                    }
                },
                client::Output::StartTls => prop_assert!(false),
                client::Output::Close => closed = true,
            }
        }
        // Every transaction that was begun has exactly one outcome.
        prop_assert_eq!(open, outcomes);
    }

    #[test]
    fn content_arrives_unchanged(lines in proptest::collection::vec("[.]{0,2}[a-zA-Z.: é\u{0}]{0,30}\r\n", 0..60), pieces in 1..200usize, wire in 1..200usize, chunking: bool) {
        let content = lines.concat().into_bytes();
        let (got, verdicts) = send_client_to_server(&content, pieces, wire, chunking);
        prop_assert_eq!(verdicts, [client::DeliveryVerdict::Delivered]);
        prop_assert_eq!(got, content);
    }
}

#[test]
fn large_content_arrives_unchanged() {
    let content = "A line of content, and a dot.\r\n..\r\n"
        .repeat(20_000)
        .into_bytes();
    for pieces in [content.len(), 100_000, 1000] {
        for chunking in [false, true] {
            let (got, verdicts) = send_client_to_server(&content, pieces, 16_384, chunking);
            assert!(got == content && verdicts == [client::DeliveryVerdict::Delivered]);
        }
    }
}

#[test]
fn ignoring_backpressure_closes_the_session() {
    let now = Instant::now();
    let mut session = new_server_session(now);
    session.feed(Bytes::from_static(b"EHLO c\r\nMAIL FROM:<>\r\n"), now);
    while let server::Output::Ask(server::Question::Connect) | server::Output::Write(_) =
        session.drain()
    {
        session.answer(server::Answer::Accept, now);
    }
    assert!(!session.wants_read());
    for _ in 0..40 {
        session.feed(
            Bytes::from(vec![b'x'; 16 * 1024]),
            now + Duration::from_secs(1),
        );
    }
    while let server::Output::Write(_) | server::Output::Ask(_) = session.drain() {}
    assert_eq!(session.drain(), server::Output::Close);
}

fn new_client_session(now: Instant) -> client::Session {
    client::Session::new(Arc::new(client::Config::new(parse_host("c.example"))), now)
}

/// A next hop that sends endless input is disconnected with bounded memory, even if the caller
/// keeps feeding input without calling `drain_into_transcript`.
#[test]
fn flooding_next_hop_is_closed_with_bounded_memory() {
    let now = Instant::now();
    let mut session = new_client_session(now);
    let piece = Bytes::from(vec![b'x'; 4096]);
    let taken = (0..1000).take_while(|_| {
        session.feed(piece.clone(), now);
        !session.is_closed()
    });
    assert!(taken.count() * piece.len() <= smtp::limits::REPLY_INPUT_BYTES_MAX);
    assert!(matches!(session.next_output(), client::Output::Broken(_)));
    assert_eq!(session.next_output(), client::Output::Close);
}

#[test]
fn replies_to_long_pipeline_can_be_fed_before_draining() {
    let now = Instant::now();
    let mut session = new_client_session(now);
    let talk = |session: &mut client::Session, input: &str| {
        session.feed(Bytes::copy_from_slice(input.as_bytes()), now);
        loop {
            match session.next_output() {
                client::Output::Write(_) => {}
                other => return other,
            }
        }
    };
    talk(&mut session, "220 mx.example.org\r\n");
    let ready = talk(&mut session, "250-mx.example.org\r\n250 PIPELINING\r\n");
    assert_eq!(ready, client::Output::Ask(client::Question::Next));
    let mut envelope = Envelope::new(ReversePath::Null);
    envelope.recipients = vec![Mailbox::parse("b@example.org", false).unwrap(); 1000];
    let transaction = client::Transaction { envelope, size: 1 };
    session.handle_answer(client::Answer::Send(Box::new(transaction)), now);
    assert!(matches!(talk(&mut session, ""), client::Output::Wait(_)));
    // One reply for MAIL and one for each RCPT.
    let reply = Bytes::from(format!("250 2.1.5 {}\r\n", "x".repeat(490)));
    for _ in 0..1001 {
        session.feed(reply.clone(), now);
    }
    let content = talk(&mut session, "354 go on\r\n");
    assert_eq!(content, client::Output::Ask(client::Question::Body));
}
