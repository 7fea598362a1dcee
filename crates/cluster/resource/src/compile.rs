//! Compiles a directory's resources to documents and validates them against each other.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use sasl::ScramVerifier;

use crate::account_claims::{
    AccountCandidate, AccountRefusal, SenderDomainOwners, validate_accounts,
};
use crate::addresses::AddressPattern;
use crate::alias_loader::AliasSource;
use crate::applied_pool;
use crate::ca_bundle::CaBundle;
use crate::catalog::Catalog;
use crate::delivery_pools::DeclaredDeliveryPool;
use crate::delivery_settings::DeliverySettings;
use crate::document::{Document, DocumentKey, DocumentKind};
use crate::document_store::ConfigDocumentStore;
use crate::edge_settings::EdgeSettings;
use crate::encode::{self, AccountSecret, FieldError, ResourceSource};
use crate::error::{ConfigDiagnostic, InvalidResourcesError};
use crate::hostname::parse_hostname;
use crate::kind::relay_domain::encode_tables::encode_inline_table_parts;
use crate::kind::{
    DEFAULT_NAMESPACE, DkimMode, DomainOwnership, PacingSpec, RelayClusterSpec, RelayDomainSpec,
    SmartHostSpec, SubmissionAccountSpec,
};
use crate::ownership::{
    AdmissionRules, Cluster, DomainClaim, DomainClaimRejection, NAMESPACE_NAME_LABEL,
};
use crate::parse::{self, ResourceSpec, SourceLocation, parse_file};
use crate::pool_assignment::describe_unserved_mail;
use crate::route::SmartHost;
use crate::sink::WebhookSecrets;
use crate::target::namespaced_secret_name;
use crate::unmatched_settings::unmatched_setting_warnings;
use crate::wildcard::{
    MATCH_ALL_WILDCARD, parse_domain_or_wildcard, strip_wildcard_prefix, wildcards_of,
};

/// The compiled resources of a directory.
#[derive(Clone, Debug, Default)]
pub struct CompiledResources {
    /// Config documents for nodes, sorted by key. Excludes private keys, which are encrypted and
    /// added later by the process that has the sealing key.
    pub documents: Vec<Document>,
    /// Imported DKIM keys whose files must be read.
    pub keys: Vec<DkimKeyFile>,
    /// Smart host credentials whose files must be read, deduplicated.
    pub credentials: Vec<SmartHostCredentialFile>,
    /// CA bundles whose files must be read, deduplicated.
    pub ca_files: Vec<CaBundleFile>,
    /// Domains whose alias files must be read. Mail to them is deferred until
    /// [`crate::AliasLoader`] has completed their documents.
    pub alias_sources: Vec<AliasSource>,
    /// Accounts whose passwords are in files. They cannot log in until
    /// [`encode::encode_submission_account`] re-encodes their documents with password verifiers.
    pub accounts: Vec<AccountPasswordFile>,
    /// EventSinks, whose secrets are in files.
    pub sinks: Vec<WebhookSecretsFile>,
    /// The EdgePool's settings, if there is one.
    pub edge: Option<EdgeSettings>,
    /// The hostname set by the EdgePool.
    pub edge_hostname: Option<String>,
    /// All DeliveryPools. `delivery`, `delivery_hostname` and `smart_hosts` describe only the pool
    /// that a node joins if it is started without `--delivery-pool`.
    pub delivery_pools: Vec<DeclaredDeliveryPool>,
    /// The hostname set by the DeliveryPool.
    pub delivery_hostname: Option<String>,
    /// The DeliveryPool's settings, if there is one.
    pub delivery: Option<DeliverySettings>,
    /// The DeliveryPool's smart hosts, in order.
    pub smart_hosts: Vec<SmartHost>,
    /// `Kind namespace/name` of all pools.
    pub pools: Vec<String>,
    /// The EdgePool and the DeliveryPool encoded as config documents, for nodes that get their pool
    /// settings from the queue instead of from this directory.
    pub pool_documents: Vec<Document>,
    /// Settings that are valid but probably mistakes.
    pub warnings: Vec<ConfigDiagnostic>,
}

/// A DKIM key in a file: `secrets/<secret_name>/private.key` of the directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DkimKeyFile {
    /// Namespace of the RelayDomain.
    pub namespace: String,
    /// The key's name: `<relaydomain>-<selector>`.
    pub name: String,
    /// The signing domain, as lower-case A-labels.
    pub domain: String,
    /// The DKIM selector. The DNS record is at `<selector>._domainkey.<domain>`.
    pub selector: String,
    /// The directory under `secrets/` that holds the key.
    pub secret_name: String,
    /// Whether the domain sends through smart hosts (see [`crate::encode::DkimKeyInfo`]).
    pub has_smart_hosts: bool,
}

/// An account whose credentials are in files of the directory: `secrets/<secret_name>/password` or
/// `apiKey`, and `previousPassword`, `previousApiKey` and `username` when they are there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccountPasswordFile {
    /// Namespace of the SubmissionAccount.
    pub namespace: String,
    /// Name of the SubmissionAccount.
    pub name: String,
    /// The directory under `secrets/` that holds the password.
    pub secret_name: String,
    /// The account's spec.
    pub spec: SubmissionAccountSpec,
}

/// The login of a smart host, in the files of the directory `secrets/<secret_name>`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SmartHostCredentialFile {
    /// Namespace of the resource that references the credential.
    pub namespace: String,
    /// The directory under `secrets/` that holds the credential.
    pub secret_name: String,
}

/// A CA bundle in the file `secrets/<secret_name>/ca.crt`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CaBundleFile {
    /// Namespace of the resource that references the bundle.
    pub namespace: String,
    /// The directory under `secrets/` that holds the bundle.
    pub secret_name: String,
    /// The bundle's certificates. The caller fills this in, because the compiler reads no files.
    pub bundle: Option<CaBundle>,
}

impl CaBundleFile {
    /// Returns the bundle's name and content as a catalog entry.
    pub(super) fn to_catalog_entry(&self) -> (Arc<str>, Option<CaBundle>) {
        let name = namespaced_secret_name(&self.namespace, &self.secret_name);
        (name, self.bundle.clone())
    }
}

/// An EventSink whose secrets are in the directory `secrets/<secret_name>`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebhookSecretsFile {
    /// The document key for the EventSink's secrets ([`WebhookSecrets::document_key`]).
    pub key: DocumentKey,
    /// The directory under `secrets/` that holds the secrets.
    pub secret_name: String,
    /// The webhook's secrets. The caller fills this in, because the compiler reads no files.
    pub secrets: Option<WebhookSecrets>,
}

impl CompiledResources {
    /// Returns true if no resource was declared.
    pub fn is_empty(&self) -> bool {
        self.documents.is_empty() && self.pools.is_empty()
    }

    /// How many RelayDomains were declared.
    pub fn domain_count(&self) -> usize {
        self.count_documents_of_kind(DocumentKind::RelayDomain)
    }

    /// Returns true if a RelayCluster was declared.
    pub fn has_relay_cluster(&self) -> bool {
        self.count_documents_of_kind(DocumentKind::RelayCluster) > 0
    }

    fn count_documents_of_kind(&self, kind: DocumentKind) -> usize {
        let kinds = self.documents.iter().map(|document| document.key.kind);
        kinds.filter(|one| *one == kind).count()
    }

    /// Builds the catalog for a node that reads the directory itself.
    pub fn to_catalog(&self) -> Catalog {
        let mut documents = ConfigDocumentStore::default();
        let all = self
            .documents
            .iter()
            .map(|one| (one.key.clone(), one.body.clone()));
        let rejected = documents.apply_changes(all, []);
        // This program compiled the documents, so none should be rejected. The exception is
        // accounts, whose usernames may come from external files.
        let is_account =
            |(key, _): &(DocumentKey, String)| key.kind == DocumentKind::SubmissionAccount;
        debug_assert!(rejected.iter().all(is_account), "{rejected:?}");
        let mut catalog = documents.build_catalog(&Catalog {
            edge_settings: self.edge.clone(),
            edge_hostname: self.edge_hostname.as_deref().map(Into::into),
            delivery_hostname: self.delivery_hostname.as_deref().map(Into::into),
            delivery_settings: self.delivery.clone(),
            delivery_pools: self.delivery_pools.as_slice().into(),
            smart_hosts: self.smart_hosts.as_slice().into(),
            ca_bundles: self
                .ca_files
                .iter()
                .map(CaBundleFile::to_catalog_entry)
                .collect(),
            ..Catalog::default()
        });
        let sinks: BTreeMap<_, _> = self.sinks.iter().map(|sink| (&sink.key, sink)).collect();
        catalog.set_sink_secrets(|key| sinks.get(key)?.secrets.clone());
        let signed = catalog
            .dkim_settings
            .iter_mut()
            .map(|settings| (settings.domain.clone(), settings));
        let mut signed: HashMap<_, _> = signed.collect();
        for key in &self.keys {
            if let Some(settings) = signed.get_mut(key.domain.as_str()) {
                settings.keys.push((
                    key.selector.as_str().into(),
                    key.secret_name.as_str().into(),
                ));
            }
        }
        catalog
    }
}

/// Compiles a directory's resources, given as (file name, text), to a catalog. Fails with all
/// errors together.
pub fn compile_files_to_catalog(
    files: Vec<(String, String)>,
) -> Result<Catalog, InvalidResourcesError> {
    Ok(compile_dir(files)?.to_catalog())
}

/// Compiles the resources of a directory, given as (file name, text), to config documents.
///
/// # Errors
/// Returns all validation errors together.
pub fn compile_dir(
    mut files: Vec<(String, String)>,
) -> Result<CompiledResources, InvalidResourcesError> {
    // Directory order is arbitrary, but errors must have a stable order.
    files.sort();
    let mut problems = Vec::new();
    let mut documents = Vec::new();
    for (file, text) in &files {
        documents.extend(parse_file(file, text, &mut problems));
    }
    let compiler = ResourceCompiler {
        problems,
        compiled: CompiledResources::default(),
        cluster: None,
        restricts_networks: false,
        signed_domains: HashSet::new(),
        account_sender_domains: HashMap::new(),
    };
    compiler.compile(&documents)
}

struct ResourceCompiler<'a> {
    problems: Vec<ConfigDiagnostic>,
    compiled: CompiledResources,
    /// The RelayCluster and its namespace, if declared. Its restrictions apply as on Kubernetes.
    cluster: Option<(&'a str, &'a RelayClusterSpec)>,
    /// The RelayCluster sets `access.networks`, even if empty.
    restricts_networks: bool,
    /// The (tenant, domain) pairs with imported DKIM keys.
    signed_domains: HashSet<(&'a str, String)>,
    /// Keyed by (tenant, domain). The value is true for a domain that an account sends from, and
    /// false for a wildcard that only covers such a domain.
    account_sender_domains: HashMap<(&'a str, String), bool>,
}

impl<'a> ResourceCompiler<'a> {
    fn compile(
        mut self,
        documents: &'a [parse::ParsedResource],
    ) -> Result<CompiledResources, InvalidResourcesError> {
        self.reject_duplicates(documents);
        // Compile the cluster first, since it restricts the domains.
        for document in documents {
            self.compile_cluster_or_pool(document);
        }
        if let Some(pool) = DeclaredDeliveryPool::default_of(&self.compiled.delivery_pools) {
            self.compiled.delivery = Some(pool.settings.clone());
            self.compiled.delivery_hostname = pool.hostname.as_deref().map(Into::into);
            self.compiled.smart_hosts = pool.smart_hosts.to_vec();
        }
        self.collect_signed_domains(documents);
        self.collect_account_senders(documents);
        self.compile_domains(documents);
        self.compile_accounts(documents);
        self.compile_event_sinks(documents);
        self.warn_of_unused_pacing(documents);
        self.check_pool_assignments(documents);
        let unmatched = unmatched_setting_warnings(documents, self.compiled.edge.as_ref());
        self.compiled.warnings.extend(unmatched);
        self.compiled.credentials.sort();
        self.compiled.credentials.dedup();
        self.compiled.ca_files.sort();
        self.compiled.ca_files.dedup();
        self.compiled.documents.sort_by(|a, b| a.key.cmp(&b.key));
        if self.problems.is_empty() {
            Ok(self.compiled)
        } else {
            Err(InvalidResourcesError {
                problems: self.problems,
            })
        }
    }

    fn collect_signed_domains(&mut self, documents: &'a [parse::ParsedResource]) {
        for (document, spec) in declared_domains(documents) {
            if let Some(outbound) = &spec.outbound
                && outbound.dkim.mode == DkimMode::Imported
                && let Ok(domain) = parse_domain_or_wildcard(&spec.domain)
            {
                self.signed_domains.insert((&document.tenant, domain));
            }
        }
    }

    /// Warns about mail that no pool serves, and about an `overflowPool` that is not declared.
    fn check_pool_assignments(&mut self, documents: &[parse::ParsedResource]) {
        let pools = documents.iter().filter(|document| {
            matches!(&document.resource, ResourceSpec::DeliveryPool(spec)
                if spec.serves.is_some() || spec.overflow_pool.is_some())
        });
        let pools: Vec<&parse::ParsedResource> = pools.collect();
        // A catalog can only be built from valid documents.
        let (Some(first), true) = (pools.first(), self.problems.is_empty()) else {
            return;
        };
        let catalog = self.compiled.to_catalog();
        for (tenant, class) in catalog.unserved_mail() {
            let text = describe_unserved_mail(tenant, class);
            let warning = first.location.problem_at_field("spec.serves", text);
            self.compiled.warnings.push(warning);
        }
        for invalid in catalog.pool_assignments().pools_with_invalid_overflow() {
            let declared = pools.iter().filter(|pool| pool.name == invalid.name);
            self.compiled.warnings.extend(declared.map(|pool| {
                let text = "no other DeliveryPool has this name, so mail beyond the warm-up \
                     allowance waits; correct the name, or add that pool";
                pool.location.problem_at_field("spec.overflowPool", text)
            }));
        }
    }

    /// Rejects duplicate resource names, and a second cluster or pool of the same kind, since a
    /// process belongs to only one. There may be further DeliveryPools that have `serves`.
    fn reject_duplicates(&mut self, documents: &[parse::ParsedResource]) {
        let mut seen: HashMap<String, &SourceLocation> = HashMap::new();
        for document in documents {
            let (key, text) = match document.resource.kind() {
                // Nodes choose their pool by name, regardless of its namespace.
                "DeliveryPool" => (
                    format!("DeliveryPool {}", document.name),
                    "a DeliveryPool with this name is already defined".to_owned(),
                ),
                "RelayDomain" | "SubmissionAccount" | "EventSink" => (
                    document.location.resource.clone().unwrap_or_default(),
                    "this resource is already defined".to_owned(),
                ),
                kind => (
                    kind.into(),
                    format!(
                        "only one {kind} is allowed per configuration directory, and another is \
                     defined"
                    ),
                ),
            };
            let is_unrestricted_pool = matches!(&document.resource,
                ResourceSpec::DeliveryPool(spec) if spec.serves.is_none());
            let unrestricted = is_unrestricted_pool.then(|| {
                let text = "only one DeliveryPool without `serves` is allowed per configuration \
                     directory, and another is defined";
                ("DeliveryPool".to_owned(), text.to_owned())
            });
            for (key, text) in [(key, text)].into_iter().chain(unrestricted) {
                if let Some(first) = seen.get(&key) {
                    let text = format!("{text} in {}; remove one of them", first.file_and_line());
                    self.problems
                        .push(document.location.problem_at_field("", text));
                    break;
                }
                seen.insert(key, &document.location);
            }
        }
    }

    fn compile_cluster_or_pool(&mut self, document: &'a parse::ParsedResource) {
        let location = &document.location;
        match &document.resource {
            ResourceSpec::RelayCluster(spec) => {
                self.cluster = Some((&document.tenant, spec));
                self.restricts_networks = location.has_field(&["spec", "access", "networks"]);
                if spec.access.effective_domain_ownership() == DomainOwnership::DNS {
                    let text = "DNS verification of domain ownership requires the Kubernetes operator; set `domainOwnership: Trust`";
                    self.problems
                        .push(location.problem_at_field("spec.access.domainOwnership", text));
                }
                let compiled = self.value_or_record_errors(
                    location,
                    encode::encode_relay_cluster(document.resource_id(), spec),
                );
                self.compiled.documents.extend(compiled);
            }
            ResourceSpec::EdgePool(spec) => {
                let pool = applied_pool::encode_pool_document(
                    DocumentKind::EdgePool,
                    document.resource_id(),
                    spec,
                );
                self.compiled.pool_documents.push(pool);
                if let Some(n) = spec
                    .listeners
                    .iter()
                    .position(crate::Listener::names_pods_as_sources)
                {
                    let text = "a namespace as a source requires the Kubernetes operator; list \
                         only networks";
                    let field = format!("spec.listeners[{n}].allowedSources");
                    self.problems.push(location.problem_at_field(&field, text));
                }
                self.compiled.edge =
                    self.value_or_record_errors(location, encode::validate_edge_pool(spec));
                self.compiled.edge_hostname = parse_pool_hostname(spec.hostname.as_deref());
            }
            ResourceSpec::DeliveryPool(spec) => {
                let pool = applied_pool::encode_pool_document(
                    DocumentKind::DeliveryPool,
                    document.resource_id(),
                    spec,
                );
                self.compiled.pool_documents.push(pool);
                if spec.egress.proxy.is_some() {
                    let text = "this field requires the Kubernetes operator; remove it, and set \
                         HTTPS_PROXY, HTTP_PROXY and NO_PROXY in the environment of the delivery \
                         nodes";
                    self.problems
                        .push(location.problem_at_field("spec.egress.proxy", text));
                }
                self.collect_credentials(document, spec.smart_hosts());
                self.collect_credential_files(document, spec.gateway_secret_names());
                self.collect_ca_files(document, spec.ca_secret_names());
                let pool = DeclaredDeliveryPool::new(&document.tenant, &document.name, spec);
                let pool = self.value_or_record_errors(location, pool);
                self.compiled.delivery_pools.extend(pool);
            }
            ResourceSpec::QueuePool(spec) => {
                self.value_or_record_errors(location, encode::validate_queue_pool(spec));
            }
            ResourceSpec::RelayDomain(_)
            | ResourceSpec::SubmissionAccount(_)
            | ResourceSpec::EventSink(_) => {
                return;
            }
        }
        if !matches!(document.resource, ResourceSpec::RelayCluster(_)) {
            self.compiled.pools.extend(location.resource.clone());
        }
    }

    fn admission_rules(&self) -> AdmissionRules<'a> {
        AdmissionRules {
            source: ResourceSource::Files,
            cluster: self.cluster.map(|(namespace, spec)| Cluster {
                namespace,
                access: &spec.access,
            }),
            limits_own_networks: self.restricts_networks,
        }
    }

    fn compile_domains(&mut self, documents: &'a [parse::ParsedResource]) {
        let domains = Vec::from_iter(declared_domains(documents));
        let labels = Vec::from_iter(domains.iter().map(|(it, _)| namespace_labels(&it.tenant)));
        let claims: Vec<DomainClaim<'_>> = (domains.iter().zip(&labels).zip(0..))
            .map(|((&(document, spec), labels), position)| DomainClaim {
                namespace: &document.tenant,
                name: &document.name,
                created: position,
                labels,
                spec,
                // A RelayCluster that asks for proof is an error of its own.
                ownership_verified: true,
            })
            .collect();
        let rejections = self.admission_rules().domain_rejections(&claims);
        for (&(document, spec), rejections) in domains.iter().zip(rejections) {
            if let Ok(domain) = parse_domain_or_wildcard(&spec.domain) {
                self.compile_domain(document, spec, domain);
            }
            for rejection in rejections {
                let text = match &rejection {
                    DomainClaimRejection::DomainConflict { domain, holder } => format!(
                        "domain {domain} is already configured by {}; remove one of them",
                        locate(documents, "RelayDomain", holder)
                    ),
                    DomainClaimRejection::ForeignDomain(error) => error.text.clone(),
                    other => other.to_string(),
                };
                self.problems.push(
                    document
                        .location
                        .problem_at_field(rejection.field_path(), text),
                );
            }
        }
    }

    fn compile_domain(
        &mut self,
        document: &parse::ParsedResource,
        spec: &RelayDomainSpec,
        domain: String,
    ) {
        let location = &document.location;
        self.warn_about_domain(document, spec, &domain);
        let compiled =
            encode::encode_relay_domain(document.resource_id(), spec, ResourceSource::Files);
        self.compiled
            .documents
            .extend(record_field_errors(&mut self.problems, location, compiled));
        let id = document.resource_id();
        let parts = encode_inline_table_parts(id, spec);
        self.compiled.documents.extend(parts);
        let aliases = AliasSource::of_domain(id, spec);
        self.compiled.alias_sources.extend(aliases);
        let outbound = spec.outbound.iter();
        self.collect_credentials(
            document,
            outbound.flat_map(|outbound| &outbound.smart_hosts),
        );
        self.collect_ca_files(document, spec.ca_secret_names());
        let has_smart_hosts =
            (spec.outbound.iter()).any(|outbound| !outbound.smart_hosts.is_empty());
        let dkim = spec.outbound.as_ref().map(|outbound| &outbound.dkim);
        let imported = dkim.filter(|dkim| dkim.mode == DkimMode::Imported);
        let keys = imported.into_iter().flat_map(|dkim| &dkim.keys);
        self.compiled.keys.extend(keys.map(|key| DkimKeyFile {
            namespace: document.tenant.clone(),
            name: format!("{}-{}", document.name, key.selector),
            domain: domain.clone(),
            selector: key.selector.clone(),
            secret_name: key.secret_name.clone(),
            has_smart_hosts,
        }));
    }

    /// Warns about settings that are valid but probably mistakes.
    fn warn_about_domain(
        &mut self,
        document: &parse::ParsedResource,
        spec: &RelayDomainSpec,
        domain: &str,
    ) {
        let location = &document.location;
        // A wildcard without its own keys uses its parent domain's.
        let above = (
            document.tenant.as_str(),
            strip_wildcard_prefix(domain).to_owned(),
        );
        let is_signed = self.signed_domains.contains(&above);
        let has_account = self.has_account_sending_from(&document.tenant, domain);
        let mut warn = |field: &str, text: String| {
            self.compiled
                .warnings
                .push(location.problem_at_field(field, text));
        };
        for field in ["inbound", "outbound"] {
            if location.is_left_empty(&["spec", field]) {
                let text = format!(
                    "this field has no value and is ignored; set `{field}: {{}}` to enable it, or remove the line"
                );
                warn(&format!("spec.{field}"), text);
            }
        }
        let Some(outbound) = &spec.outbound else {
            return;
        };
        if outbound.dns.is_some() {
            let text = "this field is ignored, because DNS records are published only on \
                 Kubernetes; publish the records that `postroad doctor` prints";
            warn("spec.outbound.dns", text.into());
        }
        if outbound.networks.is_empty() && !has_account {
            let text = format!(
                "no client is allowed to send mail from @{domain}; create an account (`postroad account add`) or list the allowed networks, like networks: [10.0.0.0/8]"
            );
            warn("spec.outbound.networks", text);
        }
        for (n, key) in outbound.dkim.keys.iter().enumerate() {
            if matches!(keys::redact_keys(&key.secret_name), Cow::Owned(_)) {
                warn(
                    &format!("spec.outbound.dkim.keys[{n}].secretName"),
                    "this value looks like a private key, which anyone who can read this file can \
                     see; move the key to secrets/NAME/private.key and set this field to NAME"
                        .into(),
                );
            }
        }
        if outbound.dkim.mode == DkimMode::Managed && domain != MATCH_ALL_WILDCARD && !is_signed {
            let text = format!(
                "mail from {domain} will not be DKIM-signed, because keys are generated \
                 automatically only on Kubernetes; import your own keys (dkim: {{mode: Imported, \
                 keys: [...]}}) or disable signing (dkim: {{mode: Off}})"
            );
            warn("spec.outbound.dkim", text);
        }
    }

    fn value_or_record_errors<T>(
        &mut self,
        location: &SourceLocation,
        result: Result<T, Vec<FieldError>>,
    ) -> Option<T> {
        record_field_errors(&mut self.problems, location, result)
    }

    fn collect_account_senders(&mut self, documents: &'a [parse::ParsedResource]) {
        for document in documents {
            if let ResourceSpec::SubmissionAccount(spec) = &document.resource {
                let senders = spec
                    .senders
                    .iter()
                    .filter_map(|text| AddressPattern::parse(text).ok());
                let tenant = document.tenant.as_str();
                for sender in senders {
                    for wildcard in covering_wildcards(sender.domain()) {
                        self.account_sender_domains
                            .entry((tenant, wildcard))
                            .or_insert(false);
                    }
                    self.account_sender_domains
                        .insert((tenant, sender.domain().into()), true);
                }
            }
        }
    }

    /// Returns true if one of the tenant's accounts sends from the declared domain, or from one
    /// that it covers.
    fn has_account_sending_from(&self, tenant: &str, declared: &str) -> bool {
        let find = |domain: String| self.account_sender_domains.get(&(tenant, domain)).copied();
        find(declared.into()).is_some()
            || covering_wildcards(declared).any(|it| find(it) == Some(true))
    }

    /// Compiles accounts. Runs after the domains, because it checks domain ownership.
    fn compile_accounts(&mut self, documents: &'a [parse::ParsedResource]) {
        let owners = declared_domains(documents).map(|(it, spec)| (it.tenant.as_str(), spec));
        let secret = AccountSecret::default();
        let accounts = Vec::from_iter(documents.iter().filter_map(|document| {
            let ResourceSpec::SubmissionAccount(spec) = &document.resource else {
                return None;
            };
            let username = encode::account_username(document.resource_id(), spec, &secret);
            Some((document, spec, username))
        }));
        let claims: Vec<AccountCandidate<'_>> = (accounts.iter().zip(0..))
            .map(|((document, spec, username), position)| AccountCandidate {
                namespace: &document.tenant,
                name: &document.name,
                created: position,
                username,
                accepted_as: None,
                spec,
            })
            .collect();
        let refusals = validate_accounts(
            &SenderDomainOwners::new(owners),
            &claims,
            ResourceSource::Files,
        );
        for (&(document, spec, _), refusals) in accounts.iter().zip(refusals) {
            let (location, named) = (&document.location, document.resource_id());
            let compiled = encode::encode_submission_account(named, spec, &secret);
            let compiled = self.value_or_record_errors(location, compiled);
            self.compiled.documents.extend(compiled);
            if !verifiers_share_salt(&spec.verifiers) {
                let text = "this password verifier has a different salt or iteration count than the \
                     first, so SCRAM logins with this password will fail; use `postroad account \
                     password` to generate a compatible pair";
                let problem = location.problem_at_field("spec.verifiers[1]", text);
                self.compiled.warnings.push(problem);
            }
            if spec.service_account_name.is_some() {
                let text = "ServiceAccounts are supported only on Kubernetes; use a password \
                 instead, and put its hash in `verifiers` (`postroad account` generates both)";
                self.problems
                    .push(location.problem_at_field("spec.serviceAccountName", text));
            }
            if let Some(secret_name) = &spec.secret_name {
                self.compiled.accounts.push(AccountPasswordFile {
                    namespace: document.tenant.clone(),
                    name: document.name.clone(),
                    secret_name: secret_name.clone(),
                    spec: spec.clone(),
                });
            }
            for refusal in refusals {
                let text = match &refusal {
                    AccountRefusal::UsernameConflict { username, holder } => format!(
                        "username `{username}` is already used by {}; change one of the usernames",
                        locate(documents, "SubmissionAccount", holder)
                    ),
                    other => other.to_string(),
                };
                self.problems
                    .push(location.problem_at_field(refusal.field_path(), text));
            }
        }
    }

    /// Records the CA bundles that a resource references.
    fn collect_ca_files<'s>(
        &mut self,
        document: &parse::ParsedResource,
        names: impl Iterator<Item = &'s str>,
    ) {
        self.compiled
            .ca_files
            .extend(names.map(|name| CaBundleFile {
                namespace: document.tenant.clone(),
                secret_name: name.to_owned(),
                bundle: None,
            }));
    }

    /// Records the smart host credentials whose files must be read.
    fn collect_credentials<'s>(
        &mut self,
        document: &parse::ParsedResource,
        smart_hosts: impl Iterator<Item = &'s SmartHostSpec>,
    ) {
        let logins = smart_hosts.filter_map(|host| host.auth.as_ref());
        let logins = logins.filter(|auth| !auth.uses_workload_identity());
        self.collect_credential_files(document, logins.map(|auth| auth.credential_secret_name()));
    }

    fn collect_credential_files<'s>(
        &mut self,
        document: &parse::ParsedResource,
        secret_names: impl Iterator<Item = &'s str>,
    ) {
        let files = secret_names.map(|name| SmartHostCredentialFile {
            namespace: document.tenant.clone(),
            secret_name: name.to_owned(),
        });
        self.compiled.credentials.extend(files);
    }

    fn compile_event_sinks(&mut self, documents: &[parse::ParsedResource]) {
        let home = self.cluster.map_or(DEFAULT_NAMESPACE, |(home, _)| home);
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for document in documents {
            let ResourceSpec::EventSink(spec) = &document.resource else {
                continue;
            };
            let (location, tenant) = (&document.location, &document.tenant);
            if !(self.admission_rules()).admits_namespace(tenant, &namespace_labels(tenant)) {
                let text = format!(
                    "namespace {tenant} is not allowed by access.allowedNamespaces in the \
                     RelayCluster"
                );
                self.problems
                    .push(location.problem_at_field("metadata.namespace", text));
            }
            if self.cluster.is_some_and(|(_, spec)| spec.events.days == 0) {
                let text = "this webhook will receive no events because message history is \
                     disabled; set events.days in the RelayCluster";
                self.compiled
                    .warnings
                    .push(location.problem_at_field("", text));
            }
            let count = counts.entry(tenant).or_default();
            let earlier = *count;
            *count += 1;
            let compiled = self.value_or_record_errors(
                location,
                encode::encode_event_sink(document.resource_id(), spec, home, earlier),
            );
            self.compiled.documents.extend(compiled);
            self.compiled.sinks.push(WebhookSecretsFile {
                key: WebhookSecrets::document_key(tenant, &document.name),
                secret_name: spec.secret_name.clone(),
                secrets: None,
            });
        }
    }

    fn warn_of_unused_pacing(&mut self, documents: &[parse::ParsedResource]) {
        // A catalog can only be built from valid documents.
        if !self.problems.is_empty() {
            return;
        }
        for document in documents {
            if let ResourceSpec::RelayCluster(spec) = &document.resource
                && spec.pacing != PacingSpec::default()
            {
                for (field, text) in
                    unused_pacing_warnings(&spec.pacing, &self.compiled.to_catalog())
                {
                    let field = format!("spec.pacing.{field}");
                    let warning = document.location.problem_at_field(field, text);
                    self.compiled.warnings.push(warning);
                }
            }
        }
    }
}

fn declared_domains(
    documents: &[parse::ParsedResource],
) -> impl Iterator<Item = (&parse::ParsedResource, &RelayDomainSpec)> {
    documents
        .iter()
        .filter_map(|document| match &document.resource {
            ResourceSpec::RelayDomain(spec) => Some((document, spec)),
            _ => None,
        })
}

/// Returns the one label that every namespace has on Kubernetes.
fn namespace_labels(namespace: &str) -> BTreeMap<String, String> {
    BTreeMap::from([(NAMESPACE_NAME_LABEL.to_owned(), namespace.to_owned())])
}

/// Names the resource `namespace/name` of a kind, with its file and line.
fn locate(documents: &[parse::ParsedResource], kind: &str, name: &str) -> String {
    let resource = format!("{kind} {name}");
    (documents.iter().map(|document| &document.location))
        .find(|location| location.resource.as_ref() == Some(&resource))
        .map_or(resource.clone(), |location| {
            format!("{resource} in {}", location.file_and_line())
        })
}

/// Parses a pool's hostname. Errors are ignored here, since pool validation reports them.
fn parse_pool_hostname(hostname: Option<&str>) -> Option<String> {
    parse_hostname(hostname?).ok().flatten()
}

/// Returns the value, or appends the field errors to `problems` and returns `None`.
fn record_field_errors<T>(
    problems: &mut Vec<ConfigDiagnostic>,
    location: &SourceLocation,
    result: Result<T, Vec<FieldError>>,
) -> Option<T> {
    match result {
        Ok(value) => Some(value),
        Err(faults) => {
            problems.extend(
                faults
                    .into_iter()
                    .map(|fault| location.problem_at_field(fault.field, fault.text)),
            );
            None
        }
    }
}

/// Returns the wildcard names that match `domain`, including `*`.
fn covering_wildcards(domain: &str) -> impl Iterator<Item = String> {
    wildcards_of(domain).chain([MATCH_ALL_WILDCARD.to_owned()])
}

/// Returns true if all verifiers share a salt. SCRAM sends the salt before it is known which
/// password the client has.
fn verifiers_share_salt(verifiers: &[String]) -> bool {
    let verifiers = verifiers.iter().map(|text| text.parse::<ScramVerifier>());
    let verifiers: Vec<ScramVerifier> = verifiers.flatten().collect();
    verifiers.windows(2).all(|two| two[0].shares_salt(&two[1]))
}

/// Returns the field path and a warning for each entry of `spec.pacing` that can never match any
/// mail.
fn unused_pacing_warnings(spec: &PacingSpec, catalog: &Catalog) -> Vec<(String, String)> {
    let mut found = Vec::new();
    let tenants = catalog.declared_names().tenants;
    for (n, tenant) in spec.tenants.iter().enumerate() {
        // Skip the check if the directory has no RelayDomains, because they may be applied from
        // another directory.
        if !tenants.is_empty() && !tenants.contains(&tenant.name) {
            let text = format!(
                "no RelayDomain in this directory is in namespace {}, so this entry in `tenants` \
                 applies to none of them; check that its name is the tenant's namespace",
                tenant.name
            );
            found.push((format!("tenants[{n}].name"), text));
        }
    }
    if !catalog.outbound_uses_mx(None) {
        let text = |provider: &str, remedy: &str| {
            format!(
                "provider {provider} never matches, because all outbound mail goes through a \
                 smart host; {remedy}"
            )
        };
        for (n, provider) in spec.providers.iter().enumerate() {
            let remedy = "set `limits` on the smart host instead";
            found.push((format!("providers[{n}]"), text(&provider.name, remedy)));
        }
        for (n, rule) in spec.replies.iter().enumerate() {
            if let Some(provider) = &rule.provider {
                let remedy = "omit `provider` to match the smart host's replies";
                found.push((format!("replies[{n}].provider"), text(provider, remedy)));
            }
        }
    }
    let rules = catalog.rate_limit_settings().reply_rules();
    for (n, rule) in rules.iter().enumerate().take(spec.replies.len()) {
        if let Some(earlier) = rules[..n].iter().find(|earlier| earlier.subsumes(rule)) {
            let text = format!(
                "this rule never applies, because the earlier rule {} matches all of its replies; \
                 move this rule before that one",
                earlier.name
            );
            found.push((format!("replies[{n}]"), text));
        }
    }
    found
}
