//! Protobuf messages for the bodies of config documents, as release 3 has them.

use bytes::Bytes;

use super::{AddressTableBody, AliasesBody, ForwardingBody, PacingBody, SenderRulesBody};

/// The field that the bodies of all resources share.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct AdditionsBody {
    /// The resource's [`crate::Additions`] as JSON, or empty if it sets none.
    #[prost(string, tag = "100")]
    pub additions: String,
}

/// The settings of a RelayCluster that nodes need.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ClusterBody {
    /// DNS servers as `ip:port`. Empty uses the system's.
    #[prost(string, repeated, tag = "1")]
    pub resolvers: Vec<String>,
    /// The retry schedule for deferred mail.
    #[prost(message, optional, tag = "2")]
    pub retry: Option<RetryScheduleBody>,
    /// How much of each email address is logged: 0 all of it, 1 only the domain, 2 nothing.
    #[prost(uint32, tag = "4")]
    pub log_addresses: u32,
    /// The relay's hostname as lowercase A-labels, or empty if unset.
    #[prost(string, tag = "3")]
    pub hostname: String,
    /// Token endpoints of smart hosts may be at private addresses.
    #[prost(bool, tag = "5")]
    pub private_token_endpoints: bool,
    /// Domains and addresses that mail may be delivered to; empty: all.
    #[prost(string, repeated, tag = "6")]
    pub only_to: Vec<String>,
    /// The address that all other mail is redirected to, or empty for none.
    #[prost(string, tag = "7")]
    pub redirect_to: String,
    /// Retention settings for event history. If absent, the defaults apply.
    #[prost(message, optional, tag = "8")]
    pub events: Option<EventRetentionBody>,
    /// Automatic suppression; absent: the defaults.
    #[prost(message, optional, tag = "9")]
    pub suppression: Option<SuppressionBody>,
    /// Private networks that webhooks may reach, CIDR.
    #[prost(string, repeated, tag = "10")]
    pub sink_networks: Vec<String>,
    /// Delivery rate settings: provider limits, tenant weights and reply rules. If absent, the
    /// built-in ones apply.
    #[prost(message, optional, tag = "11")]
    pub pacing: Option<PacingBody>,
    /// Private networks in which next hops are allowed. If absent, all are allowed.
    #[prost(message, optional, tag = "12")]
    pub next_hop_networks: Option<NetworksBody>,
    /// Login tokens with a longer lifetime than this, in seconds, are rejected. If absent, the
    /// default applies.
    #[prost(uint32, optional, tag = "13")]
    pub max_token_lifetime_seconds: Option<u32>,
    /// The inbox server that gets all mail that `only_to` does not name.
    #[prost(message, optional, tag = "14")]
    pub catch: Option<MailServerBody>,
    /// Thresholds for senders' bounce and complaint rates. If absent, the rates are not computed.
    #[prost(message, optional, tag = "60")]
    pub reputation: Option<super::reputation::ReputationBody>,
    /// Which DeliveryPool sends which mail. Only the operator writes it.
    #[prost(message, repeated, tag = "45")]
    pub delivery_pools: Vec<crate::PoolAssignment>,
    /// Block lists on which the relay's own addresses and domains are looked up.
    #[prost(message, optional, tag = "46")]
    pub block_list_checks: Option<crate::BlockListChecks>,
    /// The resource's [`crate::Additions`] as JSON, or empty if it sets none.
    #[prost(string, tag = "100")]
    pub additions: String,
}

impl ClusterBody {
    /// Placeholder address that replaces an empty `only_to` when `catch` is set. An older node that
    /// does not support `catch` then bounces mail instead of delivering it to the real recipients.
    pub(crate) const CATCH_PLACEHOLDER_ADDRESS: &str = "nobody@catch.invalid";

    /// Returns `onlyTo` as it was declared, without the placeholder that is inserted for older
    /// nodes.
    pub fn declared_only_to(&self) -> &[String] {
        if self.catch.is_some() && self.only_to == [Self::CATCH_PLACEHOLDER_ADDRESS] {
            return &[];
        }
        &self.only_to
    }
}

/// A list of networks, wrapped in a message so that an empty list can be distinguished from an
/// absent one.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct NetworksBody {
    /// The networks, in CIDR notation.
    #[prost(string, repeated, tag = "1")]
    pub networks: Vec<String>,
}

/// The retry schedule for deferred mail.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct RetryScheduleBody {
    /// Delay after the first deferral, in seconds.
    #[prost(uint32, tag = "1")]
    pub first_seconds: u32,
    /// Maximum delay between attempts, in seconds.
    #[prost(uint32, tag = "2")]
    pub max_seconds: u32,
    /// Age in hours at which mail is bounced.
    #[prost(uint32, tag = "3")]
    pub give_up_after_hours: u32,
    /// Age in hours at which a delay notification is sent, or 0 for never.
    #[prost(uint32, tag = "4")]
    pub delay_notice_after_hours: u32,
}

/// The settings of a RelayDomain whose claim to its domain name was accepted.
#[derive(Clone, PartialEq, prost::Message)]
pub struct DomainBody {
    /// The declared domain, as lower-case A-labels.
    #[prost(string, tag = "1")]
    pub domain: String,
    /// The tenant responsible for the domain's mail: the resource's namespace.
    #[prost(string, tag = "2")]
    pub tenant: String,
    /// Present if mail to the domain is accepted.
    #[prost(message, optional, tag = "3")]
    pub inbound: Option<InboundBody>,
    /// Present if mail from the domain is accepted.
    #[prost(message, optional, tag = "4")]
    pub outbound: Option<OutboundBody>,
    /// Present if the domain was removed but queued mail still needs its settings. `domain` is then
    /// a placeholder and `inbound` and `outbound` are absent, so older nodes accept no mail for it
    /// either.
    #[prost(message, optional, tag = "5")]
    pub retired: Option<RemovedDomainBody>,
    // Tag 6 is taken: release 3 writes it, and no release reads it from a stored document.
    /// Present if the domain has alias entries or files.
    #[prost(message, optional, tag = "7")]
    pub alias_table: Option<AddressTableBody>,
    /// Present if the domain has a sender map.
    #[prost(message, optional, tag = "8")]
    pub sender_table: Option<AddressTableBody>,
    /// Present if the domain has aliases or a catch-all.
    #[prost(message, optional, tag = "10")]
    pub aliases: Option<AliasesBody>,
    /// The resource's [`crate::Additions`] as JSON, or empty if it sets none.
    #[prost(string, tag = "100")]
    pub additions: String,
}

/// Routing and signing settings of a removed domain, kept for queued mail. No new mail is accepted
/// under them.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RemovedDomainBody {
    /// The removed domain, as lower-case A-labels.
    #[prost(string, tag = "1")]
    pub domain: String,
    /// Routing for mail to the domain.
    #[prost(message, optional, tag = "2")]
    pub inbound: Option<InboundBody>,
    /// Signing for mail from the domain.
    #[prost(message, optional, tag = "3")]
    pub outbound: Option<OutboundBody>,
    /// Removal time in Unix milliseconds.
    #[prost(uint64, tag = "4")]
    pub since_ms: u64,
}

/// Settings for mail to a domain.
#[derive(Clone, PartialEq, prost::Message)]
pub struct InboundBody {
    /// The mail class.
    #[prost(string, tag = "1")]
    pub class: String,
    /// Servers to deliver to. Empty means MX lookup.
    #[prost(message, repeated, tag = "2")]
    pub targets: Vec<MailServerBody>,
    /// Which of the domain's addresses exist. If absent, every address is accepted.
    #[prost(message, optional, tag = "3")]
    pub recipients: Option<RecipientCheckBody>,
    /// The DMARC verification mode: 0 Report, 1 Off, 2 Enforce.
    #[prost(uint32, tag = "4")]
    pub verification: u32,
    /// The address that gets a copy of each message.
    #[prost(string, optional, tag = "5")]
    pub archive: Option<String>,
    /// Present if the domain forwards mail.
    #[prost(message, optional, tag = "6")]
    pub forwarding: Option<ForwardingBody>,
}

/// Which addresses of a domain exist.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct RecipientCheckBody {
    /// How recipients are checked: 0 Any, 1 List, 2 CallForward.
    #[prost(uint32, tag = "1")]
    pub mode: u32,
    /// For mode 1: sorted hashes of addresses and local parts
    /// ([`crate::RecipientValidation::List`]).
    #[prost(fixed32, repeated, tag = "2")]
    pub list: Vec<u32>,
}

/// A mail server.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct MailServerBody {
    /// The server's host name or IP address.
    #[prost(string, tag = "1")]
    pub host: String,
    /// TCP port.
    #[prost(uint32, tag = "2")]
    pub port: u32,
    /// The TLS policy: 0 Opportunistic, 1 Off, 2 Required, 3 Implicit.
    #[prost(uint32, tag = "3")]
    pub tls: u32,
    /// If set while `tls` is 2 (Required), the policy is Encrypted: TLS without certificate
    /// verification. Encrypted has no number of its own, because older nodes would reject the whole
    /// domain and might misroute mail or send it in plaintext. They read it as Required, which at
    /// worst defers mail.
    #[prost(bool, tag = "4")]
    pub any_certificate: bool,
    /// The LMTP port, or 0 for SMTP. If set, `port` is 0, so older nodes fail to connect and defer
    /// mail instead of having it rejected by an LMTP server.
    #[prost(uint32, tag = "5")]
    pub lmtp_port: u32,
    /// Name of the CA bundle ([`CaBundleBody`]) in the same namespace that is trusted for this
    /// server. Empty for none.
    #[prost(string, tag = "6")]
    pub ca_secret: String,
}

/// The certificates of a Secret that a `caSecretName` names.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct CaBundleBody {
    /// DER-encoded certificates.
    #[prost(bytes = "vec", repeated, tag = "1")]
    pub certificates: Vec<Vec<u8>>,
    /// Whether a DeliveryPool references this bundle in `egress.caSecretName`. Only the operator
    /// sets this, because the edge nodes that it runs never receive the pool itself.
    #[prost(bool, tag = "2")]
    pub of_pool: bool,
}

/// Settings for one-click unsubscribe links.
#[derive(Clone, PartialEq, prost::Message)]
pub struct UnsubscribeBody {
    /// The scheme, host and port of the links.
    #[prost(string, tag = "1")]
    pub url: String,
    /// The traffic classes whose mail gets links.
    #[prost(string, repeated, tag = "2")]
    pub classes: Vec<String>,
}

/// Settings for mail from a domain.
#[derive(Clone, PartialEq, prost::Message)]
pub struct OutboundBody {
    /// The mail class.
    #[prost(string, tag = "1")]
    pub class: String,
    /// Client networks allowed to send, in CIDR notation.
    #[prost(string, repeated, tag = "2")]
    pub networks: Vec<String>,
    /// Whether mail should be signed. `signing` overrides this, so use [`OutboundBody::signing`].
    #[prost(bool, tag = "3")]
    pub sign: bool,
    /// If no key can sign, defer mail instead of sending it unsigned.
    #[prost(bool, tag = "4")]
    pub defer_unsigned: bool,
    /// Smart hosts in order of preference. Empty uses those of the delivery pool.
    #[prost(message, repeated, tag = "5")]
    pub smart_hosts: Vec<SmartHostBody>,
    /// Sending limits shared by all networks.
    #[prost(message, optional, tag = "6")]
    pub limits: Option<HourlyLimitsBody>,
    /// Signing settings for a domain with smart hosts. Older nodes would bypass the smart hosts.
    /// They instead read `sign` and `defer_unsigned`, find no key ([`DkimKeyBody::signed_domain`])
    /// and defer the mail.
    #[prost(message, optional, tag = "7")]
    pub signing: Option<DkimSigningBody>,
    /// Domain of signed return paths; empty: the sender's address is kept.
    #[prost(string, tag = "8")]
    pub return_path_domain: String,
    /// Header fields to sign in addition to the usual ones.
    #[prost(string, repeated, tag = "9")]
    pub sign_headers: Vec<String>,
    /// The history keeps the subject of the domain's mail.
    #[prost(bool, tag = "10")]
    pub record_subject: bool,
    /// Present if the domain changes or copies submitted mail.
    #[prost(message, optional, tag = "11")]
    pub sender_rules: Option<SenderRulesBody>,
    /// Present if some of the domain's mail gets unsubscribe links.
    #[prost(message, optional, tag = "65")]
    pub unsubscribe: Option<UnsubscribeBody>,
}

impl OutboundBody {
    /// Returns the effective signing settings.
    pub fn signing(&self) -> DkimSigningBody {
        let usual = DkimSigningBody {
            sign: self.sign,
            defer_unsigned: self.defer_unsigned,
        };
        self.signing.unwrap_or(usual)
    }
}

/// How the mail of a domain is signed.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct DkimSigningBody {
    /// Whether mail should be signed.
    #[prost(bool, tag = "1")]
    pub sign: bool,
    /// If no key can sign, defer mail instead of sending it unsigned.
    #[prost(bool, tag = "2")]
    pub defer_unsigned: bool,
}

/// A relay that takes our outbound mail.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SmartHostBody {
    /// The server.
    #[prost(message, optional, tag = "1")]
    pub target: Option<MailServerBody>,
    /// Name of the [`CredentialBody`] in the same namespace, or empty for no login.
    #[prost(string, tag = "2")]
    pub secret: String,
    /// Login name. Empty uses the credential's.
    #[prost(string, tag = "3")]
    pub username: String,
    /// OAuth settings, used instead of a password.
    #[prost(message, optional, tag = "4")]
    pub oauth: Option<OAuthBody>,
    /// The address that mail is sent from; empty: the author's.
    #[prost(string, tag = "5")]
    pub sender: String,
    /// Maximum open connections to this host across all delivery nodes. With 0, only the pools'
    /// limits apply.
    #[prost(uint32, tag = "6")]
    pub connections: u32,
    /// Messages per minute across all delivery nodes, or 0 for no limit.
    #[prost(uint32, tag = "7")]
    pub messages_per_minute: u32,
    /// Maximum recipients in any 24 hours, or 0 for no limit.
    #[prost(uint32, tag = "8")]
    pub recipients_per_day: u32,
    /// Header fields that the smart host overwrites.
    #[prost(string, repeated, tag = "9")]
    pub rewrites: Vec<String>,
    /// The credential is a certificate. Older nodes look for a password, find none and defer the
    /// mail.
    #[prost(bool, tag = "10")]
    pub by_certificate: bool,
    /// Recipient domains and wildcards routed to this host. Empty means all that no other host
    /// lists.
    #[prost(string, repeated, tag = "11")]
    pub recipient_domains: Vec<String>,
    /// Messages per second across all delivery nodes, or 0 for no limit.
    #[prost(uint32, tag = "12")]
    pub messages_per_second: u32,
    /// Messages per hour across all delivery nodes, or 0 for no limit.
    #[prost(uint32, tag = "13")]
    pub messages_per_hour: u32,
    /// Maximum recipients in one SMTP transaction, or 0 for no limit.
    #[prost(uint32, tag = "14")]
    pub recipients_per_message: u32,
    /// The host refuses mail with more than one DKIM-Signature.
    #[prost(bool, tag = "15")]
    pub single_signature: bool,
    /// The only SASL mechanism to use; empty: the best one that the host offers.
    #[prost(string, tag = "16")]
    pub mechanism: String,
}

/// OAuth settings for a smart host.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct OAuthBody {
    /// The token endpoint's `https://` URL.
    #[prost(string, tag = "1")]
    pub token_url: String,
    /// Id of the application at the provider.
    #[prost(string, tag = "2")]
    pub client_id: String,
    /// The requested OAuth scope.
    #[prost(string, tag = "3")]
    pub scope: String,
    /// The credential type: 0 ClientSecret, 1 RefreshToken, 2 Certificate, 3 WorkloadIdentity
    /// (which nodes reject).
    #[prost(uint32, tag = "4")]
    pub credential: u32,
}

/// Hourly sending limits across all edge nodes.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct HourlyLimitsBody {
    /// Messages per hour, or 0 for no limit.
    #[prost(uint32, tag = "1")]
    pub messages_per_hour: u32,
    /// Recipients per hour, or 0 for no limit.
    #[prost(uint32, tag = "2")]
    pub recipients_per_hour: u32,
}

/// An account for edge nodes. Its tenant is the namespace in the document key.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct AccountBody {
    /// Name to log in with.
    #[prost(string, tag = "1")]
    pub username: String,
    /// Password verifiers (RFC 5803), never plaintext passwords.
    #[prost(string, repeated, tag = "2")]
    pub verifiers: Vec<String>,
    /// Sender addresses that the account may use, each like `shop.example`, `*.shop.example` or
    /// `ann@shop.example`.
    #[prost(string, repeated, tag = "3")]
    pub senders: Vec<String>,
    /// The mail class. Empty uses the class of the first sender's domain.
    #[prost(string, tag = "4")]
    pub class: String,
    /// Networks allowed to log in, in CIDR notation. Empty allows all.
    #[prost(string, repeated, tag = "5")]
    pub networks: Vec<String>,
    /// The account's sending limits.
    #[prost(message, optional, tag = "6")]
    pub limits: Option<HourlyLimitsBody>,
    /// The account may not log in.
    #[prost(bool, tag = "7")]
    pub suspended: bool,
    /// The ServiceAccount, of the same namespace, that logs in with its tokens; empty: none.
    #[prost(string, tag = "8")]
    pub service_account: String,
    /// API keys in their stored form, never the keys themselves.
    #[prost(string, repeated, tag = "9")]
    pub api_keys: Vec<String>,
    /// The account may send with a From in a domain that the relay does not know.
    #[prost(bool, tag = "10")]
    pub send_on_behalf: bool,
    /// Takes the place of `service_account` if the account's `access` is restricted.
    #[prost(string, tag = "11")]
    pub restricted_service_account: String,
    /// Takes the place of `api_keys` if the account's `access` is restricted.
    #[prost(string, repeated, tag = "12")]
    pub restricted_api_keys: Vec<String>,
    /// The resource's [`crate::Additions`] as JSON, or empty if it sets none.
    #[prost(string, tag = "100")]
    pub additions: String,
}

impl AccountBody {
    /// Moves the credentials that work with HTTP to where older edge nodes do not find them. Those
    /// nodes ignore `access`, and would serve the account with full rights.
    pub(crate) fn hide_http_credentials(&mut self) {
        self.restricted_service_account = std::mem::take(&mut self.service_account);
        self.restricted_api_keys = std::mem::take(&mut self.api_keys);
    }

    /// Returns the body with all credentials in `service_account` and `api_keys`. Never store it.
    #[must_use]
    pub fn with_all_credentials(mut self) -> AccountBody {
        self.service_account += &std::mem::take(&mut self.restricted_service_account);
        self.api_keys.append(&mut self.restricted_api_keys);
        self
    }
}

/// The issuer of ServiceAccount tokens.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct TokenIssuerBody {
    /// The issuer's name, as it appears in tokens.
    #[prost(string, tag = "1")]
    pub issuer: String,
    /// The issuer's public keys, as a JSON Web Key Set (RFC 7517).
    #[prost(string, tag = "2")]
    pub jwks: String,
}

/// An encrypted credential for logging in to a smart host.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct CredentialBody {
    /// Id of the key that encrypted the credential.
    #[prost(string, tag = "1")]
    pub seal: String,
    /// The 12-byte nonce.
    #[prost(bytes = "bytes", tag = "2")]
    pub nonce: Bytes,
    /// An encrypted [`crate::seal::SmartHostSecretBody`], followed by the AES-256-GCM tag.
    #[prost(bytes = "bytes", tag = "3")]
    pub sealed: Bytes,
}

/// A DKIM key for delivery nodes.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct DkimKeyBody {
    /// The signing domain as lower-case A-labels, or a placeholder if `domain_with_smart_hosts` is
    /// set. Read it through [`DkimKeyBody::signed_domain`].
    #[prost(string, tag = "1")]
    pub domain: String,
    /// The DKIM selector. The DNS record is at `<selector>._domainkey.<domain>`.
    #[prost(string, tag = "2")]
    pub selector: String,
    /// The signature algorithm: 1 RSA2048, 2 Ed25519.
    #[prost(uint32, tag = "3")]
    pub algorithm: u32,
    /// The key is used for signing. Otherwise it was only distributed in advance.
    #[prost(bool, tag = "4")]
    pub active: bool,
    /// Id of the key that encrypted the private key.
    #[prost(string, tag = "5")]
    pub seal: String,
    /// The 12-byte nonce.
    #[prost(bytes = "bytes", tag = "6")]
    pub nonce: Bytes,
    /// The encrypted private key (PKCS#8 PEM), followed by the AES-256-GCM tag.
    #[prost(bytes = "bytes", tag = "7")]
    pub sealed: Bytes,
    /// The real domain, if it has smart hosts. `domain` is then a placeholder, so nodes without
    /// smart host support find no key and defer the mail ([`OutboundBody::signing`]).
    #[prost(string, tag = "8")]
    pub domain_with_smart_hosts: String,
}

impl DkimKeyBody {
    /// Returns the domain that the key signs for.
    pub fn signed_domain(&self) -> &str {
        match self.domain_with_smart_hosts.as_str() {
            "" => &self.domain,
            domain => domain,
        }
    }
}

/// Retention settings for event history.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct EventRetentionBody {
    /// Number of days for which events are kept. 0 turns history off.
    #[prost(uint32, tag = "1")]
    pub days: u32,
    /// Maximum disk space for history, in percent of the storage volume.
    #[prost(uint32, tag = "2")]
    pub max_share_percent: u32,
}

/// Settings for automatically adding recipients to the suppression list.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SuppressionBody {
    /// Whether automatic suppression is enabled.
    #[prost(bool, tag = "1")]
    pub automatic: bool,
    /// Number of days until an automatic suppression entry expires.
    #[prost(uint32, tag = "2")]
    pub days: u32,
}

/// A webhook (EventSink) without its secrets. Its tenant is the namespace in the document key.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct EventSinkBody {
    /// The URL that event batches are posted to.
    #[prost(string, tag = "1")]
    pub url: String,
    /// The webhook receives the events of every tenant.
    #[prost(bool, tag = "2")]
    pub all_tenants: bool,
    /// The event kinds to send, as numbers of `events::EventKind`. Empty sends all.
    #[prost(uint32, repeated, tag = "3")]
    pub kinds: Vec<u32>,
    /// The mail classes whose events are sent. Empty sends all.
    #[prost(string, repeated, tag = "4")]
    pub classes: Vec<String>,
    /// Maximum events in one webhook request.
    #[prost(uint32, tag = "5")]
    pub batch_events: u32,
    /// Maximum time in seconds that an event waits for its batch to fill.
    #[prost(uint32, tag = "6")]
    pub batch_seconds: u32,
    /// Event delivery is suspended.
    #[prost(bool, tag = "7")]
    pub suspended: bool,
    /// The resource's [`crate::Additions`] as JSON, or empty if it sets none.
    #[prost(string, tag = "100")]
    pub additions: String,
}
