//! Fuzz checks for addresses, headers, MIME conversion, bounces and complaints.

use std::sync::Arc;

use message::author::{AUTHOR_ADDRESSES_MAX, AuthorAddresses};
use message::header::HeaderScanner;
use message::limits::{FIELD_BYTES_MAX, MAILBOX_BYTES_MAX, MESSAGE_ID_BYTES_MAX};
use message::mime::{ConversionAnalyzer, MimeRewriter, NextHopSupport};
use message::submission::{DefaultHeaderFields, SubmissionHeaderFixer};
use message::{AddressDetail, Mailbox};

use crate::report_parser::{self, Report};
use crate::{packet_size_for_input, split_off_flags_byte};

/// Checks that a parsed address is bounded, has no control characters and round-trips.
pub fn address(input: &[u8]) -> bool {
    let text = String::from_utf8_lossy(input);
    for detail in [AddressDetail::Domain, AddressDetail::None] {
        assert!(detail.redact_reply(&text, &text).len() <= 2 * text.len());
    }
    let escaped = message::escape::single_line(&text);
    assert!(
        escaped.len() <= 6 * text.len() && !escaped.contains(message::escape::is_unsafe_to_display)
    );
    let Ok(mailbox) = Mailbox::parse(&text, true) else {
        return false;
    };
    let printed = mailbox.to_string();
    assert!(printed.len() <= MAILBOX_BYTES_MAX && !printed.contains(char::is_control));
    assert_eq!(Mailbox::parse(&printed, true), Ok(mailbox));
    true
}

/// Fuzzes header handling: scans the input as a message header, extracts its author addresses, and
/// adds missing fields as on submission.
pub fn header(input: &[u8]) -> bool {
    let scan = |packet_bytes: usize| {
        let mut scanner = HeaderScanner::default();
        input
            .chunks(packet_bytes)
            .try_for_each(|packet| scanner.push(packet))
            .ok()?;
        Some(scanner.finish())
    };
    let summary = scan(usize::MAX);
    assert_eq!(scan(packet_size_for_input(input)), summary);
    let Some(summary) = summary else {
        return false;
    };
    assert!(summary.size <= input.len());
    assert!(
        summary
            .message_id
            .is_none_or(|id| id.len() <= MESSAGE_ID_BYTES_MAX)
    );
    for value in [&summary.from, &summary.subject].into_iter().flatten() {
        // Allow four times the field limit: the last line may start just below the limit, and each
        // invalid byte becomes a three-byte U+FFFD.
        assert!(value.len() <= 4 * FIELD_BYTES_MAX);
    }
    assert!(message::author::parse_from_field_addresses(input).len() <= input.len());
    assert!(message::author::address_list_domains(input).len() <= input.len());
    if let Ok(authors) = AuthorAddresses::from_header(input) {
        assert!((1..=AUTHOR_ADDRESSES_MAX).contains(&authors.all().count()));
    }
    auth::claims_authserv_id(input, "mx.example");

    let mut submitted = SubmissionHeaderFixer::new(DefaultHeaderFields {
        from: Some("ann@shop.example".into()),
        unix_ms: 1_797_501_600_000,
        message_id: "<1@shop.example>".into(),
    });
    let submission = submitted.push(input).unwrap_or_else(|| submitted.finish());
    assert!(submission.content.len() <= 2 * input.len() + 256);
    summary.from.is_some()
}

/// Checks that MIME conversion output is bounded and independent of how the input is chunked.
pub fn mime(input: &[u8]) -> bool {
    let ([eight_bit, utf8_header, ..], message) = split_off_flags_byte(input);
    let convert = |piece_bytes: usize| {
        let mut survey = ConversionAnalyzer::for_next_hop(NextHopSupport {
            eight_bit,
            utf8_header,
        });
        message
            .chunks(piece_bytes)
            .for_each(|piece| survey.push(piece));
        let plan = Some(survey.finish()).filter(message::mime::ConversionPlan::changes_message)?;
        let mut rewriter = MimeRewriter::new(Arc::new(plan));
        let pieces = message.chunks(piece_bytes);
        let mut converted: Vec<u8> = pieces.flat_map(|piece| rewriter.push(piece)).collect();
        converted.extend(rewriter.finish());
        Some(converted)
    };
    let converted = convert(usize::MAX);
    assert!(
        convert(packet_size_for_input(input)) == converted,
        "the pieces change the result"
    );
    let Some(converted) = converted else {
        return false;
    };
    assert!(converted.len() as u64 <= message::mime::converted_bytes_max(message.len() as u64));
    // `converted_bytes_max` has slack for small messages, which would hide quadratic growth, so
    // also check a tighter linear bound.
    assert!(converted.len() <= 25 * message.len() + 256);
    true
}

/// Checks that text extracted from a bounce or complaint is bounded and has no control characters.
pub fn report(input: &[u8]) -> bool {
    const ADDRESSES_MAX: usize = 500;
    const TEXT_BYTES_MAX: usize = 512;
    assert!(report_parser::mentioned_addresses(input).len() <= ADDRESSES_MAX);
    let details = match Report::parse(input) {
        Report::Bounce(bounce) => {
            assert!(bounce.failures.len() <= ADDRESSES_MAX);
            let recipients = ["bob@else.example", "carol@else.example"];
            let in_text = bounce.failures_in_text(&recipients.into(), Some(recipients[0]));
            assert!(in_text.len() <= recipients.len());
            let listed = bounce.failures.into_iter().map(|failure| failure.detail);
            listed
                .chain(in_text.into_iter().map(|found| found.1))
                .collect()
        }
        Report::Complaint(complaint) => {
            assert!(complaint.recipients.len().max(complaint.return_paths.len()) <= ADDRESSES_MAX);
            vec![complaint.detail]
        }
        Report::Other => Vec::new(),
    };
    for text in details
        .iter()
        .flat_map(|one| [&one.reporter, &one.status, &one.text])
    {
        assert!(text.len() <= TEXT_BYTES_MAX && !text.contains(char::is_control));
    }
    !details.is_empty()
}
