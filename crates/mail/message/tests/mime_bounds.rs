//! Tests that the output size and memory use of MIME conversion are linear in the message size, for
//! messages made of repeated patterns.

use std::sync::Arc;

use message::mime::{Analyzer, NextHopSupport, Rewriter};
use proptest::prelude::*;
use proptest::sample::select;

/// Size in bytes of each of the two repeated runs in a test message. Together they fill the largest
/// header that an edge node accepts.
const RUN_BYTES: usize = 120_000;
/// Allowed peak allocation, in bytes per byte of the message. The measurement includes spare
/// capacity, and both buffers while a vector grows, so it is about three times the memory in use.
const MEMORY_FACTOR: u64 = 48;

/// A template for a test message, with five pieces: a start, a repeated unit, a middle, a second
/// repeated unit and an end.
#[derive(Clone, Copy)]
struct MessageTemplate([&'static [u8]; 5]);

impl MessageTemplate {
    fn message(self, run_bytes: usize) -> Vec<u8> {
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

const BODY: &[u8] = b"\r\n\r\n\x80\r\n";
const TYPE: &[u8] = b"Content-Type: text/plain; ";
const MIXED: &[u8] = b"Content-Type: multipart/mixed; boundary=b\r\n\r\n";
const DIGEST: &[u8] = b"Content-Type: multipart/digest; boundary=b\r\n\r\n";
const NESTED: &[u8] = b"Content-Type: message/rfc822\r\n\r\n";

const STARTS: &[&[u8]] = &[
    TYPE,
    MIXED,
    DIGEST,
    NESTED,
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
const UNITS: &[&[u8]] = &[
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
    NESTED,
];
const SEPARATORS: &[&[u8]] = &[b"", b"=", b"=\"", b"*0=", b":", b"?=", b"\r\n", BODY];

fn assert_linear(shape: MessageTemplate, support: NextHopSupport) {
    // Try a small message first, so that a quadratic conversion fails the test before the large
    // message exhausts memory.
    for run_bytes in [RUN_BYTES / 16, RUN_BYTES] {
        let message = shape.message(run_bytes);
        let mut output_bytes = message.len();
        let allocations = allocation_counter::measure(|| {
            let mut analyzer = Analyzer::for_next_hop(support);
            analyzer.push(&message);
            let plan = analyzer.finish();
            if plan.is_needed() {
                let mut rewriter = Rewriter::new(Arc::new(plan));
                output_bytes = rewriter.push(&message).len() + rewriter.finish().len();
            }
        });
        let (bytes, peak_bytes) = (message.len() as u64, allocations.bytes_max);
        assert!(
            output_bytes as u64 <= message::mime::converted_bytes_max(bytes),
            "{shape:?}: {bytes} bytes became {output_bytes}"
        );
        assert!(
            peak_bytes <= MEMORY_FACTOR * bytes + 256 * 1024,
            "{shape:?}: {bytes} bytes took {peak_bytes} of memory"
        );
    }
}

#[test]
fn the_most_expensive_known_messages_are_linear() {
    const LONGEST_REPEATED_NAME: &[u8] = &[b'n'; 100];
    let named = [TYPE, LONGEST_REPEATED_NAME, b"="].concat().leak();
    let shapes: [[&[u8]; 5]; 10] = [
        [TYPE, b"n", b"=", b"\xfc", BODY],
        [TYPE, b"n", b"*0=", b"\xfc", BODY],
        [named, b"\x80", b"", b"\x80", BODY],
        [TYPE, b";=", b"", b";=", BODY],
        [b"Content-Type:", b" ", b"", b"\r\nContent-Type:", BODY],
        [b"To: \x80", b",", b"", b",", BODY],
        [b"To: ", b"\x81(", b"", b"\x81(", BODY],
        [b"Subject: ", b"a ", b"", b"a ", BODY],
        [DIGEST, b"--b\n\x80\n", b"", b"\n", b""],
        [
            b"Content-Type: message/x\r\n\r\n",
            b"\x80",
            b"",
            b"\x80",
            b"",
        ],
    ];
    for shape in shapes {
        assert_linear(MessageTemplate(shape), NextHopSupport::default());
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
        start in select(STARTS),
        first in select(UNITS),
        middle in select(SEPARATORS),
        second in select(UNITS),
        end in select(SEPARATORS),
        eight_bit: bool,
        utf8_header: bool,
    ) {
        assert_linear(MessageTemplate([start, first, middle, second, end]), NextHopSupport { eight_bit, utf8_header });
    }
}
