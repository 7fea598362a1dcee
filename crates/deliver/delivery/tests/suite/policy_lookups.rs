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
use crate::support::remote::{Action, reply_with};

const DNS_HEADER_BYTES: usize = 12;
const A: u8 = 1;
const TXT: u8 = 16;

struct Question<'a> {
    first_label: &'a [u8],
    kind: u8,
    /// Whether the query has the AD flag.
    has_ad_flag: bool,
}

enum ScriptedResponse {
    Record(Vec<u8>),
    NoRecords,
    ServFail,
    Nothing,
}

fn address(ip: IpAddr) -> ScriptedResponse {
    match ip {
        IpAddr::V4(ip) => ScriptedResponse::Record(ip.octets().into()),
        IpAddr::V6(_) => unreachable!("hosts are on 127.0.0.0/8"),
    }
}

async fn name_server(
    script: impl Fn(Question<'_>) -> ScriptedResponse + Send + 'static,
) -> Resolver {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let resolver = Resolver::with_name_servers(&[socket.local_addr().unwrap()]).unwrap();
    tokio::spawn(async move {
        let mut packet = [0; 1500];
        while let Ok((_, from)) = socket.recv_from(&mut packet).await {
            let name = &packet[DNS_HEADER_BYTES..];
            let end = name.iter().position(|byte| *byte == 0).unwrap();
            let kind = name[end + 2];
            let mut answer = packet[..DNS_HEADER_BYTES + end + 5].to_vec();
            answer[2..DNS_HEADER_BYTES].copy_from_slice(&[0x81, 0x80, 0, 1, 0, 0, 0, 0, 0, 0]);
            match script(Question {
                first_label: &name[1..=usize::from(name[0])],
                kind,
                has_ad_flag: packet[3] & 0x20 != 0,
            }) {
                ScriptedResponse::Record(data) => {
                    answer[7] = 1;
                    answer.extend([0xc0, 12, 0, kind, 0, 1, 0, 0, 1, 0, 0, data.len() as u8]);
                    answer.extend(data);
                }
                ScriptedResponse::NoRecords => {}
                ScriptedResponse::ServFail => answer[3] |= 2,
                ScriptedResponse::Nothing => continue,
            }
            socket.send_to(&answer, from).await.unwrap();
        }
    });
    resolver
}

/// Defers the first message and accepts the rest. The deferral makes the node look up the domain
/// again.
fn defers_once(verb: &str, nth: usize) -> Action {
    match (verb, nth) {
        ("DOT", 0) => reply_with("451 4.3.0 later"),
        _ => Action::Normal,
    }
}

#[tokio::test]
async fn txt_timeout_delays_mail_only_once() {
    let mut env = TlsPolicyEnv::new().await;
    let ip = env
        .base
        .start_host("a.test", defers_once)
        .await
        .address
        .ip();
    env.base.resolver = name_server(move |question| match question.kind {
        A => address(ip),
        TXT => ScriptedResponse::Nothing,
        _ => ScriptedResponse::NoRecords,
    })
    .await;
    let node = env.base.start_node(env.config()).await;
    for (verdict, seconds) in [(Verdict::Deferred, 3..6), (Verdict::Delivered, 0..2)] {
        let start = Instant::now();
        assert_eq!(env.send("a.test").await.verdict(), verdict);
        let took = start.elapsed();
        assert!(seconds.contains(&took.as_secs()), "{took:?}");
    }
    node.shut_down().await;
}

#[tokio::test]
async fn policy_applies_once_name_server_recovers() {
    let mut env = TlsPolicyEnv::new().await;
    let remote = env.base.start_host("a.test", defers_once).await;
    env.publish_policy("a.test", "enforce", "a.test").await;
    let scripted = env.base.resolver.addresses("mta-sts.a.test").await;
    let dns::AddressAnswer::Found(policy_host) = scripted else {
        panic!("{scripted:?}");
    };
    let is_back = Arc::new(AtomicBool::new(false));
    let (ip, back) = (remote.address.ip(), is_back.clone());
    env.base.resolver = name_server(move |question| match question.kind {
        A if question.first_label == b"mta-sts" => address(policy_host[0]),
        A => address(ip),
        TXT if back.load(Ordering::Relaxed) => {
            ScriptedResponse::Record(b"\x0dv=STSv1; id=1".into())
        }
        TXT => ScriptedResponse::Nothing,
        _ => ScriptedResponse::NoRecords,
    })
    .await;
    let node = env.base.start_node(env.config()).await;
    assert_eq!(env.send("a.test").await.code, 451);
    is_back.store(true, Ordering::Relaxed);
    let result = env.send("a.test").await;
    assert_eq!(result.enhanced, "4.7.4", "{result:?}");
    assert_eq!(remote.count("MAIL"), 1);
    node.shut_down().await;
}

#[tokio::test]
async fn mail_is_deferred_where_only_the_validated_mx_lookup_fails() {
    let mut env = TlsPolicyEnv::new().await;
    env.base.resolver = name_server(|question| {
        if question.has_ad_flag {
            ScriptedResponse::ServFail
        } else {
            ScriptedResponse::NoRecords
        }
    })
    .await;
    let node = env.base.start_node(dane_config(&env)).await;
    let result = env.send("a.test").await;
    assert_eq!(
        (result.verdict(), &*result.enhanced),
        (Verdict::Deferred, "4.4.3"),
        "{result:?}"
    );
    node.shut_down().await;
}
