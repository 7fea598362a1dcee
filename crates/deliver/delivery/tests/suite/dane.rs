//! Tests how TLSA records affect delivery.

use delivery::Config;
use dns::{Answer, Tlsa};
use resource::Dane;

use crate::support::chains::{Ca, Chain};
use crate::support::policies::Expected::{self, Clear, Secured, Waits};
use crate::support::policies::TlsPolicyEnv;

const FORBIDS: &str = "DANE forbids delivery to";
const MATCHED: Expected = Secured("certificate checked, DANE");
const NO_MATCH: Expected = Waits("4.7.5", &[FORBIDS, "matches none of its TLSA records"]);

/// A domain with one host. Names below `signed.test` are signed, and those below `plain.test` are
/// not.
pub struct DaneCase {
    pub domain: String,
    pub host: String,
    /// `None`: the host offers no STARTTLS.
    pub chain: Option<Chain>,
    /// The TLSA records. `None` makes the lookup fail.
    pub records: Option<Vec<Tlsa>>,
    pub expected: Expected,
}

pub fn dane_cases() -> Vec<DaneCase> {
    // No node trusts this CA.
    let ca = Ca::new("private");
    let host = |label: &str| format!("mx-{label}.signed.test");
    let own = |label: &str| ca.issue(&host(label));
    let with = |label: &str, chain: Chain, (usage, selector, matching), expected| DaneCase {
        domain: format!("{label}.signed.test"),
        host: host(label),
        records: Some(vec![chain.tlsa(usage, selector, matching)]),
        chain: Some(chain),
        expected,
    };
    let other = Ca::new("other").issue("else.test");
    let naming = |records: &[Tlsa], situation| DaneCase {
        records: Some(records.to_vec()),
        ..situation
    };
    let in_clear = |situation| DaneCase {
        chain: None,
        ..situation
    };
    let (ee, ta) = ((3, 1, 1), (2, 0, 1));
    let no_starttls = Waits("4.7.4", &[FORBIDS, "does not offer STARTTLS"]);
    let (rolling, agile) = (own("rollover"), own("agility"));
    let both = [other.tlsa(3, 1, 1), rolling.tlsa(3, 1, 1)];
    let weak = [other.tlsa(3, 1, 2), agile.tlsa(3, 1, 1)];
    vec![
        with("ee", own("ee"), ee, MATCHED),
        with("ee-whole", own("ee-whole").over_tls12(), (3, 0, 2), MATCHED),
        with("ee-any", ca.expired("else.test"), ee, MATCHED),
        naming(
            &[other.tlsa(3, 1, 1)],
            with("ee-other", own("ee-other"), ee, NO_MATCH),
        ),
        with(
            "ee-copy",
            own("ee-copy").with_wrong_key(),
            ee,
            Waits("4.7.5", &[FORBIDS]),
        ),
        with(
            "ee-copy12",
            own("ee-copy12").with_wrong_key().over_tls12(),
            ee,
            Waits("4.7.5", &[FORBIDS]),
        ),
        naming(&both, with("rollover", rolling, ee, MATCHED)),
        naming(&weak, with("agility", agile, ee, NO_MATCH)),
        with("ta", own("ta"), ta, MATCHED),
        with(
            "ta-domain",
            ca.issue("ta-domain.signed.test"),
            (2, 1, 1),
            MATCHED,
        ),
        with(
            "ta-name",
            ca.issue("else.test"),
            ta,
            Waits("4.7.5", &[FORBIDS, "not for mx-ta-name.signed.test"]),
        ),
        with(
            "ta-old",
            ca.expired(&host("ta-old")),
            ta,
            Waits("4.7.5", &[FORBIDS, "expired"]),
        ),
        naming(
            &[other.tlsa(2, 0, 1)],
            with("ta-other", own("ta-other"), ta, NO_MATCH),
        ),
        in_clear(with("stripped", own("stripped"), ee, no_starttls)),
        with(
            "pkix",
            ca.issue("else.test"),
            (1, 1, 1),
            Secured("not checked, DANE: no usable TLSA record"),
        ),
        in_clear(with(
            "pkix-clear",
            own("pkix-clear"),
            (1, 1, 1),
            no_starttls,
        )),
        in_clear(naming(
            &[],
            with("absent", own("absent"), ee, Clear("taken")),
        )),
        DaneCase {
            records: None,
            ..with(
                "bogus",
                own("bogus"),
                ee,
                Waits("4.7.5", &[FORBIDS, "TLSA records fails"]),
            )
        },
        DaneCase {
            host: "mx-host.plain.test".into(),
            ..in_clear(with("host", own("host"), ee, Clear("taken")))
        },
        DaneCase {
            domain: "domain.plain.test".into(),
            ..in_clear(with("domain", own("domain"), ee, Clear("taken")))
        },
    ]
}

pub fn dane_config(all: &TlsPolicyEnv) -> Config {
    let mut config = all.config();
    config.settings.as_mut().unwrap().dane = Dane::TrustResolver;
    config
}

fn set_tlsa(all: &TlsPolicyEnv, host: &str, records: Option<Vec<Tlsa>>) {
    let answer = match records {
        None => Answer::TempFail("SERVFAIL".into()),
        Some(records) if records.is_empty() => Answer::NoDomain,
        Some(records) => Answer::Found(records),
    };
    let name = format!("_{}._tcp.{host}", all.world.port);
    all.world.dns.set_tlsa(&name, answer);
}

async fn signed() -> TlsPolicyEnv {
    let all = TlsPolicyEnv::new().await;
    all.world.dns.set_secure("signed.test", true);
    all
}

#[tokio::test]
async fn signed_records_and_the_certificate_decide() {
    let mut all = signed().await;
    let node = all.world.node(dane_config(&all)).await;
    for one in dane_cases() {
        all.world.mx(&one.domain, &[(10, &one.host)]);
        set_tlsa(&all, &one.host, one.records);
        let remote = all.host(&one.host, one.chain.as_ref()).await;
        one.expected
            .check(&one.domain, &all.send(&one.domain).await, &remote);
    }
    node.shut_down().await;
}

#[tokio::test]
async fn tlsa_is_ignored_when_dane_is_disabled() {
    let mut all = signed().await;
    set_tlsa(&all, "a.signed.test", None);
    let remote = all.host("a.signed.test", None).await;
    let node = all.world.node(all.config()).await;
    Clear("taken").check("disabled", &all.send("a.signed.test").await, &remote);
    node.shut_down().await;
}

#[tokio::test]
async fn host_with_failed_tlsa_lookup_is_skipped() {
    let mut all = signed().await;
    all.world.mx(
        "signed.test",
        &[(1, "one.signed.test"), (2, "two.signed.test")],
    );
    let chain = all.ca.issue("else.test");
    set_tlsa(&all, "one.signed.test", None);
    set_tlsa(&all, "two.signed.test", Some(vec![chain.tlsa(3, 1, 1)]));
    let one = all.host("one.signed.test", Some(&chain)).await;
    let two = all.host("two.signed.test", Some(&chain)).await;
    let node = all.world.node(dane_config(&all)).await;
    MATCHED.check("second", &all.send("signed.test").await, &two);
    assert_eq!(one.count("CONNECT"), 0);
    node.shut_down().await;
}

#[tokio::test]
async fn dane_takes_precedence_over_mta_sts() {
    let mut all = signed().await;
    let node = all.world.node(dane_config(&all)).await;
    let other = Ca::new("private").issue("else.test");
    // Neither domain has MX records. This one meets its MTA-STS policy and not its TLSA record.
    let chain = all.ca.issue("a.signed.test");
    all.publish("a.signed.test", "enforce", "a.signed.test")
        .await;
    set_tlsa(&all, "a.signed.test", Some(vec![other.tlsa(3, 1, 1)]));
    let remote = all.host("a.signed.test", Some(&chain)).await;
    NO_MATCH.check("a", &all.send("a.signed.test").await, &remote);
    // This one meets its TLSA record but not its MTA-STS policy.
    all.publish("b.signed.test", "enforce", "b.signed.test")
        .await;
    set_tlsa(&all, "b.signed.test", Some(vec![other.tlsa(3, 1, 1)]));
    let remote = all.host("b.signed.test", Some(&other)).await;
    MATCHED.check("b", &all.send("b.signed.test").await, &remote);
    node.shut_down().await;
}

#[tokio::test]
async fn signed_and_unsigned_domains_share_no_connection() {
    let mut all = signed().await;
    let other = all.ca.issue("else.test");
    set_tlsa(&all, "mx.signed.test", Some(vec![other.tlsa(3, 1, 1)]));
    let remote = all.host("mx.signed.test", None).await;
    all.world.mx("plain.test", &[(10, "mx.signed.test")]);
    all.world.mx("signed.test", &[(10, "mx.signed.test")]);
    let node = all.world.node(dane_config(&all)).await;
    Clear("taken").check("plain", &all.send("plain.test").await, &remote);
    assert_eq!(all.send("signed.test").await.enhanced, "4.7.4");
    assert_eq!(remote.count("MAIL"), 1);
    node.shut_down().await;
}
