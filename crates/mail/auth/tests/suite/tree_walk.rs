//! The DNS tree walk and the tags `t`, `np` and `psd`, also in comparison with mail-auth.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::Hash;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Instant;

use auth::Outcome::{self, Fail, Pass, TempError};
use auth::dmarc::{self, Discovery, Policy};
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

use crate::support::{Fixture, SHOP_IP};

type Verdict = (Outcome, Policy);

const PASSED: Verdict = (Pass, Policy::None);
const REFUSED: Verdict = (Fail, Policy::Reject);
const QUARANTINED: Verdict = (Fail, Policy::Quarantine);
const FAILED_NO_ACTION: Verdict = (Fail, Policy::None);
const UNDECIDED: Verdict = (TempError, Policy::None);
const FORGER: &str = "forger.test";

fn with_records(records: &[(&str, &str)]) -> Fixture {
    let world = Fixture::new();
    for (domain, tags) in records {
        world.publish_txt(&format!("_dmarc.{domain}"), &[&format!("v=DMARC1; {tags}")]);
    }
    world
}

fn message(author: &str) -> String {
    format!("From: a@{author}\r\n\r\nHello\r\n")
}

/// Returns the DMARC verdict for mail from `author` that passes SPF for `sender`.
async fn verdict(world: &Fixture, author: &str, sender: &str) -> Verdict {
    world.publish_txt(sender, &["v=spf1 +all"]);
    let (sender, message) = (format!("a@{sender}"), message(author));
    let results = world.verify(SHOP_IP, &sender, &message).await;
    (results.dmarc().outcome, results.disposition())
}

#[tokio::test]
async fn tags_choose_the_policy() {
    for (tags, author, expected) in [
        ("p=reject; t=y", "bank.test", QUARANTINED),
        ("p=reject; t=n", "bank.test", REFUSED),
        ("p=quarantine; T=Y", "bank.test", FAILED_NO_ACTION),
        ("p=reject; t=y; pct=0", "bank.test", QUARANTINED),
        ("p=none; np=reject", "bank.test", FAILED_NO_ACTION),
        ("p=none; np=reject", "ghost.bank.test", REFUSED),
        ("p=none; np=reject; t=y", "ghost.bank.test", QUARANTINED),
        ("p=none; np=reject", "real.bank.test", FAILED_NO_ACTION),
        ("p=none; sp=reject", "ghost.bank.test", REFUSED),
        // Lookups of `down.bank.test` fail, so its existence is unknown and the less strict policy
        // applies.
        ("p=quarantine; np=reject", "down.bank.test", QUARANTINED),
        ("p=reject; np=quarantine", "down.bank.test", QUARANTINED),
    ] {
        let world = with_records(&[("bank.test", tags)]);
        world.publish_txt("real.bank.test", &["no address, but it exists"]);
        world.zone.set_failing("down.bank.test", true);
        assert_eq!(
            verdict(&world, author, FORGER).await,
            expected,
            "{tags} {author}"
        );
    }
}

#[tokio::test]
async fn records_mark_the_boundaries_of_organizations() {
    let world = with_records(&[
        ("co.test", "p=quarantine; psd=y"),
        ("bank.co.test", "p=reject"),
        ("lab.bank.co.test", "p=none; psd=n"),
        ("mail.club.test", "p=reject"),
    ]);
    for (author, sender, expected) in [
        ("bank.co.test", "out.bank.co.test", PASSED),
        ("bank.co.test", "other.co.test", REFUSED),
        ("bank.co.test", "lab.bank.co.test", REFUSED),
        ("a.lab.bank.co.test", "bank.co.test", FAILED_NO_ACTION),
        ("a.new.co.test", "b.new.co.test", PASSED),
        ("a.new.co.test", "other.co.test", QUARANTINED),
        ("co.test", "bank.co.test", QUARANTINED),
        ("a.mail.club.test", "b.mail.club.test", PASSED),
        ("a.mail.club.test", "club.test", REFUSED),
    ] {
        assert_eq!(
            verdict(&world, author, sender).await,
            expected,
            "{author} {sender}"
        );
    }
}

#[tokio::test]
async fn failed_lookup_matters_only_if_result_depends_on_it() {
    for (failing, author, sender, expected) in [
        ("forger.test", "bank.test", FORGER, REFUSED),
        ("test", "a.bank.test", FORGER, REFUSED),
        ("test", "bank.test", "out.bank.test", PASSED),
        ("test", "club.test", FORGER, UNDECIDED),
        ("out.bank.test", "bank.test", "out.bank.test", UNDECIDED),
        ("bank.test", "a.own.bank.test", FORGER, UNDECIDED),
        ("bank.test", "own.bank.test", FORGER, REFUSED),
        ("bank.test", "own.bank.test", "own.bank.test", PASSED),
        ("bank.test", "own.bank.test", "out.bank.test", UNDECIDED),
    ] {
        let world = with_records(&[("bank.test", "p=reject"), ("own.bank.test", "p=reject")]);
        world.fail_txt_lookup(&format!("_dmarc.{failing}"));
        let found = verdict(&world, author, sender).await;
        assert_eq!(found, expected, "{failing} {author} {sender}");
    }
}

#[tokio::test]
async fn a_long_name_costs_eight_queries_and_keeps_its_policy() {
    for labels in [6, 7, 100] {
        let world = with_records(&[("bank.test", "p=reject")]);
        let author = "a.".repeat(labels) + "bank.test";
        let found = dmarc::discover(&Resolver::scripted(world.zone.clone()), &author).await;
        assert!(
            matches!(
                found,
                Discovery::Found {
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
async fn random_trees_give_the_results_of_mail_auth() {
    const DOMAINS: [&str; 9] = [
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
    fn pick<'a>(random: &mut SmallRng, all: &[&'a str]) -> &'a str {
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
        let world = Fixture::new();
        let mut texts = StaticCache {
            by_name: HashMap::new(),
            otherwise: Txt::Error(mail_auth::Error::Dns(DnsError::InvalidRecordType)),
        };
        let mut zone = Vec::new();
        for domain in DOMAINS {
            world.publish_txt(domain, &["v=spf1 +all"]);
            if random.random_range(0..3) != 0 {
                continue;
            }
            let text = [
                "v=DMARC1",
                pick(&mut random, &["; p=none", "; p=quarantine", "; p=reject"]),
                pick(&mut random, &["", "; sp=none", "; sp=reject"]),
                pick(&mut random, &["", "; np=quarantine"]),
                pick(&mut random, &["", "; psd=u", "; psd=y", "; psd=n"]),
                pick(&mut random, &["", "", "; t=y", "; aspf=s"]),
            ]
            .concat();
            world.publish_txt(&format!("_dmarc.{domain}"), &[&text]);
            let parsed = mail_auth::dmarc::Dmarc::parse(text.as_bytes()).unwrap();
            let name = format!("_dmarc.{domain}.").into_boxed_str();
            texts.by_name.insert(name, Txt::Dmarc(Arc::new(parsed)));
            zone.push((domain, text));
        }
        for _ in 0..20 {
            // mail-auth does not walk from a top-level domain.
            let author = pick(&mut random, &DOMAINS[1..]);
            let sender = pick(&mut random, &DOMAINS[1..]);
            let text = message(author);
            let parsed = AuthenticatedMessage::parse(text.as_bytes()).unwrap();
            let spf = SpfOutput::new(sender.to_owned()).with_result(SpfResult::Pass);
            let parameters = Parameters::new(DmarcParameters::new(&parsed, &[], sender, &spf))
                .with_txt_cache(&texts)
                .with_ipv4_cache(&addresses);
            let output = other.verify_dmarc(parameters).await;
            let expected = match (output.result(), output.policy()) {
                (DmarcResult::Pass, _) => PASSED,
                (DmarcResult::None, _) => (Outcome::None, Policy::None),
                (DmarcResult::Fail(_), mail_auth::dmarc::Policy::Reject) => REFUSED,
                (DmarcResult::Fail(_), mail_auth::dmarc::Policy::Quarantine) => QUARANTINED,
                (DmarcResult::Fail(_), _) => FAILED_NO_ACTION,
                unexpected => panic!("{unexpected:?}"),
            };
            let found = verdict(&world, author, sender).await;
            assert_eq!(found, expected, "{author} {sender} {zone:?}");
            seen.insert(found);
        }
    }
    assert_eq!(seen.len(), 5, "{seen:?}");
}
