//! What people declare, and what nodes make of it.
//!
//! A person writes resources ([`RelayDomainSpec`], [`RelayClusterSpec`], [`EdgePoolSpec`], …) as YAML. [`load_dir`]
//! takes those texts through *parse*, *default* and *validate* to [`Document`]s, and these to a [`Catalog`]: the questions
//! that an edge or a delivery node asks, already answered. The operator and `postroad apply` make the same documents, which
//! reach nodes by way of the queue. A catalog is valid because it exists; every error says file, document,
//! field and what to write instead.
//!
//! This is a core: it reads no files and no clock. Whoever has the directory passes names and texts.
//!
//! ```text
//! kind/         the resources with their defaults, field by field; with the feature `kube` custom resources too
//! text.rs       octets of a file to text, whatever saved it
//! node.rs       a YAML document as it was written, with its lines
//! lenient.rs    values to types, as people write them; names.rs what the kinds are called
//! hint.rs       why a text is no YAML, where it shows
//! parse.rs      texts to resources: one YAML document, one resource
//! validate.rs   single values: domain names, hosts, networks, sizes, bounds
//! encode.rs     one resource to the document that nodes get: `kind/*/encode.rs`, and smart_host.rs, which several kinds name
//! provider.rs   what large providers say of their smart hosts
//! compile.rs    a directory to documents; what holds between several resources
//! ownership.rs  which claims to domains count; account_claims.rs which accounts
//! wildcard.rs   declarations for more than one domain; tenancy.rs whose a domain is, and was
//! address_scope.rs  which IP addresses a tenant may make the relay connect to
//! recipients.rs which addresses of a domain exist; addresses.rs how people name several
//! dkim.rs       records of signing keys: what to publish, and whether it was
//! document.rs   documents: octets under a key, which the queue keeps unread
//! requirement.rs  which feature level nodes need for a document
//! seal.rs       private keys and passwords travel so that only delivery nodes can read them
//! ca_bundle.rs  certificates that are trusted for a next hop
//! retired.rs    what stays of a domain that is declared no more while mail waits
//! table.rs      documents to a Catalog, as they come and go; decode.rs what each says
//! catalog.rs    the questions that nodes ask: route.rs and target.rs where mail goes, reach.rs whether it may,
//!               account.rs who logs in; edge_settings.rs and
//!               delivery_settings.rs what their pools say, filters.rs milters and block lists
//! pacing.rs     mailbox providers and tenants' shares; reply_rule.rs what replies ask for, shared_limits.rs limits of all nodes
//! sink.rs       webhook receivers and their secrets; return_path.rs where late bounces arrive
//! hostname.rs   what the relay calls itself; report_domains.rs where its reports come from
//! schema.rs     CustomResourceDefinitions (feature `kube`)
//! ```

mod account;
mod account_claims;
mod address_scope;
mod addresses;
mod applied_pool;
mod ca_bundle;
mod catalog;
mod compile;
mod decode;
mod delivery_settings;
pub mod dkim;
pub mod document;
mod edge_settings;
pub mod encode;
mod error;
mod filters;
mod hint;
mod hostname;
mod kind;
mod known_names;
mod lenient;
mod names;
mod node;
mod ownership;
pub mod pacing;
mod parse;
mod provider;
mod reach;
mod recipients;
mod reply_rule;
mod reply_text;
mod report_domains;
mod requirement;
mod retired;
mod return_path;
mod route;
#[cfg(feature = "kube")]
mod schema;
pub mod seal;
mod shared_limits;
mod sink;
mod smart_host;
mod table;
mod target;
mod tenancy;
mod text;
mod token_issuer;
mod validate;
mod wildcard;

pub use account::Account;
pub use account_claims::{AccountClaim, AccountRefusal, SenderDomains, validate_accounts};
pub use address_scope::{AddressScope, ForbiddenAddress, address_scope, check_next_hop};
pub use addresses::AddressPattern;
pub use ca_bundle::{CA_FILE, CaBundle, CaBundleError, read_ca_bundle};
pub use catalog::{Catalog, DkimSettings, Inbound, Principal, RetrySchedule};
pub use compile::{
    AccountFile, CaFile, Compiled, CredentialFile, KeyFile, SinkFile, compile_dir, load_dir,
};
pub use delivery_settings::DeliverySettings;
pub use document::{Audience, Document, DocumentKey, DocumentKind, Requirement};
pub use edge_settings::{EdgeSettings, ListenerSettings, ProxyNetworks};
pub use error::{InvalidResources, Problem};
pub use filters::{BlockListSettings, MilterAddress, MilterSettings};
pub use hostname::{Hostname, HostnameCandidates, ProcessName, parse_hostname};
pub use kind::*;
pub use known_names::KnownNames;
pub use names::{KINDS, KindNames, kind_named};
pub use ownership::{
    CHALLENGE_LABEL, Cluster, DomainClaim, NAMESPACE_NAME_LABEL, Refusal, admits, challenge,
    resolve_domain_claims,
};
pub use parse::{Metadata, declares_account, declares_nothing};
pub use reach::{CAUGHT_TENANT_PREFIX, RecipientDisposition};
pub use recipients::Recipients;
pub use report_domains::{DsnSenderDomain, DsnSenderDomains};
pub use requirement::pool_for_older_nodes;
pub use retired::{RETIREMENT_GRACE_MS, RetiredDomain, domain_of_key, retire};
pub use route::{OAuthClient, Route, SmartHost, SmartHostLimits, SmartHostLogin};
#[cfg(feature = "kube")]
pub use schema::crds;
pub use sink::{Sink, SinkSecrets};
pub use table::{Documents, Key};
pub use target::{Host, Target, TlsPolicy};
pub use tenancy::AcceptanceInfo;
pub use text::{decode_text, file_bytes_max};
pub use token_issuer::TokenIssuer;
pub use validate::{DOMAIN_BYTES_MAX, parse_domain, parse_label, parse_quantity, parse_resolver};
pub use wildcard::{EVERY_DOMAIN, apex, parse_declared, wildcards_of};
