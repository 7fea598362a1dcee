//! Publishes a domain's DNS records by writing a DNSEndpoint for external-dns.
//!
//! external-dns may be installed at any time or never, so the kind is not watched. Each reconcile
//! of the domain reads the object instead.

mod layout;
mod leftovers;
mod lookups;

use dns::AuthoritativeResolver;
use futures::future::join_all;
use kube::api::{
    Api, ApiResource, DynamicObject, GroupVersionKind, Patch, PatchParams, PostParams,
};
use kube::{Client, ResourceExt};
use resource::{
    DnsRecord, DnsState, DomainDnsSpec, RelayCluster, RelayDomain, Retention, strip_wildcard_prefix,
};
use serde_json::{Value, json};

use super::verify::OBSERVED_TXT_LIMITS;
use crate::conditions::{Reason, escape_and_truncate, find, is_true};
use crate::context::ControllerContext;
use crate::deletion::delete;
use crate::error::Error;
use crate::{gitops, names, namespace_and_name, ssa};
use layout::{Endpoint, Expected, Layout, LayoutError, PublicName, PublishRequest, RecordObstacle};
use leftovers::Leftover;
use lookups::{look_up, look_up_cname, look_up_texts};

/// The RelayDomain condition that says whether the DNSEndpoint has all requested records. A domain
/// has it from when `outbound.dns` is set until its DNSEndpoint is deleted.
pub const RECORDS_PUBLISHED_CONDITION: &str = "RecordsPublished";

type DnsEndpoint = DynamicObject;

/// The outcome of publishing a domain's records.
pub struct Publication {
    /// The records for the domain's status.
    pub records: Vec<DnsRecord>,
    /// Whether `records` lacks requested records, so that `DNSReady` cannot be true.
    pub is_partial: bool,
    /// Why some or all records were not handed to external-dns.
    pub failure: Option<(Reason, String)>,
}

/// Why the DNSEndpoint could not be written.
#[derive(Debug, thiserror::Error)]
enum WriteError {
    #[error(
        "outbound.dns is set, but the DNSEndpoint CRD is not installed; install external-dns with \
         its CRD, or remove outbound.dns"
    )]
    CrdMissing,
    #[error(
        "DNSEndpoint {0} already exists, and the operator did not create it for this RelayDomain; \
         delete or rename it"
    )]
    Foreign(String),
    #[error(
        "the operator's settings do not let namespace {namespace} publish DNS records in {zone}, \
         so existing records stay as they are; ask the operator's administrator to add \
         {{name: {zone}, namespaces: [{namespace}]}} to dns.zones of its chart"
    )]
    NotGranted { namespace: String, zone: String },
    #[error("failed to read or write the DNSEndpoint: {0}")]
    Request(Error),
}

impl WriteError {
    /// Returns the reason and message of the `RecordsPublished` condition.
    fn into_failure(self) -> (Reason, String) {
        let reason = match self {
            WriteError::CrdMissing => Reason::ExternalDNSMissing,
            WriteError::Foreign(_) => Reason::RecordConflict,
            WriteError::NotGranted { .. } => Reason::ZoneNotAllowed,
            WriteError::Request(_) => Reason::Rejected,
        };
        (reason, self.to_string())
    }
}

impl From<kube::Error> for WriteError {
    fn from(error: kube::Error) -> WriteError {
        match error {
            kube::Error::Api(status) if status.code == 404 => WriteError::CrdMissing,
            error => WriteError::Request(error.into()),
        }
    }
}

/// Returns the domain's `outbound.dns`.
pub fn dns_spec(domain: &RelayDomain) -> Option<&DomainDnsSpec> {
    domain.spec.outbound.as_ref()?.dns.as_ref()
}

fn return_path_domain(domain: &RelayDomain) -> Option<&str> {
    Some(&domain.spec.outbound.as_ref()?.return_path.as_ref()?.domain)
}

/// Publishes the records of an accepted domain. Returns `None` if the domain has no `outbound.dns`
/// and none of its earlier records is still published. `keys` has the TXT record of each DKIM key.
/// A failure to publish is reported in the result, because it must not stop the key lifecycle.
pub async fn publish(
    context: &ControllerContext,
    domain: &RelayDomain,
    cluster: &RelayCluster,
    keys: Vec<DnsRecord>,
    fixed_selectors: &[String],
) -> Result<Option<Publication>, Error> {
    let conditions = domain.status.as_ref().map(|status| &status.conditions[..]);
    let has_published = find(conditions.unwrap_or_default(), RECORDS_PUBLISHED_CONDITION).is_some();
    // A domain that does not use the feature costs no request to the API server.
    if dns_spec(domain).is_none() && !has_published {
        return Ok(None);
    }
    let resolver = context.authoritative_resolver(&cluster.spec.dns.resolvers)?;
    let writer = DnsEndpointWriter {
        dns_endpoints: dns_endpoints(&context.client, domain),
        context,
        resolver: &resolver,
        domain,
        cluster,
        keys: &keys,
    };
    let Some(spec) = dns_spec(domain) else {
        let failure = match writer.withdraw().await {
            Ok(true) | Err(WriteError::CrdMissing | WriteError::Foreign(_)) => return Ok(None),
            Ok(false) => None,
            Err(error) => Some(error.into_failure()),
        };
        let records = keys;
        return Ok(Some(Publication {
            records,
            is_partial: false,
            failure,
        }));
    };
    let (namespace, _) = namespace_and_name(domain)?;
    let return_path = return_path_domain(domain);
    let request = PublishRequest {
        namespace,
        domain: &domain.spec.domain,
        spec,
        return_path,
        is_return_path_taken: return_path
            .is_some_and(|path| is_taken(context, domain, cluster, path)),
        cluster: &cluster.spec.dns,
        keys: &keys,
        fixed_selectors,
    };
    let mut layout = match Layout::new(&request) {
        Ok(layout) => layout,
        // Leave the DNSEndpoint as it is: a mistake in the RelayCluster must not take down the
        // records of keys that are signing.
        Err(error) => {
            let reason = match error {
                LayoutError::ZoneNotListed(_) | LayoutError::NoDelegationZone => {
                    Reason::ZoneNotAllowed
                }
                LayoutError::NotAHostName(_) | LayoutError::NameTooLong(_) => Reason::Invalid,
            };
            return Ok(Some(Publication {
                records: keys,
                is_partial: layout::has_policies(spec),
                failure: Some((reason, error.to_string())),
            }));
        }
    };
    let is_partial = layout.is_partial();
    let check = cluster.spec.dns.key_check;
    let lookups = layout.public.iter_mut();
    join_all(lookups.map(|name| look_up(&resolver, check, name))).await;
    let failure = match writer.write(&mut layout).await {
        Ok(obstacles) => describe_obstacles(&obstacles),
        Err(error) => Some(error.into_failure()),
    };
    let records = layout.public.into_iter().flat_map(status_records).collect();
    Ok(Some(Publication {
        records,
        is_partial,
        failure,
    }))
}

/// Returns whether the name `return_path` belongs to another accepted RelayDomain, whose domain is
/// a subdomain of `domain`.
fn is_taken(
    context: &ControllerContext,
    domain: &RelayDomain,
    cluster: &RelayCluster,
    return_path: &str,
) -> bool {
    let own = domain.spec.domain.as_str();
    let nearer = context.index.domains.state_filter(|other| {
        let name = strip_wildcard_prefix(&other.spec.domain);
        let (status, home) = (other.status.as_ref(), &other.spec.cluster_ref);
        name.len() > own.len()
            && layout::is_within(return_path, name)
            && status.is_some_and(|status| is_true(&status.conditions, "Accepted"))
            && home.name == cluster.name_any()
            && home.namespace.clone().or(other.namespace()) == cluster.namespace()
    });
    !nearer.is_empty()
}

fn describe_obstacles(obstacles: &[RecordObstacle]) -> Option<(Reason, String)> {
    let reason = match obstacles.first()? {
        RecordObstacle::Wildcard | RecordObstacle::ReturnPath => Reason::Invalid,
        RecordObstacle::Foreign { .. }
        | RecordObstacle::ForeignSpf { .. }
        | RecordObstacle::Cname { .. } => Reason::RecordConflict,
        RecordObstacle::Unchecked(_) => Reason::NoAnswer,
    };
    let texts: Vec<String> = obstacles.iter().map(ToString::to_string).collect();
    Some((reason, texts.join("; ")))
}

/// Returns a name's record, and those of its targets that are not correct. The others are not
/// listed, because people create the records of a delegated domain from the list.
fn status_records(mut public: PublicName) -> Vec<DnsRecord> {
    let mut targets = std::mem::take(&mut public.targets);
    targets.retain(|target| target.record.state != DnsState::Present);
    [public]
        .into_iter()
        .chain(targets)
        .map(status_record)
        .collect()
}

fn status_record(public: PublicName) -> DnsRecord {
    let mut record = public.record;
    // The lookup returned the text behind the CNAME, which would look like a wrong value.
    if record.type_ == "CNAME" && record.state == DnsState::Present {
        record.observed.clear();
    }
    if public.expected != Expected::Key {
        record.observed.truncate(OBSERVED_TXT_LIMITS.0);
        for text in &mut record.observed {
            *text = escape_and_truncate(text, OBSERVED_TXT_LIMITS.1);
        }
    }
    record
}

fn dns_endpoint_resource() -> ApiResource {
    let kind = GroupVersionKind::gvk("externaldns.k8s.io", "v1alpha1", "DNSEndpoint");
    ApiResource::from_gvk_with_plural(&kind, "dnsendpoints")
}

fn dns_endpoints(client: &Client, domain: &RelayDomain) -> Api<DnsEndpoint> {
    let namespace = domain.namespace().unwrap_or_default();
    Api::namespaced_with(client.clone(), &namespace, &dns_endpoint_resource())
}

fn object_name(domain: &RelayDomain) -> String {
    format!("postroad-{}", domain.name_any())
}

fn is_created_for(object: &DnsEndpoint, domain: &RelayDomain) -> bool {
    let label = |name: &str| object.labels().get(name).map(String::as_str);
    label("app.kubernetes.io/managed-by") == Some(names::MANAGED_BY_LABEL_VALUE)
        && label(names::RELAY_DOMAIN_LABEL) == domain.metadata.name.as_deref()
}

/// Returns the records in a DNSEndpoint.
fn written_records(object: &DnsEndpoint) -> Vec<Endpoint> {
    serde_json::from_value(object.data["spec"]["endpoints"].clone()).unwrap_or_default()
}

/// Reads and writes the DNSEndpoint of one domain.
struct DnsEndpointWriter<'a> {
    dns_endpoints: Api<DnsEndpoint>,
    context: &'a ControllerContext,
    resolver: &'a AuthoritativeResolver,
    domain: &'a RelayDomain,
    cluster: &'a RelayCluster,
    /// The TXT record of each DKIM key.
    keys: &'a [DnsRecord],
}

impl DnsEndpointWriter<'_> {
    /// Creates or updates the DNSEndpoint, and returns why any records were left out.
    async fn write(&self, layout: &mut Layout) -> Result<Vec<RecordObstacle>, WriteError> {
        self.check_granted(&layout.zone)?;
        let existing = self.read().await?;
        let written = existing.as_ref().map(written_records).unwrap_or_default();
        self.check_all_granted(&written)?;
        let check = self.cluster.spec.dns.key_check;
        let unclaimed = layout.public.iter_mut();
        let unclaimed = unclaimed.filter(|public| public.is_unclaimed(&written));
        join_all(unclaimed.map(async |public| {
            public.cname = look_up_cname(self.resolver, check, &public.record.name).await;
        }))
        .await;
        let Some(existing) = existing else {
            let (endpoints, obstacles) = layout.endpoints(&[]);
            let manifest = manifest(self.domain, self.cluster.spec.deletion_policy, &endpoints);
            let object: DnsEndpoint = serde_json::from_value(manifest)
                .map_err(|error| WriteError::Request(error.into()))?;
            let params = PostParams::default();
            self.dns_endpoints.create(&params, &object).await?;
            return Ok(obstacles);
        };
        let (requested, obstacles) = layout.endpoints(&written);
        let endpoints = self.with_needed_leftovers(requested, &written).await;
        self.update(&existing, &endpoints).await?;
        Ok(obstacles)
    }

    /// Removes the records that receivers no longer need, and deletes the DNSEndpoint once it would
    /// be empty. Returns whether the DNSEndpoint is gone.
    async fn withdraw(&self) -> Result<bool, WriteError> {
        let Some(existing) = self.read().await? else {
            return Ok(true);
        };
        let written = written_records(&existing);
        self.check_all_granted(&written)?;
        let endpoints = self.with_needed_leftovers(Vec::new(), &written).await;
        if endpoints.is_empty() {
            let deleted = delete(&self.dns_endpoints, &existing.name_any()).await;
            deleted.map_err(WriteError::Request)?;
        } else {
            self.update(&existing, &endpoints).await?;
        }
        Ok(endpoints.is_empty())
    }

    /// Fails unless the operator's settings let the domain's namespace publish at and below `name`.
    fn check_granted(&self, name: &str) -> Result<(), WriteError> {
        let namespace = self.domain.namespace().unwrap_or_default();
        let home = self.cluster.namespace().unwrap_or_default();
        let mut zones = self.context.dns_zones.iter();
        if zones.any(|zone| zone.covers(&namespace, &home) && layout::is_within(name, &zone.name)) {
            return Ok(());
        }
        let zone = name.into();
        Err(WriteError::NotGranted { namespace, zone })
    }

    /// Fails unless the namespace may still change or withdraw all of these records.
    fn check_all_granted(&self, written: &[Endpoint]) -> Result<(), WriteError> {
        let mut zones = written.iter().map(Endpoint::zone);
        zones.try_for_each(|zone| self.check_granted(zone))
    }

    /// Reads the DNSEndpoint. Fails if the operator did not create it for this domain.
    async fn read(&self) -> Result<Option<DnsEndpoint>, WriteError> {
        let name = object_name(self.domain);
        match self.dns_endpoints.get_opt(&name).await? {
            Some(object) if !is_created_for(&object, self.domain) => Err(WriteError::Foreign(name)),
            existing => Ok(existing),
        }
    }

    /// Returns `endpoints` and those other records in `written` that receivers still need.
    async fn with_needed_leftovers(
        &self,
        mut endpoints: Vec<Endpoint>,
        written: &[Endpoint],
    ) -> Vec<Endpoint> {
        let leftovers = Leftover::find_all(written, &endpoints);
        let mut spf_records = None;
        if leftovers.iter().any(Leftover::is_spf) {
            let names = [self.domain.spec.domain.as_str()].into_iter();
            let names = names.chain(return_path_domain(self.domain));
            let check = self.cluster.spec.dns.key_check;
            let found = join_all(names.map(|name| look_up_texts(self.resolver, check, name))).await;
            let found: Option<Vec<Vec<String>>> = found.into_iter().collect();
            spf_records = found.map(|texts| texts.concat());
        }
        leftovers::keep_needed(
            &mut endpoints,
            &leftovers,
            self.keys,
            spf_records.as_deref(),
        );
        endpoints
    }

    /// Patches the DNSEndpoint if its records or its owner have to change.
    async fn update(&self, existing: &DnsEndpoint, endpoints: &[Endpoint]) -> kube::Result<()> {
        let mut manifest = manifest(self.domain, self.cluster.spec.deletion_policy, endpoints);
        let has_owner =
            json!(existing.owner_references()) == manifest["metadata"]["ownerReferences"];
        if has_owner && endpoints == written_records(existing) {
            return Ok(());
        }
        // The patch fails if the object was changed or replaced after it was read.
        manifest["metadata"]["resourceVersion"] = json!(existing.resource_version());
        let (name, patch) = (existing.name_any(), Patch::Merge(&manifest));
        let params = PatchParams::default();
        self.dns_endpoints.patch(&name, &params, &patch).await?;
        Ok(())
    }
}

/// Builds the DNSEndpoint. Like the keys' Secrets, it outlives the domain unless `policy` says
/// otherwise, because queued mail is still signed with those keys.
fn manifest(domain: &RelayDomain, policy: Retention, endpoints: &[Endpoint]) -> Value {
    let resource = dns_endpoint_resource();
    let mut manifest = json!({
        "apiVersion": resource.api_version, "kind": resource.kind,
        "metadata": {
            "name": object_name(domain),
            "labels": {
                names::CLUSTER_LABEL: domain.spec.cluster_ref.name,
                names::RELAY_DOMAIN_LABEL: domain.name_any(),
                "app.kubernetes.io/managed-by": names::MANAGED_BY_LABEL_VALUE,
            },
            "ownerReferences": [],
        },
        "spec": {"endpoints": endpoints},
    });
    match policy {
        Retention::Retain => gitops::protect_from_pruning(&mut manifest),
        Retention::Delete => {
            manifest["metadata"]["ownerReferences"] = ssa::owner_references(domain)
        }
    }
    manifest
}
