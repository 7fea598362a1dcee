//! Tests that the output size and memory use of MIME conversion are linear in the message size, for
//! messages made of repeated patterns.

use std::sync::Arc;

use message::mime::{ConversionAnalyzer, MimeRewriter, NextHopSupport};
use proptest::prelude::*;
use proptest::sample::select;

/// Size in bytes of each of the two repeated runs in a test message. Together they fill the largest
/// header that an edge node accepts.
const REPEATED_RUN_BYTES: usize = 120_000;
/// Allowed peak allocation, in bytes per byte of the message. The measurement includes spare
/// capacity, and both buffers while a vector grows, so it is about three times the memory in use.
const PEAK_BYTES_PER_MESSAGE_BYTE: u64 = 48;

/// A template for a test message, with five pieces: a start, a repeated unit, a middle, a second
/// repeated unit and an end.
#[derive(Clone, Copy)]
struct MessageTemplate([&'static [u8]; 5]);

impl MessageTemplate {
    fn build_message(self, run_bytes: usize) -> Vec<u8> {
        let MessageTemplate([start, first, middle, second, end]) = self;
        let run = |unit: &[u8]| unit.repeat(run_bytes / unit.len());
        [start, &run(first)[..], middle, &run(second)[..], end].concat()
    }
}

impl std::fmt::Debug for MessageTemplate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{:?}",
            self.0.map(|text| text.escape_ascii().to_string())
        )
    }
}

const EIGHT_BIT_BODY: &[u8] = b"\r\n\r\n\x80\r\n";
const TEXT_CONTENT_TYPE_PREFIX: &[u8] = b"Content-Type: text/plain; ";
const MULTIPART_MIXED_HEADER: &[u8] = b"Content-Type: multipart/mixed; boundary=b\r\n\r\n";
const MULTIPART_DIGEST_HEADER: &[u8] = b"Content-Type: multipart/digest; boundary=b\r\n\r\n";
const NESTED_MESSAGE_HEADER: &[u8] = b"Content-Type: message/rfc822\r\n\r\n";

const MESSAGE_PREFIXES: &[&[u8]] = &[
    TEXT_CONTENT_TYPE_PREFIX,
    MULTIPART_MIXED_HEADER,
    MULTIPART_DIGEST_HEADER,
    NESTED_MESSAGE_HEADER,
    b"Content-Type:",
    b"Content-Disposition: inline; ",
    b"Content-Disposition: inline; filename=\"",
    b"Content-Transfer-Encoding: quoted-printable\r\n\r\n",
    b"Content-Transfer-Encoding: base64\r\n\r\n",
    b"Content-Type: message/delivery-status\r\n\r\n",
    b"Subject: ",
    b"Subject: =?windows-1252?q?",
    b"To: ",
    b"To: a@",
    b"References: ",
    b"X",
];
const REPEATED_PATTERNS: &[&[u8]] = &[
    b"n",
    b" ",
    b",",
    b"%",
    b"\"",
    b"\r",
    b"\0",
    b"\x80",
    b"\x80 a ",
    b"\x81,",
    b"(\x80)",
    b"<\xc3\xbc>",
    b"a@\xe3\x8c\x96 ",
    b";=",
    b";a=\x80",
    b";a*1=\x80",
    b"=?utf-8?q?\x80?=",
    b"\r\n ",
    b"\r\nX:\x80",
    b"\r\nContent-Type:",
    b"\r\n--",
    b"\r\n--b\r\n\x80",
    b"\r\n--b\r\nTo:\x80\r\n\r\n\x80",
    NESTED_MESSAGE_HEADER,
];
const PATTERN_SEPARATORS: &[&[u8]] = &[
    b"",
    b"=",
    b"=\"",
    b"*0=",
    b":",
    b"?=",
    b"\r\n",
    EIGHT_BIT_BODY,
];

fn assert_linear_output_and_memory(shape: MessageTemplate, support: NextHopSupport) {
    // Try a small message first, so that a quadratic conversion fails the test before the large
    // message exhausts memory.
    for run_bytes in [REPEATED_RUN_BYTES / 16, REPEATED_RUN_BYTES] {
        let message = shape.build_message(run_bytes);
        let mut output_bytes = message.len();
        let allocations = allocation_counter::measure(|| {
            let mut analyzer = ConversionAnalyzer::for_next_hop(support);
            analyzer.push(&message);
            let plan = analyzer.finish();
            if plan.changes_message() {
                let mut rewriter = MimeRewriter::new(Arc::new(plan));
                output_bytes = rewriter.push(&message).len() + rewriter.finish().len();
            }
        });
        let (bytes, peak_bytes) = (message.len() as u64, allocations.bytes_max);
        assert!(
            output_bytes as u64 <= message::mime::converted_bytes_max(bytes),
            "{shape:?}: {bytes} bytes became {output_bytes}"
        );
        assert!(
            peak_bytes <= PEAK_BYTES_PER_MESSAGE_BYTE * bytes + 256 * 1024,
            "{shape:?}: {bytes} bytes took {peak_bytes} of memory"
        );
    }
}

#[test]
fn the_most_expensive_known_messages_are_linear() {
    const LONGEST_REPEATED_NAME: &[u8] = &[b'n'; 100];
    let named = [TEXT_CONTENT_TYPE_PREFIX, LONGEST_REPEATED_NAME, b"="]
        .concat()
        .leak();
    let shapes: [[&[u8]; 5]; 10] = [
        [
            TEXT_CONTENT_TYPE_PREFIX,
            b"n",
            b"=",
            b"\xfc",
            EIGHT_BIT_BODY,
        ],
        [
            TEXT_CONTENT_TYPE_PREFIX,
            b"n",
            b"*0=",
            b"\xfc",
            EIGHT_BIT_BODY,
        ],
        [named, b"\x80", b"", b"\x80", EIGHT_BIT_BODY],
        [TEXT_CONTENT_TYPE_PREFIX, b";=", b"", b";=", EIGHT_BIT_BODY],
        [
            b"Content-Type:",
            b" ",
            b"",
            b"\r\nContent-Type:",
            EIGHT_BIT_BODY,
        ],
        [b"To: \x80", b",", b"", b",", EIGHT_BIT_BODY],
        [b"To: ", b"\x81(", b"", b"\x81(", EIGHT_BIT_BODY],
        [b"Subject: ", b"a ", b"", b"a ", EIGHT_BIT_BODY],
        [MULTIPART_DIGEST_HEADER, b"--b\n\x80\n", b"", b"\n", b""],
        [
            b"Content-Type: message/x\r\n\r\n",
            b"\x80",
            b"",
            b"\x80",
            b"",
        ],
    ];
    for shape in shapes {
        assert_linear_output_and_memory(MessageTemplate(shape), NextHopSupport::default());
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 150,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn any_repetition_is_linear(
        start in select(MESSAGE_PREFIXES),
        first in select(REPEATED_PATTERNS),
        middle in select(PATTERN_SEPARATORS),
        second in select(REPEATED_PATTERNS),
        end in select(PATTERN_SEPARATORS),
        eight_bit: bool,
        utf8_header: bool,
    ) {
        assert_linear_output_and_memory(
            MessageTemplate([start, first, middle, second, end]),
            NextHopSupport {
                eight_bit,
                utf8_header,
            },
        );
    }
}
