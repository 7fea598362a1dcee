//! Tests server selection and failover against scripted name servers on real sockets.

use std::net::SocketAddr;
use std::ops::Deref;
use std::time::{Duration, Instant};

use dns::{AddressAnswer, AuthoritativeResolver, MxAnswer, Resolver, TxtAnswer};
use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::rdata::MX;
use hickory_resolver::proto::rr::{Name, RData, Record};

use test_support::fake_dns::{
    FakeNameServer, ResponseOrSilence, code, records, recursive_response,
};

/// A resolver with its own temporary `resolv.conf` and hosts file.
struct TestResolver {
    resolver: Resolver,
    _files: tempfile::TempDir,
}

impl TestResolver {
    fn new(resolv_conf: &str, hosts: &str) -> TestResolver {
        let files = tempfile::tempdir().unwrap();
        let at = |name: &str| files.path().join(name);
        std::fs::write(at("resolv.conf"), resolv_conf).unwrap();
        std::fs::write(at("hosts"), hosts).unwrap();
        TestResolver {
            resolver: Resolver::with_config_files(&at("resolv.conf"), &at("hosts")),
            _files: files,
        }
    }
}

impl Deref for TestResolver {
    type Target = Resolver;

    fn deref(&self) -> &Resolver {
        &self.resolver
    }
}

/// Creates a resolver that queries `servers` in order, with a one-second timeout.
fn resolver_with_servers(servers: &[SocketAddr]) -> TestResolver {
    let servers: String = servers
        .iter()
        .map(|server| format!("nameserver {server}\n"))
        .collect();
    TestResolver::new(&format!("{servers}options timeout:1 attempts:1\n"), "")
}

fn mx_hosts(answer: &MxAnswer) -> Vec<&str> {
    match answer {
        MxAnswer::Hosts(hosts) => hosts.iter().map(|host| host.host.as_str()).collect(),
        _ => Vec::new(),
    }
}

fn parse_ips(texts: &[&str]) -> Vec<std::net::IpAddr> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

/// Simulates the DNS of a cluster with one Service.
fn respond_as_cluster_dns(question: &str, _: bool) -> ResponseOrSilence {
    match question {
        "mx.mail.svc.cluster.local A" => records(&["mx.mail.svc.cluster.local A 192.0.2.25"]),
        "mx.mail.svc.cluster.local AAAA" => records(&[]),
        _ => code(ResponseCode::NXDomain),
    }
}

#[tokio::test]
async fn search_list_applies_only_to_configured_hosts() {
    let names = FakeNameServer::start(respond_as_cluster_dns).await;
    let resolv_conf = format!(
        "search mail.svc.cluster.local svc.cluster.local cluster.local\nnameserver {}\noptions ndots:5\n",
        names.address
    );
    let resolver = TestResolver::new(&resolv_conf, "192.0.2.7 old_mx\r\n");
    for host in [
        "mx",
        "mx.mail",
        "mx.mail.svc",
        "mx.mail.svc.cluster.local",
        "mx.mail.svc.cluster.local.",
    ] {
        assert_eq!(
            resolver.resolve_configured_host(host).await,
            Ok(parse_ips(&["192.0.2.25"])),
            "{host}"
        );
    }
    assert_eq!(
        resolver.resolve_configured_host("Old_MX").await,
        Ok(parse_ips(&["192.0.2.7"]))
    );
    assert_eq!(
        resolver.resolve_configured_host("localhost").await,
        Ok(parse_ips(&["127.0.0.1", "::1"]))
    );
    names.take_queries();
    let error = resolver
        .resolve_configured_host("mx.mail.svc.")
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("mx.mail.svc (127.0.0.1:"), "{error}");
    assert_eq!(resolver.mx("mail").await, MxAnswer::NoDomain);
    assert_eq!(resolver.addresses("mx.mail").await, AddressAnswer::NoDomain);
    let queries = names.take_queries();
    assert!(
        !queries.is_empty() && queries.iter().all(|question| !question.contains("cluster")),
        "{queries:?}"
    );
}

#[tokio::test]
async fn custom_name_servers_keep_cluster_services_resolvable() {
    let names = FakeNameServer::start(respond_as_cluster_dns).await;
    let world = FakeNameServer::start(|question, _| match question {
        "mx.example A" => records(&["mx.example A 192.0.2.1"]),
        _ => code(ResponseCode::NXDomain),
    })
    .await;
    let resolv_conf = format!(
        "search mail.svc.cluster.local cluster.local\nnameserver {}\noptions ndots:5\n",
        names.address
    );
    let resolver = TestResolver::new(&resolv_conf, "");
    resolver.use_name_servers(&[world.address]);
    assert_eq!(
        resolver.resolve_configured_host("mx.mail.svc").await,
        Ok(parse_ips(&["192.0.2.25"]))
    );
    assert_eq!(
        resolver
            .resolve_configured_host("mx.mail.svc.cluster.local.")
            .await,
        Ok(parse_ips(&["192.0.2.25"]))
    );
    assert_eq!(
        resolver.resolve_configured_host("mx.example").await,
        Ok(parse_ips(&["192.0.2.1"]))
    );
    names.take_queries();
    assert_eq!(resolver.mx("shop.example").await, MxAnswer::NoDomain);
    assert!(
        names.take_queries().is_empty(),
        "only the world's servers know mail domains"
    );
}

#[tokio::test]
async fn failures_fail_over_and_never_become_nxdomain() {
    let good = || FakeNameServer::start(|_, _| records(&["shop.example MX mx.shop.example"]));
    let gone = || FakeNameServer::start(|_, _| code(ResponseCode::NXDomain));
    let lame = || {
        let mut response = records(&[]).unwrap();
        response.recursive = false;
        Some(response)
    };
    let faults: [fn() -> ResponseOrSilence; 5] = [
        || code(ResponseCode::ServFail),
        || code(ResponseCode::Refused),
        || code(ResponseCode::NotImp),
        || None,
        lame,
    ];
    for (number, fault) in faults.into_iter().enumerate() {
        let first = FakeNameServer::start(move |_, _| fault()).await;
        let (good, gone) = (good().await, gone().await);
        let answer = resolver_with_servers(&[first.address, good.address])
            .mx("shop.example")
            .await;
        assert_eq!(
            mx_hosts(&answer),
            ["mx.shop.example"],
            "{number}: {answer:?}"
        );
        assert_eq!(
            first.take_queries().len(),
            1,
            "{number}: it was asked first"
        );
        for servers in [&[first.address][..], &[first.address, gone.address]] {
            let answer = resolver_with_servers(servers).mx("shop.example").await;
            let MxAnswer::TempFail(text) = answer else {
                panic!("{number}: {answer:?}");
            };
            assert!(
                text.contains("shop.example") && text.contains(&first.address.to_string()),
                "{text}"
            );
        }
        // NXDOMAIN from the first server is final, so the second server is not queried.
        assert_eq!(
            resolver_with_servers(&[gone.address, good.address])
                .mx("shop.example")
                .await,
            MxAnswer::NoDomain
        );
        assert!(good.take_queries().len() == 1, "{number}");
    }
}

#[tokio::test]
async fn servers_are_queried_sequentially() {
    let slow = FakeNameServer::start(|_, _| {
        let mut response = records(&["shop.example MX mx.shop.example"]).unwrap();
        response.delay = Duration::from_millis(500);
        Some(response)
    })
    .await;
    let quick = FakeNameServer::start(|_, _| code(ResponseCode::NXDomain)).await;
    let answer = resolver_with_servers(&[slow.address, quick.address])
        .mx("shop.example")
        .await;
    assert_eq!(mx_hosts(&answer), ["mx.shop.example"]);
    assert!(quick.take_queries().is_empty());
}

#[tokio::test]
async fn unresponsive_server_is_queried_last_after_timeout() {
    let silent = FakeNameServer::start(|_, _| None).await;
    let good = FakeNameServer::start(|question, _| {
        let domain = question.split(' ').next().unwrap();
        records(&[&format!("{domain} MX mx.example")])
    })
    .await;
    let resolver = resolver_with_servers(&[silent.address, good.address]);
    for number in 0..10 {
        let answer = resolver.mx(&format!("d{number}.example")).await;
        assert_eq!(mx_hosts(&answer), ["mx.example"]);
    }
    assert_eq!(silent.take_queries(), ["d0.example MX"]);
}

#[tokio::test]
async fn nonstandard_records_are_followed() {
    let odd = |labels: &[&[u8]]| {
        let name = Name::from_labels(labels.iter().copied()).unwrap();
        let owner = Name::from_ascii("odd.example.").unwrap();
        Record::from_rdata(owner, 60, RData::MX(MX::new(10, name)))
    };
    let hosts = vec![
        odd(&[b"mx_1", b"example"]),
        odd(&[b"-mx 2", b"example"]),
        odd(&[b"b\xc3\xbccher", b"example"]),
        odd(&[b"192", b"0", b"2", b"9"]),
        odd(&[]),
    ];
    let names = FakeNameServer::start(move |question, _| match question {
        "odd.example MX" => recursive_response(ResponseCode::NoError, hosts.clone()),
        "alias.example MX" => records(&["alias.example CNAME there.example"]),
        "there.example MX" => records(&["there.example MX mx.example"]),
        "mx.example A" => records(&["mx.example CNAME a.example", "a.example A 192.0.2.3"]),
        // Simulate a load balancer that answers address queries and returns NXDOMAIN for MX.
        "balanced.example A" => records(&["balanced.example A 192.0.2.4"]),
        "balanced.example MX" => code(ResponseCode::NXDomain),
        _ => records(&[]),
    })
    .await;
    let resolver = resolver_with_servers(&[names.address]);
    let answer = resolver.mx("odd.example").await;
    assert_eq!(
        mx_hosts(&answer).len(),
        4,
        "the null MX beside them says nothing: {answer:?}"
    );
    names.take_queries();
    for host in mx_hosts(&answer) {
        resolver.addresses(host).await;
        let queries = names.take_queries();
        assert!(
            queries.contains(&format!("{host} A")),
            "{host}: {queries:?}"
        );
    }
    assert_eq!(
        mx_hosts(&resolver.mx("alias.example").await),
        ["mx.example"]
    );
    assert_eq!(
        resolver.addresses("mx.example").await,
        AddressAnswer::Found(parse_ips(&["192.0.2.3"]))
    );
    assert_eq!(resolver.mx("balanced.example").await, MxAnswer::NoMx);
}

#[tokio::test]
async fn truncation_falls_back_to_tcp_then_edns() {
    let many = |question: &str, _: bool| {
        assert_eq!(question, "many.example MX");
        let lines: Vec<String> = (0..30)
            .map(|n| format!("many.example MX mx{n}.example"))
            .collect();
        records(&lines.iter().map(String::as_str).collect::<Vec<_>>())
    };
    let open = FakeNameServer::start(many).await;
    assert_eq!(
        mx_hosts(
            &resolver_with_servers(&[open.address])
                .mx("many.example")
                .await
        )
        .len(),
        30
    );
    assert_eq!(
        open.take_queries(),
        ["many.example MX", "many.example MX over TCP"]
    );
    let barred = FakeNameServer::start_without_tcp(many).await;
    assert_eq!(
        mx_hosts(
            &resolver_with_servers(&[barred.address])
                .mx("many.example")
                .await
        )
        .len(),
        30
    );
    assert_eq!(
        barred.take_queries(),
        ["many.example MX", "many.example MX with EDNS"]
    );
}

#[tokio::test]
async fn authoritative_query_falls_back_without_edns() {
    for to_edns in [
        Some(ResponseCode::FormErr),
        Some(ResponseCode::NotImp),
        None,
    ] {
        let names = FakeNameServer::start(move |question, with_edns| match question {
            _ if with_edns => to_edns.and_then(code),
            "zone.example NS" => records(&["zone.example NS ns.example"]),
            "ns.example A" => records(&["ns.example A 127.0.0.1"]),
            "zone.example TXT" => {
                let mut response = records(&["zone.example TXT v=DKIM1"]).unwrap();
                response.authoritative = true;
                Some(response)
            }
            _ => records(&[]),
        })
        .await;
        let authorities = AuthoritativeResolver::with_name_servers(&[names.address])
            .unwrap()
            .with_server_port(names.address.port());
        let response = authorities.txt_from_each_server("zone.example").await;
        let [(_, TxtAnswer::Found { texts, .. })] = &response[..] else {
            panic!("{to_edns:?}: {response:?}");
        };
        assert_eq!(texts, &["v=DKIM1"]);
    }
}

#[tokio::test]
async fn unanswered_aaaa_query_is_not_repeated() {
    let names = FakeNameServer::start(|question, _| match question {
        "mx.example A" => records(&["mx.example A 192.0.2.1"]),
        _ => None,
    })
    .await;
    let resolver = resolver_with_servers(&[names.address]);
    for _ in 0..3 {
        assert_eq!(
            resolver.addresses("mx.example").await,
            AddressAnswer::Found(parse_ips(&["192.0.2.1"]))
        );
    }
    let mut queries = names.take_queries();
    queries.sort();
    assert_eq!(queries, ["mx.example A", "mx.example AAAA"]);
}

/// Prints the lookup latency with faulty servers: `cargo test -p dns --test names -- --ignored
/// --nocapture lookup_latency`.
#[tokio::test]
#[ignore = "a measurement"]
async fn lookup_latency() {
    const DOMAIN_COUNT: u32 = 100;
    fn respond_normally(question: &str) -> ResponseOrSilence {
        match question.split_once(' ').unwrap() {
            (name, "MX") => records(&[&format!("{name} MX mx.{name}")]),
            (name, "A") => records(&[&format!("{name} A 192.0.2.1")]),
            _ => records(&[]),
        }
    }
    type QueryHandler = fn(&str, bool) -> ResponseOrSilence;
    let cases: [(&str, QueryHandler); 5] = [
        ("all is well", |question, _| respond_normally(question)),
        ("FORMERR to EDNS", |question, with_edns| {
            if with_edns {
                code(ResponseCode::FormErr)
            } else {
                respond_normally(question)
            }
        }),
        ("silence to EDNS", |question, with_edns| {
            respond_normally(question).filter(|_| !with_edns)
        }),
        ("SERVFAIL to AAAA", |question, _| {
            if question.ends_with("AAAA") {
                code(ResponseCode::ServFail)
            } else {
                respond_normally(question)
            }
        }),
        ("silence to AAAA", |question, _| {
            respond_normally(question).filter(|_| !question.ends_with("AAAA"))
        }),
    ];
    println!("server             first, ms  again, ms  questions");
    for (name, script) in cases {
        let names = FakeNameServer::start(script).await;
        let resolver = Resolver::with_name_servers(&[names.address]).unwrap();
        let (mut first, mut again) = (Duration::ZERO, Duration::ZERO);
        for number in 0..DOMAIN_COUNT {
            let domain = format!("d{number}.example");
            for total in [&mut first, &mut again] {
                let start = Instant::now();
                for host in mx_hosts(&resolver.mx(&domain).await) {
                    resolver.addresses(host).await;
                }
                *total += start.elapsed();
            }
        }
        let each = |total: Duration| total.as_secs_f64() * 1000.0 / f64::from(DOMAIN_COUNT);
        let questions = names.take_queries().len() as f64 / f64::from(DOMAIN_COUNT);
        let (first, again) = (each(first), each(again));
        println!("{name:<18} {first:>9.2}  {again:>9.3}  {questions:>9.1}");
    }
}
