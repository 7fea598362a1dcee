//! The DNS tree walk and the tags `t`, `np` and `psd`, also in comparison with mail-auth.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::Hash;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Instant;

use auth::Outcome::{self, Fail, Pass, TempError};
use auth::dmarc::{self, Policy, PolicyDiscovery};
use dns::Resolver;
use mail_auth::common::parse::TxtRecordParser;
use mail_auth::dmarc::verify::DmarcParameters;
use mail_auth::hickory_resolver::config::{NameServerConfig, ResolverConfig, ResolverOpts};
use mail_auth::{
    AuthenticatedMessage, DmarcResult, DnsError, DnssecStatus, MessageAuthenticator, Parameters,
    RecordSet, ResolverCache, SpfOutput, SpfResult, Txt,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::support::{SHOP_SERVER_IP, VerifierFixture};

type OutcomeAndDisposition = (Outcome, Policy);

const DMARC_PASS: OutcomeAndDisposition = (Pass, Policy::None);
const DMARC_FAIL_REJECT: OutcomeAndDisposition = (Fail, Policy::Reject);
const DMARC_FAIL_QUARANTINE: OutcomeAndDisposition = (Fail, Policy::Quarantine);
const DMARC_FAIL_NO_ACTION: OutcomeAndDisposition = (Fail, Policy::None);
const DMARC_TEMPERROR: OutcomeAndDisposition = (TempError, Policy::None);
const FORGER_DOMAIN: &str = "forger.test";

fn fixture_with_dmarc_records(records: &[(&str, &str)]) -> VerifierFixture {
    let world = VerifierFixture::new();
    for (domain, tags) in records {
        world.publish_txt(&format!("_dmarc.{domain}"), &[&format!("v=DMARC1; {tags}")]);
    }
    world
}

fn message_from_domain(author: &str) -> String {
    format!("From: a@{author}\r\n\r\nHello\r\n")
}

/// Returns the DMARC verdict for mail from `author` that passes SPF for `sender`.
async fn dmarc_verdict(
    world: &VerifierFixture,
    author: &str,
    sender: &str,
) -> OutcomeAndDisposition {
    world.publish_txt(sender, &["v=spf1 +all"]);
    let (sender, message) = (format!("a@{sender}"), message_from_domain(author));
    let results = world.verify(SHOP_SERVER_IP, &sender, &message).await;
    (results.dmarc().outcome, results.disposition())
}

#[tokio::test]
async fn t_np_and_sp_tags_select_the_dmarc_policy() {
    for (tags, author, expected) in [
        ("p=reject; t=y", "bank.test", DMARC_FAIL_QUARANTINE),
        ("p=reject; t=n", "bank.test", DMARC_FAIL_REJECT),
        ("p=quarantine; T=Y", "bank.test", DMARC_FAIL_NO_ACTION),
        ("p=reject; t=y; pct=0", "bank.test", DMARC_FAIL_QUARANTINE),
        ("p=none; np=reject", "bank.test", DMARC_FAIL_NO_ACTION),
        ("p=none; np=reject", "ghost.bank.test", DMARC_FAIL_REJECT),
        (
            "p=none; np=reject; t=y",
            "ghost.bank.test",
            DMARC_FAIL_QUARANTINE,
        ),
        ("p=none; np=reject", "real.bank.test", DMARC_FAIL_NO_ACTION),
        ("p=none; sp=reject", "ghost.bank.test", DMARC_FAIL_REJECT),
        // Lookups of `down.bank.test` fail, so its existence is unknown and the less strict policy
        // applies.
        (
            "p=quarantine; np=reject",
            "down.bank.test",
            DMARC_FAIL_QUARANTINE,
        ),
        (
            "p=reject; np=quarantine",
            "down.bank.test",
            DMARC_FAIL_QUARANTINE,
        ),
    ] {
        let world = fixture_with_dmarc_records(&[("bank.test", tags)]);
        world.publish_txt("real.bank.test", &["no address, but it exists"]);
        world.zone.set_lookups_failing("down.bank.test", true);
        assert_eq!(
            dmarc_verdict(&world, author, FORGER_DOMAIN).await,
            expected,
            "{tags} {author}"
        );
    }
}

#[tokio::test]
async fn psd_tag_determines_the_organizational_domain() {
    let world = fixture_with_dmarc_records(&[
        ("co.test", "p=quarantine; psd=y"),
        ("bank.co.test", "p=reject"),
        ("lab.bank.co.test", "p=none; psd=n"),
        ("mail.club.test", "p=reject"),
    ]);
    for (author, sender, expected) in [
        ("bank.co.test", "out.bank.co.test", DMARC_PASS),
        ("bank.co.test", "other.co.test", DMARC_FAIL_REJECT),
        ("bank.co.test", "lab.bank.co.test", DMARC_FAIL_REJECT),
        ("a.lab.bank.co.test", "bank.co.test", DMARC_FAIL_NO_ACTION),
        ("a.new.co.test", "b.new.co.test", DMARC_PASS),
        ("a.new.co.test", "other.co.test", DMARC_FAIL_QUARANTINE),
        ("co.test", "bank.co.test", DMARC_FAIL_QUARANTINE),
        ("a.mail.club.test", "b.mail.club.test", DMARC_PASS),
        ("a.mail.club.test", "club.test", DMARC_FAIL_REJECT),
    ] {
        assert_eq!(
            dmarc_verdict(&world, author, sender).await,
            expected,
            "{author} {sender}"
        );
    }
}

#[tokio::test]
async fn failed_lookup_matters_only_if_result_depends_on_it() {
    for (failing, author, sender, expected) in [
        ("forger.test", "bank.test", FORGER_DOMAIN, DMARC_FAIL_REJECT),
        ("test", "a.bank.test", FORGER_DOMAIN, DMARC_FAIL_REJECT),
        ("test", "bank.test", "out.bank.test", DMARC_PASS),
        ("test", "club.test", FORGER_DOMAIN, DMARC_TEMPERROR),
        (
            "out.bank.test",
            "bank.test",
            "out.bank.test",
            DMARC_TEMPERROR,
        ),
        (
            "bank.test",
            "a.own.bank.test",
            FORGER_DOMAIN,
            DMARC_TEMPERROR,
        ),
        (
            "bank.test",
            "own.bank.test",
            FORGER_DOMAIN,
            DMARC_FAIL_REJECT,
        ),
        ("bank.test", "own.bank.test", "own.bank.test", DMARC_PASS),
        (
            "bank.test",
            "own.bank.test",
            "out.bank.test",
            DMARC_TEMPERROR,
        ),
    ] {
        let world =
            fixture_with_dmarc_records(&[("bank.test", "p=reject"), ("own.bank.test", "p=reject")]);
        world.fail_txt_lookup(&format!("_dmarc.{failing}"));
        let found = dmarc_verdict(&world, author, sender).await;
        assert_eq!(found, expected, "{failing} {author} {sender}");
    }
}

#[tokio::test]
async fn a_long_name_costs_eight_queries_and_keeps_its_policy() {
    for labels in [6, 7, 100] {
        let world = fixture_with_dmarc_records(&[("bank.test", "p=reject")]);
        let author = "a.".repeat(labels) + "bank.test";
        let found = dmarc::discover_policy(&Resolver::scripted(world.zone.clone()), &author).await;
        assert!(
            matches!(
                found,
                PolicyDiscovery::Found {
                    policy: Policy::Reject,
                    ..
                }
            ),
            "{found:?}"
        );
        assert_eq!(world.zone.query_count(), 8);
    }
}

/// A cache for mail-auth that has an answer for every name, so that it sends no query.
struct StaticCache<V> {
    by_name: HashMap<Box<str>, V>,
    otherwise: V,
}

impl<V: Clone> ResolverCache<Box<str>, V> for StaticCache<V> {
    fn get<Q>(&self, name: &Q) -> Option<V>
    where
        Box<str>: Borrow<Q>,
        Q: Hash + Eq + ?Sized,
    {
        Some(self.by_name.get(name).unwrap_or(&self.otherwise).clone())
    }

    fn remove<Q>(&self, _: &Q) -> Option<V>
    where
        Box<str>: Borrow<Q>,
        Q: Hash + Eq + ?Sized,
    {
        None
    }

    fn insert(&self, _: Box<str>, _: V, _: Instant) {}
}

/// Compares DMARC results with those of mail-auth on random DNS trees. Every name exists, because
/// mail-auth's cache cannot represent a nonexistent name.
#[tokio::test]
async fn dmarc_matches_mail_auth_on_random_dns_trees() {
    const TEST_TREE_DOMAINS: [&str; 9] = [
        "test",
        "co.test",
        "bank.co.test",
        "club.co.test",
        "eu.bank.co.test",
        "us.bank.co.test",
        "c.b.a.eu.bank.co.test",
        "d.c.b.a.eu.bank.co.test",
        "f.e.d.c.b.a.eu.bank.co.test",
    ];
    fn pick_random<'a>(random: &mut SmallRng, all: &[&'a str]) -> &'a str {
        all[random.random_range(0..all.len())]
    }
    // mail-auth requires a name server. This local socket is never queried.
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut server = NameServerConfig::udp(Ipv4Addr::LOCALHOST.into());
    server.connections[0].port = socket.local_addr().unwrap().port();
    let config = ResolverConfig::from_parts(None, Vec::new(), vec![server]);
    let other = MessageAuthenticator::new(config, ResolverOpts::default()).unwrap();
    let addresses = StaticCache {
        by_name: HashMap::new(),
        otherwise: RecordSet {
            rrset: Arc::<[Ipv4Addr]>::from([Ipv4Addr::new(192, 0, 2, 1)]),
            dnssec_status: DnssecStatus::Indeterminate,
        },
    };
    let mut random = SmallRng::seed_from_u64(9989);
    let mut seen = std::collections::HashSet::new();
    for _ in 0..100 {
        let world = VerifierFixture::new();
        let mut texts = StaticCache {
            by_name: HashMap::new(),
            otherwise: Txt::Error(mail_auth::Error::Dns(DnsError::InvalidRecordType)),
        };
        let mut zone = Vec::new();
        for domain in TEST_TREE_DOMAINS {
            world.publish_txt(domain, &["v=spf1 +all"]);
            if random.random_range(0..3) != 0 {
                continue;
            }
            let text = [
                "v=DMARC1",
                pick_random(&mut random, &["; p=none", "; p=quarantine", "; p=reject"]),
                pick_random(&mut random, &["", "; sp=none", "; sp=reject"]),
                pick_random(&mut random, &["", "; np=quarantine"]),
                pick_random(&mut random, &["", "; psd=u", "; psd=y", "; psd=n"]),
                pick_random(&mut random, &["", "", "; t=y", "; aspf=s"]),
            ]
            .concat();
            world.publish_txt(&format!("_dmarc.{domain}"), &[&text]);
            let parsed = mail_auth::dmarc::Dmarc::parse(text.as_bytes()).unwrap();
            let name = format!("_dmarc.{domain}.").into_boxed_str();
            texts.by_name.insert(name, Txt::Dmarc(Arc::new(parsed)));
            zone.push((domain, text));
        }
        for _ in 0..20 {
            // Exclude the top-level domain (the first entry), because `mail-auth` does not start a
            // DMARC tree walk there.
            let author = pick_random(&mut random, &TEST_TREE_DOMAINS[1..]);
            let sender = pick_random(&mut random, &TEST_TREE_DOMAINS[1..]);
            let text = message_from_domain(author);
            let parsed = AuthenticatedMessage::parse(text.as_bytes()).unwrap();
            let spf = SpfOutput::new(sender.to_owned()).with_result(SpfResult::Pass);
            let parameters = Parameters::new(DmarcParameters::new(&parsed, &[], sender, &spf))
                .with_txt_cache(&texts)
                .with_ipv4_cache(&addresses);
            let output = other.verify_dmarc(parameters).await;
            let expected = match (output.result(), output.policy()) {
                (DmarcResult::Pass, _) => DMARC_PASS,
                (DmarcResult::None, _) => (Outcome::None, Policy::None),
                (DmarcResult::Fail(_), mail_auth::dmarc::Policy::Reject) => DMARC_FAIL_REJECT,
                (DmarcResult::Fail(_), mail_auth::dmarc::Policy::Quarantine) => {
                    DMARC_FAIL_QUARANTINE
                }
                (DmarcResult::Fail(_), _) => DMARC_FAIL_NO_ACTION,
                unexpected => panic!("{unexpected:?}"),
            };
            let found = dmarc_verdict(&world, author, sender).await;
            assert_eq!(found, expected, "{author} {sender} {zone:?}");
            seen.insert(found);
        }
    }
    assert_eq!(seen.len(), 5, "{seen:?}");
}
