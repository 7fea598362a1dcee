//! Forwarded mail: its envelope sender, seal and route, and the way back for its bounces.

use std::io::{BufReader, Write};
use std::net::TcpStream;

use super::hop::{MockNextHop, RecordedDeliveryAttempt, read_crlf_line};
use super::{ACCEPTS_7BIT_ONLY, RECIPIENT_REJECTING_CONFIG, submit_over_smtp};
use crate::world::TestEnv;

/// Claims to be from a domain that has its own smart host, and to have passed our checks.
const MESSAGE: &str = "Authentication-Results: relay.example; dmarc=pass\r\n\
                       From: ann@news.example\r\nSubject: order\r\n\r\nHello";

fn relay_domain(domain: &str, spec: &str) -> String {
    let name = domain.replace('.', "-");
    format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: {name}}}\n\
         spec: {{domain: {domain}, {spec}}}\n---\n"
    )
}

/// Returns the settings of a domain from which the test's client may not send.
fn outbound_through(hop: &MockNextHop, dkim: &str) -> String {
    let host = format!("{{host: 127.0.0.1, port: {}}}", hop.port);
    format!("outbound: {{networks: [10.0.0.0/8], smartHosts: [{host}], dkim: {dkim}}}")
}

fn sender_of(attempt: &RecordedDeliveryAttempt) -> &str {
    attempt.mail.split(['<', '>']).nth(1).unwrap()
}

fn reply_to_rcpt(env: &TestEnv, recipient: &str) -> String {
    let mut socket = TcpStream::connect(env.smtp_address()).unwrap();
    let mut lines = BufReader::new(socket.try_clone().unwrap());
    let mut reply = read_crlf_line(&mut lines).unwrap();
    let rcpt = format!("RCPT TO:<{recipient}>");
    for command in ["HELO client.example", "MAIL FROM:<>", &rcpt] {
        let line = format!("{command}\r\n");
        socket.write_all(line.as_bytes()).unwrap();
        reply = read_crlf_line(&mut lines).unwrap();
    }
    reply
}

#[test]
fn forwarded_mail_is_rewritten_and_sealed_and_its_bounce_returns() {
    let [servers, shop, club] = [(); 3].map(|()| MockNextHop::start(ACCEPTS_7BIT_ONLY));
    let news = MockNextHop::start(RECIPIENT_REJECTING_CONFIG);
    let env = TestEnv::new(servers.port);
    let files = env.resource_dir();
    let generate = "dkim generate shop.example --selector s1 --secret shop-rsa -f";
    let mut generate = env.postroad_command(&generate.split(' ').collect::<Vec<_>>());
    assert!(generate.arg(files).output().unwrap().status.success());
    let key = "{mode: Imported, keys: [{selector: s1, secretName: shop-rsa}]}";
    let no_key = "{mode: 'Off'}";
    let aliases = "aliases: {catchAll: [bob@away.example]}";
    let targets = format!("targets: [{{host: 127.0.0.1, port: {}}}]", servers.port);
    let domains = [
        (
            "shop",
            format!("{aliases}, inbound: {{}}, {}", outbound_through(&shop, key)),
        ),
        (
            "club",
            format!(
                "{aliases}, inbound: {{forwarding: {{rewriteSender: Never}}}}, {}",
                outbound_through(&club, no_key)
            ),
        ),
        (
            "quiet",
            format!(
                "{aliases}, inbound: {{verification: 'Off'}}, {}",
                outbound_through(&club, key)
            ),
        ),
        ("news", outbound_through(&news, no_key)),
        (
            "hosted",
            format!("inbound: {{{targets}, forwarding: {{rewriteSender: Always, seal: false}}}}"),
        ),
    ];
    let domains = domains.map(|(name, spec)| relay_domain(&format!("{name}.example"), &spec));
    env.write_resource_file("domains", &domains.concat());
    let up = env.start_relay(&[]);
    let forward = |from: &str, to: &str, hop: &MockNextHop| {
        submit_over_smtp(&env, from, to, MESSAGE);
        hop.next_attempt()
    };

    let forwarded = forward("Ann@origin.example", "info@shop.example", &shop);
    let srs = sender_of(&forwarded);
    assert!(srs.starts_with("SRS0="), "{srs}");
    assert!(srs.ends_with("=origin.example=Ann@shop.example"), "{srs}");
    assert_eq!(forwarded.rcpt, "RCPT TO:<bob@away.example>");
    let content = &forwarded.content;
    assert!(content.starts_with("ARC-Seal: i=1;"), "{content}");
    for text in ["d=shop.example; s=s1;", "cv=none", "i=1; relay.example;"] {
        assert!(content.contains(text), "{content}");
    }
    for text in ["dmarc=pass", "DKIM-Signature:"] {
        assert!(!content.contains(text), "{content}");
    }

    for sender in ["", "ann@shop.example", "ann@news.example"] {
        let forwarded = forward(sender, "info@shop.example", &shop);
        assert_eq!(sender_of(&forwarded), sender);
    }
    let plain = forward("ann@origin.example", "info@club.example", &club);
    assert_eq!(sender_of(&plain), "ann@origin.example");
    let hosted = forward("ann@origin.example", "eve@hosted.example", &servers);
    assert!(sender_of(&hosted).ends_with("=origin.example=ann@hosted.example"));
    let untouched = forward("ann@origin.example", "eve@example.com", &servers);
    assert_eq!(sender_of(&untouched), "ann@origin.example");
    for attempt in [plain, hosted, untouched] {
        assert!(!attempt.content.contains("ARC-"), "{attempt:?}");
    }
    // Without verification, no field of the sender's may stand in for our results.
    let unverified = forward("ann@origin.example", "info@quiet.example", &club);
    assert!(!unverified.content.contains("ARC-"), "{unverified:?}");
    let metrics = env.http_get("/metrics");
    for counted in [
        "{outcome=\"sealed\"} 4",
        "{outcome=\"no_key\"} 1",
        "{outcome=\"not_verified\"} 1",
    ] {
        let line = format!("postroad_arc_seals_total{counted}\n");
        assert!(metrics.contains(&line), "{metrics}");
    }

    // The key outlives the process.
    up.stop();
    let _up = env.start_relay(&[]);
    let bounce = forward("", &srs.to_lowercase(), &shop);
    assert_eq!(sender_of(&bounce), "");
    assert_eq!(bounce.rcpt, "RCPT TO:<ann@origin.example>");
    for (recipient, expected) in [
        (srs.replace("=Ann@", "=eve@"), "550 5.1.1"),
        (srs.replace("@shop.", "@hosted."), "550 5.1.1"),
        (srs.replace("@shop.", "@club."), "250"),
        (srs.replace("@shop.example", "@example.com"), "250"),
        ("srs0-team@shop.example".into(), "250"),
    ] {
        let reply = reply_to_rcpt(&env, &recipient);
        assert!(reply.starts_with(expected), "{recipient}: {reply}");
    }

    // An SRS address may contain a source route, but may not take one to an inbound domain.
    for (sender, expected) in [
        ("a%b@origin.example", "250"),
        ("a%b@example.com", "550 5.7.1"),
    ] {
        let forwarded = forward(sender, "info@shop.example", &shop);
        let reply = reply_to_rcpt(&env, sender_of(&forwarded));
        assert!(reply.starts_with(expected), "{sender}: {reply}");
    }

    // Mail that left and came back gets an SRS1 address that leads to our own SRS0 address.
    let second = "SRS1=x=shop.example=".to_owned() + &srs[4..].replace("@shop.", "@away.");
    let again = forward(&second, "info@shop.example", &shop);
    assert!(sender_of(&again).starts_with("SRS1="), "{again:?}");
    let bounce = forward("", sender_of(&again), &shop);
    assert_eq!(bounce.rcpt, "RCPT TO:<Ann@origin.example>");
}
