//! Smart host settings of DeliveryPools and RelayDomains. A smart host is an upstream relay that
//! accepts our outbound mail.

use serde::{Deserialize, Serialize};

#[cfg(feature = "kube")]
use crate::kind::rules;

/// A relay that takes our outbound mail.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(
    feature = "kube",
    derive(schemars::JsonSchema),
    schemars(extend("x-kubernetes-validations" = [
        rules::LOGIN_NEEDS_VERIFIED_TLS,
        rules::SMART_HOST_CA_NEEDS_TLS,
    ]))
)]
#[serde(rename_all = "camelCase")]
pub struct SmartHostSpec {
    /// Host name or IP address.
    #[cfg_attr(feature = "kube", schemars(length(min = 1, max = 253)))]
    pub host: String,
    /// TCP port; 587 when absent (RFC 6409).
    #[serde(default = "submission_port")]
    #[cfg_attr(feature = "kube", schemars(range(min = 1, max = 65535)))]
    pub port: u16,
    /// TLS policy for this host. Absent: `Required` with `auth`, else `Opportunistic`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<SmartHostTls>,
    /// A Secret of the same namespace whose `ca.crt` holds CAs, or the server's own certificate,
    /// in PEM. They are trusted for this server only, beside the usual roots. Needs a `tls` that
    /// checks certificates. Without Kubernetes: the file `secrets/<caSecretName>/ca.crt`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::secret_name"))]
    pub ca_secret_name: Option<String>,
    /// How the relay logs in to this host. Absent: no login.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auth: Option<SmartHostAuth>,
    /// Sender address for all mail to this host, for providers that accept only the account's own
    /// address. It replaces the address in From and in the envelope, and the author moves to
    /// Reply-To. In a RelayDomain it cannot be in another namespace's domain. Absent: the sender is
    /// unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::address"))]
    pub sender: Option<String>,
    /// Recipient domains routed to this host, as `partner.example` or `*.partner.example`. Their
    /// mail goes only to hosts that list them. Empty: the host takes all domains that no host
    /// lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(
        feature = "kube",
        schemars(length(max = 64), inner(length(min = 1, max = 253)))
    )]
    pub recipient_domains: Vec<String>,
    /// The provider that runs the host. Its documented limits become the defaults for `limits`, and
    /// DKIM skips the header fields that it rewrites.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provider: Option<SmartHostProvider>,
    /// Limits for this host across all delivery nodes. Mail over a limit waits in the queue.
    #[serde(default, skip_serializing_if = "SmartHostLimitsSpec::is_none")]
    pub limits: SmartHostLimitsSpec,
}

/// Providers whose limits are known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum SmartHostProvider {
    /// A mailbox of Exchange Online, at smtp.office365.com: 3 connections, 30 messages a minute,
    /// 10,000 recipients a day, 500 per message.
    ExchangeOnline,
    /// A personal account or a trial one, at smtp.gmail.com: 500 recipients a day, 100 per message.
    Gmail,
    /// A mailbox of Google Workspace, at smtp.gmail.com: 2,000 recipients a day, 100 per message.
    GoogleWorkspace,
    /// The SMTP relay service of Google Workspace, at smtp-relay.gmail.com: 10,000 recipients a
    /// day, 100 per message.
    GoogleWorkspaceRelay,
    /// 50 recipients per message, and one DKIM signature, which leaves out the fields that SES
    /// writes itself. Its rates are each account's own: write them as `limits`.
    AmazonSES,
    /// 10,000 connections, 1,000 recipients per message.
    SendGrid,
    /// 1,000 recipients per message.
    Mailgun,
    /// 50 recipients per message. It writes Message-ID itself.
    Postmark,
}

/// Limits for a smart host across all delivery nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct SmartHostLimitsSpec {
    /// Open connections of all nodes together; nodes take turns when there are fewer connections
    /// than nodes. 0: as many as the pool's limits allow. Absent: as `provider` has it, else 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(range(min = 0, max = 10000)))]
    pub connections: Option<u32>,
    /// Messages per second across all nodes. 0 or absent: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(range(min = 0, max = 1000000)))]
    pub messages_per_second: Option<u32>,
    /// Messages per minute across all nodes, spread evenly. 0: no limit. Absent: the default of
    /// `provider`, else 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(range(min = 0, max = 4294967295u32)))]
    pub messages_per_minute: Option<u32>,
    /// Messages per hour across all nodes, spread evenly. 0 or absent: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(range(min = 0, max = 4294967295u32)))]
    pub messages_per_hour: Option<u32>,
    /// Recipients in any 24 hours. The queue keeps the count, so it survives restarts. 0: no limit.
    /// Absent: the default of `provider`, else 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(range(min = 0, max = 4294967295u32)))]
    pub recipients_per_day: Option<u32>,
    /// Recipients per transaction; the rest follow in further transactions. 0: no limit. Absent:
    /// the default of `provider`, else 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(range(min = 0, max = 4294967295u32)))]
    pub recipients_per_message: Option<u32>,
}

impl SmartHostLimitsSpec {
    /// Returns true if no limit is set.
    fn is_none(&self) -> bool {
        *self == SmartHostLimitsSpec::default()
    }
}

impl SmartHostSpec {
    /// Returns the configured TLS policy, or the default, which depends on `auth`.
    pub fn tls(&self) -> SmartHostTls {
        let usual = match self.auth {
            Some(_) => SmartHostTls::Required,
            None => SmartHostTls::Opportunistic,
        };
        self.tls.unwrap_or(usual)
    }
}

/// TLS policy for a smart host. Absent: `Required` with `auth`, to protect the credentials, else
/// `Opportunistic`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum SmartHostTls {
    /// STARTTLS if offered, without verifying the certificate; otherwise plaintext.
    Opportunistic,
    /// STARTTLS is required, but the certificate is not verified. This protects against
    /// eavesdropping but not a man in the middle.
    Encrypted,
    /// STARTTLS is required, with a certificate for the host from a trusted CA.
    Required,
    /// As `Required`, but TLS begins with the connection (RFC 8314).
    Implicit,
}

/// How the relay authenticates to a smart host: with a password, OAuth tokens or a client
/// certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(
    feature = "kube",
    derive(schemars::JsonSchema),
    schemars(extend("x-kubernetes-validations" = [
        rules::SECRET_OR_CLIENT_CERTIFICATE,
        rules::CLIENT_CERTIFICATE_EXCLUDES_LOGIN,
        rules::WORKLOAD_IDENTITY_FIELDS,
        rules::MECHANISM_MATCHES_CREDENTIAL,
    ]))
)]
#[serde(rename_all = "camelCase")]
pub struct SmartHostAuth {
    /// The Secret, of the same namespace, that holds `password`, or what `oauth.credential` needs,
    /// and perhaps `username`. Without Kubernetes: the directory `secrets/<secretName>` beside the
    /// resources, with files of these names.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::secret_name"))]
    pub secret_name: String,
    /// A client certificate to authenticate with instead of a login. It is presented only to this
    /// host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_certificate: Option<ClientCertificateSpec>,
    /// Name to log in with; with `oauth` the mailbox that mail is sent as. Absent: `username` of
    /// the Secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(length(min = 1, max = 254)))]
    pub username: Option<String>,
    /// Logs in with OAuth 2.0 tokens instead of a password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oauth: Option<OAuthSpec>,
    /// The only SASL mechanism to use. Absent: the best one that the host offers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mechanism: Option<AuthMechanism>,
}

/// A SASL mechanism for logging in to a smart host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum AuthMechanism {
    /// Sends name and password (RFC 4616).
    #[serde(rename = "PLAIN")]
    Plain,
    /// Sends name and password in two steps.
    #[serde(rename = "LOGIN")]
    Login,
    /// Proves the password without sending it (RFC 7677).
    #[serde(rename = "SCRAM-SHA-256")]
    ScramSha256,
    /// Sends a token in the format of Google and Microsoft. Needs `oauth`.
    #[serde(rename = "XOAUTH2")]
    XOAuth2,
    /// Sends a token in the standard format (RFC 7628). Needs `oauth`.
    #[serde(rename = "OAUTHBEARER")]
    OAuthBearer,
}

impl SmartHostAuth {
    /// Whether tokens are requested with the node's own identity, and so without a Secret.
    pub fn uses_workload_identity(&self) -> bool {
        let credential = self.oauth.as_ref().map(|oauth| oauth.credential);
        credential == Some(OAuthCredential::WorkloadIdentity)
    }

    /// Returns the name of the Secret with the credentials or certificate. Empty with workload
    /// identity.
    pub fn credential_secret_name(&self) -> &str {
        let certificate = self.client_certificate.as_ref();
        certificate.map_or(&self.secret_name, |certificate| &certificate.secret_name)
    }
}

/// A TLS client certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct ClientCertificateSpec {
    /// A Secret of type kubernetes.io/tls of the same namespace. Without Kubernetes: the directory
    /// `secrets/<secretName>` beside the resources, with files `tls.crt` and `tls.key`.
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::secret_name"))]
    pub secret_name: String,
}

/// OAuth 2.0 token settings (RFC 6749 section 4.4).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct OAuthSpec {
    /// The token endpoint, `https://`. It may be at a private address only with the RelayCluster's
    /// `access.privateTokenEndpoints`.
    #[serde(rename = "tokenURL")]
    #[cfg_attr(
        feature = "kube",
        schemars(length(max = 2048), regex(pattern = "^https://[^/?#@]+([/?][^#]*)?$"))
    )]
    pub token_url: String,
    /// Id of the application at the provider.
    #[cfg_attr(feature = "kube", schemars(length(min = 1, max = 256)))]
    pub client_id: String,
    /// The requested scope, like `https://outlook.office365.com/.default`. Absent: the provider's
    /// default.
    #[serde(default)]
    #[cfg_attr(feature = "kube", schemars(length(max = 1024)))]
    pub scope: String,
    /// What the relay presents to get a token. Absent: `ClientSecret`.
    #[serde(default, skip_serializing_if = "OAuthCredential::is_default")]
    pub credential: OAuthCredential,
}

/// What the relay presents to the token endpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum OAuthCredential {
    /// The Secret's `client-secret`.
    #[default]
    ClientSecret,
    /// The Secret's `refresh-token`, and its `client-secret` if it has one.
    RefreshToken,
    /// An assertion that is signed with the Secret's `tls.key`, for its `tls.crt`.
    Certificate,
    /// The token of the delivery pods' ServiceAccount, or the node's `--federated-token-file`.
    /// Only in a DeliveryPool. Needs `username`, and no `secretName`.
    WorkloadIdentity,
}

impl OAuthCredential {
    /// Returns true for the default credential type. The default is not serialized, because older
    /// versions reject a file that has the field.
    pub(crate) fn is_default(&self) -> bool {
        *self == OAuthCredential::default()
    }
}

fn submission_port() -> u16 {
    587
}
