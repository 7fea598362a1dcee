//! Runs `postroad up` between a client and a fake next hop, with Knot as its name server and dkimpy
//! signing its test mail.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use harness::child::{Process, run};
use harness::process::FakeNextHop;
use harness::relay::Relay;
use harness::smtp::SmtpSession;
use harness::wait::poll_until;
use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::verification::auth_results_fields;
use super::world::{new_relay, relay_domain_yaml};
use test_support::knot::{self, Knot};

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
/// Debian's Python, which can import modules from Debian packages.
pub const DEBIAN_PYTHON_PATH: &str = "/usr/bin/python3";
/// Maximum bytes per string in a TXT record (RFC 1035 section 3.3).
const TXT_STRING_BYTES_MAX: usize = 255;

/// Python script that signs a message with dkimpy and prints one DKIM-Signature field for each
/// selector.
const DKIM_SIGN_SCRIPT: &str = r#"
import dkim, os, sys
key, message, domain, form, *selectors = map(os.fsencode, sys.argv[1:])
key, message = open(key, "rb").read(), open(message, "rb").read()
for selector in selectors:
    sys.stdout.buffer.write(dkim.sign(message, selector, domain, key, canonicalize=(form, form),
                                      include_headers=[b"from", b"to", b"subject", b"date"]))
"#;

/// The DNS and next hop around a relay. `shop.test` and `list.test` send mail, the relay hosts
/// `home.test`, the fake next hop is the MX of `away.test`, and `block.test` is a working block
/// list.
pub struct DnsTestEnv {
    /// The published TXT records, as (name without `.test`, text).
    pub txt_records: Vec<(String, String)>,
    pub sink: FakeNextHop,
    /// The Tokio runtime on which the fake next hop runs.
    pub runtime: Runtime,
    /// The address of the name server.
    pub resolver: String,
    _knot: Knot,
    dir: TempDir,
}

impl DnsTestEnv {
    /// Starts the name server and the fake next hop. `more` adds TXT records, as (name, text).
    pub fn start(more: &[(&str, &str)]) -> Result<DnsTestEnv> {
        let dir = tempfile::tempdir_in("/var/tmp")?;
        let openssl = |line: &str| {
            run(Command::new("openssl")
                .args(line.split(' '))
                .current_dir(&dir))
            .context("install it, on Debian with: apt-get install openssl")
        };
        openssl("genrsa -traditional -out key 2048")?;
        let public = openssl("rsa -in key -pubout")?;
        let public: String = public.lines().filter(|l| !l.starts_with('-')).collect();
        let key = format!("v=DKIM1; p={public}");
        let txt_records = [
            ("shop", "v=spf1 ip4:127.0.0.1 -all"),
            ("list", "v=spf1 ip4:127.0.0.1 -all"),
            ("_dmarc.shop", "v=DMARC1; p=reject"),
            ("_dmarc.list", "v=DMARC1; p=none"),
            ("rsa._domainkey.shop", &key),
            ("*.many._domainkey.shop", &key),
            ("rsa._domainkey.list", &key),
        ];
        let mut zone =
            "@ NS ns1\nns1 A 127.0.0.1\nclient A 127.0.0.1\n2.0.0.127.block A 127.0.0.2\n\
                        away MX 10 mx.away\nmx.away A 127.0.0.1\n"
                .to_owned();
        for (name, text) in txt_records.iter().chain(more) {
            let strings = text.as_bytes().chunks(TXT_STRING_BYTES_MAX);
            let strings: Vec<_> = strings.map(String::from_utf8_lossy).collect();
            zone += &format!("{name} TXT \"{}\"\n", strings.join("\" \""));
        }
        let reverse = "@ NS ns1.test.\n1.0.0.127.in-addr PTR client.test.\n";
        let port = knot::free_port_if_installed(&[LOOPBACK])
            .context("knotd is missing: apt-get install knot")?;
        let runtime = Runtime::new()?;
        let owned = |(name, text): &(&str, &str)| ((*name).to_owned(), (*text).to_owned());
        Ok(DnsTestEnv {
            txt_records: txt_records.iter().chain(more).map(owned).collect(),
            sink: runtime.block_on(FakeNextHop::start())?,
            runtime,
            resolver: format!("127.0.0.1:{port}"),
            _knot: Knot::start(LOOPBACK, port, &[("test", &zone), ("arpa", reverse)]),
            dir,
        })
    }

    /// Returns the path of the private key whose public key is published under the selector `rsa`.
    pub fn key_path(&self) -> PathBuf {
        self.dir.path().join("key")
    }

    /// Writes a file in the test environment's temporary directory and returns its path.
    pub fn write(&self, name: &str, text: &str) -> Result<PathBuf> {
        let path = self.dir.path().join(name);
        fs::write(&path, text)?;
        Ok(path)
    }

    /// Returns `message` with one RSA DKIM signature for each selector. `canonicalization` is the
    /// canonicalization of both header and body.
    pub fn sign_with_dkimpy(
        &self,
        message: &str,
        domain: &str,
        canonicalization: &str,
        selectors: &[&str],
    ) -> Result<String> {
        let fields = run(Command::new(DEBIAN_PYTHON_PATH)
            .args(["-c", DKIM_SIGN_SCRIPT])
            .arg(self.key_path())
            .arg(self.write("unsigned", message)?)
            .args([domain, canonicalization])
            .args(selectors))
        .context("this needs dkimpy, on Debian: apt-get install python3-dkim")?;
        Ok(fields + message)
    }

    /// Starts a relay for `home.test` with the given verification mode. `pool` holds extra EdgePool
    /// spec fields, and `more` holds extra resources.
    pub fn start_relay(&self, verification: &str, pool: &str, more: &str) -> Result<SiteRelay> {
        let home = relay_domain_yaml("home.test", &format!("127.0.0.1:{}", self.sink.port), "")
            .replace(
                "inbound: {",
                &format!("inbound: {{verification: \"{verification}\", "),
            );
        let resources = format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: EdgePool\nmetadata: {{name: edge}}\n\
             spec: {{limits: {{connectionsPerSource: 1000}}, {pool}}}\n{home}{more}"
        );
        let relay = new_relay(&self.resolver)?;
        relay.write_file("world.yaml", resources)?;
        let process = relay.start(&["--smtp-port", &self.sink.port.to_string()])?;
        Ok(SiteRelay { process, relay })
    }

    /// Waits for a message and returns its `Authentication-Results`, or an empty string if it has
    /// none.
    pub fn wait_for_auth_results(&self, id: u64) -> Result<String> {
        let wait_for_auth_results = poll_until(|| self.sink.first_accepted_at(id).is_some());
        ensure!(wait_for_auth_results, "message {id} did not arrive");
        Ok(auth_results_fields(&self.sink.received_by_message_id()[&id][0].prefix).concat())
    }
}

/// A running `postroad up`.
pub struct SiteRelay {
    pub process: Process,
    pub relay: Relay,
}

/// The envelope and transfer command of a test message.
#[derive(Clone, Copy)]
pub struct SendOptions {
    pub from: &'static str,
    pub to: &'static str,
    /// Whether to send the content with BDAT instead of DATA.
    pub chunked: bool,
}

/// Mail sent directly from `shop.test` to the relay's domain.
pub const DIRECT_ENVELOPE: SendOptions = SendOptions {
    from: "news@shop.test",
    to: "ann@home.test",
    chunked: false,
};

impl SiteRelay {
    /// Sends a message on a new connection and returns the time from its first byte to the 250. No
    /// line may start with a dot.
    pub fn send(&self, envelope: SendOptions, id: u64, message: &str) -> Result<Duration> {
        let mut dialogue = SmtpSession::open(self.relay.smtp_address())?;
        dialogue.expect("EHLO client.test", 250)?;
        dialogue.expect(&format!("MAIL FROM:<{}> BODY=8BITMIME", envelope.from), 250)?;
        dialogue.expect(&format!("RCPT TO:<{}>", envelope.to), 250)?;
        let content = format!("X-Id: {id}\r\n{message}");
        // Omit the final CRLF, because the SMTP test client appends one to every command.
        let wire = if envelope.chunked {
            format!(
                "BDAT {} LAST\r\n{}",
                content.len(),
                &content[..content.len() - 2]
            )
        } else {
            dialogue.expect("DATA", 354)?;
            content + "."
        };
        let began = Instant::now();
        let reply = dialogue.send_command(&wire)?;
        let took = began.elapsed();
        ensure!(reply.starts_with("250"), "message {id} got {reply}");
        dialogue.expect("QUIT", 221)?;
        Ok(took)
    }

    /// Returns the tail of the relay's log, for failure messages.
    pub fn log_tail(&self) -> String {
        self.relay.log_tail()
    }
}

/// Returns a message from `shop.test`. `fields` and `body` must use CRLF.
pub fn message_from_shop(fields: &str, body: &str) -> String {
    format!(
        "From: Shop <news@shop.test>\r\nTo: ann@home.test\r\nSubject: Your order\r\nDate: Thu, 01 Jan 2026 00:00:00 +0000\r\n\
         Message-ID: <1@shop.test>\r\nMIME-Version: 1.0\r\n{fields}\r\n{body}"
    )
}
