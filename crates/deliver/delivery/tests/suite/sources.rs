//! Tests how a node chooses among source addresses. All of 127.0.0.0/8 is local on Linux.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use proto::v1::RecipientResult;
use proto::v1::Verdict::{Deferred, Delivered, Failed};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket};

use crate::support::remote::{ScriptedHost, ServerAction, reply_with};
use crate::support::{TestEnv, eventually, verdicts};

const MESSAGE: &str = "From: <ann@shop.example>\r\n\r\nbody\r\n";
const FIRST: &str = "127.0.1.1";
const SECOND: &str = "127.0.1.2";
const BOTH: &str = "{address: 127.0.1.1}, {address: 127.0.1.2}";
/// With this many messages, the chance that one of two addresses gets none is one in a billion.
const MESSAGE_COUNT: usize = 32;

async fn env_with_sources(sources: &str) -> TestEnv {
    env_with_egress(&format!("sources: [{sources}]")).await
}

async fn env_with_egress(fields: &str) -> TestEnv {
    let mut env = TestEnv::new().await;
    env.load_manifests(&format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {{name: out}}\n\
         spec: {{egress: {{{fields}}}}}\n---\n\
         apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {{name: relay}}\n\
         spec: {{pacing: {{replies: [{{name: own, text: [your domain], action: PauseSender}}]}}}}\n---\n\
         apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: own}}\n\
         spec: {{domain: own.test, inbound: {{targets: [{{host: store.test, port: PORT}}]}}}}\n"
    ));
    env
}

fn accept_all(_: &str, _: usize) -> ServerAction {
    ServerAction::Normal
}

fn act_at(step: &'static str, action: ServerAction) -> impl Fn(&str, usize) -> ServerAction {
    move |seen, _| {
        if seen == step {
            action.clone()
        } else {
            ServerAction::Normal
        }
    }
}

/// Queues messages, and returns the result of the first attempt of each.
async fn send(env: &TestEnv, domain: &str, count: usize) -> Vec<RecipientResult> {
    let ids = Vec::from_iter((0..count).map(|_| env.queue.append(domain, &["x"], MESSAGE)));
    let mut results = Vec::new();
    for id in ids {
        results.extend(env.queue.wait_for_results(id, 0).await);
    }
    results
}

#[track_caller]
fn assert_all_delivered_from(results: &[RecipientResult], source: &str) {
    for one in results {
        assert_eq!(
            (one.verdict(), &*one.source_address),
            (Delivered, source),
            "{one:?}"
        );
    }
}

fn peer_names(host: &ScriptedHost) -> Vec<String> {
    let mut peers = Vec::from_iter(host.record().peers.iter().map(IpAddr::to_string));
    peers.sort();
    peers.dedup();
    peers
}

#[tokio::test]
async fn mail_is_spread_over_the_addresses_but_own_servers_are_reached_directly() {
    let mut env =
        env_with_sources("{address: 127.0.1.1}, {address: 192.0.2.2, bindAddress: 127.0.1.2}")
            .await;
    let host = env.start_mx_host("far.test", accept_all).await;
    let store = env.start_host("store.test", accept_all).await;
    let node = env.start_node(env.node_config()).await;
    let results = send(&env, "far.test", MESSAGE_COUNT).await;
    assert_eq!(peer_names(&host), [FIRST, SECOND]);
    for source in [FIRST, "192.0.2.2"] {
        assert!(results.iter().any(|one| one.source_address == source));
    }
    assert_all_delivered_from(&send(&env, "own.test", 1).await, "127.0.0.1");
    assert_eq!(peer_names(&store), ["127.0.0.1"]);
    node.shut_down().await;
}

#[tokio::test]
async fn a_receiver_that_blocks_one_address_gets_all_mail_from_the_other() {
    let listed =
        "554 5.7.1 Service unavailable; Client host [127.0.1.1] blocked using zen.spamhaus.org";
    let throttled = "421 4.7.28 Our system has detected an unusual rate of unsolicited mail";
    let blocks = [
        ("CONNECT", reply_with(listed)),
        ("CONNECT", ServerAction::Disconnect),
        ("CONNECT", ServerAction::Hang),
        ("MAIL", reply_with(throttled)),
        ("RCPT", reply_with(listed)),
        ("DOT", reply_with(listed)),
    ];
    let mut env = env_with_sources(BOTH).await;
    let mut config = env.node_config();
    // The hanging connections never end by themselves.
    config.settings.as_mut().unwrap().drain_timeout = std::time::Duration::ZERO;
    let node = env.start_node(config).await;
    for (n, (step, action)) in blocks.into_iter().enumerate() {
        println!("{step}: {action:?}");
        let domain = format!("far{n}.test");
        let host = env.start_mx_host(&domain, accept_all).await;
        let script = Arc::new(act_at(step, action));
        (host.state.lock().scripts_by_peer).insert(FIRST.parse().unwrap(), script);
        assert_all_delivered_from(&send(&env, &domain, MESSAGE_COUNT).await, SECOND);
        assert_eq!(host.accepted_messages().len(), MESSAGE_COUNT);
        assert_eq!(peer_names(&host), [FIRST, SECOND]);
    }
    assert_eq!(env.queue.state.lock().busy, []);
    node.shut_down().await;
}

#[tokio::test]
async fn only_failures_of_an_address_are_tried_from_others() {
    let sources = Vec::from_iter((1..=5).map(|n| format!("{{address: 127.0.1.{n}}}")));
    let mut env = env_with_sources(&sources.join(", ")).await;
    let node = env.start_node(env.node_config()).await;
    let cases = [
        ("RCPT", reply_with("550 5.1.1 no such user"), Failed, 1),
        ("RCPT", reply_with("452 4.2.2 mailbox full"), Deferred, 1),
        // The host may have the message.
        ("DOT", ServerAction::Disconnect, Deferred, 1),
        (
            "CONNECT",
            reply_with("554 5.7.1 Client host blocked"),
            Deferred,
            3,
        ),
    ];
    for (n, (step, action, verdict, addresses)) in cases.into_iter().enumerate() {
        let domain = format!("far{n}.test");
        let host = env.start_mx_host(&domain, act_at(step, action)).await;
        let result = send(&env, &domain, 1).await.remove(0);
        assert_eq!(
            (result.verdict(), peer_names(&host).len()),
            (verdict, addresses),
            "{result:?}"
        );
    }
    node.shut_down().await;
}

#[tokio::test]
async fn no_recipient_is_offered_again_after_a_final_reply() {
    let mut env = env_with_sources(BOTH).await;
    let node = env.start_node(env.node_config()).await;
    let listed = "554 5.7.1 Client host blocked using zen.spamhaus.org";
    let cases = [
        ("a.test", ServerAction::Normal, Delivered),
        ("b.test", reply_with("550 5.1.1 no such user"), Failed),
    ];
    for (domain, first_reply, verdict) in cases {
        let first_reply = parking_lot::Mutex::new(Some(first_reply));
        let script = move |step: &str, _| match step {
            "RCPT" => first_reply.lock().take().unwrap_or(reply_with(listed)),
            _ => ServerAction::Normal,
        };
        let host = env.start_mx_host(domain, script).await;
        let id = env.queue.append(domain, &["x", "y"], MESSAGE);
        let results = env.queue.wait_for_results(id, 0).await;
        assert_eq!(verdicts(&results), [verdict, Deferred], "{results:?}");
        assert_eq!(peer_names(&host).len(), 1);
    }
    node.shut_down().await;
}

#[tokio::test]
async fn a_paused_sender_does_not_escape_to_another_address() {
    let mut env = env_with_sources(BOTH).await;
    let host = env.start_mx_host("far.test", accept_all).await;
    host.state.lock().rules = Some(Box::new(|_, mail| {
        let is_loud = mail.to.iter().any(|to| to.contains("loud@"));
        is_loud.then_some("451 4.7.28 too much mail from your domain")
    }));
    let node = env.start_node(env.node_config()).await;
    let id = env.queue.append("far.test", &["loud"], MESSAGE);
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(verdicts(&results), [Deferred]);
    let id = env.queue.append("far.test", &["loud"], MESSAGE);
    let is_released = || env.queue.state.lock().released.contains(&id).then_some(());
    eventually("released", is_released).await;
    assert_eq!((host.step_count("RCPT"), peer_names(&host).len()), (1, 1));

    let id = env
        .queue
        .append_customized("far.test", &["x"], MESSAGE, |handout| {
            handout.message.as_mut().unwrap().tenant = "other".into();
        });
    let results = env.queue.wait_for_results(id, 0).await;
    assert_eq!(verdicts(&results), [Delivered]);
    node.shut_down().await;
}

#[tokio::test]
async fn a_domain_that_rejects_every_address_gets_a_backoff() {
    let mut env = env_with_sources(BOTH).await;
    let host = env.start_mx_host("fine.test", accept_all).await;
    env.set_mx("strict.test", &[(10, "mx.fine.test")]);
    host.state.lock().rules = Some(Box::new(|_, mail| {
        let is_strict = mail.to.iter().any(|to| to.contains("@strict.test"));
        is_strict.then_some("554 5.7.1 Client host blocked using zen.spamhaus.org")
    }));
    let node = env.start_node(env.node_config()).await;
    send(&env, "fine.test", MESSAGE_COUNT).await;
    // Both addresses reject each message, and ask for a backoff at the fifth.
    for _ in 0..5 {
        assert_eq!(verdicts(&send(&env, "strict.test", 1).await), [Deferred]);
    }
    let backoff = || env.queue.state.lock().busy.first().cloned();
    let backoff = eventually("backoff", backoff).await;
    assert_eq!(backoff.destination, "strict.test");
    node.shut_down().await;
}

#[tokio::test]
async fn a_smart_host_gets_all_mail_from_the_first_address_that_it_answers() {
    let fields = format!(
        "smartHost: {{host: smart.test, port: PORT}}, sources: [{BOTH}, {{address: 127.0.1.3}}]"
    );
    for reply in [
        "454 4.7.0 Throttling failure: Maximum sending rate exceeded",
        "550 5.7.1 Relay access denied",
    ] {
        let mut env = env_with_egress(&fields).await;
        let host = env.start_host("smart.test", accept_all).await;
        let hang_up = Arc::new(act_at("CONNECT", ServerAction::Disconnect));
        (host.state.lock().scripts_by_peer).insert(FIRST.parse().unwrap(), hang_up);
        let node = env.start_node(env.node_config()).await;
        assert_all_delivered_from(&send(&env, "far.test", MESSAGE_COUNT).await, SECOND);

        // These replies concern the account, so the third address is not tried.
        host.state.lock().rules = Some(Box::new(move |step, _| (step == "RCPT").then_some(reply)));
        let result = send(&env, "far.test", 1).await.remove(0);
        assert_eq!(
            (result.verdict(), &*result.source_address),
            (Deferred, SECOND)
        );
        assert_eq!(peer_names(&host), [FIRST, SECOND]);
        node.shut_down().await;
    }
}

#[tokio::test]
async fn unusable_addresses_are_skipped() {
    // The test's own port, on which nothing listens at this address.
    let gateway = "{protocol: PROXY, host: 127.0.1.9, port: PORT}";
    let sources = format!(
        "{{address: 192.0.2.1}}, {{address: 192.0.2.2, gateway: {gateway}}}, \
         {{address: '::1'}}, {{address: {SECOND}}}"
    );
    let mut env = env_with_sources(&sources).await;
    let host = env.start_mx_host("far.test", accept_all).await;
    let node = env.start_node(env.node_config()).await;
    assert_all_delivered_from(&send(&env, "far.test", MESSAGE_COUNT).await, SECOND);
    assert_eq!(peer_names(&host), [SECOND]);
    node.shut_down().await;
}

/// Serves SOCKS5 for the login `u`, `pw`, and connects from `FIRST` to `allowed` only.
async fn serve_socks(listener: TcpListener, allowed: SocketAddr) {
    let serve = |mut client: tokio::net::TcpStream| async move {
        let (mut greeting, mut login, mut request) = ([0; 4], [0; 6], [0; 10]);
        client.read_exact(&mut greeting).await?;
        client.write_all(&[5, 2]).await?;
        client.read_exact(&mut login).await?;
        if login != *b"\x01\x01u\x02pw" {
            return client.write_all(&[1, 1]).await;
        }
        client.write_all(&[1, 0]).await?;
        client.read_exact(&mut request).await?;
        let [_, _, _, _, a, b, c, d, high, low] = request;
        if SocketAddr::from(([a, b, c, d], u16::from_be_bytes([high, low]))) != allowed {
            return client.write_all(&[5, 2, 0, 1, 0, 0, 0, 0, 0, 0]).await;
        }
        let socket = TcpSocket::new_v4()?;
        socket.bind(SocketAddr::new(FIRST.parse().unwrap(), 0))?;
        let mut host = socket.connect(allowed).await?;
        client.write_all(&[5, 0, 0, 1, 0, 0, 0, 0, 0, 0]).await?;
        tokio::io::copy_bidirectional(&mut client, &mut host)
            .await
            .map(drop)
    };
    while let Ok((client, _)) = listener.accept().await {
        tokio::spawn(serve(client));
    }
}

#[tokio::test]
async fn mail_waits_for_its_gateway_without_an_attempt() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let gateway = format!("{{protocol: SOCKS5, host: 127.0.0.1, port: {port}, secretName: gw}}");
    let mut env = env_with_sources(&format!("{{address: 192.0.2.1, gateway: {gateway}}}")).await;
    let host = env.start_mx_host("far.test", accept_all).await;
    let other = env.start_mx_host("forbidden.test", accept_all).await;
    tokio::spawn(serve_socks(listener, host.address));
    env.set_secret("default/gw", "u", "no");
    let node = env.start_node(env.node_config()).await;

    let id = env.queue.append("far.test", &["x"], MESSAGE);
    let lane_pause = |is_start: bool| {
        let state = env.queue.state.lock();
        let mut all = state.busy.iter().filter(|_| state.released == [id]);
        all.find(|one| one.lane.is_some() && (one.for_ms > 0) == is_start)
            .cloned()
    };
    let reason = eventually("paused", || lane_pause(true)).await.reason;
    let expected = format!(
        "no source address can send now; 192.0.2.1: cannot use the SOCKS5 gateway \
         127.0.0.1:{port}: the gateway rejected the username or password"
    );
    assert_eq!(reason, expected);
    assert_eq!((env.queue.settle_count(), peer_names(&host).len()), (0, 0));

    env.set_secret("default/gw", "u", "pw");
    eventually("resumed", || lane_pause(false)).await;
    // A host that the gateway refuses does not make the gateway unusable.
    let refused = send(&env, "forbidden.test", 1).await.remove(0);
    assert!(
        refused.text.ends_with("its rules forbid the connection"),
        "{refused:?}"
    );
    env.queue.lease_again(id);
    assert_all_delivered_from(&env.queue.wait_for_results(id, 0).await, "192.0.2.1");
    assert_eq!(
        (peer_names(&host), peer_names(&other)),
        (vec![FIRST.to_owned()], Vec::new())
    );
    node.shut_down().await;
}

#[tokio::test]
async fn a_gateway_is_not_asked_for_a_forbidden_next_hop() {
    let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    let mut env = TestEnv::new().await;
    env.load_manifests(&format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {{name: relay}}\n\
         spec: {{access: {{nextHopNetworks: []}}}}\n---\n\
         apiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {{name: out}}\n\
         spec: {{egress: {{sources: [{{address: 192.0.2.1, \
         gateway: {{protocol: PROXY, host: 127.0.0.1, port: {port}}}}}]}}}}\n"
    ));
    let _host = env.start_mx_host("inside.test", accept_all).await;
    let node = env.start_node(env.node_config()).await;
    let result = send(&env, "inside.test", 1).await.remove(0);
    assert_eq!((result.verdict(), &*result.enhanced), (Deferred, "4.4.4"));
    listener.set_nonblocking(true).unwrap();
    assert!(listener.accept().is_err());
    node.shut_down().await;
}
