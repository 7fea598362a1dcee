//! Tests name servers that ignore or fail the DNS queries needed for TLS policies.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use dns::Resolver;
use proto::v1::Verdict;
use test_support::benchmark;
use tokio::net::UdpSocket;

use crate::dane::config_with_dane_enabled;
use crate::support::policies::TlsPolicyEnv;
use crate::support::remote::{ServerAction, reply_with};

const DNS_HEADER_BYTES: usize = 12;
const DNS_TYPE_A: u8 = 1;
const DNS_TYPE_TXT: u8 = 16;

struct DnsQuestion<'a> {
    first_label: &'a [u8],
    kind: u8,
    /// Whether the DNS query has the AD (authentic data) flag, which asks for DNSSEC validation
    /// status.
    has_ad_flag: bool,
}

enum ScriptedDnsResponse {
    Record(Vec<u8>),
    NoRecords,
    ServFail,
    Nothing,
}

fn a_record_response(ip: IpAddr) -> ScriptedDnsResponse {
    match ip {
        IpAddr::V4(ip) => ScriptedDnsResponse::Record(ip.octets().into()),
        IpAddr::V6(_) => unreachable!("hosts are on 127.0.0.0/8"),
    }
}

async fn start_scripted_name_server(
    script: impl Fn(DnsQuestion<'_>) -> ScriptedDnsResponse + Send + 'static,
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
            match script(DnsQuestion {
                first_label: &name[1..=usize::from(name[0])],
                kind,
                has_ad_flag: packet[3] & 0x20 != 0,
            }) {
                ScriptedDnsResponse::Record(data) => {
                    answer[7] = 1;
                    answer.extend([0xc0, 12, 0, kind, 0, 1, 0, 0, 1, 0, 0, data.len() as u8]);
                    answer.extend(data);
                }
                ScriptedDnsResponse::NoRecords => {}
                ScriptedDnsResponse::ServFail => answer[3] |= 2,
                ScriptedDnsResponse::Nothing => continue,
            }
            socket.send_to(&answer, from).await.unwrap();
        }
    });
    resolver
}

/// Defers the first message and accepts the rest. The deferral makes the node look up the domain
/// again.
fn defer_first_message(verb: &str, nth: usize) -> ServerAction {
    match (verb, nth) {
        ("DOT", 0) => reply_with("451 4.3.0 later"),
        _ => ServerAction::Normal,
    }
}

#[tokio::test]
async fn txt_timeout_delays_mail_only_once() {
    let mut env = TlsPolicyEnv::new().await;
    let ip = env
        .base
        .start_host("a.test", defer_first_message)
        .await
        .address
        .ip();
    env.base.resolver = start_scripted_name_server(move |question| match question.kind {
        DNS_TYPE_A => a_record_response(ip),
        DNS_TYPE_TXT => ScriptedDnsResponse::Nothing,
        _ => ScriptedDnsResponse::NoRecords,
    })
    .await;
    let node = env.base.start_node(env.node_config()).await;
    let mut took = Vec::new();
    for verdict in [Verdict::Deferred, Verdict::Delivered] {
        let start = Instant::now();
        assert_eq!(env.send_and_get_result("a.test").await.verdict(), verdict);
        took.push(start.elapsed());
    }
    assert!(took[0] >= Duration::from_secs(3), "{took:?}");
    benchmark("the first message", took[0], Duration::from_secs(6));
    benchmark("the second message", took[1], Duration::from_secs(2));
    node.shut_down().await;
}

#[tokio::test]
async fn policy_applies_once_name_server_recovers() {
    let mut env = TlsPolicyEnv::new().await;
    let remote = env.base.start_host("a.test", defer_first_message).await;
    env.publish_policy("a.test", "enforce", "a.test").await;
    let scripted = env.base.resolver.addresses("mta-sts.a.test").await;
    let dns::AddressAnswer::Found(policy_host) = scripted else {
        panic!("{scripted:?}");
    };
    let is_back = Arc::new(AtomicBool::new(false));
    let (ip, back) = (remote.address.ip(), is_back.clone());
    env.base.resolver = start_scripted_name_server(move |question| match question.kind {
        DNS_TYPE_A if question.first_label == b"mta-sts" => a_record_response(policy_host[0]),
        DNS_TYPE_A => a_record_response(ip),
        DNS_TYPE_TXT if back.load(Ordering::Relaxed) => {
            ScriptedDnsResponse::Record(b"\x0dv=STSv1; id=1".into())
        }
        DNS_TYPE_TXT => ScriptedDnsResponse::Nothing,
        _ => ScriptedDnsResponse::NoRecords,
    })
    .await;
    let node = env.base.start_node(env.node_config()).await;
    assert_eq!(env.send_and_get_result("a.test").await.code, 451);
    is_back.store(true, Ordering::Relaxed);
    let result = env.send_and_get_result("a.test").await;
    assert_eq!(result.enhanced, "4.7.4", "{result:?}");
    assert_eq!(remote.step_count("MAIL"), 1);
    node.shut_down().await;
}

#[tokio::test]
async fn mail_is_deferred_where_only_the_validated_mx_lookup_fails() {
    let mut env = TlsPolicyEnv::new().await;
    env.base.resolver = start_scripted_name_server(|question| {
        if question.has_ad_flag {
            ScriptedDnsResponse::ServFail
        } else {
            ScriptedDnsResponse::NoRecords
        }
    })
    .await;
    let node = env.base.start_node(config_with_dane_enabled(&env)).await;
    let result = env.send_and_get_result("a.test").await;
    assert_eq!(
        (result.verdict(), &*result.enhanced),
        (Verdict::Deferred, "4.4.3"),
        "{result:?}"
    );
    node.shut_down().await;
}
