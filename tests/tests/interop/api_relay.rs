//! A relay with an HTTPS listener, an API key and DKIM keys, and a next hop that reads its mail with
//! Python. The relay's network has no route to the outside, so no SDK can reach its real provider.

use std::collections::BTreeMap;
use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use harness::child::{Process, run, start_with_log_file};
use harness::clients::mail_client_sources_dir;
use harness::program::program;
use harness::wait::poll_until;
use serde_json::Value;

use super::relay::{NamespacedRelay, RELAY_IP, with_relay};
use super::site::DEBIAN_PYTHON_PATH;

/// The relay's HTTPS listener.
pub const API_URL: &str = "https://relay.example:8443";
const API_PORT: u16 = 8443;
const NEXT_HOP_PORT: u16 = 2600;
const RESOURCES_YAML: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: EdgePool
metadata: {name: edge}
spec: {listeners: [{name: https, protocol: HTTP, port: 8443}]}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: shop}
spec:
  domain: shop.example
  outbound:
    dkim: {mode: Imported, keys: [{selector: rsa, secretName: rsa}]}
---
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: example-com}
spec: {domain: example.com, inbound: {targets: [{host: 127.0.0.1, port: 2600}]}}
";

/// An API key in its two forms.
#[derive(Clone)]
pub struct ApiKey {
    pub bearer: String,
    pub access_key_id: String,
    pub secret_access_key: String,
}

/// A running relay whose account may send as `shop.example`. Mail to `example.com` arrives.
pub struct ApiRelay<'r> {
    pub relay: &'r NamespacedRelay,
    pub key: ApiKey,
    inbox: PathBuf,
    _next_hop: Process,
}

impl<'r> ApiRelay<'r> {
    fn start(relay: &'r mut NamespacedRelay) -> Result<ApiRelay<'r>> {
        let account = [
            "add",
            "web-shop",
            "--sender",
            "shop.example",
            "--api-key",
            "-o",
            "json",
        ];
        let records = generate_dkim_key(&relay.resource_dir())?;
        let account = relay.run_account_command(&account)?;
        let text = |field: &str| account[field].as_str().map(str::to_owned).context("no key");
        let key = ApiKey {
            bearer: text("api_key")?,
            access_key_id: text("access_key_id")?,
            secret_access_key: text("secret_access_key")?,
        };
        let inbox = relay.dir().join("inbox");
        fs::create_dir(&inbox)?;
        let mut receiver = relay.command_in_network(DEBIAN_PYTHON_PATH);
        receiver
            .arg(mail_client_sources_dir().join("api/receive.py"))
            .arg(NEXT_HOP_PORT.to_string())
            .arg(&inbox)
            .arg(serde_json::to_string(&records)?);
        let next_hop = start_with_log_file(relay.dir(), "next-hop", &mut receiver)?;
        relay.start()?;
        for address in [(RELAY_IP, API_PORT), ("127.0.0.1", NEXT_HOP_PORT)] {
            let connects = || relay.run_in_network(|| TcpStream::connect(address).is_ok());
            ensure!(
                poll_until(|| connects().unwrap_or(false)),
                "nothing listens on {address:?}; the next hop needs python3-aiosmtpd and \
                 python3-dkim:\n{}",
                fs::read_to_string(relay.dir().join("next-hop.log"))?
            );
        }
        Ok(ApiRelay {
            relay,
            key,
            inbox,
            _next_hop: next_hop,
        })
    }

    /// Returns a command that finds the fetched `libraries` and trusts the relay's certificate. It
    /// inherits no proxy, credentials or settings of the user.
    pub fn client_command(&self, program: &str, libraries: &Path) -> Command {
        let mut command = self.relay.command_in_network(program);
        let trust = [
            "AWS_CA_BUNDLE",
            "REQUESTS_CA_BUNDLE",
            "SSL_CERT_FILE",
            "NODE_EXTRA_CA_CERTS",
        ];
        command
            .current_dir(self.relay.dir())
            .env_clear()
            .envs(std::env::vars_os().filter(|(name, _)| name == "PATH"))
            .envs(trust.map(|name| (name, self.relay.certificate_path())))
            .env("HOME", self.relay.dir())
            .env("AWS_EC2_METADATA_DISABLED", "true")
            .env("PYTHONPATH", libraries.join("libraries"))
            .env("NODE_PATH", libraries.join("node_modules"));
        command
    }

    /// Waits for one message at the next hop, and removes and returns its description.
    pub fn take_message(&self) -> Result<Value> {
        let first = || Some(fs::read_dir(&self.inbox).ok()?.next()?.ok()?.path());
        poll_until(|| first().is_some());
        let path = first().context("no message arrived")?;
        let description = serde_json::from_slice(&fs::read(&path)?)?;
        fs::remove_file(path)?;
        Ok(description)
    }
}

/// Creates the DKIM key of `shop.example` and returns its TXT record by name.
fn generate_dkim_key(resources: &Path) -> Result<BTreeMap<&'static str, String>> {
    let record = run(Command::new(program()?)
        .args(["dkim", "generate", "shop.example"])
        .args(["--selector", "rsa", "--secret", "rsa", "-f"])
        .arg(resources))?;
    let text = record.split('"').skip(1).step_by(2).collect();
    Ok([("rsa._domainkey.shop.example", text)].into())
}

/// Returns the Python for which `tests/clients/fetch` installs libraries.
pub fn python() -> String {
    std::env::var("PYTHON").unwrap_or_else(|_| "python3".into())
}

/// Runs a test with a new relay, unless the machine lacks what it needs.
pub fn with_api_relay(test: impl FnOnce(&ApiRelay) -> Result<()>) {
    with_relay(RESOURCES_YAML, |relay| {
        let outcome = ApiRelay::start(relay).and_then(|api| test(&api));
        outcome.with_context(|| format!("the relay's log:\n{}", relay.read_log()))
    });
}
