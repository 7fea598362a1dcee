//! Tests for SPF and reverse DNS.

use auth::spf::{self, SpfError};
use auth::{Outcome, iprev};
use dns::{AddressAnswer, Answer, Resolver, ScriptedDns};

use crate::support::{MAILING_LIST_IP, SHOP_SERVER_IP, parse_ip};
use test_support::spf_cases::parse_scenarios;

#[tokio::test]
async fn rfc7208_test_suite_passes() {
    if let Some(suite) = public_suites::read("rfc7208-tests.yml") {
        assert_eq!(assert_spf_suite_passes(&suite).await, 203);
    }
}

#[tokio::test]
async fn each_mechanism_and_qualifier_gives_its_result() {
    assert_eq!(
        assert_spf_suite_passes(include_str!("spf-cases.yaml")).await,
        12
    );
}

/// Asserts the expected result of every case in a YAML SPF test suite, and returns the number of
/// cases.
async fn assert_spf_suite_passes(suite: &str) -> usize {
    let (mut count, mut wrong) = (0, Vec::new());
    for scenario in parse_scenarios(suite) {
        let resolver = Resolver::scripted(scenario.zone);
        for case in scenario.cases {
            let sender = match case.mail_from.as_str() {
                "" => case.helo.as_str(),
                sender => sender,
            };
            let spf = spf::check(&resolver, case.client, &case.helo, sender).await;
            count += 1;
            if !case.results.contains(&spf.outcome.to_string()) {
                wrong.push(format!("{}: {:?}, not {spf:?}", case.name, case.results));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    count
}

/// Tests macro expansion through `exists`. The public SPF test suite covers most macros only in
/// explanations, which this crate never looks up.
#[tokio::test]
async fn macros_expand_as_in_the_examples_of_the_standard() {
    let v6 = "1.0.b.c.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.8.b.d.0.1.0.0.2.ip6";
    let (long, cut) = (
        "%{o}.".repeat(500) + "%{l}",
        "email.example.com.".repeat(13),
    );
    // The macro expansion examples of RFC 7208 section 7.4.
    for (client, written, name) in [
        ("192.0.2.3", "%{s}", "strong-bad@email.example.com"),
        (
            "192.0.2.3",
            "%{d4}.%{d2}.%{d1}",
            "email.example.com.example.com.com",
        ),
        (
            "192.0.2.3",
            "%{dr}.%{d2r}",
            "com.example.email.example.email",
        ),
        (
            "192.0.2.3",
            "%{l-}.%{lr}.%{lr-}.%{l1r-}",
            "strong.bad.strong-bad.bad.strong.strong",
        ),
        ("192.0.2.3", "%{ir}.%{v}", "3.2.0.192.in-addr"),
        ("2001:db8::cb01", "%{ir}.%{v}", v6),
        ("192.0.2.3", "%{S}", "strong-bad%40email.example.com"),
        ("192.0.2.3", "%{p}.%{h}", "unknown.helo.example"),
        (
            "192.0.2.3",
            long.as_str(),
            format!("com.{cut}strong-bad").as_str(),
        ),
    ] {
        let zone = ScriptedDns::new()
            .with_txt(
                "email.example.com",
                &[&format!("v=spf1 exists:{written}.test -all")],
            )
            .with_addresses(&format!("{name}.test"), &[parse_ip("127.0.0.2")]);
        let (resolver, sender) = (Resolver::scripted(zone), "strong-bad@email.example.com");
        let spf = spf::check(&resolver, parse_ip(client), "helo.example", sender).await;
        assert_eq!(spf.outcome, Outcome::Pass, "{name}");
    }
}

#[tokio::test]
async fn result_reports_lookup_count_and_error() {
    let eleven = format!("v=spf1{}", " include:inner.example".repeat(11));
    let syntax = SpfError::Syntax {
        domain: "shop.example".into(),
        term: "%E2%80%8B-all".into(),
    };
    let domain = "gone.example".into();
    for (record, lookups, problem) in [
        ("v=spf1 a include:inner.example ~all", 2, None),
        ("v=spf1 \u{200b}-all", 0, Some(syntax)),
        (
            "v=spf1 include:gone.example",
            1,
            Some(SpfError::NoRecord { domain }),
        ),
        (
            "v=spf1 a mx a:gone.example",
            3,
            Some(SpfError::TooManyVoidLookups),
        ),
        (eleven.as_str(), 11, Some(SpfError::TooManyLookups)),
    ] {
        let zone = ScriptedDns::new()
            .with_txt("shop.example", &["unrelated", record])
            .with_txt("inner.example", &["v=spf1 -all"]);
        let spf = spf::check(
            &Resolver::scripted(zone),
            parse_ip(SHOP_SERVER_IP),
            "h",
            "Shop.example",
        )
        .await;
        assert_eq!(spf.matched.as_deref(), problem.is_none().then_some("~all"));
        assert_eq!((spf.lookups, spf.problem), (lookups, problem));
        assert_eq!(spf.record.as_deref(), Some(record));
    }
}

#[tokio::test]
async fn reverse_name_must_be_forward_confirmed() {
    let zone = ScriptedDns::new()
        .with_ptr(parse_ip(SHOP_SERVER_IP), &["lame.example", "mx.example"])
        .with_ptr(parse_ip("2001:db8::1"), &["mx.example"])
        .with_ptr(parse_ip(MAILING_LIST_IP), &["mx.example"])
        .with_ptr(parse_ip("192.0.2.2"), &["lame.example", "mx.example"])
        .with_addresses(
            "mx.example",
            &[parse_ip(SHOP_SERVER_IP), parse_ip("2001:db8::1")],
        );
    zone.set_addresses("lame.example", AddressAnswer::TempFail("silence".into()));
    zone.set_ptr(parse_ip("192.0.2.3"), Answer::TempFail("silence".into()));
    let resolver = Resolver::scripted(zone);
    for (client, outcome) in [
        (SHOP_SERVER_IP, Outcome::Pass),
        ("::ffff:192.0.2.1", Outcome::Pass),
        ("2001:db8::1", Outcome::Pass),
        (MAILING_LIST_IP, Outcome::Fail),
        ("192.0.2.2", Outcome::TempError),
        ("192.0.2.3", Outcome::TempError),
        ("192.0.2.4", Outcome::PermError),
    ] {
        let found = iprev::check(&resolver, parse_ip(client)).await;
        let name = (outcome == Outcome::Pass).then_some("mx.example");
        assert_eq!(
            (found.outcome, found.name.as_deref()),
            (outcome, name),
            "{client}"
        );
    }
}
