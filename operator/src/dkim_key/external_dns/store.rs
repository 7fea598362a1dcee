//! Reads and writes the DNSEndpoint of a domain, and keeps it apart from those of other domains.
//!
//! The object is in the operator's namespace and has no owner, so that it outlives the RelayDomain,
//! the RelayCluster and their namespaces. The domain's other mail depends on its records.
//!
//! Release 3 wrote the object into the domain's namespace. Such an *original* is kept up to date and
//! is not replaced, because external-dns may watch only that namespace.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Namespace;
use kube::api::{
    Api, ApiResource, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams, PostParams,
};
use kube::{Client, ResourceExt};
use resource::{RelayDomain, digest_dns_label};
use serde_json::{Value, json};

use super::WriteError;
use super::layout::{Endpoint, is_published_for};
use crate::context::ControllerContext;
use crate::deletion::delete;
use crate::error::Error;
use crate::{gitops, names};

pub type DnsEndpoint = DynamicObject;

/// Held from checking that no other DNSEndpoint has a host until it is written.
#[derive(Default)]
struct ClaimLock(tokio::sync::Mutex<()>);

fn dns_endpoint_resource() -> ApiResource {
    let kind = GroupVersionKind::gvk("externaldns.k8s.io", "v1alpha1", "DNSEndpoint");
    ApiResource::from_gvk_with_plural(&kind, "dnsendpoints")
}

/// Returns the DNSEndpoints of one namespace, or of all.
pub fn dns_endpoints(client: &Client, namespace: Option<&str>) -> Api<DnsEndpoint> {
    match namespace {
        Some(namespace) => {
            Api::namespaced_with(client.clone(), namespace, &dns_endpoint_resource())
        }
        None => Api::all_with(client.clone(), &dns_endpoint_resource()),
    }
}

/// Returns the records in a DNSEndpoint.
pub fn written_records(object: &DnsEndpoint) -> Vec<Endpoint> {
    serde_json::from_value(object.data["spec"]["endpoints"].clone()).unwrap_or_default()
}

/// Returns the labels by which other domains find that these records' hosts are taken.
fn host_labels(endpoints: &[Endpoint]) -> BTreeSet<String> {
    let hosts = endpoints.iter().map(|one| digest_dns_label(one.host()));
    hosts
        .map(|host| format!("{}{host}", names::DNS_HOST_LABEL_PREFIX))
        .collect()
}

/// The RelayDomain that a DNSEndpoint is written for.
pub struct Publisher {
    /// The RelayDomain's namespace.
    pub namespace: Namespace,
    /// The RelayDomain's name.
    pub name: String,
    /// The name of its RelayCluster.
    pub cluster: String,
}

impl Publisher {
    /// Reads the namespace of a RelayDomain.
    pub async fn read(
        client: &Client,
        namespace: &str,
        name: String,
        cluster: String,
    ) -> kube::Result<Publisher> {
        let namespaces: Api<Namespace> = Api::all(client.clone());
        let namespace = namespaces.get(namespace).await?;
        Ok(Publisher {
            namespace,
            name,
            cluster,
        })
    }

    /// Returns the name of the DNSEndpoint. It is unique, because a namespace's name has no dot.
    fn object_name(&self) -> String {
        format!("{}.{}", self.namespace.name_any(), self.name)
    }

    /// Returns the name of the original.
    pub fn original_name(&self) -> String {
        format!("postroad-{}", self.name)
    }

    fn has_labels(&self, object: &DnsEndpoint) -> bool {
        let label = |name: &str| object.labels().get(name).map(String::as_str);
        label("app.kubernetes.io/managed-by") == Some(names::MANAGED_BY_LABEL_VALUE)
            && label(names::RELAY_DOMAIN_LABEL) == Some(&self.name)
    }

    fn manifest(&self, name: &str, endpoints: &[Endpoint]) -> Value {
        let resource = dns_endpoint_resource();
        let mut manifest = json!({
            "apiVersion": resource.api_version, "kind": resource.kind,
            "metadata": {
                "name": name,
                "labels": {
                    names::CLUSTER_LABEL: self.cluster,
                    names::RELAY_DOMAIN_LABEL: self.name,
                    names::DOMAIN_NAMESPACE_LABEL: self.namespace.name_any(),
                    "app.kubernetes.io/managed-by": names::MANAGED_BY_LABEL_VALUE,
                },
                "annotations": {names::NAMESPACE_UID_ANNOTATION: self.namespace.uid()},
                "ownerReferences": [],
            },
            "spec": {"endpoints": endpoints},
        });
        for label in host_labels(endpoints) {
            manifest["metadata"]["labels"][label] = json!("");
        }
        gitops::protect_from_pruning(&mut manifest);
        manifest
    }

    /// Creates the DNSEndpoint in the operator's namespace.
    pub async fn create(
        &self,
        context: &ControllerContext,
        endpoints: &[Endpoint],
    ) -> kube::Result<()> {
        let manifest = self.manifest(&self.object_name(), endpoints);
        let object = serde_json::from_value(manifest).map_err(kube::Error::SerdeError)?;
        let dns_endpoints = dns_endpoints(&context.client, Some(&context.dns_namespace));
        dns_endpoints
            .create(&PostParams::default(), &object)
            .await?;
        Ok(())
    }

    fn is_up_to_date(&self, object: &DnsEndpoint, endpoints: &[Endpoint]) -> bool {
        let uid = object.annotations().get(names::NAMESPACE_UID_ANNOTATION);
        uid == self.namespace.metadata.uid.as_ref()
            && object.owner_references().is_empty()
            && written_records(object) == endpoints
    }

    /// Patches a DNSEndpoint if it has to change.
    pub async fn update(
        &self,
        client: &Client,
        object: &DnsEndpoint,
        endpoints: &[Endpoint],
    ) -> kube::Result<()> {
        if self.is_up_to_date(object, endpoints) {
            return Ok(());
        }
        let name = object.name_any();
        let mut manifest = self.manifest(&name, endpoints);
        for label in host_labels(&written_records(object)).difference(&host_labels(endpoints)) {
            manifest["metadata"]["labels"][label] = Value::Null;
        }
        // The patch fails if the object was changed or replaced after it was read.
        manifest["metadata"]["resourceVersion"] = json!(object.resource_version());
        let dns_endpoints = dns_endpoints(client, object.metadata.namespace.as_deref());
        let (params, patch) = (PatchParams::default(), Patch::Merge(&manifest));
        dns_endpoints.patch(&name, &params, &patch).await?;
        Ok(())
    }
}

/// The DNSEndpoints of one domain, as they were read.
pub struct StoredRecords<'a> {
    context: &'a ControllerContext,
    domain: &'a RelayDomain,
    publisher: Publisher,
    object: Option<DnsEndpoint>,
    original: Option<DnsEndpoint>,
    /// The records that are published now.
    pub written: Vec<Endpoint>,
}

impl<'a> StoredRecords<'a> {
    /// Reads a domain's DNSEndpoints. Fails if their records belong to somebody else.
    pub async fn read(
        context: &'a ControllerContext,
        domain: &'a RelayDomain,
    ) -> Result<StoredRecords<'a>, WriteError> {
        let (client, namespace) = (&context.client, domain.namespace().unwrap_or_default());
        let cluster = domain.spec.cluster_ref.name.clone();
        let publisher = Publisher::read(client, &namespace, domain.name_any(), cluster).await?;
        let get = async |namespace: &str, name: String| {
            let dns_endpoints = dns_endpoints(client, Some(namespace));
            dns_endpoints.get_opt(&name).await
        };
        let object = get(&context.dns_namespace, publisher.object_name()).await?;
        let original = get(&namespace, publisher.original_name()).await?;
        let original = original.filter(|original| publisher.has_labels(original));
        let current = object.as_ref().or(original.as_ref());
        let written = current.map(written_records).unwrap_or_default();
        if let Some(current) = current {
            let uid = current.annotations().get(names::NAMESPACE_UID_ANNOTATION);
            if !publisher.has_labels(current)
                || !is_published_for(&written, &namespace, &domain.spec.domain)
            {
                return Err(WriteError::Foreign(describe(current)));
            }
            if object.is_some() && uid.is_some() && uid != publisher.namespace.metadata.uid.as_ref()
            {
                return Err(WriteError::EarlierNamespace(describe(current)));
            }
        }
        Ok(StoredRecords {
            context,
            domain,
            publisher,
            object,
            original,
            written,
        })
    }

    fn existing(&self) -> impl Iterator<Item = &DnsEndpoint> {
        self.object.iter().chain(&self.original)
    }

    /// Makes `endpoints` the domain's records.
    pub async fn save(&self, endpoints: &[Endpoint]) -> Result<(), WriteError> {
        let withdraws = self.written.iter().any(|old| !endpoints.contains(old));
        if withdraws && self.is_being_deleted().await? {
            return Ok(());
        }
        let held = host_labels(
            &self
                .object
                .as_ref()
                .map(written_records)
                .unwrap_or_default(),
        );
        let wanted = host_labels(endpoints);
        let lock = self.context.cache::<ClaimLock>();
        let _claiming = if wanted.is_subset(&held) {
            None
        } else {
            Some(lock.0.lock().await)
        };
        for label in wanted.difference(&held) {
            self.check_host_is_free(label, endpoints).await?;
        }
        if self.object.is_none() {
            self.publisher.create(self.context, endpoints).await?;
        }
        for object in self.existing() {
            self.publisher
                .update(&self.context.client, object, endpoints)
                .await?;
        }
        Ok(())
    }

    /// Deletes the domain's DNSEndpoints.
    pub async fn delete(&self) -> Result<(), WriteError> {
        if self.existing().next().is_none() || self.is_being_deleted().await? {
            return Ok(());
        }
        for object in self.existing() {
            let namespace = object.metadata.namespace.as_deref();
            let dns_endpoints = dns_endpoints(&self.context.client, namespace);
            delete(&dns_endpoints, &object.name_any()).await?;
        }
        Ok(())
    }

    /// Returns whether the RelayDomain or its namespace is being deleted. Its keys may disappear
    /// before the watch reports that, which is no request to withdraw their records.
    async fn is_being_deleted(&self) -> Result<bool, Error> {
        let (namespace, name) = crate::namespace_and_name(self.domain)?;
        let namespaces: Api<Namespace> = Api::all(self.context.client.clone());
        let home = namespaces.get_opt(namespace).await?;
        let domains: Api<RelayDomain> = Api::namespaced(self.context.client.clone(), namespace);
        let named = ListParams::default().fields(&format!("metadata.name={name}"));
        let is_alive = |found: &RelayDomain| {
            found.uid() == self.domain.uid() && found.metadata.deletion_timestamp.is_none()
        };
        Ok(
            home.is_none_or(|home| home.metadata.deletion_timestamp.is_some())
                || !domains.list(&named).await?.iter().any(is_alive),
        )
    }

    /// Fails if another namespace has records for the host with this label. RelayDomains of one
    /// namespace share a host, as a wildcard does with its parent, unless their records differ.
    async fn check_host_is_free(
        &self,
        label: &str,
        endpoints: &[Endpoint],
    ) -> Result<(), WriteError> {
        let dns_endpoints = dns_endpoints(&self.context.client, Some(&self.context.dns_namespace));
        let holders = dns_endpoints
            .list(&ListParams::default().labels(label))
            .await?;
        let differs = |theirs: &Endpoint| {
            let mut ours = endpoints.iter();
            ours.any(|one| one.dns_name == theirs.dns_name) && !endpoints.contains(theirs)
        };
        let home = &self.publisher.namespace.metadata;
        for holder in holders {
            let namespace = holder.labels().get(names::DOMAIN_NAMESPACE_LABEL);
            let uid = holder.annotations().get(names::NAMESPACE_UID_ANNOTATION);
            let is_neighbour = namespace == home.name.as_ref()
                && uid.is_none_or(|uid| Some(uid) == home.uid.as_ref());
            let own = [self.publisher.object_name(), self.publisher.original_name()];
            let is_own = is_neighbour && own.contains(&holder.name_any());
            if !is_own && (!is_neighbour || written_records(&holder).iter().any(differs)) {
                return Err(WriteError::Taken(describe(&holder)));
            }
        }
        Ok(())
    }
}

fn describe(object: &DnsEndpoint) -> String {
    format!(
        "{}/{}",
        object.namespace().unwrap_or_default(),
        object.name_any()
    )
}
