//! The relay that most of these tests start with.

use std::io::{Seek, Write};
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::sync::LazyLock;

use harness::child::run;
use harness::name_server::{self, NXDOMAIN, SERVFAIL};
use harness::relay::Relay;
use harness::smtp::SmtpSession;

/// A relay for example.com, with the settings that these tests share.
pub struct TestEnv(Relay);

impl Deref for TestEnv {
    type Target = Relay;

    fn deref(&self) -> &Relay {
        &self.0
    }
}

impl DerefMut for TestEnv {
    fn deref_mut(&mut self) -> &mut Relay {
        &mut self.0
    }
}

impl TestEnv {
    /// Creates an environment that routes mail for example.com to `target_port` on loopback.
    pub fn new(target_port: u16) -> TestEnv {
        static NAME_SERVER: LazyLock<SocketAddr> = LazyLock::new(|| name_server::start(look_up));
        let program = Path::new(env!("CARGO_BIN_EXE_postroad"));
        let mut env = TestEnv(Relay::new(program, &NAME_SERVER.to_string()).unwrap());
        env.flags.insert("--hostname", "relay.example".into());
        env.flags.insert("--segment-bytes", "4MiB".into());
        env.launcher
            // Simulate the container image, which has no CA certificates.
            .env("SSL_CERT_FILE", "/nowhere")
            .env("SSL_CERT_DIR", "/nowhere")
            .env("POSTROAD_LOG", "warn")
            .env("NO_COLOR", "1");
        let domain = format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: d}}\n\
             spec: {{domain: example.com, \
             inbound: {{targets: [{{host: 127.0.0.1, port: {target_port}}}]}}}}\n"
        );
        env.write_resource_file("domain", &domain);
        env
    }

    /// Writes the resource file `name`.yaml.
    pub fn write_resource_file(&self, name: &str, resources: &str) {
        self.write_file(&format!("{name}.yaml"), resources).unwrap();
    }

    pub fn metrics(&self) -> String {
        self.http_get("/metrics").unwrap().body
    }

    pub fn smtp_session(&self) -> SmtpSession {
        SmtpSession::open(self.smtp_address()).unwrap()
    }

    /// Sends a message with `postroad send`. It must be accepted.
    pub fn send_message(&self, message: &[u8]) {
        self.send("a@elsewhere.example", "b@example.com", message);
    }

    /// Like `send_message`, with these addresses. Returns the queue ID.
    pub fn send(&self, from: &str, to: &str, message: &[u8]) -> String {
        let mut input = tempfile::tempfile().unwrap();
        input.write_all(message).unwrap();
        input.rewind().unwrap();
        let mut send = self.postroad_command(&["send", "--stdin", "--from", from, "--to", to]);
        send.args(["--hostname", "client.example", "--server"]);
        let stdout = run(send.arg(self.smtp_address().to_string()).stdin(input)).unwrap();
        assert!(stdout.contains("250 2.0.0"), "{stdout}");
        stdout.split_once("queued as ").expect(&stdout).1[..26].to_owned()
    }
}

/// Serves the zone strict.example, which has only a DMARC policy. Other names get SERVFAIL, so mail
/// to them stays queued.
fn look_up(name: &str, kind: u16) -> (u16, Vec<Vec<u8>>) {
    const TXT: u16 = 16;
    match name.strip_suffix("strict.example") {
        Some("_dmarc.") if kind == TXT => (0, vec![b"\x12v=DMARC1; p=reject".into()]),
        Some(_) => (NXDOMAIN, Vec::new()),
        None => (SERVFAIL, Vec::new()),
    }
}

/// Returns the content without the trace header fields that the relay prepended.
pub fn strip_trace_headers(content: &[u8], first_header: &str) -> Vec<u8> {
    let start = content
        .windows(first_header.len())
        .position(|window| window == first_header.as_bytes())
        .expect("the message's own header is there");
    let trace = String::from_utf8_lossy(&content[..start]);
    let results = "Authentication-Results: relay.example;";
    assert!(trace.starts_with(results), "{trace}");
    let received = "\r\nReceived: from client.example";
    assert!(trace.contains(received), "{trace}");
    content[start..].to_vec()
}
