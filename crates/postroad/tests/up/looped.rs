//! A tenant's smart host that leads back to the relay.

use std::time::{Duration, Instant};

use crate::list;
use crate::world::{Sink, TestEnv};

#[test]
fn looped_mail_does_not_gain_relay_rights() {
    let sink = Sink::start();
    let place = TestEnv::new(sink.port);
    let domain = |tenant: &str, smart_host: String| {
        format!(
            "---\napiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: d, namespace: {tenant}}}\n\
             spec: {{domain: {tenant}.example, outbound: {{networks: [127.0.0.0/8], smartHosts: [{{host: 127.0.0.1, {smart_host}}}]}}}}\n"
        )
    };
    let back = format!("port: {}", place.server().port());
    let tenants = domain("a", format!("port: {}", sink.port)) + &domain("b", back);
    place.declare("tenants", &tenants);
    let _up = place.up(&[]);
    let server = place.server().to_string();
    for from in ["x@b.example", "x@a.example"] {
        let to = "y@else.example";
        let sent = place.run(&["send", "--from", from, "--to", to, "--server", &server]);
        assert!(sent.status.success(), "{sent:?}");
    }
    // A regular client at the same IP address can still relay.
    assert!(String::from_utf8_lossy(&sink.next()).contains("x@a.example"));
    let until = Instant::now() + Duration::from_secs(30);
    while !list(&place, &[]).to_string().contains("this relay itself") {
        assert!(Instant::now() < until, "{}", list(&place, &[]));
        std::thread::sleep(Duration::from_millis(50));
    }
    let accepted = "postroad_accepted_messages_total{outcome=\"queued\"} 2\n";
    assert!(place.get("/metrics").contains(accepted));
}
