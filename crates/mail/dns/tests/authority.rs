//! Tests against real authoritative servers: zone cuts, cross-zone CNAMEs, long records and lame
//! delegations.

use std::net::{IpAddr, Ipv4Addr};

use dns::{AuthoritativeResolver, CnameAnswer, TxtAnswer};

use test_support::knot;

const NAME_SERVER_IPS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(127, 0, 0, 1)),
    IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2)),
];

/// Formats each server's name and answer.
fn format_answers(answers: &[(String, TxtAnswer)]) -> Vec<String> {
    answers
        .iter()
        .map(|(server, answer)| match answer {
            TxtAnswer::Found { texts, ttl } => {
                let texts: Vec<&str> = texts
                    .iter()
                    .map(|text| &text[..text.len().min(8)])
                    .collect();
                format!("{server} {} {ttl}", texts.join("|"))
            }
            TxtAnswer::Missing => format!("{server} missing"),
            TxtAnswer::TempFail(_) => format!("{server} silent"),
        })
        .collect()
}

#[tokio::test]
async fn queries_every_authoritative_server_and_follows_cnames() {
    let Some(port) = knot::free_port_if_installed(&NAME_SERVER_IPS) else {
        return;
    };
    let long = "x".repeat(250);
    let own = format!(
        "@ NS ns1.example.test.\n@ NS ns2.example.test.\nns1 A 127.0.0.1\nns2 A 127.0.0.2\n\
         here 300 TXT \"one\"\nlong 90 TXT {}\nalias CNAME there.other.test.\ninner CNAME here\n\
         sub NS ns1.example.test.\nbroken NS nowhere.example.test.\n",
        format!("\"{long}\" ").repeat(20)
    );
    let other = "@ NS ns.other.test.\nns A 127.0.0.2\nthere 120 TXT \"two\"\n";
    let sub = "@ NS ns1.example.test.\nbelow 30 TXT \"three\"\n";
    // The first server has all zones and also acts as the resolver. The second server lacks one TXT
    // record, as if it had not propagated yet.
    let first = [
        ("example.test", own.as_str()),
        ("other.test", other),
        ("sub.example.test", sub),
    ];
    let late = own.replace("here 300 TXT \"one\"\n", "");
    let second = [("example.test", late.as_str()), ("other.test", other)];
    let _first = knot::Knot::start(NAME_SERVER_IPS[0], port, &first);
    let _second = knot::Knot::start(NAME_SERVER_IPS[1], port, &second);
    let authorities =
        AuthoritativeResolver::with_name_servers(&[(NAME_SERVER_IPS[0], port).into()])
            .expect("one resolver")
            .with_server_port(port);
    for (name, expected) in [
        (
            "here.example.test",
            &["ns1.example.test one 300", "ns2.example.test missing"][..],
        ),
        (
            "nobody.example.test",
            &["ns1.example.test missing", "ns2.example.test missing"],
        ),
        ("alias.example.test", &["ns.other.test two 120"]),
        ("inner.example.test", &["ns1.example.test one 300"][..]),
        ("below.sub.example.test", &["ns1.example.test three 30"]),
        // A referral to a nonexistent server is a failure, never proof of absence.
        (
            "x.broken.example.test",
            &["ns1.example.test silent", "ns2.example.test silent"],
        ),
    ] {
        let answers = format_answers(&authorities.txt_from_each_server(name).await);
        assert_eq!(&answers[..expected.len()], expected, "{name}: {answers:?}");
    }
    let found = |target: &str| CnameAnswer::Found(target.into());
    for (name, expected) in [
        ("alias.example.test", found("there.other.test")),
        ("inner.example.test", found("here.example.test")),
        ("here.example.test", CnameAnswer::Missing),
        ("nobody.example.test", CnameAnswer::Missing),
    ] {
        assert_eq!(authorities.cname_from_any_server(name).await, expected);
        assert_eq!(authorities.cname_by_resolver(name).await, expected);
    }
    let lame = authorities.cname_from_any_server("x.broken.example.test");
    assert_eq!(lame.await, CnameAnswer::TempFail);
    // A 5,000-byte record needs TCP.
    for (_, answers) in authorities.txt_from_each_server("long.example.test").await {
        let TxtAnswer::Found { texts, .. } = answers else {
            panic!("{answers:?}");
        };
        assert_eq!(texts, [long.repeat(20)]);
    }
}
