//! Where the addresses of an edge pool's clients come from, and what a pool does that does not state it. Pure.
//!
//! Nodes hear it by variables, which programs that are older than the field pass by; those know only a flag, by which networks permit
//! nobody.

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, Service};
use kube::ResourceExt;
use resource::{ClientAddress, EdgePoolSpec, EdgePoolStatus, ServiceType};
use serde_json::{Value, json};

use super::balancer::AddressHiding;
use crate::conditions::{Conditions, Reason, find};
use crate::names::MISSING_CLIENT_ADDRESS;

/// The condition that says it.
pub const CONDITION: &str = "SourceAddressReliable";
/// By this flag every program takes no client's address for its own.
const CLIENTS_HIDDEN_FLAG: &str = "--clients-hidden";
/// Where clients' addresses come from.
const SOURCE_ENV: &str = "POSTROAD_CLIENT_ADDRESS";
/// Proxies that speak the PROXY protocol.
const PROXIES_ENV: &str = "POSTROAD_PROXY_TRUSTED_NETWORKS";

/// What a pool does that does not state where addresses come from. The annotation [`MISSING_CLIENT_ADDRESS`] of its Deployment
/// keeps it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Missing {
    /// Its networks permit nobody.
    Refuse,
    /// It is older than the field, and its clients rely on their networks.
    AsBefore,
}

impl Missing {
    /// A Deployment without the annotation was made by an operator that is older than the field. Where somebody deleted the
    /// Deployment, the pool's status still tells an old pool from a new one.
    pub fn detect(deployment: Option<&Deployment>, status: &EdgePoolStatus) -> Missing {
        let before = match deployment {
            Some(found) => {
                let kept = found.annotations().get(MISSING_CLIENT_ADDRESS);
                kept.is_none_or(|kept| *kept != Missing::Refuse.text())
            }
            None => find(&status.conditions, CONDITION).is_some_and(|condition| {
                [Reason::ClientAddressAssumed, Reason::ClientAddressDeferred]
                    .iter()
                    .any(|reason| reason.text() == condition.reason)
            }),
        };
        match before {
            true => Missing::AsBefore,
            false => Missing::Refuse,
        }
    }

    fn text(self) -> String {
        format!("{self:?}")
    }
}

/// What networks are held against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressSource {
    /// As it is stated.
    Stated(ClientAddress),
    /// Kubernetes puts its nodes' addresses in the place of clients'.
    Replaced,
    /// `Connection` is stated, but the load balancer replaces client addresses.
    Balancer(AddressHiding),
    /// Nothing: it is not stated.
    Missing,
    /// Nothing, and clients whom a network would permit are asked to come again: it is not stated, and from outside of the cluster
    /// everybody may come with a balancer's address.
    Deferred,
    /// The connection's address, as ever: it is not stated, and the Service is for the cluster only.
    Assumed,
}

impl AddressSource {
    /// Of a pool that does this while it does not state it.
    pub fn resolve(spec: &EdgePoolSpec, missing: Missing) -> AddressSource {
        let replaced = !spec.source_address_is_reliable();
        match (spec.client_address, missing) {
            (Some(ClientAddress::Connection), _) if replaced => AddressSource::Replaced,
            (Some(stated), _) => AddressSource::Stated(stated),
            (None, Missing::Refuse) => AddressSource::Missing,
            // No network permitted anybody before.
            (None, Missing::AsBefore) if replaced => AddressSource::Replaced,
            (None, Missing::AsBefore) if spec.service.type_ == ServiceType::ClusterIP => {
                AddressSource::Assumed
            }
            (None, Missing::AsBefore) => AddressSource::Deferred,
        }
    }

    /// Overrules `Connection` if the pool's load balancer is known to replace client addresses.
    pub fn behind_balancer(self, spec: &EdgePoolSpec, existing: Option<&Service>) -> AddressSource {
        match AddressHiding::detect(&spec.service, existing) {
            Some(hidden) if self.trusts_connection_address() => AddressSource::Balancer(hidden),
            _ => self,
        }
    }

    /// The `reason` field of the Kubernetes warning event about this source.
    pub fn event_reason(self) -> &'static str {
        match self {
            AddressSource::Balancer(_) => "SourceAddressHidden",
            _ => "ClientAddressNotStated",
        }
    }

    /// A connection's address counts as the client's.
    pub fn trusts_connection_address(self) -> bool {
        matches!(
            self,
            AddressSource::Assumed | AddressSource::Stated(ClientAddress::Connection)
        )
    }

    /// What nodes do other than this says of them whose program is older than the variables, and may be this image's.
    fn older_image_caveat(self, image: &str) -> Option<String> {
        match self {
            AddressSource::Deferred => Some(format!(
                "nodes that keep the image {image} answer 550 in place of 451 if it is older than this field: write a newer one in image of \
                 the RelayCluster"
            )),
            AddressSource::Stated(ClientAddress::ProxyProtocol) => Some(format!(
                "nodes that keep the image {image} know no PROXY protocol and permit no network if it is older than this field: write a \
                 newer one in image of the RelayCluster"
            )),
            _ => None,
        }
    }

    /// What `--client-address` calls it.
    fn variable(self) -> &'static str {
        match self {
            AddressSource::Assumed | AddressSource::Stated(ClientAddress::Connection) => {
                "Connection"
            }
            AddressSource::Stated(ClientAddress::ProxyProtocol) => "ProxyProtocol",
            AddressSource::Stated(ClientAddress::Unknown)
            | AddressSource::Replaced
            | AddressSource::Balancer(_) => "Unknown",
            AddressSource::Missing => "Missing",
            AddressSource::Deferred => "MissingDefer",
        }
    }

    /// States it in the pool's Deployment. `held_back`: its nodes keep an older image for now; those that run without the variables
    /// are not made anew for them, and get them with the next image.
    pub fn write(
        self,
        spec: &EdgePoolSpec,
        missing: Missing,
        running: Option<&Deployment>,
        held_back: bool,
        deployment: &mut Value,
    ) {
        deployment["metadata"]["annotations"] = json!({ (MISSING_CLIENT_ADDRESS): missing.text() });
        let container = &mut deployment["spec"]["template"]["spec"]["containers"][0];
        let mut add = |list: &str, value: Value| {
            if let Some(list) = container[list].as_array_mut() {
                list.push(value);
            }
        };
        // Programs that know the variable go by it, and others by this. These refuse clients for good whom the others ask to come again:
        // still better than to relay for strangers.
        if !self.trusts_connection_address() {
            add("args", json!(CLIENTS_HIDDEN_FLAG));
        }
        let pod = running.and_then(|running| running.spec.as_ref()?.template.spec.as_ref());
        if held_back && pod.and_then(source).is_none() {
            return;
        }
        let trusted = spec.proxy_protocol.as_ref();
        let trusted = trusted.map_or(&[][..], |protocol| &protocol.trusted_networks);
        add("env", json!({"name": SOURCE_ENV, "value": self.variable()}));
        add(
            "env",
            json!({"name": PROXIES_ENV, "value": trusted.join(",")}),
        );
    }

    /// Says it in the pool's status. `image`: the one that the nodes run, where it may be older than the field. Gives a text for an event
    /// when it is not stated, or is overruled because of the load balancer.
    pub fn set_condition(
        self,
        image: Option<&str>,
        conditions: &mut Conditions<'_>,
    ) -> Option<String> {
        const STATE: &str = "write Connection when nothing in front of the pool replaces clients' addresses, ProxyProtocol when its proxies \
                             send them, else Unknown (docs/client-addresses.md)";
        let (status, reason, text) = match self {
            AddressSource::Stated(ClientAddress::Connection) => (
                Some(true),
                Reason::AsDeclared,
                "clients come with their own addresses".to_owned(),
            ),
            AddressSource::Stated(ClientAddress::ProxyProtocol) => (
                Some(true),
                Reason::AsDeclared,
                "proxies in proxyProtocol.trustedNetworks say what clients' addresses are".to_owned(),
            ),
            AddressSource::Stated(ClientAddress::Unknown) => (
                Some(false),
                Reason::SourceAddressHidden,
                "clientAddress is Unknown, so networks permit nobody".to_owned(),
            ),
            AddressSource::Replaced => (
                Some(false),
                Reason::SourceAddressHidden,
                "externalTrafficPolicy: Cluster replaces clients' addresses, so networks permit nobody: write Local, or have a proxy send \
                 them and write clientAddress: ProxyProtocol"
                    .to_owned(),
            ),
            AddressSource::Balancer(hidden) => (
                Some(false),
                Reason::SourceAddressHidden,
                format!("networks permit nobody: {} (docs/client-addresses.md)", hidden.explain()),
            ),
            AddressSource::Missing => (
                Some(false),
                Reason::ClientAddressMissing,
                format!("networks permit nobody until spec.clientAddress is stated: {STATE}"),
            ),
            AddressSource::Deferred => (
                Some(false),
                Reason::ClientAddressDeferred,
                format!(
                    "clients whom a network would permit get 451 until spec.clientAddress is stated, because everybody may come with the \
                     balancer's address: {STATE}"
                ),
            ),
            AddressSource::Assumed => (
                None,
                Reason::ClientAddressAssumed,
                format!(
                    "spec.clientAddress is not stated, so connections' addresses are taken for clients'. Behind a TCP ingress or another \
                     proxy in a permitted network this pool relays for strangers: {STATE}"
                ),
            ),
        };
        let text = match image.and_then(|image| self.older_image_caveat(image)) {
            Some(older) => format!("{text}; {older}"),
            None => text,
        };
        match status {
            Some(status) => conditions.set(CONDITION, status, reason, text.clone()),
            None => conditions.unknown(CONDITION, reason, text.clone()),
        }
        (!matches!(self, AddressSource::Stated(_) | AddressSource::Replaced)).then_some(text)
    }
}

/// The node of this pod takes no connection's address for a client's, whatever its program.
pub fn distrusts_connection_address(pod: &Pod) -> bool {
    let args = pod.spec.iter().flat_map(containers);
    let mut args = args.flat_map(|one| one.args.iter().flatten());
    args.any(|arg| arg == CLIENTS_HIDDEN_FLAG)
}

fn containers(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    spec.containers.iter()
}

/// What the nodes of such pods are told by [`SOURCE_ENV`].
fn source(spec: &PodSpec) -> Option<&str> {
    let mut variables = containers(spec).flat_map(|one| one.env.iter().flatten());
    let found = variables.find(|variable| variable.name == SOURCE_ENV)?;
    found.value.as_deref()
}

/// The pool as its nodes read it. Older programs refuse a file with fields that they do not know, and all hear these otherwise.
pub fn for_nodes(spec: &EdgePoolSpec) -> EdgePoolSpec {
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
