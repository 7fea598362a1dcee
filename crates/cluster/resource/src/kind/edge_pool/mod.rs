//! EdgePool: nodes that accept mail.

pub(crate) mod drain;
pub(crate) mod encode;
pub(crate) mod extension;
pub(crate) mod filters;
pub(crate) mod source;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::kind::autoscaling::Autoscaling;
use crate::kind::common::{ClusterRef, Condition, Template};
use crate::kind::issuer_ref::IssuerRef;
#[cfg(feature = "kube")]
use crate::kind::rules;
use extension::SmtpExtension;
use filters::{BlockListSpec, MilterSpec};
use source::AllowedSource;

/// A pool of edge nodes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(
    feature = "kube",
    derive(kube::CustomResource, schemars::JsonSchema),
    kube(
        group = "postroad.dev",
        version = "v1alpha1",
        kind = "EdgePool",
        namespaced,
        status = "EdgePoolStatus",
        derive = "PartialEq",
        shortname = "ep",
        category = "postroad",
        doc = "The edge nodes of a RelayCluster, which accept mail over SMTP and HTTP.",
        scale(
            spec_replicas_path = ".spec.replicas",
            status_replicas_path = ".status.replicas",
            label_selector_path = ".status.selector"
        ),
        printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.clusterRef.name"),
        printcolumn(name = "Desired", type_ = "integer", json_path = ".spec.replicas"),
        printcolumn(
            name = "Autoscaled",
            type_ = "integer",
            json_path = ".status.autoscaledReplicas",
            priority = 1
        ),
        printcolumn(name = "Ready-Pods", type_ = "integer", json_path = ".status.readyReplicas"),
        printcolumn(name = "Address", type_ = "string", json_path = ".status.addresses[0]"),
        printcolumn(
            name = "Ready",
            type_ = "string",
            json_path = ".status.conditions[?(@.type=='Ready')].status"
        ),
        printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
        validation = crate::schema::short_name_rule()
    ),
    schemars(extend("x-kubernetes-validations" = [
        rules::LISTENERS_REQUIRED,
        rules::UNIQUE_PORTS,
        rules::UNIQUE_CONTAINER_PORTS,
        rules::SAME_STARTTLS_MODE,
        rules::TLS_NEEDS_CERTIFICATE,
        rules::LOAD_BALANCER_FIELDS_NEED_TYPE,
        rules::PROXY_PROTOCOL_NEEDS_NETWORKS,
        rules::NO_MANUAL_SCALING_WHILE_AUTOSCALED,
    ]))
)]
#[serde(rename_all = "camelCase", default)]
pub struct EdgePoolSpec {
    /// The RelayCluster that this pool belongs to.
    #[cfg_attr(
        feature = "kube",
        schemars(extend("x-kubernetes-validations" = [rules::CLUSTER_REF_IMMUTABLE]))
    )]
    pub cluster_ref: ClusterRef,
    /// Number of nodes. While `autoscaling` is set, this has no effect and changes are rejected.
    #[cfg_attr(feature = "kube", schemars(range(min = 0, max = 500)))]
    pub replicas: i32,
    /// Lets the operator choose the number of nodes from their load. Kubernetes only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub autoscaling: Option<Autoscaling>,
    /// Ports that mail is accepted on. Needed on Kubernetes; elsewhere the program's flags say
    /// where it listens.
    #[cfg_attr(
        feature = "kube",
        schemars(length(max = 8)),
        schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))
    )]
    pub listeners: Vec<Listener>,
    /// Whether a pool without another certificate offers STARTTLS to every client with a
    /// self-signed one; otherwise it does so only where accounts log in. Absent: true, unless the
    /// pool already runs without a certificate. Kubernetes only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub self_signed_certificate: Option<bool>,
    /// The Service in front of the pool.
    pub service: Service,
    /// Where clients' addresses come from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client_address: Option<ClientAddress>,
    /// Trusted proxies that send PROXY protocol headers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy_protocol: Option<ProxyProtocol>,
    /// Settings of the listeners with protocol HTTP.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<HttpSpec>,
    /// Name in the banner, in EHLO's answer and in trace headers. Absent: the RelayCluster's
    /// `hostname`, and without one `<pool>-edge.<namespace>.svc`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::host_name"))]
    pub hostname: Option<String>,
    /// Address that receives mail to `Postmaster` and to `postmaster@` the hostname, which every
    /// mail server must accept (RFC 5321 section 4.5.1), and notices of undeliverable bounces.
    /// Absent: such mail is rejected, and a notice goes to `postmaster@` the sender's domain.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::address"))]
    pub postmaster: Option<String>,
    /// Delay before the greeting, in seconds. A client that talks during the delay is rejected. 0
    /// disables both the delay and the check.
    #[cfg_attr(feature = "kube", schemars(range(min = 0, max = 60)))]
    pub greeting_pause_seconds: u32,
    /// SMTP extensions to omit from the EHLO reply, for clients that mishandle them. Disabling
    /// 8BITMIME also disables SMTPUTF8.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(
        feature = "kube",
        schemars(length(max = 8)),
        schemars(extend("x-kubernetes-list-type" = "set"))
    )]
    pub disabled_extensions: Vec<SmtpExtension>,
    /// Name under which nodes write Authentication-Results (the authserv-id of RFC 8601), and which
    /// mail servers behind the relay trust. Absent: the name in the banner.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::host_name"))]
    pub authentication_id: Option<String>,
    /// Mail filters, such as rspamd and ClamAV, that run in this order before a message is
    /// accepted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(
        feature = "kube",
        schemars(length(max = filters::MILTERS_MAX)),
        schemars(extend("x-kubernetes-validations" = [rules::UNIQUE_MILTER_NAMES]))
    )]
    pub milters: Vec<MilterSpec>,
    /// DNS block lists (RFC 5782) in which clients are looked up that may not relay, or that send
    /// to another tenant.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "kube", schemars(length(max = filters::BLOCK_LISTS_MAX)))]
    pub block_lists: Vec<BlockListSpec>,
    /// Limits of each node of the pool.
    pub limits: EdgeLimits,
    /// How long a terminating node waits for its SMTP sessions, in seconds.
    #[cfg_attr(feature = "kube", schemars(range(min = 5, max = 3600)))]
    pub drain_seconds: u32,
    /// Shutdown behaviour before `drainSeconds` starts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain: Option<drain::Drain>,
    /// Settings that are added to the pods; each field replaces that of the RelayCluster's
    /// `template`.
    pub template: Template,
}

impl EdgePoolSpec {
    /// Returns true if the pool's nodes need the right to read tenants' mail history.
    pub fn has_read_access(&self) -> bool {
        (self.http.as_ref()).is_some_and(|http| http.read_access == Some(true))
    }

    /// Returns true if the Service preserves client source addresses.
    pub fn source_address_is_reliable(&self) -> bool {
        self.service.type_ == ServiceType::ClusterIP
            || self.service.external_traffic_policy == TrafficPolicy::Local
    }

    /// Returns the effective client address source, if configured. `externalTrafficPolicy: Cluster`
    /// rewrites source addresses, so it turns `Connection` or an absent value into `Unknown`.
    pub fn effective_client_address(&self) -> Option<ClientAddress> {
        match self.client_address {
            None | Some(ClientAddress::Connection) if !self.source_address_is_reliable() => {
                Some(ClientAddress::Unknown)
            }
            stated => stated,
        }
    }

    /// Returns how many seconds a terminating pod keeps accepting connections:
    /// `drain.acceptSeconds`, or the default for the Service type.
    pub fn shutdown_accept_seconds(&self) -> u32 {
        let default = match self.service.type_ {
            // A short delay is enough, because only kube-proxy has to notice that the pod is
            // terminating.
            ServiceType::ClusterIP => 5,
            // External load balancers remove a pod only after several failed health checks, and
            // cloud load balancers check less often.
            ServiceType::NodePort => 30,
            ServiceType::LoadBalancer => 60,
        };
        let declared = self.drain.and_then(|drain| drain.accept_seconds);
        declared.unwrap_or(default)
    }
}

impl Default for EdgePoolSpec {
    fn default() -> EdgePoolSpec {
        EdgePoolSpec {
            cluster_ref: ClusterRef::default(),
            replicas: 2,
            autoscaling: None,
            listeners: Vec::new(),
            self_signed_certificate: None,
            service: Service::default(),
            client_address: None,
            proxy_protocol: None,
            http: None,
            hostname: None,
            postmaster: None,
            greeting_pause_seconds: 0,
            disabled_extensions: Vec::new(),
            authentication_id: None,
            milters: Vec::new(),
            block_lists: Vec::new(),
            limits: EdgeLimits::default(),
            drain_seconds: 60,
            drain: None,
            template: Template::default(),
        }
    }
}

/// Where edge nodes get the client IP address that they compare with the `networks` of
/// RelayDomains.
/// Outside Kubernetes, the default is `Connection`. On Kubernetes, if this field is unset, no
/// client matches `networks`, and the SourceAddressReliable condition reports this. For pools
/// created before this field existed, see docs/operations/upgrade.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum ClientAddress {
    /// Use the connection's source address. Choose this only if no load balancer or NAT changes
    /// that address. PROXY
    /// protocol headers from trusted proxies are also used.
    Connection,
    /// Use only the address in the PROXY protocol header from a trusted proxy.
    ProxyProtocol,
    /// Client addresses are unknown, so no client matches `networks`.
    Unknown,
}

/// Trusted proxies that send a PROXY protocol header, version 1 or 2.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct ProxyProtocol {
    /// Networks of the trusted proxies, in CIDR notation; /0 is not allowed. On every listener, a
    /// connection from these networks is closed unless it starts with a PROXY protocol header. A
    /// proxy's own address never matches the `networks` of a RelayDomain.
    #[cfg_attr(
        feature = "kube",
        schemars(schema_with = "crate::schema::networks::<64>")
    )]
    pub trusted_networks: Vec<String>,
}

/// Settings of a pool's HTTP listeners.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct HttpSpec {
    /// Networks of the reverse proxies whose X-Forwarded-For and X-Forwarded-Proto header fields
    /// are believed, in CIDR notation; /0 is not allowed.
    #[cfg_attr(
        feature = "kube",
        schemars(schema_with = "crate::schema::networks::<64>")
    )]
    pub trusted_proxies: Vec<String>,
    /// Lets clients look up and cancel their tenant's messages and manage its suppression list.
    /// The nodes' certificate then carries the right to do so for any tenant, so prefer a pool that
    /// the internet cannot reach. Without Kubernetes, issue that certificate with
    /// `postroad pki issue --role edge --read-access`. Under `postroad up`, the default is true.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(extend("default" = false)))]
    pub read_access: Option<bool>,
}

/// A port that mail is accepted on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(
    feature = "kube",
    derive(schemars::JsonSchema),
    schemars(extend("x-kubernetes-validations" = [
        rules::IMPLICIT_TLS_IFF_SUBMISSIONS,
        rules::HTTP_TLS_MODE,
        rules::HTTP_REQUIRES_AUTH,
        rules::CONTAINER_PORT_REQUIRED,
        rules::ADMIN_PORT_RESERVED,
    ]))
)]
#[serde(rename_all = "camelCase")]
pub struct Listener {
    /// Name of the port.
    #[cfg_attr(
        feature = "kube",
        schemars(length(max = 15), regex(pattern = "^[a-z][a-z0-9-]{0,14}$"))
    )]
    pub name: String,
    /// Protocol of the port.
    pub protocol: ListenerProtocol,
    /// Port of the Service.
    #[cfg_attr(feature = "kube", schemars(range(min = 1, max = 65535)))]
    pub port: u16,
    /// Port of the pod. Absent: `port`, or `port` + 2500 below 1024.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(range(min = 1024, max = 65535)))]
    pub container_port: Option<u16>,
    /// TLS on this port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<ListenerTls>,
    /// Whether clients log in. Absent: `Off` for SMTP, `Required` for HTTP, else `Optional`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auth: Option<AuthUse>,
    /// Networks of clients that may log in without TLS, as CIDR. Their passwords and API keys are
    /// exposed on the network, so only private networks are allowed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(
        feature = "kube",
        schemars(length(max = 16), inner(length(max = 49))),
        schemars(extend("x-kubernetes-validations" = [crate::schema::private_networks_rule()]))
    )]
    pub clear_text_login_networks: Vec<String>,
    /// Who may connect to this port. Absent or empty: everyone. On Kubernetes, the list goes into
    /// the pool's NetworkPolicy. If it has only networks, the nodes enforce it too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "kube", schemars(length(max = source::ALLOWED_SOURCES_MAX)))]
    pub allowed_sources: Vec<AllowedSource>,
}

/// The lowest port that an unprivileged process may bind.
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;
/// Offset added to a privileged port to get the container port: 25 becomes 2525.
const PRIVILEGED_PORT_OFFSET: u16 = 2500;

impl Listener {
    /// Returns the port that the pod listens on: `containerPort` if set, otherwise `port`, plus
    /// 2500 if that is a privileged port.
    pub fn container_port(&self) -> u16 {
        let usual = if self.port < FIRST_UNPRIVILEGED_PORT {
            self.port + PRIVILEGED_PORT_OFFSET
        } else {
            self.port
        };
        self.container_port.unwrap_or(usual)
    }

    /// Returns true if only a NetworkPolicy can enforce the listener's `allowedSources`.
    pub fn names_pods_as_sources(&self) -> bool {
        self.allowed_sources.iter().any(|it| it.namespace.is_some())
    }

    /// Returns the listener's cert-manager issuer, if any.
    pub fn certificate_issuer(&self) -> Option<&IssuerRef> {
        self.tls.as_ref()?.issuer_ref.as_ref()
    }

    /// Returns the configured TLS mode, or the protocol's default.
    pub fn tls_mode(&self) -> TlsMode {
        let usual = match self.protocol {
            ListenerProtocol::Submissions | ListenerProtocol::HTTP => TlsMode::Implicit,
            ListenerProtocol::SMTP | ListenerProtocol::Submission => TlsMode::Optional,
        };
        self.tls.as_ref().and_then(|tls| tls.mode).unwrap_or(usual)
    }

    /// Returns the configured AUTH policy, or the protocol's default.
    pub fn auth(&self) -> AuthUse {
        let usual = match self.protocol {
            ListenerProtocol::SMTP => AuthUse::Off,
            ListenerProtocol::Submission | ListenerProtocol::Submissions => AuthUse::Optional,
            ListenerProtocol::HTTP => AuthUse::Required,
        };
        self.auth.unwrap_or(usual)
    }
}

/// Whether clients authenticate (SMTP AUTH) on this listener. Defaults to `Off` for the SMTP
/// protocol, and is always `Required` for HTTP. For the other protocols, the default is `Optional`
/// outside Kubernetes and `Required` on Kubernetes, except in pools created before this field
/// existed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum AuthUse {
    /// Authentication is disabled. The `networks` of RelayDomains determine which clients may send.
    #[default]
    Off,
    /// Clients may authenticate. Unauthenticated clients may send only if they are in the
    /// `networks` of a RelayDomain.
    Optional,
    /// Clients must log in before sending mail.
    Required,
}

/// Protocol of the listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum ListenerProtocol {
    /// Mail transfer between servers (RFC 5321).
    SMTP,
    /// Mail submission from clients (RFC 6409).
    Submission,
    /// Mail submission from clients, with implicit TLS (RFC 8314).
    Submissions,
    /// The HTTP APIs for sending mail. HTTPS, unless `tls.mode` is `Disabled`.
    HTTP,
}

/// TLS settings of the listener.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct ListenerTls {
    /// TLS mode. Defaults to `Implicit` for the protocols Submissions and HTTP, and to `Optional`
    /// otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<TlsMode>,
    /// Names of Secrets of type kubernetes.io/tls. The certificate is selected by SNI, and the
    /// first is the default. Certificates are shared by all listeners of a pool.
    #[cfg_attr(
        feature = "kube",
        schemars(length(max = 16), inner(length(min = 1, max = 253)))
    )]
    pub secret_names: Vec<String>,
    /// The cert-manager issuer of a certificate for the pool's hostname. That certificate becomes
    /// the default. Kubernetes only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub issuer_ref: Option<IssuerRef>,
}

/// TLS mode of the listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum TlsMode {
    /// No TLS.
    Disabled,
    /// STARTTLS is offered.
    Optional,
    /// Mail is accepted only after STARTTLS. Use only on private ports: on a public port 25, this
    /// violates RFC 3207 section 4.
    Required,
    /// TLS starts immediately on connection, without STARTTLS.
    Implicit,
}

/// The Kubernetes Service that exposes the pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct Service {
    /// Type of the Service.
    #[serde(rename = "type")]
    pub type_: ServiceType,
    /// External traffic policy of the Service. `Local` preserves the client IP address, which is
    /// needed to match allowed networks. Ignored for ClusterIP.
    pub external_traffic_policy: TrafficPolicy,
    /// IP family policy of the Service. If unset, a new Service uses `PreferDualStack` and an
    /// existing Service keeps its policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ip_family_policy: Option<IpFamilyPolicy>,
    /// `loadBalancerClass` of the Service.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(length(max = 253)))]
    pub load_balancer_class: Option<String>,
    /// Annotations of the Service.
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::labels"))]
    pub annotations: BTreeMap<String, String>,
    /// Client networks that the load balancer accepts connections from.
    #[cfg_attr(feature = "kube", schemars(length(max = 64), inner(length(max = 49))))]
    pub load_balancer_source_ranges: Vec<String>,
}

/// IP family policy of the Service. If unset, a new Service uses `PreferDualStack` and an existing
/// Service keeps its policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum IpFamilyPolicy {
    /// Use only the primary IP family of the Kubernetes cluster.
    SingleStack,
    /// Use IPv4 and IPv6 if the Kubernetes cluster supports both.
    PreferDualStack,
    /// Use IPv4 and IPv6. Kubernetes rejects the Service if the cluster does not support both.
    RequireDualStack,
}

/// Type of a Service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum ServiceType {
    /// Reachable only from inside the Kubernetes cluster.
    #[default]
    ClusterIP,
    /// Exposed on a port of every Kubernetes node.
    NodePort,
    /// Exposed through a load balancer.
    LoadBalancer,
}

/// How a Service routes external traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
pub enum TrafficPolicy {
    /// Route to pods on the same Kubernetes node, preserving the client IP address.
    #[default]
    Local,
    /// Route to any pod. The client IP address is replaced by the Kubernetes node's, so clients
    /// cannot be matched against allowed networks.
    Cluster,
}

/// Limits per edge node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct EdgeLimits {
    /// Maximum concurrent SMTP sessions.
    #[cfg_attr(feature = "kube", schemars(range(min = 1, max = 100000)))]
    pub connections: u32,
    /// Maximum concurrent SMTP sessions per client address. IPv6 clients are grouped by /64.
    #[cfg_attr(feature = "kube", schemars(range(min = 1, max = 100000)))]
    pub connections_per_source: u32,
    /// Maximum message size in bytes, as a Kubernetes quantity from 64Ki to 128Mi (RFC 1870).
    #[cfg_attr(
        feature = "kube",
        schemars(length(max = 32)),
        schemars(extend("x-kubernetes-validations" = [rules::MESSAGE_SIZE_RANGE]))
    )]
    pub message_size: String,
    /// Maximum recipients per message (RFC 5321 section 4.5.3.1.8 requires at least 100).
    #[cfg_attr(feature = "kube", schemars(range(min = 100, max = 10000)))]
    pub recipients: u32,
}

impl Default for EdgeLimits {
    fn default() -> EdgeLimits {
        EdgeLimits {
            connections: 1000,
            connections_per_source: 50,
            message_size: "50Mi".into(),
            recipients: 1000,
        }
    }
}

/// Observed state of an edge pool.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", default)]
pub struct EdgePoolStatus {
    /// Most recently observed generation of the spec.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Generation of the RelayCluster that this status is based on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_cluster_generation: Option<i64>,
    /// Conditions: Ready, Progressing, Degraded, Reconciling, Stalled, Accepted, Programmed,
    /// CertificatesReady, SourceAddressReliable, LoginRequired, SourcesRestricted.
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::conditions"))]
    pub conditions: Vec<Condition>,
    /// Number of pods.
    pub replicas: i32,
    /// Number of nodes that autoscaling has chosen. Absent without `autoscaling`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub autoscaled_replicas: Option<i32>,
    /// Number of ready pods.
    pub ready_replicas: i32,
    /// Number of pods that run the current spec.
    pub updated_replicas: i32,
    /// Label selector of the pods, for the scale subresource.
    #[cfg_attr(feature = "kube", schemars(length(max = 1024)))]
    pub selector: String,
    /// Addresses at which clients reach the pool.
    #[cfg_attr(feature = "kube", schemars(length(max = 16), inner(length(max = 253))))]
    pub addresses: Vec<String>,
    /// State of the listeners.
    #[cfg_attr(
        feature = "kube",
        schemars(length(max = 8)),
        schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))
    )]
    pub listeners: Vec<ListenerStatus>,
}

/// Observed state of a listener.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "kube", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct ListenerStatus {
    /// Name of the listener.
    #[cfg_attr(feature = "kube", schemars(length(max = 15)))]
    pub name: String,
    /// Earliest expiry time of the listener's certificates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "kube", schemars(schema_with = "crate::schema::date_time"))]
    pub certificate_not_after: Option<String>,
}
