//! The settings that must be known before a delivery node starts; the rest comes with the catalog.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use resource::{DeliverySettings, ProcessName, SmartHost, TlsPolicy};

use crate::http::Proxies;
use lease::FENCE_TIMEOUT;
use lease::KEEPALIVE_INTERVAL;

/// What a delivery node is told at its start.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's name, for the queue and for people.
    pub name: String,
    /// What it calls itself in EHLO, as far as the process knows it: the catalog may have another name. MX records that name it
    /// are loops.
    pub hostname: ProcessName,
    /// Where the journal is. One process uses it.
    pub data_dir: PathBuf,
    /// Addresses that this relay listens on; hosts with one of them are loops.
    pub own_addresses: Vec<IpAddr>,
    /// What other nodes of this relay are called, beside what the catalog says; MX hosts with such a name are loops.
    pub own_names: Vec<String>,
    /// Where this very process accepts mail.
    pub own_listen: Vec<SocketAddr>,
    /// Port of hosts found by MX, an address or an address literal: 25, but for tests.
    pub smtp_port: u16,
    /// Port of the hosts that serve MTA-STS policies: 443, but for tests.
    pub policy_port: u16,
    /// Next hops are reached over IPv4 only, whatever is declared.
    pub ipv4_only: bool,
    /// Smart hosts without a login may have any certificate where the catalog requires TLS of them.
    pub smart_host_any_certificate: bool,
    /// CAs beside the well-known ones, in PEM, whose certificates a next hop may have where TLS is required.
    pub tls_ca: Option<PathBuf>,
    /// The file with the token that the pool's smart hosts use for workload identity federation.
    pub federated_token_file: Option<PathBuf>,
    /// The proxies for token requests, MTA-STS policies and webhooks.
    pub proxies: Proxies,
    /// How long a connection without work stays open for the next message.
    pub idle: Duration,
    /// How often each lease session is kept alive.
    pub keepalive_interval: Duration,
    /// Without an answer of a shard's leader for this long, nothing more is begun or finished under its lease session.
    /// Shorter only in tests; never longer, for the queue gives the items away after 30 s.
    pub fence_after: Duration,
    /// How much of people's addresses the log shows; `None`: as the RelayCluster says.
    pub log_addresses: Option<mail::AddressDetail>,
    /// Overrides the catalog's limits and timeouts; `None` but for tests.
    pub settings: Option<DeliverySettings>,
    /// The test domain of `postroad dev`. Its keys sign for every author without keys, and only
    /// mail to it gets a signed return path, so that other mail keeps its envelope sender.
    /// With it, the node refuses every next hop that is not on loopback.
    pub test_domain: Option<&'static str>,
}

/// A connection without work is closed after this: servers close them after minutes, and a burst's messages come sooner.
pub const IDLE_DEFAULT: Duration = Duration::from_secs(10);

/// Port of the SMTP relay service (RFC 5321 section 4.5.4.2).
pub const SMTP_PORT: u16 = 25;

/// Port of HTTPS, over which MTA-STS policies are served (RFC 8461 section 3.3).
pub const POLICY_PORT: u16 = 443;

impl Config {
    /// With the defaults of a relay on the internet.
    pub fn new(
        name: impl Into<String>,
        hostname: ProcessName,
        data_dir: impl Into<PathBuf>,
    ) -> Config {
        Config {
            name: name.into(),
            hostname,
            data_dir: data_dir.into(),
            own_addresses: Vec::new(),
            own_names: Vec::new(),
            own_listen: Vec::new(),
            smtp_port: SMTP_PORT,
            policy_port: POLICY_PORT,
            ipv4_only: false,
            smart_host_any_certificate: false,
            tls_ca: None,
            federated_token_file: None,
            proxies: Proxies::default(),
            idle: IDLE_DEFAULT,
            keepalive_interval: KEEPALIVE_INTERVAL,
            fence_after: FENCE_TIMEOUT,
            log_addresses: None,
            settings: None,
            test_domain: None,
        }
    }
    /// A smart host of the catalog, as mail goes there. A password is shown only to a host that has proved who it is, whatever is
    /// declared.
    pub(crate) fn smart_host(&self, mut host: SmartHost) -> SmartHost {
        let tls = &mut host.target.tls;
        match (*tls, &host.login) {
            (TlsPolicy::Implicit, _) => {}
            (_, Some(_)) => *tls = TlsPolicy::Required,
            (TlsPolicy::Required, None) if self.smart_host_any_certificate => {
                *tls = TlsPolicy::Encrypted;
            }
            _ => {}
        }
        host
    }
}

#[cfg(test)]
mod tests {
    use resource::{Host, SmartHostLimits, SmartHostLogin, Target};

    use super::*;

    /// Its file says `Required`, for programs that know no `Encrypted`.
    #[test]
    fn a_smart_host_with_any_certificate_is_never_reached_in_clear() {
        let mut config = Config::new("n", ProcessName::default(), "d");
        let smart_host = |config: &Config, tls, login| {
            let target = Target {
                host: Host::Name("mx.test".into()),
                port: 25,
                tls,
                lmtp: false,
                ca: None,
            };
            let host = SmartHost {
                target,
                login,
                sender: None,
                limits: SmartHostLimits::default(),
                rewrites: Default::default(),
                single_signature: false,
                recipient_domains: Default::default(),
                owner: None,
            };
            config.smart_host(host).target.tls
        };
        let tls = |config: &Config, tls| smart_host(config, tls, None);
        assert_eq!(tls(&config, TlsPolicy::Required), TlsPolicy::Required);
        config.smart_host_any_certificate = true;
        assert_eq!(tls(&config, TlsPolicy::Required), TlsPolicy::Encrypted);
        assert_eq!(tls(&config, TlsPolicy::Implicit), TlsPolicy::Implicit);
        for declared in [
            TlsPolicy::Off,
            TlsPolicy::Opportunistic,
            TlsPolicy::Required,
        ] {
            let login = SmartHostLogin {
                credential: "shop/ses".into(),
                username: None,
                oauth: None,
                by_certificate: false,
                mechanism: None,
            };
            let with_login = smart_host(&config, declared, Some(login));
            assert_eq!(with_login, TlsPolicy::Required, "{declared:?}");
        }
    }
}
