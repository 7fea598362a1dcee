//! Tests for complete, fragmented and invalid PROXY headers.

use proptest::prelude::*;

use super::*;

/// Builds a version 2 PROXY header with `rest` after its fixed part.
fn build_v2_header(command: u8, family: u8, rest: &[u8]) -> Vec<u8> {
    let length = u16::try_from(rest.len()).unwrap().to_be_bytes();
    [&V2_SIGNATURE[..], &[command, family], &length, rest].concat()
}

fn v2_address_block(from: &str) -> Vec<u8> {
    let ports = [0x30, 0x39, 0, 25];
    match from.parse().unwrap() {
        IpAddr::V4(from) => [&from.octets()[..], &[192, 0, 2, 25], &ports].concat(),
        IpAddr::V6(from) => [&from.octets()[..], &[0xfd; 16], &ports].concat(),
    }
}

fn parsed_header_for_client(client: &str) -> Header {
    Header::Client(client.parse().unwrap())
}

/// Returns valid headers and their expected parse results.
fn valid_headers() -> Vec<(Vec<u8>, Header)> {
    let mapped = v2_address_block("::ffff:192.0.2.1");
    // Headers with extra data after the addresses: an AWS TLV (`PP2_TYPE_AWS`, 0xea), and 60 kB as
    // for a client certificate.
    let aws = [&v2_address_block("192.0.2.1")[..], b"\xea\x00\x04\x01vpc"].concat();
    let long = [&v2_address_block("2001:db8::1")[..], &[0; 60_000]].concat();
    vec![
        (
            b"PROXY TCP4 192.0.2.1 10.0.0.1 12345 25\r\n".into(),
            parsed_header_for_client("192.0.2.1:12345"),
        ),
        (
            b"PROXY TCP6 2001:db8::1 fd00::1 12345 25\r\n".into(),
            parsed_header_for_client("[2001:db8::1]:12345"),
        ),
        (
            b"PROXY TCP6 ::ffff:192.0.2.1 ::ffff:10.0.0.1 1 25\r\n".into(),
            parsed_header_for_client("192.0.2.1:1"),
        ),
        (b"PROXY UNKNOWN\r\n".into(), Header::Nobody),
        (
            b"PROXY UNKNOWN ffff::1 ffff::2 65535 65535\r\n".into(),
            Header::Nobody,
        ),
        (
            build_v2_header(0x21, 0x11, &v2_address_block("192.0.2.1")),
            parsed_header_for_client("192.0.2.1:12345"),
        ),
        (
            build_v2_header(0x21, 0x21, &v2_address_block("2001:db8::1")),
            parsed_header_for_client("[2001:db8::1]:12345"),
        ),
        (
            build_v2_header(0x21, 0x21, &mapped),
            parsed_header_for_client("192.0.2.1:12345"),
        ),
        (
            build_v2_header(0x21, 0x11, &aws),
            parsed_header_for_client("192.0.2.1:12345"),
        ),
        (
            build_v2_header(0x21, 0x21, &long),
            parsed_header_for_client("[2001:db8::1]:12345"),
        ),
        // AF_UNSPEC, a Unix socket and UDP carry no usable client address.
        (build_v2_header(0x21, 0x00, b""), Header::Nobody),
        (build_v2_header(0x21, 0x31, &[b'/'; 216]), Header::Nobody),
        (
            build_v2_header(0x21, 0x12, &v2_address_block("192.0.2.1")),
            Header::Nobody,
        ),
        (build_v2_header(0x20, 0x00, b""), Header::Local),
        (
            build_v2_header(0x20, 0x11, &v2_address_block("192.0.2.1")),
            Header::Local,
        ),
    ]
}

/// Feeds the input in pieces, cycling through `lengths`. Returns the header and its length.
fn parse_in_pieces(
    bytes: &[u8],
    lengths: &[usize],
) -> Result<Option<(Header, usize)>, InvalidProxyHeader> {
    let (mut parser, mut at) = (Parser::default(), 0);
    for length in lengths.iter().cycle() {
        let piece = &bytes[at..bytes.len().min(at + length)];
        if piece.is_empty() {
            return Ok(None);
        }
        let (taken, header) = parser.feed(piece)?;
        assert!(parser.buffer.len() <= V1_BYTES_MAX);
        at += taken;
        if let Some(header) = header {
            return Ok(Some((header, at)));
        }
        assert_eq!(
            taken,
            piece.len(),
            "the rest of a piece before the end is lost"
        );
    }
    Ok(None)
}

#[test]
fn parser_consumes_exactly_the_header() {
    for (bytes, header) in valid_headers() {
        let more = [&bytes[..], b"EHLO client.example\r\n"].concat();
        let found = parse_in_pieces(&more, &[more.len()]);
        assert_eq!(found, Ok(Some((header, bytes.len()))));
        assert_eq!(parse_in_pieces(&bytes[..bytes.len() - 1], &[7]), Ok(None));
    }
}

#[test]
fn invalid_header_fails_at_first_bad_byte() {
    let short = build_v2_header(0x21, 0x21, &v2_address_block("192.0.2.1"));
    let long = [b"PROXY UNKNOWN ".as_slice(), &[b'x'; 100]].concat();
    let cases: [(&[u8], InvalidProxyHeader); 16] = [
        (b"E", InvalidProxyHeader::NoHeader),
        (b"PR0", InvalidProxyHeader::NoHeader),
        (b"\x16\x03\x01", InvalidProxyHeader::NoHeader),
        (b"\r\n\r\n\r", InvalidProxyHeader::NoHeader),
        (
            b"PROXY TCP4 192.0.2.1 10.0.0.1 1 25\n",
            InvalidProxyHeader::Line,
        ),
        (
            b"PROXY TCP4 192.0.2.1 10.0.0.1 1\r\n",
            InvalidProxyHeader::Line,
        ),
        (
            b"PROXY TCP4  192.0.2.1 10.0.0.1 1 25\r\n",
            InvalidProxyHeader::Line,
        ),
        (
            b"PROXY TCP4 2001:db8::1 fd00::1 1 25\r\n",
            InvalidProxyHeader::Line,
        ),
        (
            b"PROXY TCP4 192.0.2.1 10.0.0.1 65536 25\r\n",
            InvalidProxyHeader::Line,
        ),
        (
            b"PROXY TCP4 192.0.2.1 10.0.0.1 +1 25\r\n",
            InvalidProxyHeader::Line,
        ),
        (
            b"PROXY tcp4 192.0.2.1 10.0.0.1 1 25\r\n",
            InvalidProxyHeader::Line,
        ),
        (b"PROXY \xff\r\n", InvalidProxyHeader::Line),
        (&long, InvalidProxyHeader::V1LineTooLong),
        (
            &build_v2_header(0x11, 0x11, b""),
            InvalidProxyHeader::UnknownCommand(0x11),
        ),
        (
            &build_v2_header(0x22, 0x11, b""),
            InvalidProxyHeader::UnknownCommand(0x22),
        ),
        (&short, InvalidProxyHeader::Short),
    ];
    for (bytes, error) in cases {
        assert_eq!(
            parse_in_pieces(bytes, &[bytes.len()]),
            Err(error),
            "{bytes:?}"
        );
        assert_eq!(parse_in_pieces(bytes, &[1]), Err(error), "{bytes:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 256,
        failure_persistence: None,
        rng_seed: proptest::test_runner::RngSeed::Fixed(14),
        ..ProptestConfig::default()
    })]

    #[test]
    fn fragmentation_does_not_affect_valid_headers(
        which in 0..valid_headers().len(),
        lengths in prop::collection::vec(1..90_usize, 1..6),
        behind in prop::collection::vec(any::<u8>(), 0..40),
    ) {
        let (bytes, header) = valid_headers().swap_remove(which);
        let all = [&bytes[..], &behind].concat();
        prop_assert_eq!(parse_in_pieces(&all, &lengths), Ok(Some((header, bytes.len()))));
    }

    #[test]
    fn fragmentation_does_not_affect_random_input(
        begin in 0..4_usize,
        bytes in prop::collection::vec(any::<u8>(), 1..300),
        lengths in prop::collection::vec(1..90_usize, 1..6),
    ) {
        let begins: [&[u8]; 4] = [b"", V1_PREFIX, b"PROXY TCP4 ", &V2_SIGNATURE];
        let bytes = [begins[begin], &bytes].concat();
        prop_assert_eq!(parse_in_pieces(&bytes, &lengths), parse_in_pieces(&bytes, &[bytes.len()]));
    }
}
