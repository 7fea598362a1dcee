//! Where `mail-auth` falls short in SPF and DMARC, and so why this crate has its own code for them.
//!
//! Each test gives both implementations the same input and asserts both results. If an assertion
//! about `mail-auth` fails after an upgrade, the library has changed: consider using it instead.

use std::net::Ipv4Addr;

use auth::dmarc::{Policy, Record};
use auth::{Outcome, Verifier};
use dns::Resolver;
use mail_auth::common::parse::TxtRecordParser;
use mail_auth::dmarc::verify::DmarcParameters;
use mail_auth::dmarc::{Dmarc, Policy as LibraryPolicy};
use mail_auth::hickory_resolver::config::{NameServerConfig, ResolverConfig, ResolverOpts};
use mail_auth::hickory_resolver::proto::op::ResponseCode;
use mail_auth::spf::verify::SpfParameters;
use mail_auth::{AuthenticatedMessage, DmarcResult, MessageAuthenticator, SpfOutput, SpfResult};
use message::Mailbox;
use test_support::fake_dns::{FakeNameServer, code, records};

use crate::support::{SHOP_SERVER_IP, parse_ip, verify_in_chunks};

const HELO_NAME: &str = "mx.shop.example";
const SENDER_ADDRESS: &str = "a@shop.example";

/// This crate's resolver and a `mail-auth` authenticator, both querying the same fake name server
/// on loopback.
struct MailAuthComparison {
    resolver: Resolver,
    library: MessageAuthenticator,
    _server: FakeNameServer,
}

impl MailAuthComparison {
    /// Serves `zone`, which has `owner TYPE value` lines. The value `SERVFAIL` fails the query.
    async fn new(zone: &[&str]) -> MailAuthComparison {
        let zone: Vec<String> = zone.iter().map(|line| (*line).to_owned()).collect();
        let server = FakeNameServer::start(move |query, _| {
            let prefix = format!("{query} ");
            let lines = zone.iter().map(String::as_str);
            let lines: Vec<&str> = lines.filter(|line| line.starts_with(&prefix)).collect();
            match lines.as_slice() {
                [] => code(ResponseCode::NXDomain),
                [line] if line.ends_with(" SERVFAIL") => code(ResponseCode::ServFail),
                lines => records(lines),
            }
        })
        .await;
        let mut name_server = NameServerConfig::udp(Ipv4Addr::LOCALHOST.into());
        name_server.connections[0].port = server.address.port();
        let config = ResolverConfig::from_parts(None, Vec::new(), vec![name_server]);
        MailAuthComparison {
            resolver: Resolver::with_name_servers(&[server.address]).unwrap(),
            library: MessageAuthenticator::new(config, ResolverOpts::default()).unwrap(),
            _server: server,
        }
    }

    /// Returns the SPF results for `sender` from this crate and from `mail-auth`, in that order.
    async fn spf_results(&self, sender: &str) -> (Outcome, SpfResult) {
        let ours =
            auth::spf::check(&self.resolver, parse_ip(SHOP_SERVER_IP), HELO_NAME, sender).await;
        let parameters =
            SpfParameters::verify_mail_from(parse_ip(SHOP_SERVER_IP), HELO_NAME, HELO_NAME, sender);
        (
            ours.outcome,
            self.library.verify_spf(parameters).await.result(),
        )
    }

    /// Returns the DMARC dispositions from this crate and from `mail-auth` for a message that
    /// passes neither SPF nor DKIM.
    async fn forged_mail_dispositions(&self, from: &str) -> (Policy, LibraryPolicy) {
        let text = format!("From: {from}\r\n\r\nHello\r\n");
        let sender = Mailbox::parse("a@forger.example", false).unwrap();
        let verification = Verifier::new(self.resolver.clone()).begin(
            parse_ip(SHOP_SERVER_IP),
            HELO_NAME,
            Some(&sender),
        );
        let ours = verify_in_chunks(verification, text.as_bytes(), usize::MAX).await;

        let message = AuthenticatedMessage::parse(text.as_bytes()).unwrap();
        let spf = SpfOutput::new("forger.example".into());
        let parameters = DmarcParameters::new(&message, &[], "forger.example", &spf);
        let output = self.library.verify_dmarc(parameters).await;
        let library = match output.result() {
            DmarcResult::Fail(_) => output.policy(),
            _ => LibraryPolicy::None,
        };
        (ours.disposition(), library)
    }
}

/// Returns the SPF results from this crate and from `mail-auth` for a domain whose record has
/// `terms`.
async fn spf_results_for_terms(terms: &str) -> (Outcome, SpfResult) {
    let record = format!("shop.example TXT v=spf1 {terms}");
    MailAuthComparison::new(&[&record])
        .await
        .spf_results(SENDER_ADDRESS)
        .await
}

/// Returns the dispositions from this crate and from `mail-auth` for a forged message from a domain
/// with these DMARC tags.
async fn dmarc_dispositions_for_tags(tags: &str) -> (Policy, LibraryPolicy) {
    let record = format!("_dmarc.shop.example TXT v=DMARC1; {tags}");
    MailAuthComparison::new(&[&record])
        .await
        .forged_mail_dispositions(SENDER_ADDRESS)
        .await
}

/// This crate and `mail-auth` agree on ordinary records, which shows that the fixture does not
/// cause the differences in the other tests.
#[tokio::test]
async fn both_agree_on_ordinary_records() {
    assert_eq!(
        spf_results_for_terms("ip4:192.0.2.1 -all").await,
        (Outcome::Pass, SpfResult::Pass)
    );
    assert_eq!(
        spf_results_for_terms("a:a.example -all").await,
        (Outcome::Fail, SpfResult::Fail)
    );
    assert_eq!(
        dmarc_dispositions_for_tags("p=reject").await,
        (Policy::Reject, LibraryPolicy::Reject)
    );
}

/// `mail-auth` does not enforce the limit of two void lookups (RFC 7208 section 4.6.4).
#[tokio::test]
async fn spf_has_no_void_lookup_limit() {
    let results = spf_results_for_terms("a:a.example a:b.example a:c.example +all").await;
    assert_eq!(results, (Outcome::PermError, SpfResult::Pass));
}

/// `mail-auth` uses one of several SPF records, where RFC 7208 section 4.5 requires a permerror.
#[tokio::test]
async fn spf_uses_one_of_several_records() {
    let zone = [
        "shop.example TXT v=spf1 +all",
        "shop.example TXT v=spf1 ip4:192.0.2.1",
    ];
    let results = MailAuthComparison::new(&zone)
        .await
        .spf_results(SENDER_ADDRESS)
        .await;
    assert_eq!(results, (Outcome::PermError, SpfResult::Pass));
}

/// `mail-auth` ignores invalid terms, where RFC 7208 section 4.6 requires a permerror.
#[tokio::test]
async fn spf_parser_accepts_invalid_terms() {
    for term in [
        "ip4:192.0.2.999",
        "ip4:192.0.2.1/33",
        "ip6:2001:db8",
        "inclde:a.example",
        "a:192.0.2.1",
        "a:%{d0}.example",
        "a:%{dr2}.example",
    ] {
        let results = spf_results_for_terms(&format!("+all {term}")).await;
        assert_eq!(results, (Outcome::PermError, SpfResult::Pass), "{term}");
    }
}

/// `mail-auth` rejects two valid SPF terms: RFC 7208 section 12 allows a slash in a domain, and an
/// empty value in an unknown modifier.
#[tokio::test]
async fn spf_parser_rejects_valid_terms() {
    for term in ["a:x/y.example", "unknown="] {
        let results = spf_results_for_terms(&format!("+all {term}")).await;
        assert_eq!(results, (Outcome::Pass, SpfResult::PermError), "{term}");
    }
}

#[tokio::test]
async fn spf_macros_split_the_sender_at_the_first_at_sign() {
    let zone = [
        "shop.example TXT v=spf1 a:%{o}.allowed.example -all",
        "shop.example.allowed.example A 192.0.2.1",
    ];
    let comparison = MailAuthComparison::new(&zone).await;
    assert_eq!(
        comparison.spf_results(SENDER_ADDRESS).await,
        (Outcome::Pass, SpfResult::Pass)
    );
    let (ours, library) = comparison.spf_results("\"a@b\"@shop.example").await;
    assert_eq!(ours, Outcome::Pass);
    assert_ne!(library, SpfResult::Pass);
}

/// `mail-auth` discards the whole record for an invalid optional tag, which should take its default
/// instead.
#[tokio::test]
async fn dmarc_discards_a_record_for_one_invalid_tag() {
    for tag in ["adkim=strict", "aspf=x", "fo=2"] {
        let results = dmarc_dispositions_for_tags(&format!("p=reject; {tag}")).await;
        assert_eq!(results, (Policy::Reject, LibraryPolicy::None), "{tag}");
    }
}

#[test]
fn dmarc_parser_accepts_invalid_keywords() {
    for text in ["v=dmarc1; p=reject", "v=DMARC1; p=re ject"] {
        assert!(Record::parse(text.as_bytes()).is_err(), "{text}");
        assert!(Dmarc::parse(text.as_bytes()).is_ok(), "{text}");
    }
}

#[test]
fn dmarc_parser_drops_report_uris_other_than_mailto() {
    let text = b"v=DMARC1; p=none; rua=https://reports.example/";
    assert_eq!(
        Record::parse(text).unwrap().rua,
        ["https://reports.example/"]
    );
    assert!(Dmarc::parse(text).unwrap().rua.is_empty());
}

/// `mail-auth` ignores `pct` (RFC 7489), so domains that are still rolling out a policy would lose
/// mail.
#[tokio::test]
async fn dmarc_ignores_pct() {
    let results = dmarc_dispositions_for_tags("p=reject; pct=0").await;
    assert_eq!(results, (Policy::Quarantine, LibraryPolicy::Reject));
}

/// `mail-auth` uses one of several DMARC records, where RFC 9989 section 4.10 requires discarding
/// all of them.
#[tokio::test]
async fn dmarc_uses_one_of_several_records() {
    let zone = [
        "_dmarc.shop.example TXT v=DMARC1; p=reject",
        "_dmarc.shop.example TXT v=DMARC1; p=reject; adkim=s",
    ];
    let results = MailAuthComparison::new(&zone)
        .await
        .forged_mail_dispositions(SENDER_ADDRESS)
        .await;
    assert_eq!(results, (Policy::None, LibraryPolicy::Reject));
}

#[tokio::test]
async fn dmarc_is_bypassed_by_a_second_author() {
    let comparison = MailAuthComparison::new(&["_dmarc.shop.example TXT v=DMARC1; p=reject"]).await;
    let results = comparison
        .forged_mail_dispositions("a@shop.example, a@forger.example")
        .await;
    assert_eq!(results, (Policy::Reject, LibraryPolicy::None));
}

#[tokio::test]
async fn dmarc_drops_the_policy_when_an_irrelevant_lookup_fails() {
    let zone = [
        "_dmarc.shop.example TXT v=DMARC1; p=reject",
        "_dmarc.example TXT SERVFAIL",
    ];
    let results = MailAuthComparison::new(&zone)
        .await
        .forged_mail_dispositions(SENDER_ADDRESS)
        .await;
    assert_eq!(results, (Policy::Reject, LibraryPolicy::None));
}
