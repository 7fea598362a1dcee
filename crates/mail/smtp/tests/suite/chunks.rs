//! Server BDAT tests: the content equals that of DATA, however it is split into chunks and packets.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use smtp::dot::DotStuffer;
use smtp::limits::{DISCARDED_BYTES_MAX, TEXT_LINE_BYTES_MAX};

use crate::smuggling::{run_trusted_session, run_untrusted_session};

const EHLO_COMMAND: &[u8] = b"EHLO c\r\n";
const MAIL_AND_RCPT_COMMANDS: &[u8] = b"MAIL FROM:<a@example.com>\r\nRCPT TO:<b@example.org>\r\n";

/// Builds a transaction with chunks of the given sizes, and a LAST chunk with the rest.
fn bdat_transaction(mut content: &[u8], sizes: &[usize]) -> Vec<u8> {
    let mut wire = MAIL_AND_RCPT_COMMANDS.to_vec();
    for size in sizes {
        let (chunk, rest) = content.split_at(content.len().min(*size));
        wire.extend([format!("BDAT {}\r\n", chunk.len()).as_bytes(), chunk].concat());
        content = rest;
    }
    let last = format!("BDAT {} LAST\r\n", content.len());
    [&wire, last.as_bytes(), content].concat()
}

fn data_transaction(content: &[u8]) -> Vec<u8> {
    let mut wire = [MAIL_AND_RCPT_COMMANDS, b"DATA\r\n"].concat();
    let mut encoder = DotStuffer::default();
    encoder.write(content, &mut wire);
    encoder.terminate_last_line(&mut wire);
    [wire, b".\r\n".into()].concat()
}

fn any_text_from_words(words: &'static [&'static str]) -> impl Strategy<Value = Vec<u8>> {
    vec(proptest::sample::select(words), 0..14).prop_map(|words| words.concat().into_bytes())
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 2000,
        rng_seed: RngSeed::Fixed(3030),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn data_and_bdat_deliver_identical_content(
        content in any_text_from_words(&["\r\n", "\r\n", ".", "x", "QUIT", "BDAT 2 LAST", "h: é"]),
        sizes in vec(0..9_usize, 0..5),
        piece in 1..200_usize,
    ) {
        let (bdat, data) = (bdat_transaction(&content, &sizes), data_transaction(&content));
        let wire = [EHLO_COMMAND, &bdat, &data, &bdat].concat();
        let mut expected = content.clone();
        if !content.is_empty() && !content.ends_with(b"\r\n") {
            expected.extend(b"\r\n");
        }
        prop_assert_eq!(run_untrusted_session(&wire, piece).1, vec![expected.clone(); 3]);
        prop_assert_eq!(run_trusted_session(&wire, piece).1, vec![expected; 3]);
    }

    /// Line endings in BDAT chunks from an untrusted client are normalized to CRLF, so that no next
    /// hop can find a second, smuggled message.
    #[test]
    fn untrusted_chunks_are_normalized_without_smuggling(
        content in any_text_from_words(&["\r\n", "\r\n", ".", ".", "x", "\r", "\n"]),
        sizes in vec(0..9_usize, 0..5),
        piece in 1..200_usize,
    ) {
        let (_, commits) = run_untrusted_session(
            &[EHLO_COMMAND, &bdat_transaction(&content, &sizes)].concat(),
            piece,
        );
        prop_assert_eq!(commits.len(), 1);
        prop_assert_eq!(
            &run_untrusted_session(
                &[EHLO_COMMAND, &bdat_transaction(&content, &[])].concat(),
                4096
            )
            .1,
            &commits
        );
        let (sent, stored) = (
            String::from_utf8_lossy(&content),
            String::from_utf8_lossy(&commits[0]),
        );
        prop_assert_eq!(
            stored.replace("\r\n", "").replace(' ', ""),
            sent.replace(['\r', '\n'], "")
        );
        prop_assert_eq!(
            &run_untrusted_session(
                &[EHLO_COMMAND, &data_transaction(&commits[0])].concat(),
                piece
            )
            .1,
            &commits
        );
    }

    /// BDAT content from a client that may relay gets the same line ending normalization as DATA
    /// content. Normalizing changes the content's length, but never which input bytes a BDAT size
    /// covers.
    #[test]
    fn submitter_chunks_are_normalized_like_data(
        content in any_text_from_words(&["\r\n", "\n", "\r", "x", "x.", "QUIT"]),
        sizes in vec(0..9_usize, 0..5),
        piece in 1..400_usize,
    ) {
        let content = [&content[..], b"end\r\n"].concat();
        let (bdat, data) = (bdat_transaction(&content, &sizes), data_transaction(&content));
        let (replies, commits) = run_trusted_session(&[EHLO_COMMAND, &data, &bdat, &data, &bdat, b"QUIT\n"].concat(), piece);
        prop_assert_eq!(&commits, &vec![commits[0].clone(); 4]);
        prop_assert!(!replies.contains("\r\n5") && replies.ends_with("closing connection\r\n"), "{}", replies);
    }
}

#[test]
fn a_line_is_measured_across_chunks() {
    for (length, taken) in [
        (TEXT_LINE_BYTES_MAX, true),
        (TEXT_LINE_BYTES_MAX + 1, false),
    ] {
        let wire = [
            EHLO_COMMAND,
            &bdat_transaction(&vec![b'x'; length], &[40_000]),
        ]
        .concat();
        let (replies, commits) = run_untrusted_session(&wire, 4096);
        assert_eq!(commits.len(), usize::from(taken));
        assert_eq!(replies.ends_with("message line too long\r\n"), !taken);
    }
}

#[test]
fn discarding_a_rejected_chunk_is_bounded() {
    let mut wire = [EHLO_COMMAND, b"BDAT 18446744073709551615\r\n"].concat();
    wire.resize(wire.len() + DISCARDED_BYTES_MAX as usize + 1, b'x');
    let (replies, _) = run_untrusted_session(&wire, 1 << 20);
    assert!(
        replies.ends_with("bad sequence of commands\r\n"),
        "{replies}"
    );
}

#[test]
fn empty_chunks_are_limited() {
    let (replies, commits) = run_untrusted_session(
        &[EHLO_COMMAND, &bdat_transaction(b"", &[0; 200])].concat(),
        4096,
    );
    assert!(commits.is_empty() && replies.ends_with("too many errors\r\n"));
}

#[test]
fn invalid_bdat_arguments_close_the_session() {
    let lines: [&[u8]; 7] = [
        b"BDAT",
        b"BDAT LAST",
        b"BDAT -1",
        b"BDAT 6 LATER",
        b"BDAT 6 LAST 6",
        b"BDAT 6\xff",
        b"BDAT 18446744073709551616",
    ];
    for line in lines {
        let (replies, _) = run_untrusted_session(
            &[EHLO_COMMAND, MAIL_AND_RCPT_COMMANDS, line, b"\r\nNOOP\r\n"].concat(),
            4096,
        );
        let last = replies.lines().last().unwrap();
        assert!(
            last.starts_with("501 5.5.4 syntax error: expected BDAT"),
            "{replies}"
        );
    }
}
