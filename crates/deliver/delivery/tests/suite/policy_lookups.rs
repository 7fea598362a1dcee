//! Tests name servers that ignore or fail the DNS queries needed for TLS policies.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use dns::Resolver;
use proto::v1::Verdict;
use tokio::net::UdpSocket;

use crate::dane::dane_config;
use crate::support::policies::TlsPolicyEnv;
use crate::support::remote::{Action, say};

const HEADER: usize = 12;
const A: u8 = 1;
const TXT: u8 = 16;

struct Question<'a> {
    first_label: &'a [u8],
    kind: u8,
    /// Whether the query has the AD flag.
    has_ad_flag: bool,
}

enum Scripted {
    Record(Vec<u8>),
    NoRecords,
    ServFail,
    Nothing,
}

fn address(ip: IpAddr) -> Scripted {
    match ip {
        IpAddr::V4(ip) => Scripted::Record(ip.octets().into()),
        IpAddr::V6(_) => unreachable!("hosts are on 127.0.0.0/8"),
    }
}

async fn name_server(script: impl Fn(Question<'_>) -> Scripted + Send + 'static) -> Resolver {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let resolver = Resolver::with_name_servers(&[socket.local_addr().unwrap()]).unwrap();
    tokio::spawn(async move {
        let mut packet = [0; 1500];
        while let Ok((_, from)) = socket.recv_from(&mut packet).await {
            let name = &packet[HEADER..];
            let end = name.iter().position(|octet| *octet == 0).unwrap();
            let kind = name[end + 2];
            let mut answer = packet[..HEADER + end + 5].to_vec();
            answer[2..HEADER].copy_from_slice(&[0x81, 0x80, 0, 1, 0, 0, 0, 0, 0, 0]);
            match script(Question {
                first_label: &name[1..=usize::from(name[0])],
                kind,
                has_ad_flag: packet[3] & 0x20 != 0,
            }) {
                Scripted::Record(data) => {
                    answer[7] = 1;
                    answer.extend([0xc0, 12, 0, kind, 0, 1, 0, 0, 1, 0, 0, data.len() as u8]);
                    answer.extend(data);
                }
                Scripted::NoRecords => {}
                Scripted::ServFail => answer[3] |= 2,
                Scripted::Nothing => continue,
            }
            socket.send_to(&answer, from).await.unwrap();
        }
    });
    resolver
}

/// The deferral makes the node look the domain up again.
fn defers_once(verb: &str, nth: usize) -> Action {
    match (verb, nth) {
        ("DOT", 0) => say("451 4.3.0 later"),
        _ => Action::Normal,
    }
}

#[tokio::test]
async fn txt_timeout_delays_mail_only_once() {
    let mut all = TlsPolicyEnv::new().await;
    let ip = all.world.remote("a.test", defers_once).await.address.ip();
    all.world.resolver = name_server(move |question| match question.kind {
        A => address(ip),
        TXT => Scripted::Nothing,
        _ => Scripted::NoRecords,
    })
    .await;
    let node = all.world.node(all.config()).await;
    for (verdict, seconds) in [(Verdict::Deferred, 3..6), (Verdict::Delivered, 0..2)] {
        let start = Instant::now();
        assert_eq!(all.send("a.test").await.verdict(), verdict);
        let took = start.elapsed();
        assert!(seconds.contains(&took.as_secs()), "{took:?}");
    }
    node.shut_down().await;
}

#[tokio::test]
async fn policy_applies_once_name_server_recovers() {
    let mut all = TlsPolicyEnv::new().await;
    let remote = all.world.remote("a.test", defers_once).await;
    all.publish("a.test", "enforce", "a.test").await;
    let scripted = all.world.resolver.addresses("mta-sts.a.test").await;
    let dns::AddressAnswer::Found(policy_host) = scripted else {
        panic!("{scripted:?}");
    };
    let is_back = Arc::new(AtomicBool::new(false));
    let (ip, back) = (remote.address.ip(), is_back.clone());
    all.world.resolver = name_server(move |question| match question.kind {
        A if question.first_label == b"mta-sts" => address(policy_host[0]),
        A => address(ip),
        TXT if back.load(Ordering::Relaxed) => Scripted::Record(b"\x0dv=STSv1; id=1".into()),
        TXT => Scripted::Nothing,
        _ => Scripted::NoRecords,
    })
    .await;
    let node = all.world.node(all.config()).await;
    assert_eq!(all.send("a.test").await.code, 451);
    is_back.store(true, Ordering::Relaxed);
    let result = all.send("a.test").await;
    assert_eq!(result.enhanced, "4.7.4", "{result:?}");
    assert_eq!(remote.count("MAIL"), 1);
    node.shut_down().await;
}

#[tokio::test]
async fn mail_is_deferred_where_only_the_validated_mx_lookup_fails() {
    let mut all = TlsPolicyEnv::new().await;
    all.world.resolver = name_server(|question| match question.has_ad_flag {
        true => Scripted::ServFail,
        false => Scripted::NoRecords,
    })
    .await;
    let node = all.world.node(dane_config(&all)).await;
    let result = all.send("a.test").await;
    assert_eq!(
        (result.verdict(), &*result.enhanced),
        (Verdict::Deferred, "4.4.3"),
        "{result:?}"
    );
    node.shut_down().await;
}
