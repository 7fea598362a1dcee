//! Tests the handling of DNS responses that hickory mishandles, and checks that hickory still needs
//! these workarounds.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use dns::{MxAnswer, Resolver};
use hickory_resolver::config::{NameServerConfig, ResolverOpts, ServerOrderingStrategy};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::xfer::{DnsHandle, FirstAnswer};
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::op::{DnsRequestOptions, DnsResponse, Query, ResponseCode};
use hickory_resolver::proto::rr::{Name, RecordType};
use hickory_resolver::{NameServerPool, PoolContext, TlsConfig};
use test_support::fake_dns::{FakeNameServer, code, records};
use test_support::{DEADLINE, benchmark};
use tokio::net::UdpSocket;

const DNS_HEADER_BYTES: usize = 12;

/// Starts a UDP server that responds to each query with the packets that `respond` returns.
async fn start_raw_udp_server(
    respond: impl Fn(&[u8]) -> Vec<Vec<u8>> + Send + 'static,
) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    // Hold the TCP port too, and close every connection.
    let listener = tokio::net::TcpListener::bind(address).await;
    let Ok(listener) = listener else {
        return Box::pin(start_raw_udp_server(respond)).await;
    };
    tokio::spawn(async move { while listener.accept().await.is_ok() {} });
    tokio::spawn(async move {
        let mut query = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut query).await {
            for packet in respond(&query[..length]) {
                socket.send_to(&packet, client).await.unwrap();
            }
        }
    });
    address
}

/// Builds a response to `query` that consists of only a header.
fn header_only_response(query: &[u8], code: ResponseCode) -> Vec<u8> {
    let mut header = vec![query[0], query[1], 0x80, code.low()];
    header.resize(DNS_HEADER_BYTES, 0);
    header
}

/// Returns the reason why an MX lookup at `server` fails.
async fn mx_failure_reason(server: SocketAddr) -> String {
    let resolver = Resolver::with_name_servers(&[server]).unwrap();
    match resolver.mx("shop.example").await {
        MxAnswer::TempFail(reason) => reason,
        other => panic!("{other:?}"),
    }
}

/// Sends an MX query through hickory's own server pool.
async fn query_with_hickory(
    servers: &[SocketAddr],
    timeout: Duration,
) -> Result<DnsResponse, NetError> {
    let configs = servers.iter().map(|server| {
        let mut config = NameServerConfig::udp(server.ip());
        config.connections[0].port = server.port();
        config
    });
    let mut options = ResolverOpts::default();
    options.timeout = timeout;
    options.num_concurrent_reqs = 1;
    options.server_ordering_strategy = ServerOrderingStrategy::UserProvidedOrder;
    let context = Arc::new(PoolContext::new(options, TlsConfig::new().unwrap()));
    let pool = NameServerPool::from_config(configs, context, TokioRuntimeProvider::new());
    let query = Query::query(Name::from_ascii("shop.example.").unwrap(), RecordType::MX);
    let responses = pool.lookup(query, DnsRequestOptions::default());
    responses.first_answer().await
}

#[tokio::test]
async fn header_only_response_counts_as_its_error() {
    for (code, expected) in [
        (ResponseCode::Refused, "returned REFUSED"),
        (ResponseCode::ServFail, "returned SERVFAIL"),
        (ResponseCode::FormErr, "answers \"Form Error\""),
    ] {
        let server =
            start_raw_udp_server(move |query| vec![header_only_response(query, code)]).await;
        let reason = mx_failure_reason(server).await;
        assert!(reason.contains(expected), "{reason}");
    }
}

#[tokio::test]
async fn header_only_response_with_another_id_is_ignored() {
    let server = start_raw_udp_server(|query| {
        let mut unrelated = header_only_response(query, ResponseCode::NXDomain);
        unrelated[0] ^= 1;
        vec![
            unrelated,
            header_only_response(query, ResponseCode::Refused),
        ]
    })
    .await;
    let reason = mx_failure_reason(server).await;
    assert!(reason.contains("returned REFUSED"), "{reason}");
}

#[tokio::test]
async fn only_truncated_responses_may_end_inside_a_record() {
    for (flags, expected) in [
        (0x82, "truncated UDP response"),
        (0x80, "malformed response"),
    ] {
        let server = start_raw_udp_server(move |query| {
            // Announce one answer and send only the first byte of its name.
            let mut response = query.to_vec();
            (response[2], response[7]) = (flags, 1);
            response.push(0xc0);
            vec![response]
        })
        .await;
        let reason = mx_failure_reason(server).await;
        assert!(reason.contains(expected), "{reason}");
    }
}

#[tokio::test]
async fn lost_query_is_retransmitted_before_the_timeout() {
    let is_first = AtomicBool::new(true);
    let server = FakeNameServer::start(move |_, _| {
        records(&["shop.example MX mx.example"])
            .filter(|_| !is_first.swap(false, Ordering::Relaxed))
    })
    .await;
    let resolver = Resolver::with_name_servers(&[server.address]).unwrap();
    let start = Instant::now();
    let answer = resolver.mx("shop.example").await;
    assert!(matches!(answer, MxAnswer::Hosts(_)), "{answer:?}");
    // Check that a retransmission got the answer. A second attempt would start only after the
    // server's timeout of 4 s.
    benchmark("the lookup", start.elapsed(), Duration::from_secs(4));
}

#[tokio::test]
async fn retransmission_uses_the_same_port() {
    let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let resolver = Resolver::with_name_servers(&[server.local_addr().unwrap()]).unwrap();
    let lookup = tokio::spawn(async move { resolver.mx("shop.example").await });
    let mut packet = [0; 512];
    let (_, first) = server.recv_from(&mut packet).await.unwrap();
    let (_, second) = server.recv_from(&mut packet).await.unwrap();
    lookup.abort();
    assert_eq!(first, second);
}

#[tokio::test]
async fn closed_port_is_reported_instead_of_a_timeout() {
    // A socket that is connected to itself keeps its port and refuses all other senders.
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    socket.connect(address).await.unwrap();
    let reason = mx_failure_reason(address).await;
    assert!(reason.contains("refused the connection"), "{reason}");
}

/// Checks that hickory ignores a response that has only a header. If this test fails,
/// `src/socket.rs` may no longer need to add the question section to such responses.
#[tokio::test]
async fn hickory_ignores_header_only_responses() {
    let server =
        start_raw_udp_server(|query| vec![header_only_response(query, ResponseCode::Refused)])
            .await;
    let result = query_with_hickory(&[server], Duration::from_secs(2)).await;
    assert!(matches!(result, Err(NetError::Timeout)), "{result:?}");
}

/// Checks that hickory does not try the next name server after SERVFAIL. If this test fails,
/// hickory may be able to replace part of `src/servers.rs`.
#[tokio::test]
async fn hickory_does_not_fail_over_after_servfail() {
    let failing = FakeNameServer::start(|_, _| code(ResponseCode::ServFail)).await;
    let good = FakeNameServer::start(|_, _| records(&["shop.example MX mx.example"])).await;
    let result = query_with_hickory(&[failing.address, good.address], DEADLINE).await;
    assert!(
        matches!(
            result,
            Err(NetError::Dns(DnsError::ResponseCode(
                ResponseCode::ServFail
            )))
        ),
        "{result:?}"
    );
}
