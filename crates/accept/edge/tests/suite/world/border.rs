//! Test fixture for inbound mail: an edge with one domain per verification mode, scripted DNS, and
//! client addresses set through PROXY headers.

use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use dns::{Resolver, ScriptedDns};
use edge::Config;
use proto::v1::MessageFacts;
use tokio::runtime::Handle;

use super::{DEFAULT_DOMAINS_YAML, EdgeFixture, SmtpTestClient, catalog};

/// IP address of the mail server that the SPF record of bank.example authorizes.
pub const BANK_SERVER_IP: &str = "192.0.2.1";
/// A client IP address that may not relay and fails SPF for bank.example.
pub const UNAUTHORIZED_CLIENT_IP: &str = "198.51.100.7";
/// A client IP address that the default test config, `DEFAULT_DOMAINS_YAML`, allows to relay.
pub const SUBMITTER_IP: &str = "127.9.9.9";
/// Queue state machine versions to test: the current one, and the last one that does not store the
/// relay's header fields separately.
pub const STATE_MACHINE_VERSIONS: [u32; 2] = [proto::version::STATE_MACHINE, 3];

pub const BANK_SENDER: &str = "ceo@bank.example";
pub const BANK_MESSAGE: &str = "From: ceo@bank.example\r\nSubject: pay\r\n\r\nToday.\r\n";

pub struct InboundFixture {
    pub world: EdgeFixture,
    pub dns: Arc<ScriptedDns>,
}

/// A message stored in the fake queue.
pub struct StoredMessage {
    pub facts: MessageFacts,
    pub text: String,
}

impl InboundFixture {
    /// Starts the fixture. `pool` holds fields of the EdgePool's spec.
    pub async fn new(pool: &str) -> InboundFixture {
        InboundFixture::with_config(STATE_MACHINE_VERSIONS[0], pool, |_| {}).await
    }

    pub async fn with_config(
        version: u32,
        pool: &str,
        adjust: impl FnOnce(&mut Config),
    ) -> InboundFixture {
        let key = format!(
            "v=DKIM1; k=ed25519; p={}",
            encode_base64(dkim_signing_key().public_key().as_ref())
        );
        let bank = BANK_SERVER_IP.parse().unwrap();
        let dns = ScriptedDns::new()
            .with_txt("bank.example", &["v=spf1 ip4:192.0.2.1 -all"])
            .with_txt("_dmarc.bank.example", &["v=DMARC1; p=reject"])
            .with_txt("s._domainkey.bank.example", &[&key])
            .with_addresses("mx.bank.example", &[bank])
            .with_ptr(bank, &["mx.bank.example"]);
        let dns = Arc::new(dns);
        let adjust = |config: &mut Config| {
            config.proxies = Some("127.0.0.1/32".parse().unwrap());
            config.resolver = Resolver::scripted(dns.clone());
            adjust(config);
        };
        let append_deadline = Duration::from_secs(120);
        let world = EdgeFixture::start(Handle::current(), version, adjust, append_deadline).await;
        world
            .catalog
            .send_replace(catalog(&inbound_config_yaml(pool)));
        InboundFixture { world, dns }
    }

    /// Connects from `address` and sends EHLO.
    pub async fn connect_and_ehlo(&self, address: &str) -> SmtpTestClient {
        let mut client = self.connect(address).await;
        assert!(
            client
                .send_command("EHLO mx.bank.example")
                .await
                .starts_with("250")
        );
        client
    }

    /// Connects from `address` and reads the greeting.
    pub async fn connect(&self, address: &str) -> SmtpTestClient {
        let header = if address.contains(':') {
            format!("PROXY TCP6 {address} 2001:db8::25 40000 25")
        } else {
            format!("PROXY TCP4 {address} 192.0.2.25 40000 25")
        };
        let mut client = SmtpTestClient::connect(self.world.address).await;
        assert!(client.send_command(&header).await.starts_with("220 "));
        client
    }

    /// Sends a message and returns the final reply.
    pub async fn send_message(&self, address: &str, to: &[&str], content: &str) -> String {
        let from = match address {
            SUBMITTER_IP => "a@client.example",
            _ => BANK_SENDER,
        };
        let mut client = self.connect_and_ehlo(address).await;
        client.send_mail(from, to, content.as_bytes()).await
    }

    /// Sends a message, asserts that it is accepted, and returns the stored message.
    pub async fn send_and_assert_accepted(
        &self,
        address: &str,
        to: &[&str],
        content: &str,
    ) -> StoredMessage {
        self.stored_message(&self.send_message(address, to, content).await)
    }

    /// Returns the stored message whose id is in `reply`.
    pub fn stored_message(&self, reply: &str) -> StoredMessage {
        let id = reply.strip_prefix("250 2.0.0 queued as ");
        let id = id.unwrap_or_else(|| panic!("{reply}"));
        let mut all = self.world.store.messages().into_iter();
        let found = all.find(|(facts, _)| proto::ulid(&facts.message).unwrap().to_string() == id);
        let (facts, body) = found.expect("what got 250 is in the queue");
        let text = String::from_utf8(body.to_vec()).unwrap();
        assert!(text.contains(&format!(" id {id}")), "the trace names it");
        StoredMessage { facts, text }
    }

    /// Counts the stored messages that have a recipient to deliver to.
    pub fn queued_count(&self) -> usize {
        let messages = self.world.store.messages().into_iter();
        let items = messages.map(|(facts, _)| facts.items);
        items
            .filter(|items| items.iter().any(|item| item.failure.is_none()))
            .count()
    }
}

impl StoredMessage {
    /// Returns the first header field, unfolded. It must be our `Authentication-Results`.
    pub fn auth_results_field(&self) -> String {
        let (field, _) = self
            .text
            .split_once("\r\nReceived: ")
            .expect("a field above our trace");
        assert!(field.starts_with("Authentication-Results: "), "{field}");
        field.replace("\r\n\t", " ")
    }

    #[track_caller]
    pub fn assert_results_contain(&self, words: &[&str]) {
        let results = self.auth_results_field();
        for word in words {
            assert!(results.contains(word), "no {word} in {results}");
        }
    }

    /// Returns the content after our trace field, whose last line is its date.
    pub fn content_after_trace_field(&self) -> &str {
        self.text.split_once(" +0000\r\n").unwrap().1
    }

    #[track_caller]
    pub fn assert_header_size(&self) {
        let size = self.text.find("\r\n\r\n").unwrap() + 4;
        assert_eq!(self.facts.header_size as usize, size);
    }
}

/// Returns the default test config `DEFAULT_DOMAINS_YAML` (where inbound.example has the default
/// verification mode) plus off.example, enforce.example, strict.example and an EdgePool with the
/// spec fields `pool`.
pub fn inbound_config_yaml(pool: &str) -> String {
    let mut text = DEFAULT_DOMAINS_YAML.to_owned();
    let kind = "---\napiVersion: postroad.dev/v1alpha1\nkind:";
    for (name, mode) in [
        ("off", "Off"),
        ("enforce", "Enforce"),
        ("strict", "Enforce"),
    ] {
        text += &format!(
            "{kind} RelayDomain\nmetadata: {{name: '{name}', namespace: other}}\n\
             spec: {{domain: {name}.example, inbound: {{verification: '{mode}'}}}}\n"
        );
    }
    text + &format!("{kind} EdgePool\nmetadata: {{name: edge}}\nspec: {{{pool}}}\n")
}

/// Returns a message with a body of about `bytes` bytes.
pub fn message_of_size(bytes: usize) -> String {
    let line = "0123456789012345678901234567890123456789012345678901234567890123456789\r\n";
    BANK_MESSAGE.to_owned() + &line.repeat(bytes / line.len())
}

/// Adds a DKIM signature from bank.example over all header fields, which must be single-line and
/// have distinct names (RFC 6376 section 3.4.1, RFC 8463).
pub fn dkim_signed(content: &str) -> String {
    let (header, body) = content.split_once("\r\n\r\n").unwrap();
    let names = header.lines().map(|line| line.split(':').next().unwrap());
    let field = format!(
        "DKIM-Signature: v=1; a=ed25519-sha256; d=bank.example; s=s; h={}; bh={}; b=",
        names.collect::<Vec<_>>().join(":"),
        encode_base64(digest(&SHA256, body.as_bytes()).as_ref())
    );
    let hash = digest(&SHA256, format!("{header}\r\n{field}").as_bytes());
    let signature = encode_base64(dkim_signing_key().sign(hash.as_ref()).as_ref());
    format!("{field}{signature}\r\n{content}")
}

fn dkim_signing_key() -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap()
}

fn encode_base64(bytes: &[u8]) -> String {
    sasl::line::encode(bytes).expose().to_owned()
}
