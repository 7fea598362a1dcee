//! A smart host that requires authentication: a Postfix with SASL and one port per mechanism.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use harness::child::Process;
use harness::name_server::nxdomain_server_address;
use harness::needs::has_programs;
use harness::net::free_address;
use harness::postfix::{self, Postfix, has_postfix};
use harness::relay::Relay;
use harness::wait::{check_time_limit, poll_until};

use super::next_hops::mailbox_config;
use super::world::new_relay;

/// Each SASL mechanism, with the sender domain that uses it.
const SASL_MECHANISMS_AND_DOMAINS: [(&str, &str); 3] = [
    ("PLAIN", "plain.example"),
    ("LOGIN", "login.example"),
    ("SCRAM-SHA-256", "scram.example"),
];
const USERNAME: &str = "relay";
/// The SASL realm of the users.
const SASL_REALM: &str = "provider.test";

struct PostfixSmartHost {
    postfix: Postfix,
    /// Listen addresses, in the order of [`SASL_MECHANISMS_AND_DOMAINS`].
    ports: Vec<String>,
    /// The listen address on which the smart host authenticates clients by TLS certificate instead
    /// of by password.
    connector: String,
    dir: PathBuf,
}

impl PostfixSmartHost {
    fn start(dir: &Path, password: &str) -> Result<PostfixSmartHost> {
        // Debian's Postfix reads its SASL config from `etc/sasl`, regardless of its settings.
        let sasl = dir.join("etc/sasl");
        fs::create_dir_all(&sasl)?;
        set_password(dir, password)?;
        write_certificate(dir)?;
        let path = |name: &str| dir.join(name).display().to_string();
        let users = "/^alice@away\\.test$/ alice/\n";
        let mut setup = mailbox_config(dir, &free_address()?, "away.test", users)?
            .with_parameter("mynetworks", "192.0.2.1/32")
            .with_parameter(
                "smtpd_relay_restrictions",
                "permit_sasl_authenticated, reject",
            )
            .with_parameter(
                "smtpd_recipient_restrictions",
                "permit_sasl_authenticated, reject",
            )
            .with_parameter("smtpd_sasl_auth_enable", "yes")
            .with_parameter("smtpd_sasl_local_domain", SASL_REALM)
            .with_parameter("smtpd_sasl_security_options", "noanonymous")
            .with_parameter("smtpd_tls_auth_only", "yes")
            .with_parameter("cyrus_sasl_config_path", &path("etc/sasl"))
            .with_parameter("smtpd_tls_security_level", "may")
            .with_parameter("smtpd_tls_cert_file", &path("tls.crt"))
            .with_parameter("smtpd_tls_key_file", &path("tls.key"));
        setup.log = true;
        let mut ports = Vec::new();
        for (mechanism, _) in SASL_MECHANISMS_AND_DOMAINS {
            let (address, service) = (free_address()?, mechanism.to_ascii_lowercase());
            let config = format!(
                "pwcheck_method: auxprop\nauxprop_plugin: sasldb\nsasldb_path: {}\nmech_list: {mechanism}\n",
                path("users.db")
            );
            fs::write(sasl.join(format!("{service}.conf")), config)?;
            let line = format!("{address} inet n - n - - smtpd -o smtpd_sasl_path={service}");
            setup.services.push(line);
            ports.push(address);
        }
        // Like an Exchange Online connector: no login, but a known client certificate is required.
        let connector = free_address()?;
        write_certificate(&dir.join("known"))?;
        setup.services.push(format!(
            "{connector} inet n - n - - smtpd -o smtpd_sasl_auth_enable=no -o smtpd_tls_ask_ccert=yes -o smtpd_tls_CAfile={} \
             -o smtpd_relay_restrictions=permit_tls_all_clientcerts,reject -o smtpd_recipient_restrictions= \
             -o smtpd_tls_security_level=encrypt -o smtpd_tls_req_ccert=yes",
            path("known/tls.crt")
        ));
        Ok(PostfixSmartHost {
            connector,
            postfix: Postfix::start(dir, &setup, |name| Command::new(name))?,
            ports,
            dir: dir.into(),
        })
    }

    /// Returns the number of messages in alice's mailbox.
    fn delivered_count(&self) -> usize {
        fs::read_dir(self.dir.join("mail/alice/new")).map_or(0, Iterator::count)
    }
}

fn write_certificate(dir: &Path) -> Result<()> {
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
    fs::create_dir_all(dir)?;
    fs::write(dir.join("tls.crt"), made.cert.pem())?;
    Ok(fs::write(
        dir.join("tls.key"),
        made.signing_key.serialize_pem(),
    )?)
}

fn set_password(dir: &Path, password: &str) -> Result<()> {
    postfix::set_sasl_password(&dir.join("users.db"), USERNAME, SASL_REALM, password)
}

/// Returns resources that route each domain's outbound mail to the provider's port for its
/// mechanism.
fn resources_yaml(provider: &PostfixSmartHost) -> String {
    let domain = |domain: &str, address: &str, auth: &str| {
        let port = address.rsplit(':').next().unwrap_or_default();
        let name = domain.replace('.', "-");
        format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: {name}}}\nspec:\n  domain: {domain}\n  outbound:\n    \
             networks: [127.0.0.0/8]\n    dkim: {{mode: Off}}\n    smartHosts: [{{host: localhost, port: {port}, auth: {{{auth}}}}}]\n"
        )
    };
    let all = SASL_MECHANISMS_AND_DOMAINS.iter().zip(&provider.ports);
    let all = all.map(|((_, name), address)| domain(name, address, "secretName: provider"));
    let by_certificate = "clientCertificate: {secretName: own}";
    let all = all.chain([domain(
        "connector.example",
        &provider.connector,
        by_certificate,
    )]);
    all.collect::<Vec<_>>().join("---\n")
}

struct SmartHostEnv {
    provider: PostfixSmartHost,
    _up: Process,
    relay: Relay,
    _dir: tempfile::TempDir,
}

impl SmartHostEnv {
    fn start() -> Result<SmartHostEnv> {
        let dir = tempfile::Builder::new()
            .prefix("postroad-provider-")
            .tempdir_in("/var/tmp")?;
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755))?;
        let provider = PostfixSmartHost::start(&dir.path().join("provider"), "first")?;
        let relay = new_relay(&nxdomain_server_address())?;
        relay.write_file("secrets/provider/username", USERNAME)?;
        relay.write_file("secrets/provider/password", "first\n")?;
        write_certificate(&relay.resource_dir().join("secrets/own"))?;
        relay.write_file("a.yaml", resources_yaml(&provider))?;
        let up = relay.start(&["--tls-ca", &provider.dir.join("tls.crt").to_string_lossy()])?;
        Ok(SmartHostEnv {
            provider,
            _up: up,
            relay,
            _dir: dir,
        })
    }

    fn logs(&self) -> String {
        let ours = self.relay.read_log();
        format!(
            "-- postroad --\n{ours}\n-- provider --\n{}",
            self.provider.postfix.read_log()
        )
    }

    fn send_from_domain(&self, domain: &str) -> Result<()> {
        let server = self.relay.smtp_address();
        let send = format!("send --server {server} --from web@{domain} --to alice@away.test");
        self.relay.run(&Vec::from_iter(send.split(' '))).map(drop)
    }

    fn expect_delivered_count(&self, messages: usize) -> Result<()> {
        let arrived = poll_until(|| self.provider.delivered_count() >= messages);
        let count = self.provider.delivered_count();
        ensure!(
            arrived && count == messages,
            "{count} messages instead of {messages}; {}",
            self.relay.run(&["queue", "list"])?
        );
        Ok(())
    }
}

fn with_smart_host(test: impl FnOnce(&SmartHostEnv) -> Result<()>) {
    if !(has_postfix() && has_programs(&["perl"])) {
        return;
    }
    let outcome = SmartHostEnv::start().and_then(|world| {
        test(&world).with_context(|| format!("in this world:\n{}", world.logs()))
    });
    if let Err(error) = outcome {
        panic!("{error:#}");
    }
}

#[test]
fn smart_host_login_works_and_defers_on_wrong_password() {
    with_smart_host(|world| {
        for (_, domain) in SASL_MECHANISMS_AND_DOMAINS {
            world.send_from_domain(domain)?;
        }
        world.expect_delivered_count(SASL_MECHANISMS_AND_DOMAINS.len())?;
        for (mechanism, _) in SASL_MECHANISMS_AND_DOMAINS {
            let expected = format!("sasl_method={mechanism}, sasl_username={USERNAME}");
            let log = world.provider.postfix.read_log();
            ensure!(log.contains(&expected), "nobody logged in by {mechanism}");
        }
        // Change the password at the provider only, so that the relay's stored password becomes
        // wrong.
        set_password(&world.provider.dir, "second")?;
        // Wait until the relay's connections close, because an existing login stays valid until
        // then.
        let ended = || {
            let log = world.provider.postfix.read_log();
            log.matches("disconnect from").count() >= SASL_MECHANISMS_AND_DOMAINS.len()
        };
        ensure!(poll_until(ended), "an idle connection stays open");
        let (_, domain) = SASL_MECHANISMS_AND_DOMAINS[0];
        world.send_from_domain(domain)?;
        let waits = || {
            world
                .relay
                .run(&["queue", "list"])
                .is_ok_and(|list| list.contains("535"))
        };
        ensure!(
            poll_until(waits),
            "it does not wait: {}",
            world.relay.run(&["queue", "list"])?
        );
        world
            .relay
            .write_file("secrets/provider/password", "second\n")?;
        // With the new password in place, the message must be retried and delivered without manual
        // action, before the ordinary retry after a minute.
        let written = Instant::now();
        world.expect_delivered_count(SASL_MECHANISMS_AND_DOMAINS.len() + 1)?;
        check_time_limit("the retry", written.elapsed(), Duration::from_secs(30))
    });
}

#[test]
fn mail_is_deferred_until_client_certificate_is_trusted() {
    with_smart_host(|world| {
        world.send_from_domain("connector.example")?;
        let list = || {
            world
                .relay
                .run(&["queue", "list", "-o", "json"])
                .unwrap_or_default()
        };
        let waits = || list().contains("certificate");
        ensure!(poll_until(waits), "it does not wait: {}", list());
        world.expect_delivered_count(0)?;
        for file in ["tls.crt", "tls.key"] {
            let own = world.relay.resource_dir().join("secrets/own");
            fs::copy(world.provider.dir.join("known").join(file), own.join(file))?;
        }
        world.expect_delivered_count(1)
    });
}
