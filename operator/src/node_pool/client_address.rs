//! Determines the source of an edge pool's client addresses, including the fallback when
//! `clientAddress` is unset. Pure.
//!
//! Nodes get the setting through environment variables, which versions that predate the field
//! ignore. Those versions only know a flag that disables network-based permissions.

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, Service};
use kube::ResourceExt;
use resource::{ClientAddress, EdgePoolSpec, EdgePoolStatus, ServiceType};
use serde_json::{Value, json};

use super::balancer::ClientAddressLossCause;
use crate::conditions::{ConditionsBuilder, Reason, find};
use crate::names::UNSET_CLIENT_ADDRESS_ANNOTATION;

/// The condition that reports the client address source.
pub const SOURCE_ADDRESS_CONDITION_TYPE: &str = "SourceAddressReliable";
/// The flag that stops every version from treating a connection's address as the client's.
const CLIENTS_HIDDEN_FLAG: &str = "--clients-hidden";
/// The environment variable for the client address source.
const CLIENT_ADDRESS_SOURCE_ENV: &str = "POSTROAD_CLIENT_ADDRESS";
/// The environment variable for the networks of trusted PROXY protocol senders.
const TRUSTED_PROXY_NETWORKS_ENV: &str = "POSTROAD_PROXY_TRUSTED_NETWORKS";

/// The behavior of a pool whose `clientAddress` is unset. It is persisted in the annotation
/// [`UNSET_CLIENT_ADDRESS_ANNOTATION`] on the Deployment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnsetAddressPolicy {
    /// Network-based permissions are disabled: no client may relay because of its address.
    Refuse,
    /// The pool is older than the `clientAddress` field, and its clients rely on being permitted by
    /// their network address.
    AsBefore,
}

impl UnsetAddressPolicy {
    /// Determines how a pool treats an unset `clientAddress`. A Deployment without the annotation
    /// predates that field. If the Deployment was deleted, the pool's status distinguishes an old
    /// pool from a new one.
    pub fn detect(deployment: Option<&Deployment>, status: &EdgePoolStatus) -> UnsetAddressPolicy {
        let before = match deployment {
            Some(found) => {
                let kept = found.annotations().get(UNSET_CLIENT_ADDRESS_ANNOTATION);
                kept.is_none_or(|kept| *kept != UnsetAddressPolicy::Refuse.annotation_value())
            }
            None => {
                find(&status.conditions, SOURCE_ADDRESS_CONDITION_TYPE).is_some_and(|condition| {
                    [Reason::ClientAddressAssumed, Reason::ClientAddressDeferred]
                        .iter()
                        .any(|reason| reason.status_string() == condition.reason)
                })
            }
        };
        if before {
            UnsetAddressPolicy::AsBefore
        } else {
            UnsetAddressPolicy::Refuse
        }
    }

    fn annotation_value(self) -> String {
        format!("{self:?}")
    }
}

/// The source of the client address that is matched against permitted networks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAddressSource {
    /// The source set in `clientAddress`.
    Stated(ClientAddress),
    /// Kubernetes replaces client addresses with those of its nodes.
    Replaced,
    /// `clientAddress` is `Connection`, but the load balancer replaces client addresses.
    Balancer(ClientAddressLossCause),
    /// No client address is trusted, because the pool's `clientAddress` is unset.
    Missing,
    /// No client address is trusted, and clients that a permitted network would admit get a 451
    /// reply. Applies to an older, externally exposed pool with `clientAddress` unset, where any
    /// client could arrive with a load balancer's address.
    Deferred,
    /// The connection's address, as in older versions. `clientAddress` is unset and the Service is
    /// cluster-internal.
    Assumed,
}

impl ClientAddressSource {
    /// Determines a pool's source. `missing` applies if `clientAddress` is unset.
    pub fn resolve(spec: &EdgePoolSpec, missing: UnsetAddressPolicy) -> ClientAddressSource {
        let replaced = !spec.source_address_is_reliable();
        match (spec.client_address, missing) {
            (Some(ClientAddress::Connection), _) if replaced => ClientAddressSource::Replaced,
            (Some(stated), _) => ClientAddressSource::Stated(stated),
            (None, UnsetAddressPolicy::Refuse) => ClientAddressSource::Missing,
            // Kubernetes replaces client addresses here, so older versions did not permit any
            // client by network either.
            (None, UnsetAddressPolicy::AsBefore) if replaced => ClientAddressSource::Replaced,
            (None, UnsetAddressPolicy::AsBefore)
                if spec.service.type_ == ServiceType::ClusterIP =>
            {
                ClientAddressSource::Assumed
            }
            (None, UnsetAddressPolicy::AsBefore) => ClientAddressSource::Deferred,
        }
    }

    /// Replaces a source that trusts the connection's address with `Balancer` if the pool's load
    /// balancer is known to replace client addresses.
    pub fn adjust_for_load_balancer(
        self,
        spec: &EdgePoolSpec,
        existing: Option<&Service>,
    ) -> ClientAddressSource {
        match ClientAddressLossCause::detect(&spec.service, existing) {
            Some(hidden) if self.trusts_connection_address() => {
                ClientAddressSource::Balancer(hidden)
            }
            _ => self,
        }
    }

    /// The `reason` field of the Kubernetes warning event about this source.
    pub fn event_reason(self) -> &'static str {
        match self {
            ClientAddressSource::Balancer(_) => "SourceAddressHidden",
            _ => "ClientAddressNotStated",
        }
    }

    /// Returns whether a connection's address is trusted as the client's.
    pub fn trusts_connection_address(self) -> bool {
        matches!(
            self,
            ClientAddressSource::Assumed | ClientAddressSource::Stated(ClientAddress::Connection)
        )
    }

    /// Returns a warning about how nodes behave if `image` predates the `clientAddress` setting, or
    /// `None` if they would behave the same.
    fn older_image_caveat(self, image: &str) -> Option<String> {
        match self {
            ClientAddressSource::Deferred => Some(format!(
                "image {image} may be too old to support spec.clientAddress. If so, nodes that \
                 run it reject clients in allowed networks (550) instead of deferring them (451); set a newer \
                 spec.image in the RelayCluster"
            )),
            ClientAddressSource::Stated(ClientAddress::ProxyProtocol) => Some(format!(
                "image {image} may be too old to support spec.clientAddress. If so, nodes that \
                 run it cannot use the PROXY protocol or authorize clients by IP address; set a \
                 newer spec.image in the RelayCluster"
            )),
            _ => None,
        }
    }

    /// Returns the corresponding value of `--client-address`.
    fn flag_value(self) -> &'static str {
        match self {
            ClientAddressSource::Assumed
            | ClientAddressSource::Stated(ClientAddress::Connection) => "Connection",
            ClientAddressSource::Stated(ClientAddress::ProxyProtocol) => "ProxyProtocol",
            ClientAddressSource::Stated(ClientAddress::Unknown)
            | ClientAddressSource::Replaced
            | ClientAddressSource::Balancer(_) => "Unknown",
            ClientAddressSource::Missing => "Missing",
            ClientAddressSource::Deferred => "MissingDefer",
        }
    }

    /// Writes the client address source into the pool's Deployment. `held_back` means that the
    /// nodes keep an older image for now. Nodes without the environment variables are then not
    /// restarted to add them, and get them with the next image.
    pub fn apply_to_deployment(
        self,
        spec: &EdgePoolSpec,
        missing: UnsetAddressPolicy,
        running: Option<&Deployment>,
        held_back: bool,
        deployment: &mut Value,
    ) {
        deployment["metadata"]["annotations"] =
            json!({ (UNSET_CLIENT_ADDRESS_ANNOTATION): missing.annotation_value() });
        let container = &mut deployment["spec"]["template"]["spec"]["containers"][0];
        let mut add = |list: &str, value: Value| {
            if let Some(list) = container[list].as_array_mut() {
                list.push(value);
            }
        };
        // Newer versions read the environment variable, and older ones this flag. The older ones
        // permanently reject clients that newer ones defer, which is still better than an open
        // relay.
        if !self.trusts_connection_address() {
            add("args", json!(CLIENTS_HIDDEN_FLAG));
        }
        let pod = running.and_then(|running| running.spec.as_ref()?.template.spec.as_ref());
        if held_back && pod.and_then(address_source_env).is_none() {
            return;
        }
        let trusted = spec.proxy_protocol.as_ref();
        let trusted = trusted.map_or(&[][..], |protocol| &protocol.trusted_networks);
        add(
            "env",
            json!({"name": CLIENT_ADDRESS_SOURCE_ENV, "value": self.flag_value()}),
        );
        add(
            "env",
            json!({"name": TRUSTED_PROXY_NETWORKS_ENV, "value": trusted.join(",")}),
        );
    }

    /// Sets the pool's `SourceAddressReliable` condition. `image` is the nodes' image if it may
    /// predate the `clientAddress` field. Returns the text for a warning event if `clientAddress`
    /// is unset or is overridden because of the load balancer.
    pub fn set_condition(
        self,
        image: Option<&str>,
        conditions: &mut ConditionsBuilder<'_>,
    ) -> Option<String> {
        const SET_CLIENT_ADDRESS_ADVICE: &str = "set it to Connection if client IP addresses reach the pool unchanged, to \
             ProxyProtocol if a proxy sends them with the PROXY protocol, or to Unknown otherwise \
             (docs/guides/client-addresses.md)";
        let (status, reason, text) = match self {
            ClientAddressSource::Stated(ClientAddress::Connection) => (
                Some(true),
                Reason::AsDeclared,
                "the source address of each connection is used as the client IP address".to_owned(),
            ),
            ClientAddressSource::Stated(ClientAddress::ProxyProtocol) => (
                Some(true),
                Reason::AsDeclared,
                "client IP addresses come from PROXY protocol headers sent \
                     by proxies in proxyProtocol.trustedNetworks"
                    .to_owned(),
            ),
            ClientAddressSource::Stated(ClientAddress::Unknown) => (
                Some(false),
                Reason::SourceAddressHidden,
                "relaying by client IP address (networks) is disabled because clientAddress is \
                 Unknown"
                    .to_owned(),
            ),
            ClientAddressSource::Replaced => (
                Some(false),
                Reason::SourceAddressHidden,
                "relaying by client IP address (networks) is disabled because \
                 externalTrafficPolicy: Cluster replaces client addresses; set it to Local, or use \
                 a PROXY protocol proxy and set clientAddress: ProxyProtocol"
                    .to_owned(),
            ),
            ClientAddressSource::Balancer(hidden) => (
                Some(false),
                Reason::SourceAddressHidden,
                format!(
                    "relaying by client IP address (networks) is disabled: {} \
                     (docs/guides/client-addresses.md)",
                    hidden.cause_and_remedy()
                ),
            ),
            ClientAddressSource::Missing => (
                Some(false),
                Reason::ClientAddressMissing,
                format!(
                    "relaying by client IP address (networks) is disabled \
                     because spec.clientAddress is not set; {SET_CLIENT_ADDRESS_ADVICE}"
                ),
            ),
            ClientAddressSource::Deferred => (
                Some(false),
                Reason::ClientAddressDeferred,
                format!(
                    "clients in allowed networks are deferred with 451 because the pool may see \
                     the load balancer's IP address instead of the client's, and \
                     spec.clientAddress is not set; \
                     {SET_CLIENT_ADDRESS_ADVICE}"
                ),
            ),
            ClientAddressSource::Assumed => (
                None,
                Reason::ClientAddressAssumed,
                format!(
                    "each connection's source address is trusted as the client IP address, so \
                     this pool is an open relay if it is behind a TCP ingress or other proxy in an \
                     allowed network. spec.clientAddress is not set; {SET_CLIENT_ADDRESS_ADVICE}"
                ),
            ),
        };
        let text = match image.and_then(|image| self.older_image_caveat(image)) {
            Some(older) => format!("{text}; {older}"),
            None => text,
        };
        match status {
            Some(status) => {
                conditions.set(SOURCE_ADDRESS_CONDITION_TYPE, status, reason, text.clone())
            }
            None => conditions.set_unknown(SOURCE_ADDRESS_CONDITION_TYPE, reason, text.clone()),
        }
        (!matches!(
            self,
            ClientAddressSource::Stated(_) | ClientAddressSource::Replaced
        ))
        .then_some(text)
    }
}

/// Returns whether the pod's node distrusts connection addresses, whatever its version.
pub fn distrusts_connection_address(pod: &Pod) -> bool {
    let args = pod.spec.iter().flat_map(containers);
    let mut args = args.flat_map(|one| one.args.iter().flatten());
    args.any(|arg| arg == CLIENTS_HIDDEN_FLAG)
}

fn containers(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    spec.containers.iter()
}

/// Returns the value of [`CLIENT_ADDRESS_SOURCE_ENV`] in a pod spec.
fn address_source_env(spec: &PodSpec) -> Option<&str> {
    let mut variables = containers(spec).flat_map(|one| one.env.iter().flatten());
    let found = variables.find(|variable| variable.name == CLIENT_ADDRESS_SOURCE_ENV)?;
    found.value.as_deref()
}

/// Returns the spec for the nodes' pool file. Older versions reject unknown fields, and all
/// versions get the removed settings by other means.
pub fn spec_for_nodes(spec: &EdgePoolSpec) -> EdgePoolSpec {
    EdgePoolSpec {
        client_address: None,
        proxy_protocol: None,
        drain: None,
        service: resource::Service {
            ip_family_policy: None,
            ..spec.service.clone()
        },
        ..spec.clone()
    }
}

#[cfg(test)]
#[path = "client_address_tests.rs"]
mod tests;
