//! Fuzz checks for SPF, DKIM and DMARC. The fuzz input is published as records in a mock DNS
//! resolver.

use std::net::IpAddr;
use std::sync::Arc;

use auth::{AuthResults, FIELD_BYTES_MAX, Outcome, Verifier};
use dns::{Answer, Resolver, ScriptedDns};
use message::Mailbox;

use crate::packet_size_for_input;

const SAMPLE_MESSAGE: &[u8] = b"From: ann@mail.shop.example\r\n\r\nhello\r\n";
/// Maximum DNS queries to verify one message: about 120 for each of two SPF checks at their limits,
/// plus those for DKIM and DMARC.
const DNS_QUERIES_PER_MESSAGE_MAX: usize = 300;

/// Fuzzes SPF. The input is two lines: the records of `shop.example` and `other.example`.
pub fn spf(input: &[u8]) -> bool {
    let (own, other) = split_off_first_line(input);
    let results = verify_with_txt_records(
        &[("shop.example", own), ("other.example", other)],
        SAMPLE_MESSAGE,
    );
    assert!(results.spf().lookups <= auth::spf::DNS_LOOKUPS_MAX + 1);
    results.spf().outcome == Outcome::Pass
}

/// Fuzzes DKIM. The input is one line with the key record of `s._domainkey.shop.example`, then a
/// message.
pub fn dkim(input: &[u8]) -> bool {
    let (record, message) = split_off_first_line(input);
    if let Ok(key) = auth::dkim::DkimPublicKey::parse(record) {
        assert!(key.data.len() <= record.len());
    }
    let results = verify_with_txt_records(&[("s._domainkey.shop.example", record)], message);
    assert!(results.dkim.len() <= auth::dkim::VERIFIED_SIGNATURES_MAX + 1);
    results.best_dkim_outcome() == Outcome::Pass
}

/// Fuzzes DMARC. The input is one line with the record of `shop.example`, then a message.
pub fn dmarc(input: &[u8]) -> bool {
    let (record, message) = split_off_first_line(input);
    if let Ok(parsed) = auth::dmarc::Record::parse(record) {
        assert!(parsed.percent <= 100 && parsed.rua.concat().len() <= 3 * record.len());
    }
    let results = verify_with_txt_records(&[("_dmarc.shop.example", record)], message);
    assert!(results.dmarc.len() <= auth::dmarc::AUTHOR_DOMAINS_MAX + 1);
    results.dmarc().policy.is_some()
}

fn split_off_first_line(input: &[u8]) -> (&[u8], &[u8]) {
    let mut parts = input.splitn(2, |byte| *byte == b'\n');
    (
        parts.next().unwrap_or_default(),
        parts.next().unwrap_or_default(),
    )
}

/// Verifies a message, and checks the number of queries and the `Authentication-Results` field.
fn verify_with_txt_records(records: &[(&str, &[u8])], message: &[u8]) -> AuthResults {
    let client = IpAddr::from([192, 0, 2, 1]);
    let zone = ScriptedDns::new()
        .with_mx("shop.example", &[(10, "mx.shop.example")])
        .with_addresses("mx.shop.example", &[client])
        .with_ptr(client, &["mx.shop.example"]);
    for (name, record) in records {
        zone.set_txt(name, Answer::Found(vec![record.to_vec()]));
    }
    let zone = Arc::new(zone);
    let blank_line = message.windows(4).position(|four| four == b"\r\n\r\n");
    let (header, body) = message.split_at(blank_line.map_or(message.len(), |at| at + 4));
    let sender = Mailbox::parse("ann.b+c@shop.example", false).ok();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build();
    let results = runtime.expect("a runtime starts").block_on(async {
        let verifier = Verifier::new(Resolver::scripted(zone.clone()));
        let mut verification = verifier.begin(client, "mx.shop.example", sender.as_ref());
        verification.process_header(header, 1_800_000_000);
        body.chunks(packet_size_for_input(body))
            .for_each(|piece| verification.body(piece));
        verification.finish().await
    });
    // A panic in a lookup task becomes a temporary error. The scripted DNS causes no other
    // temporary errors.
    let outcomes = [results.spf().outcome, results.helo.outcome].into_iter();
    let mut outcomes = outcomes
        .chain(results.dkim.iter().map(|one| one.outcome))
        .chain(results.dmarc.iter().map(|one| one.outcome));
    assert!(outcomes.all(|outcome| outcome != Outcome::TempError));
    assert!(zone.query_count() <= DNS_QUERIES_PER_MESSAGE_MAX);
    let field = results.to_header_field("mx.example");
    assert!(field.len() < FIELD_BYTES_MAX);
    for line in field.trim_end().split("\r\n\t") {
        assert!(line.len() <= 998 && line.bytes().all(|byte| matches!(byte, b' '..=b'~')));
    }
    results
}
