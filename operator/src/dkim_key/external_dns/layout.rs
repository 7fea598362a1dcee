//! Decides which DNS records a domain gets, and which names the operator may write. Pure.
//!
//! The text of a record is published at a name derived from that text, below a base name that only
//! this domain uses. DIGEST is a hash of the text, and TOKEN a hash of the namespace and domain.
//! Every name that receivers look up only points to such a text:
//!
//! ```text
//! Direct     BASE = _postroad.DOMAIN
//!   SELECTOR._domainkey.DOMAIN   CNAME  DIGEST.BASE
//!   _dmarc.DOMAIN                CNAME  DIGEST.BASE
//!   DOMAIN                       TXT    v=spf1 redirect=spf.BASE
//!   spf.BASE                     CNAME  DIGEST.BASE
//!
//! Delegated  BASE = TOKEN._postroad.ZONE
//!   SELECTOR._domainkey.DOMAIN   CNAME  SELECTOR.dkim.BASE   (created by the owner)
//!   SELECTOR.dkim.BASE           CNAME  DIGEST.BASE
//! ```
//!
//! **Invariant:** no TXT record ever changes. With RFC 2136, external-dns cannot delete a TXT
//! record that has a space, a semicolon or more than 255 bytes, so a change would leave two
//! records, and a revoked key would stay valid.

use dns::CnameAnswer;
use resource::dkim::{REVOKED_KEY_TXT_RECORD, dns_record_name, format_zone_txt};
use resource::{
    Dns, DnsPublishMode, DnsPurpose, DnsRecord, DnsState, DomainDnsSpec, MATCH_ALL_WILDCARD,
    PUBLISHED_RECORDS_DNS_LABEL, digest_dns_label, strip_wildcard_prefix,
};
use serde::{Deserialize, Serialize};

/// TTL of published records, in seconds. A revoked key stays valid in caches for this long.
const TTL_SECONDS: u32 = 300;
/// Maximum length of a published name, in bytes. DNS allows 253, and external-dns adds a prefix for
/// its ownership records.
const NAME_BYTES_MAX: usize = 237;
/// Number of replaced SPF and DMARC texts that stay published, because a cached alias may still
/// point to them. One edit replaces at most three.
const REPLACED_POLICIES_KEPT: usize = 6;
const MX_PREFERENCE: u16 = 10;

/// One entry of a DNSEndpoint's `spec.endpoints`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Endpoint {
    /// The record's name, without a trailing dot.
    pub dns_name: String,
    /// `TXT`, `CNAME` or `MX`.
    pub record_type: String,
    /// Time to live, in seconds.
    #[serde(rename = "recordTTL")]
    pub record_ttl: u32,
    /// The record's data, in zone file syntax.
    pub targets: Vec<String>,
}

impl Endpoint {
    fn new(name: &str, record_type: &str, value: &str) -> Endpoint {
        let target = if record_type == "TXT" {
            format_zone_txt(value)
        } else {
            value.to_owned()
        };
        Endpoint {
            dns_name: name.into(),
            record_type: record_type.into(),
            record_ttl: TTL_SECONDS,
            targets: vec![target],
        }
    }

    /// Returns the domain or delegation zone of the record: its name without the service labels,
    /// such as `_dmarc`, and what precedes them.
    pub fn zone(&self) -> &str {
        let Some((_, service)) = self.dns_name.rsplit_once('_') else {
            return &self.dns_name;
        };
        service.split_once('.').map_or("", |(_, zone)| zone)
    }

    /// Returns the name that one namespace holds together with this record: its domain, its return
    /// path domain, or the base name of a delegated domain.
    pub fn host(&self) -> &str {
        let name = &self.dns_name;
        let below = name.split_once(&format!(".{PUBLISHED_RECORDS_DNS_LABEL}."));
        // Only the names of a delegated domain have two or more labels there, the last being TOKEN.
        let token = below.and_then(|(labels, _)| labels.rfind('.'));
        token.map_or(self.zone(), |dot| &name[dot + 1..])
    }
}

/// A domain's request to publish its records.
pub struct PublishRequest<'a> {
    /// The RelayDomain's namespace.
    pub namespace: &'a str,
    /// `spec.domain`, which may be a wildcard.
    pub domain: &'a str,
    /// `spec.outbound.dns`.
    pub spec: &'a DomainDnsSpec,
    /// `spec.outbound.returnPath.domain`.
    pub return_path: Option<&'a str>,
    /// Whether the return path domain belongs to another RelayDomain, whose domain is a subdomain
    /// of this one.
    pub is_return_path_taken: bool,
    /// The RelayCluster's `spec.dns`.
    pub cluster: &'a Dns,
    /// The TXT record of each DKIM key, with the result of its latest check.
    pub keys: &'a [DnsRecord],
    /// The selectors that the owner of a delegated domain creates CNAMEs for.
    pub fixed_selectors: &'a [String],
}

/// Why none of a domain's records can be published.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LayoutError {
    /// The domain is outside the zones that the cluster allows.
    #[error(
        "{0} is not in a zone that the RelayCluster lists in dns.publishZones; ask the cluster \
         administrator to add it, or set outbound.dns.mode to Delegated"
    )]
    ZoneNotListed(String),
    /// The cluster has no delegation zone.
    #[error(
        "outbound.dns.mode is Delegated, but the RelayCluster has no dns.delegationZone; ask the \
         cluster administrator to set it"
    )]
    NoDelegationZone,
    /// The domain is `*`, or could be one of another domain's service names, such as `_dmarc`.
    #[error(
        "cannot publish records for {0}, because it is not a host name; remove outbound.dns or \
         correct the domain"
    )]
    NotAHostName(String),
    /// A name exceeds [`NAME_BYTES_MAX`].
    #[error(
        "the DNS name {0} is longer than {NAME_BYTES_MAX} bytes; use a shorter domain, zone or \
         selector"
    )]
    NameTooLong(String),
}

/// Why one requested record is not published. The others are.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordObstacle {
    /// A wildcard domain has no SPF, DMARC or return path names of its own. They belong to its
    /// parent domain.
    #[error(
        "only DKIM records are published for a wildcard domain; move spf, dmarc and returnPath of \
         outbound.dns to the RelayDomain of the parent domain"
    )]
    Wildcard,
    /// The return path domain is unset, is outside this domain, or belongs to another RelayDomain.
    #[error(
        "outbound.dns.returnPath needs an outbound.returnPath.domain that is a subdomain of this \
         domain and not within another RelayDomain; correct or remove it"
    )]
    ReturnPath,
    /// The name has a record that someone else created.
    #[error(
        "{name} already has a {record_type} record that the operator did not create; delete it to \
         let the operator publish its own"
    )]
    Foreign {
        /// The record's name.
        name: String,
        /// The record's type.
        record_type: String,
    },
    /// The name of an SPF record already has TXT records. external-dns cannot add one to them, and
    /// a second SPF record would make both invalid (RFC 7208 section 4.5).
    #[error(
        "{name} already has TXT records that the operator did not create; add include:{alias} to \
         its SPF record before `all`, or if it has none, add the TXT record \
         \"v=spf1 redirect={alias}\""
    )]
    ForeignSpf {
        /// The record's name.
        name: String,
        /// The name at which the operator publishes the SPF record.
        alias: String,
    },
    /// The name has a CNAME. external-dns would delete it to add any other record.
    #[error(
        "{name} is a CNAME for {target}, so it can have no other record; use another name, or \
         delete the CNAME if nothing needs it"
    )]
    Cname {
        /// The record's name.
        name: String,
        /// The name that the CNAME points to.
        target: String,
    },
    /// It is unknown whether the name is in use.
    #[error(
        "{0} is not published yet, because the DNS lookup that checks for an existing record failed"
    )]
    Unchecked(String),
}

/// What a lookup of a public name must return.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expected {
    /// The record of a DKIM key. The key lifecycle has already looked it up and compared it.
    Key,
    /// This text, as the only record that begins with the same version tag.
    Text(String),
    /// An SPF record that includes, or redirects to, this name.
    SpfReference(String),
    /// This host as the only MX.
    Mx(String),
}

/// A name in the domain's own zone.
#[derive(Clone, Debug)]
pub struct PublicName {
    /// The record as the domain's status shows it.
    pub record: DnsRecord,
    /// How the record is checked.
    pub expected: Expected,
    /// The operator's records that this one leads to. It works only if they are in DNS too.
    pub targets: Vec<PublicName>,
    /// The CNAME at the name. Look it up if the name [is unclaimed](Self::is_unclaimed).
    pub cname: CnameAnswer,
    /// What the operator writes at the name. `None` if the domain's owner does.
    endpoint: Option<Endpoint>,
}

impl PublicName {
    fn new(record: DnsRecord, expected: Expected, endpoint: Option<Endpoint>) -> PublicName {
        PublicName {
            record,
            expected,
            targets: Vec::new(),
            cname: CnameAnswer::TempFail,
            endpoint,
        }
    }

    /// Creates a name whose SPF record refers to `alias`, where the operator publishes `text`.
    fn with_spf_reference(
        record: DnsRecord,
        alias: String,
        text: &str,
        endpoint: Option<Endpoint>,
    ) -> PublicName {
        let target = unchecked_record(&alias, "TXT", text, DnsPurpose::SPF);
        PublicName {
            targets: vec![PublicName::new(target, Expected::Text(text.into()), None)],
            ..PublicName::new(record, Expected::SpfReference(alias), endpoint)
        }
    }

    /// Returns whether the operator is to write the name, and has not yet. `written` has the
    /// DNSEndpoint's current records.
    pub fn is_unclaimed(&self, written: &[Endpoint]) -> bool {
        self.endpoint.as_ref().is_some_and(|new| {
            let mut written = written.iter();
            !written.any(|old| old.dns_name == new.dns_name && old.record_type == new.record_type)
        })
    }

    /// Fails unless the name has no CNAME, or the one that the operator would write. The other
    /// lookups follow CNAMEs, so they cannot tell.
    fn check_cname(&self, endpoint: &Endpoint) -> Result<(), RecordObstacle> {
        let name = endpoint.dns_name.clone();
        match self.cname.clone() {
            CnameAnswer::Missing => Ok(()),
            CnameAnswer::Found(target) if endpoint.targets.contains(&target) => Ok(()),
            CnameAnswer::Found(target) => Err(RecordObstacle::Cname { name, target }),
            CnameAnswer::TempFail => Err(RecordObstacle::Unchecked(name)),
        }
    }

    /// Records the values that a lookup returned, from all servers together.
    pub fn compare(&mut self, mut found: Vec<String>) {
        found.sort();
        found.dedup();
        let with_tag = |tag: &str| -> Vec<&String> {
            let has_tag = |text: &&String| text.trim_start().to_ascii_lowercase().starts_with(tag);
            found.iter().filter(has_tag).collect()
        };
        let (is_present, is_missing) = match &self.expected {
            Expected::Key => return,
            // Ignore other texts: they come from a wildcard record, which a new record overrides.
            Expected::Text(text) => {
                let tag = text.split([';', ' ']).next().unwrap_or_default();
                let alike = with_tag(&tag.to_ascii_lowercase());
                (alike == [text], alike.is_empty())
            }
            Expected::SpfReference(alias) => {
                let is_present = match with_tag("v=spf1")[..] {
                    [text] => spf_evaluates(text, alias),
                    _ => false,
                };
                (is_present, found.is_empty())
            }
            Expected::Mx(host) => (found == [mx_value(host)], found.is_empty()),
        };
        self.record.state = match (is_present, is_missing) {
            (true, _) => DnsState::Present,
            (_, true) => DnsState::Missing,
            _ => DnsState::Mismatch,
        };
        self.record.observed = found;
    }

    /// Returns whether the operator may start to write the name. It may if the name is unused or
    /// already has exactly the operator's record.
    fn may_claim(&self) -> Result<bool, RecordObstacle> {
        let DnsRecord { name, observed, .. } = &self.record;
        match (self.record.state, &self.expected) {
            (DnsState::Unknown, _) => Err(RecordObstacle::Unchecked(name.clone())),
            (DnsState::Present, Expected::SpfReference(_)) => Ok(*observed == self.record.values),
            (DnsState::Present | DnsState::Missing, _) => Ok(true),
            // A text that is not a DKIM record comes from a wildcard record in the zone, so the
            // name itself is unused.
            (DnsState::Mismatch, Expected::Key)
                if !observed.iter().any(|text| text.contains("p=")) =>
            {
                Ok(true)
            }
            (DnsState::Mismatch, Expected::SpfReference(alias)) => {
                Err(RecordObstacle::ForeignSpf {
                    name: name.clone(),
                    alias: alias.clone(),
                })
            }
            (DnsState::Mismatch, _) => Err(RecordObstacle::Foreign {
                name: name.clone(),
                record_type: self.record.type_.clone(),
            }),
        }
    }
}

/// All records of one domain.
#[derive(Clone, Debug)]
pub struct Layout {
    /// The name below which only this domain publishes.
    base: String,
    /// The name that has all of the records below it: the domain, or the delegation zone.
    pub zone: String,
    mode: DnsPublishMode,
    /// The records below `base`.
    own: Vec<Endpoint>,
    /// The names that receivers look up. Call [`PublicName::compare`] after each lookup.
    pub public: Vec<PublicName>,
    obstacles: Vec<RecordObstacle>,
}

impl Layout {
    /// Lays out the requested records.
    ///
    /// # Errors
    /// Fails if the cluster does not allow the request, or a name would be invalid.
    pub fn new(request: &PublishRequest<'_>) -> Result<Layout, LayoutError> {
        let (domain, spec) = (strip_wildcard_prefix(request.domain), request.spec);
        let (base, zone) = base_name_and_zone(request)?;
        let mut layout = Layout {
            base,
            zone: zone.into(),
            mode: spec.mode,
            own: Vec::new(),
            public: Vec::new(),
            obstacles: Vec::new(),
        };
        layout.add_keys(request, domain);
        if domain == request.domain {
            layout.add_policies(request);
        } else if has_policies(spec) {
            layout.obstacles.push(RecordObstacle::Wildcard);
        }
        let own = layout.own.iter().map(|endpoint| &endpoint.dns_name);
        let mut names = own.chain(layout.public.iter().map(|name| &name.record.name));
        if let Some(name) = names.find(|name| name.len() > NAME_BYTES_MAX) {
            return Err(LayoutError::NameTooLong(name.clone()));
        }
        Ok(layout)
    }

    /// Returns whether some requested records have no name.
    pub fn is_partial(&self) -> bool {
        !self.obstacles.is_empty()
    }

    fn add_keys(&mut self, request: &PublishRequest<'_>, domain: &str) {
        let is_delegated = self.mode == DnsPublishMode::Delegated;
        let fixed = request.fixed_selectors;
        for key in request.keys {
            let text = key.values.concat();
            let mut public = PublicName::new(key.clone(), Expected::Key, None);
            if is_delegated {
                // Keys with other selectors get an alias too, because the domain's owner may still
                // have CNAMEs that were created for an earlier `dkim.selectorPrefix`.
                let selector = key.name.split("._domainkey.").next().unwrap_or_default();
                let alias = self.add_alias(&format!("{selector}.dkim"), &text);
                if fixed.iter().any(|one| one == selector) {
                    public.record.type_ = "CNAME".into();
                    public.record.values = vec![alias];
                    public.record.purpose = DnsPurpose::DKIM;
                }
            } else {
                let target = self.add_text(&text);
                public.endpoint = Some(Endpoint::new(&key.name, "CNAME", &target));
            }
            self.public.push(public);
        }
        // An unused selector has a revoked record, so that its CNAME can be checked long before a
        // rotation needs it.
        for selector in fixed.iter().filter(|_| is_delegated) {
            let name = dns_record_name(selector, domain);
            if request.keys.iter().all(|key| key.name != name) {
                let label = format!("{selector}.dkim");
                self.add_public_text(&name, &label, DnsPurpose::DKIM, REVOKED_KEY_TXT_RECORD);
            }
        }
    }

    fn add_policies(&mut self, request: &PublishRequest<'_>) {
        let (domain, spec) = (request.domain, request.spec);
        let is_direct = self.mode == DnsPublishMode::Direct;
        if let Some(text) = &spec.dmarc {
            self.add_public_text(
                &format!("_dmarc.{domain}"),
                "dmarc",
                DnsPurpose::DMARC,
                text,
            );
        }
        if let Some(text) = &spec.spf {
            self.add_public_spf(domain, "spf", text);
        }
        let Some(records) = &spec.return_path else {
            return;
        };
        let is_own = |name: &&str| {
            *name != domain && is_within(name, domain) && !request.is_return_path_taken
        };
        let Some(name) = request.return_path.filter(is_own) else {
            self.obstacles.push(RecordObstacle::ReturnPath);
            return;
        };
        let (mx, expected) = (mx_value(&records.mx), Expected::Mx(records.mx.clone()));
        if is_direct {
            let record = unchecked_record(name, "MX", &mx, DnsPurpose::MX);
            let endpoint = Some(Endpoint::new(name, "MX", &mx));
            self.public
                .push(PublicName::new(record, expected, endpoint));
            self.add_public_spf(name, "bounces-spf", &records.spf);
        } else {
            let target = format!("bounces.{}", self.base);
            let alias = self.add_alias("bounces-spf", &records.spf);
            self.own.push(Endpoint::new(&target, "MX", &mx));
            self.own
                .push(Endpoint::new(&target, "TXT", &spf_redirect(&alias)));
            let record = unchecked_record(name, "CNAME", &target, DnsPurpose::MX);
            let mut public = PublicName::with_spf_reference(record, alias, &records.spf, None);
            let record = unchecked_record(name, "MX", &mx, DnsPurpose::MX);
            public.targets.push(PublicName::new(record, expected, None));
            self.public.push(public);
        }
    }

    /// Publishes `text` and returns its name.
    fn add_text(&mut self, text: &str) -> String {
        let name = format!("{}.{}", digest_dns_label(text), self.base);
        if self.own.iter().all(|known| known.dns_name != name) {
            self.own.push(Endpoint::new(&name, "TXT", text));
        }
        name
    }

    /// Publishes `text` with an alias whose name does not depend on it, and returns that name.
    fn add_alias(&mut self, label: &str, text: &str) -> String {
        let (alias, target) = (format!("{label}.{}", self.base), self.add_text(text));
        self.own.push(Endpoint::new(&alias, "CNAME", &target));
        alias
    }

    /// Makes `name` resolve to `text`. A delegated domain's CNAME points to the alias `label`.
    fn add_public_text(&mut self, name: &str, label: &str, purpose: DnsPurpose, text: &str) {
        let (record, endpoint) = match self.mode {
            DnsPublishMode::Direct => (
                unchecked_record(name, "TXT", text, purpose),
                Some(Endpoint::new(name, "CNAME", &self.add_text(text))),
            ),
            DnsPublishMode::Delegated => {
                let alias = self.add_alias(label, text);
                (unchecked_record(name, "CNAME", &alias, purpose), None)
            }
        };
        self.public.push(PublicName::new(
            record,
            Expected::Text(text.into()),
            endpoint,
        ));
    }

    /// Gives `name` an SPF record that redirects to `text`. A CNAME would hide the name's other
    /// records.
    fn add_public_spf(&mut self, name: &str, label: &str, text: &str) {
        let alias = self.add_alias(label, text);
        let redirect = spf_redirect(&alias);
        let is_direct = self.mode == DnsPublishMode::Direct;
        let record = unchecked_record(name, "TXT", &redirect, DnsPurpose::SPF);
        let endpoint = is_direct.then(|| Endpoint::new(name, "TXT", &redirect));
        self.public.push(PublicName::with_spf_reference(
            record, alias, text, endpoint,
        ));
    }

    /// Returns the records to write, and the reasons for leaving any out. `written` has the
    /// DNSEndpoint's current records. A requested name that is among them is already the
    /// operator's, so it is written regardless of what the lookups returned.
    pub fn endpoints(&self, written: &[Endpoint]) -> (Vec<Endpoint>, Vec<RecordObstacle>) {
        let (mut endpoints, mut obstacles) = (self.own.clone(), self.obstacles.clone());
        for public in &self.public {
            let Some(endpoint) = &public.endpoint else {
                // The domain's owner creates this record, and must not add a second SPF record.
                let mut found = public.record.observed.iter();
                if public.record.purpose == DnsPurpose::SPF
                    && found.any(|text| text.to_ascii_lowercase().starts_with("v=spf1"))
                {
                    obstacles.extend(public.may_claim().err());
                }
                continue;
            };
            match public
                .check_cname(endpoint)
                .and_then(|()| public.may_claim())
            {
                _ if !public.is_unclaimed(written) => endpoints.push(endpoint.clone()),
                Ok(true) => endpoints.push(endpoint.clone()),
                Ok(false) => {}
                Err(obstacle) => obstacles.push(obstacle),
            }
        }
        // A return path's MX and SPF records share a name.
        obstacles.dedup();
        // Keep the latest SPF and DMARC texts that were replaced, because resolvers may have cached
        // a CNAME to them. Such a text is recognized by its name, which is derived from it.
        let replaced = written.iter().filter_map(|old| {
            let text = old.targets.concat().replace("\" \"", "");
            let text = text.trim_matches('"');
            let name = format!("{}.{}", digest_dns_label(text), self.base);
            let is_policy = text.starts_with("v=spf1") || text.starts_with("v=DMARC1");
            let is_replaced = self.own.iter().all(|one| one.dns_name != name);
            (is_policy && is_replaced && old.dns_name == name)
                .then(|| Endpoint::new(&name, "TXT", text))
        });
        endpoints.extend(replaced.take(REPLACED_POLICIES_KEPT));
        (endpoints, obstacles)
    }
}

/// Returns whether the domain asks for more than its DKIM records.
pub fn has_policies(spec: &DomainDnsSpec) -> bool {
    spec.spf.is_some() || spec.dmarc.is_some() || spec.return_path.is_some()
}

/// Returns the name below which only this domain publishes, and [`Layout::zone`].
fn base_name_and_zone<'a>(request: &PublishRequest<'a>) -> Result<(String, &'a str), LayoutError> {
    let domain = strip_wildcard_prefix(request.domain);
    if domain == MATCH_ALL_WILDCARD || domain.contains('_') {
        return Err(LayoutError::NotAHostName(request.domain.into()));
    }
    match request.spec.mode {
        DnsPublishMode::Direct => {
            let mut zones = request.cluster.publish_zones.iter();
            if zones.any(|zone| is_within(domain, zone)) {
                Ok((format!("{PUBLISHED_RECORDS_DNS_LABEL}.{domain}"), domain))
            } else {
                Err(LayoutError::ZoneNotListed(domain.into()))
            }
        }
        DnsPublishMode::Delegated => {
            let zone = request.cluster.delegation_zone.as_ref();
            let zone = zone.ok_or(LayoutError::NoDelegationZone)?;
            let token = delegation_token(request.namespace, domain);
            Ok((
                format!("{token}.{PUBLISHED_RECORDS_DNS_LABEL}.{zone}"),
                zone,
            ))
        }
    }
}

/// Returns TOKEN. It includes the namespace, so a tenant that declares the domain later does not
/// inherit its CNAMEs. It leaves out the cluster's id, so that the CNAMEs still work after the
/// cluster is reinstalled.
fn delegation_token(namespace: &str, domain: &str) -> String {
    digest_dns_label(&format!("{namespace}/{domain}"))
}

/// Returns whether `written` is empty or was published for this domain, in either mode.
pub fn is_published_for(written: &[Endpoint], namespace: &str, domain: &str) -> bool {
    let domain = strip_wildcard_prefix(domain);
    let token = delegation_token(namespace, domain);
    let direct = format!(".{PUBLISHED_RECORDS_DNS_LABEL}.{domain}");
    let is_own = |one: &Endpoint| one.dns_name.ends_with(&direct) || one.host().starts_with(&token);
    written.is_empty() || written.iter().any(is_own)
}

/// Returns whether `name` is `zone` or below it.
pub fn is_within(name: &str, zone: &str) -> bool {
    let rest = name.strip_suffix(zone);
    rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// Returns whether the SPF record `record` includes, or redirects to, the name `alias`.
pub fn spf_refers_to(record: &str, alias: &str) -> bool {
    record.to_ascii_lowercase().split(' ').any(|term| {
        let included = term.trim_start_matches('+').strip_prefix("include:");
        let target = included.or(term.strip_prefix("redirect="));
        target.is_some_and(|target| target.trim_end_matches('.') == alias)
    })
}

/// Returns whether receivers that evaluate `record` reach `alias`. They ignore the mechanisms after
/// `all`, and with it any redirect (RFC 7208 section 5.1).
fn spf_evaluates(record: &str, alias: &str) -> bool {
    let record = record.to_ascii_lowercase();
    let terms: Vec<&str> = record.split(' ').collect();
    let is_all = |term: &&str| term.trim_start_matches(['+', '-', '~', '?']) == "all";
    match terms.iter().position(is_all) {
        Some(end) => terms[..end]
            .iter()
            .any(|term| !term.starts_with("redirect=") && spf_refers_to(term, alias)),
        None => spf_refers_to(&record, alias),
    }
}

fn spf_redirect(alias: &str) -> String {
    format!("v=spf1 redirect={alias}")
}

fn mx_value(host: &str) -> String {
    format!("{MX_PREFERENCE} {host}")
}

fn unchecked_record(name: &str, type_: &str, value: &str, purpose: DnsPurpose) -> DnsRecord {
    DnsRecord {
        name: name.into(),
        type_: type_.into(),
        values: vec![value.into()],
        observed: Vec::new(),
        purpose,
        state: DnsState::Unknown,
    }
}

#[cfg(test)]
#[path = "layout_tests.rs"]
mod tests;
