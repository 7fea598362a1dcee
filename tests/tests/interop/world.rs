//! The interop environment: a client Postfix, `postroad up`, a next hop Postfix with mailboxes, and
//! optional further mail servers.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use harness::child::{Process, run};
use harness::name_server::nxdomain_server_address;
use harness::net::free_address;
use harness::postfix::{Postfix, PostfixConfig};
use harness::program::program;
use harness::relay::Relay;
use harness::smtp::SmtpSession;
use harness::wait::poll_until;

use super::conversion::all_mailbox_names;
use super::next_hops::{MailServerKind, NextHopServer, mailbox_config};
use super::signatures::DkimTestKey;

/// The domain whose mail the relay signs, if [`TestEnvOptions::next_hops`] is not empty.
pub const SIGNED_DOMAIN: &str = "signed.test";

/// Options for the test environment.
#[derive(Clone, Copy, Debug, Default)]
pub struct TestEnvOptions {
    /// The edge's message size limit.
    pub edge_size_limit: Option<&'static str>,
    /// The next hop's message size limit in bytes.
    pub next_hop_size_limit: Option<u64>,
    /// Additional next hops, each with its own domain. If any are given, clients may relay and mail
    /// from [`SIGNED_DOMAIN`] is signed.
    pub next_hops: &'static [MailServerKind],
}

/// All servers of the test environment, on free ports. Removed on drop.
pub struct TestEnv {
    // Dropped in this order: the client first, the next hop last, then their files.
    client_postfix: Postfix,
    _middle: Process,
    pub relay: Relay,
    back: Postfix,
    pub next_hops: Vec<NextHopServer>,
    /// The DKIM key of [`SIGNED_DOMAIN`].
    pub key: DkimTestKey,
    front_address: String,
    edge_address: String,
    dir: tempfile::TempDir,
}

impl TestEnv {
    /// Starts all servers and waits until they listen.
    ///
    /// # Errors
    /// Fails if a server does not start.
    pub fn start(spec: TestEnvOptions) -> Result<TestEnv> {
        // Use `/var/tmp` instead of the build directory, which Postfix's unprivileged processes
        // often cannot enter.
        let dir = tempfile::Builder::new()
            .prefix("postroad-interop-")
            .tempdir_in("/var/tmp")?;
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755))?;
        let at = |name: &str| dir.path().join(name);
        let relay = new_relay(&nxdomain_server_address())?;
        let edge_address = relay.smtp_address().to_string();
        let (front_address, back_address) = (free_address()?, free_address()?);
        let setup = next_hop_config(&at("back"), &back_address, spec)?;
        let back = Postfix::start(&at("back"), &setup, |name| Command::new(name))?;
        let mut next_hops = Vec::new();
        for server in spec.next_hops {
            let dir = at(&server.domain());
            fs::create_dir(&dir)?;
            next_hops.push(NextHopServer::start(
                *server,
                &dir,
                free_address()?,
                &all_mailbox_names(),
            )?);
        }
        let key = DkimTestKey::new(SIGNED_DOMAIN)?;
        relay.write_file("secrets/signed/private.key", &key.private)?;
        relay.write_file(
            "world.yaml",
            resources_yaml(&back_address, &next_hops, spec),
        )?;
        let middle = relay.start(&[])?;
        let relayhost = format!("[127.0.0.1]:{}", relay.smtp_address().port());
        let mut setup = PostfixConfig::new(&front_address)
            .with_parameter("relayhost", &relayhost)
            .with_parameter("myorigin", "front.test")
            .with_parameter("smtpd_relay_restrictions", "permit_mynetworks, reject")
            .with_parameter("smtp_connection_cache_destinations", &relayhost)
            .with_parameter("default_destination_concurrency_limit", "2");
        setup.log = true;
        let front = Postfix::start(&at("front"), &setup, |name| Command::new(name))?;
        let world = TestEnv {
            client_postfix: front,
            _middle: middle,
            relay,
            back,
            next_hops,
            key,
            front_address,
            edge_address,
            dir,
        };
        let addresses = [&world.front_address, &back_address];
        let further = world.next_hops.iter().map(|next_hop| &next_hop.address);
        for address in addresses.into_iter().chain(further) {
            let listens = || SmtpSession::open(address).is_ok();
            ensure!(
                poll_until(listens),
                "nobody greets at {address}:\n{}",
                world.logs()
            );
        }
        Ok(world)
    }

    /// Returns the address of the client Postfix.
    pub fn client_postfix(&self) -> &str {
        &self.front_address
    }

    /// Returns the relay's SMTP address.
    pub fn relay_address(&self) -> &str {
        &self.edge_address
    }

    /// Returns the log of the client Postfix.
    pub fn client_postfix_log(&self) -> String {
        self.client_postfix.read_log()
    }

    /// Returns the log of the next hop Postfix.
    pub fn next_hop_log(&self) -> String {
        self.back.read_log()
    }

    /// Returns all logs, for failure messages.
    pub fn logs(&self) -> String {
        let ours = self.relay.read_log();
        let further: String = self
            .next_hops
            .iter()
            .map(NextHopServer::read_logs)
            .collect();
        format!(
            "-- in front --\n{}\n-- postroad --\n{ours}\n-- behind --\n{}{further}",
            self.client_postfix.read_log(),
            self.back.read_log()
        )
    }

    /// Sends one message with swaks.
    pub fn send_with_swaks(
        &self,
        server: &str,
        from: &str,
        to: &str,
        content: &[u8],
    ) -> Result<()> {
        let file = self.dir.path().join("content");
        // swaks ends the last line itself.
        fs::write(&file, content.strip_suffix(b"\n").unwrap_or(content))?;
        run(Command::new("swaks")
            .args(["--server", server, "--from", from, "--to", to])
            .args(["--helo", "client.test", "--hide-all"])
            .arg("--data")
            .arg(format!("@{}", file.display())))
        .context("install it, on Debian with: apt-get install swaks")
        .map(|_| ())
    }

    /// Sends many small messages to alice over a few connections.
    pub fn send_with_smtp_source(&self, server: &str, messages: usize) -> Result<()> {
        run(Command::new("smtp-source")
            .args(["-d", "-s", "5", "-l", "1000", "-M", "client.test"])
            .args(["-f", "sender@origin.test", "-t", "alice@example.com"])
            .args(["-m", &messages.to_string(), server]))
        .map(|_| ())
    }

    /// Returns the number of messages in a mailbox.
    pub fn message_count(&self, mailbox: &str) -> usize {
        let new = self.mailbox_dir(mailbox).join("new");
        fs::read_dir(new).map_or(0, Iterator::count)
    }

    /// Waits until a mailbox has `messages` messages and returns them. More are an error, since
    /// they would be duplicates.
    pub fn wait_for_messages(&self, mailbox: &str, messages: usize) -> Result<Vec<Vec<u8>>> {
        poll_until(|| self.message_count(mailbox) >= messages);
        let mut found = Vec::new();
        for entry in fs::read_dir(self.mailbox_dir(mailbox).join("new"))
            .into_iter()
            .flatten()
        {
            found.push(fs::read(entry?.path())?);
        }
        if found.len() != messages {
            bail!(
                "{mailbox} has {} message(s) instead of {messages}",
                found.len()
            );
        }
        Ok(found)
    }

    /// Makes the next hop accept mail to `grey@example.com`.
    pub fn lift_greylisting(&self) -> Result<()> {
        fs::write(self.dir.path().join("back/grey"), "")?;
        let config = self.dir.path().join("back/etc");
        run(Command::new("postfix").arg("-c").arg(config).arg("reload"))?;
        Ok(())
    }

    /// Returns the DSNs received so far.
    pub fn received_dsns(&self) -> Result<Vec<Vec<u8>>> {
        let new = fs::read_dir(self.mailbox_dir("sender").join("new"));
        let entries = new.into_iter().flatten();
        entries.map(|entry| Ok(fs::read(entry?.path())?)).collect()
    }

    fn mailbox_dir(&self, mailbox: &str) -> PathBuf {
        self.dir.path().join("back/mail").join(mailbox)
    }
}

/// Returns the config of the next hop Postfix, which hosts example.com and the senders' domains.
fn next_hop_config(dir: &Path, listen: &str, spec: TestEnvOptions) -> Result<PostfixConfig> {
    let grey = dir.join("grey");
    fs::create_dir_all(dir)?;
    fs::write(&grey, "/^grey@/ 450 4.2.0 Greylisted, come again\n")?;
    let users = "/^(alice|grey)@example\\.com$/ alice/\n/^user[0-9]+@example\\.com$/ users/\n\
         /^j\u{f6}rg@example\\.com$/ joerg/\n/^sender@(origin|signed)\\.test$/ sender/\n";
    let mut setup = mailbox_config(dir, listen, "example.com, origin.test, signed.test", users)?
        .with_parameter(
            "smtpd_recipient_restrictions",
            &format!("check_recipient_access regexp:{}", grey.display()),
        );
    if let Some(bytes) = spec.next_hop_size_limit {
        setup = setup.with_parameter("message_size_limit", &bytes.to_string());
    }
    setup.log = true;
    Ok(setup)
}

/// Returns the resources for the edge and the domains of all next hops.
fn resources_yaml(back: &str, next_hops: &[NextHopServer], spec: TestEnvOptions) -> String {
    let size = spec
        .edge_size_limit
        .map_or(String::new(), |size| format!(", messageSize: {size}"));
    let mut resources = format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: EdgePool\nmetadata: {{name: edge}}\n\
         spec: {{limits: {{connectionsPerSource: 1000{size}}}}}\n"
    );
    resources += &relay_domain_yaml("example.com", back, "");
    if next_hops.is_empty() {
        return resources + &relay_domain_yaml("origin.test", back, "");
    }
    let networks = "networks: [127.0.0.0/8]";
    let key = "dkim: {mode: Imported, keys: [{selector: s, secretName: signed}]}";
    resources += &relay_domain_yaml("origin.test", back, networks);
    resources += &relay_domain_yaml(SIGNED_DOMAIN, back, &format!("{networks}, {key}"));
    for next_hop in next_hops {
        resources += &relay_domain_yaml(&next_hop.server.domain(), &next_hop.address, "");
    }
    resources
}

/// Returns a RelayDomain that routes to `target`. `outbound` holds its outbound settings, if any.
pub fn relay_domain_yaml(name: &str, target: &str, outbound: &str) -> String {
    let (host, port) = target.split_once(':').unwrap_or_default();
    let outbound = match outbound {
        "" => String::new(),
        _ => format!(", outbound: {{{outbound}}}"),
    };
    let resource = name.replace('.', "-");
    format!(
        "---\napiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: {resource}}}\n\
         spec: {{domain: {name}, inbound: {{targets: [{{host: {host}, port: {port}}}]}}{outbound}}}\n"
    )
}

/// Prepares a relay named `postroad.test`, whose name server is at `resolver`.
pub fn new_relay(resolver: &str) -> Result<Relay> {
    let mut relay = Relay::new(program()?, resolver)?;
    relay.flags.insert("--hostname", "postroad.test".into());
    Ok(relay)
}
