//! Publishes a domain's DNS records by writing a DNSEndpoint for external-dns.
//!
//! external-dns may be installed at any time or never, so the kind is not watched. Each reconcile
//! of the domain reads the object instead.

mod layout;
mod leftovers;
mod lookups;
mod originals;
mod store;

use dns::AuthoritativeResolver;
use futures::future::join_all;
use kube::ResourceExt;
use resource::{
    DnsRecord, DnsState, DomainDnsSpec, RelayCluster, RelayDomain, strip_wildcard_prefix,
};

use super::verify::OBSERVED_TXT_LIMITS;
use crate::conditions::{Reason, escape_and_truncate, find, is_true};
use crate::context::ControllerContext;
use crate::error::Error;
use crate::namespace_and_name;
use layout::{Endpoint, Expected, Layout, LayoutError, PublicName, PublishRequest, RecordObstacle};
use leftovers::Leftover;
use lookups::{look_up, look_up_cname, look_up_texts};
use store::StoredRecords;

pub use originals::copy_original_endpoints;

/// The RelayDomain condition that says whether the DNSEndpoint has all requested records. A domain
/// has it from when `outbound.dns` is set until its DNSEndpoint is deleted.
pub const RECORDS_PUBLISHED_CONDITION: &str = "RecordsPublished";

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
pub enum WriteError {
    #[error(
        "outbound.dns is set, but the DNSEndpoint CRD is not installed; install external-dns with \
         its CRD, or remove outbound.dns"
    )]
    CrdMissing,
    #[error(
        "DNSEndpoint {0} already exists, and the operator did not create it for this domain; give \
         the RelayDomain another name, or ask the operator's administrator to delete that object"
    )]
    Foreign(String),
    #[error(
        "DNSEndpoint {0} has the records that an earlier namespace of this name left; to take them \
         over, ask the operator's administrator to remove its annotation {annotation}",
        annotation = crate::names::NAMESPACE_UID_ANNOTATION
    )]
    EarlierNamespace(String),
    #[error(
        "DNSEndpoint {0} has another RelayDomain's records for this domain or its return path; if \
         they are no longer needed, ask the operator's administrator to delete that object"
    )]
    Taken(String),
    #[error(
        "the operator's settings do not let namespace {namespace} publish DNS records in {zone}, \
         so existing records stay as they are; ask the operator's administrator to add \
         {{name: {zone}, namespaces: [{namespace}]}} to dns.zones of its chart"
    )]
    NotGranted { namespace: String, zone: String },
    #[error("failed to read or write the DNSEndpoint: {0}")]
    Request(#[from] Error),
}

impl WriteError {
    /// Returns the reason and message of the `RecordsPublished` condition.
    fn into_failure(self) -> (Reason, String) {
        let reason = match self {
            WriteError::CrdMissing => Reason::ExternalDNSMissing,
            WriteError::Foreign(_) | WriteError::EarlierNamespace(_) | WriteError::Taken(_) => {
                Reason::RecordConflict
            }
            WriteError::NotGranted { .. } => Reason::ZoneNotAllowed,
            WriteError::Request(_) => Reason::Rejected,
        };
        (reason, self.to_string())
    }
}

impl From<kube::Error> for WriteError {
    fn from(error: kube::Error) -> WriteError {
        match error {
            kube::Error::Api(status)
                if status.code == 404 && !status.message.starts_with("namespaces ") =>
            {
                WriteError::CrdMissing
            }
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
        context,
        resolver: &resolver,
        domain,
        cluster,
        keys: &keys,
    };
    let Some(spec) = dns_spec(domain) else {
        let failure = match writer.withdraw().await {
            Ok(true)
            | Err(
                WriteError::CrdMissing | WriteError::Foreign(_) | WriteError::EarlierNamespace(_),
            ) => return Ok(None),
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

/// Reads and writes the DNSEndpoint of one domain.
struct DnsEndpointWriter<'a> {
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
        let stored = StoredRecords::read(self.context, self.domain).await?;
        let written = &stored.written;
        self.check_all_granted(written)?;
        let check = self.cluster.spec.dns.key_check;
        let unclaimed = layout.public.iter_mut();
        let unclaimed = unclaimed.filter(|public| public.is_unclaimed(written));
        join_all(unclaimed.map(async |public| {
            public.cname = look_up_cname(self.resolver, check, &public.record.name).await;
        }))
        .await;
        let (requested, obstacles) = layout.endpoints(written);
        let endpoints = self.with_needed_leftovers(requested, written).await;
        stored.save(&endpoints).await?;
        Ok(obstacles)
    }

    /// Removes the records that receivers no longer need, and deletes the DNSEndpoint once it would
    /// be empty. Returns whether the DNSEndpoint is gone.
    async fn withdraw(&self) -> Result<bool, WriteError> {
        let stored = StoredRecords::read(self.context, self.domain).await?;
        self.check_all_granted(&stored.written)?;
        let endpoints = self
            .with_needed_leftovers(Vec::new(), &stored.written)
            .await;
        if endpoints.is_empty() {
            stored.delete().await?;
        } else {
            stored.save(&endpoints).await?;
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
}
