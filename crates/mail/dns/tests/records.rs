//! Tests for single-type lookups and DANE, against name servers on real sockets and the scripted
//! resolver.

use std::net::IpAddr;

use dns::{AddressAnswer, Answer, HostTlsaAnswer, MxAnswer, Resolver, ScriptedDns, Tlsa};
use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::rdata::TXT;
use hickory_resolver::proto::rr::{Name, RData, Record};

use test_support::fake_dns;

use fake_dns::{FakeNameServer, ResponseOrSilence, code, records, recursive_response};

fn parse_ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn with_ad_bit(response: ResponseOrSilence) -> ResponseOrSilence {
    response.map(|answer| fake_dns::ScriptedDnsAnswer {
        secure: true,
        ..answer
    })
}

#[tokio::test]
async fn answers_are_distinguished_and_cached_except_failures() {
    let server = FakeNameServer::start(|question, _| match question {
        "text.example TXT" => {
            let strings = TXT::from_bytes(vec![b"v=spf1 ", b"\x96all"]);
            let name = Name::from_ascii("text.example.").unwrap();
            let record = Record::from_rdata(name, 60, RData::TXT(strings));
            recursive_response(ResponseCode::NoError, vec![record])
        }
        "text.example A" => records(&[]),
        "text.example AAAA" => records(&["text.example AAAA 2001:db8::1"]),
        "text.example MX" => records(&["text.example MX MX.example"]),
        "broken.example TXT" => code(ResponseCode::ServFail),
        "1.2.0.192.in-addr.arpa PTR" => records(&["1.2.0.192.in-addr.arpa CNAME 1.rev.example"]),
        "1.rev.example PTR" => records(&["1.rev.example PTR Host.Example"]),
        _ => code(ResponseCode::NXDomain),
    })
    .await;
    let resolver = Resolver::with_name_servers(&[server.address]).unwrap();
    for questions in [7, 0] {
        let text = Answer::Found(vec![b"v=spf1 \x96all".to_vec()]);
        assert_eq!(resolver.txt("Text.example").await, text);
        assert_eq!(resolver.ipv4("text.example").await, Answer::NoRecords);
        let v6 = Answer::Found(vec!["2001:db8::1".parse().unwrap()]);
        assert_eq!(resolver.ipv6("text.example").await, v6);
        let mx = resolver.mx_records("text.example").await;
        assert!(matches!(mx, Answer::Found(hosts) if hosts[0].host == "mx.example"));
        assert_eq!(resolver.txt("none.example").await, Answer::NoDomain);
        assert_eq!(resolver.txt("no..name").await, Answer::NoDomain);
        let names = Answer::Found(vec!["host.example".to_owned()]);
        assert_eq!(resolver.ptr(parse_ip("::ffff:192.0.2.1")).await, names);
        assert_eq!(server.take_queries().len(), questions);
    }
    for _ in 0..2 {
        let answer = resolver.txt("broken.example").await;
        assert!(matches!(answer, Answer::TempFail(reason) if reason.contains("SERVFAIL")));
        assert!(!server.take_queries().is_empty());
    }
}

#[test]
fn addresses_are_reversed() {
    assert_eq!(
        dns::reversed_ip_labels(parse_ip("192.0.2.99")),
        "99.2.0.192"
    );
    // The IPv6 example from RFC 5782 section 2.4.
    assert_eq!(
        dns::reversed_ip_labels(parse_ip("2001:db8:1:2:3:4:567:89ab")),
        "b.a.9.8.7.6.5.0.4.0.0.0.3.0.0.0.2.0.0.0.1.0.0.0.8.b.d.0.1.0.0.2"
    );
}

/// CNAME records of the test zones, as (name, target). Names under `signed` are DNSSEC-signed, and
/// names under `plain` are not.
const TEST_ZONE_CNAMES: [(&str, &str); 5] = [
    ("to-dane.signed", "dane.signed"),
    ("to-bare.signed", "bare.signed"),
    ("to-plain.signed", "mx.plain"),
    ("to-dane.plain", "dane.signed"),
    ("_25._tcp.shared.signed", "_25._tcp.mx.plain"),
];
const HOSTS_WITH_ADDRESS: [&str; 5] = [
    "dane.signed",
    "bare.signed",
    "bogus.signed",
    "shared.signed",
    "mx.plain",
];
const HOSTS_WITH_TLSA: [&str; 6] = [
    "dane.signed",
    "to-dane.signed",
    "to-bare.signed",
    "to-plain.signed",
    "to-dane.plain",
    "mx.plain",
];

fn sample_tlsa_record(base: &str) -> Tlsa {
    Tlsa {
        usage: 3,
        selector: 1,
        matching: 1,
        data: base.into(),
    }
}

fn respond_from_test_zones(question: &str, _: bool) -> ResponseOrSilence {
    let (name, kind) = question.split_once(' ').unwrap();
    let alias = TEST_ZONE_CNAMES.iter().find(|(alias, _)| *alias == name);
    let base = name.strip_prefix("_25._tcp.").unwrap_or_default();
    let response = match (alias, kind) {
        (Some((_, target)), _) => records(&[&format!("{name} CNAME {target}")]),
        (_, "A") if HOSTS_WITH_ADDRESS.contains(&name) => {
            records(&[&format!("{name} A 192.0.2.25")])
        }
        _ if HOSTS_WITH_ADDRESS.contains(&name) => records(&[]),
        _ if base == "bogus.signed" => code(ResponseCode::ServFail),
        _ if HOSTS_WITH_TLSA.contains(&base) => records(&[&format!("{name} TLSA {base}")]),
        _ => code(ResponseCode::NXDomain),
    };
    if name.ends_with(".signed") {
        with_ad_bit(response)
    } else {
        response
    }
}

fn scripted_test_zones() -> ScriptedDns {
    let mut script = ScriptedDns::new().with_dnssec_zone("signed");
    for (name, target) in TEST_ZONE_CNAMES {
        script = script.with_cname(name, target);
    }
    for host in HOSTS_WITH_ADDRESS {
        script = script.with_addresses(host, &[parse_ip("192.0.2.25")]);
    }
    for base in HOSTS_WITH_TLSA {
        script = script.with_tlsa(&format!("_25._tcp.{base}"), &[sample_tlsa_record(base)]);
    }
    script.set_lookups_failing("_25._tcp.bogus.signed", true);
    script
}

#[tokio::test]
async fn tlsa_records_require_a_secure_chain() {
    let server = FakeNameServer::start(respond_from_test_zones).await;
    let network = Resolver::with_name_servers(&[server.address]).unwrap();
    let at = |base: &str| HostTlsaAnswer::Secure {
        base: base.into(),
        records: vec![sample_tlsa_record(base)],
    };
    // Run against the network resolver twice, the second time from its cache, and then against the
    // scripted resolver.
    for resolver in [
        network.clone(),
        network,
        Resolver::scripted(scripted_test_zones()),
    ] {
        for (host, expected) in [
            ("dane.signed", at("dane.signed")),
            ("bare.signed", HostTlsaAnswer::Absent),
            ("mx.plain", HostTlsaAnswer::Insecure),
            ("shared.signed", HostTlsaAnswer::Insecure),
            ("to-dane.signed", at("dane.signed")),
            ("to-bare.signed", at("to-bare.signed")),
            ("to-plain.signed", at("to-plain.signed")),
            ("to-dane.plain", HostTlsaAnswer::Insecure),
        ] {
            assert_eq!(resolver.host_tlsa(host, 25).await, expected, "{host}");
        }
        let bogus = resolver.host_tlsa("bogus.signed", 25).await;
        assert!(matches!(bogus, HostTlsaAnswer::TempFail(_)), "{bogus:?}");
        for (domain, answer, secure) in [
            ("bare.signed", MxAnswer::NoMx, true),
            ("none.signed", MxAnswer::NoDomain, true),
            ("to-plain.signed", MxAnswer::NoMx, false),
        ] {
            let found = resolver.validated_mx(domain).await;
            assert_eq!((found.answer, found.secure), (answer, secure), "{domain}");
        }
        let found = resolver.validated_addresses("to-dane.signed").await;
        assert_eq!(
            found.answer,
            AddressAnswer::Found(vec![parse_ip("192.0.2.25")])
        );
        assert_eq!(found.expanded.as_deref(), Some("dane.signed"));
    }
}

/// A host stays DANE-secure when its AAAA query times out. Otherwise an attacker could switch DANE
/// off by dropping one packet.
#[tokio::test]
async fn aaaa_timeout_keeps_host_secure() {
    let server = FakeNameServer::start(|question, edns| {
        if question.ends_with("AAAA") {
            None
        } else {
            respond_from_test_zones(question, edns)
        }
    })
    .await;
    let resolver = Resolver::with_name_servers(&[server.address]).unwrap();
    let found = resolver.host_tlsa("dane.signed", 25).await;
    assert!(matches!(found, HostTlsaAnswer::Secure { .. }), "{found:?}");
}
