//! Resource types, their validation, and the configuration that nodes derive from them.
//!
//! Users write resources ([`RelayDomainSpec`], [`RelayClusterSpec`], [`EdgePoolSpec`], …) in YAML.
//! [`load_dir`] parses, defaults and validates them, encodes them as [`Document`]s, and builds the
//! [`Catalog`] that edge and delivery nodes query. The operator and `postroad apply` produce the
//! same documents and distribute them through the queue. A catalog is always valid. Every error
//! names the file, document and field, and suggests a fix.
//!
//! This crate is pure: it reads no files and no clock. The caller passes file names and contents.
//!
//! | Stage | Modules |
//! |---|---|
//! | Types and defaults | `kind/`; with feature `kube`, `kind/rules` (CEL) and `schema` (CRDs) |
//! | YAML to types | `text`, `node`, `lenient`, `hint`, `names`, `parse` |
//! | One resource to a document | `validate`, `encode`, `kind/*/encode`, `document`, `seal` |
//! | Checks across resources | `compile`, `ownership`, `account_claims` |
//! | Documents to a catalog | `decode`, `document_store`, `catalog`, `route` |
//!
//! The other modules each cover one feature across these stages, such as `smart_host`, `pacing`,
//! `sink` or `dkim`.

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
mod document_store;
mod dsn_domains;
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
mod recipient_restrictions;
mod recipients;
mod reply_rule;
mod reply_text;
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
mod target;
mod tenancy;
mod text;
mod token_issuer;
mod validate;
mod wildcard;

pub use account::Account;
pub use account_claims::{AccountClaim, AccountRefusal, SenderDomains, validate_accounts};
pub use address_scope::{AddressScope, ForbiddenAddress, address_scope, check_next_hop};
pub use addresses::{AddressPattern, AddressPatternError};
pub use ca_bundle::{CA_FILE, CaBundle, CaBundleError, read_ca_bundle};
pub use catalog::{Catalog, DkimSettings, Inbound, Principal, RetrySchedule};
pub use compile::{
    AccountFile, CaFile, CompiledResources, CredentialFile, KeyFile, SinkFile, compile_dir,
    load_dir,
};
pub use decode::MalformedBody;
pub use delivery_settings::DeliverySettings;
pub use document::{Audience, Document, DocumentKey, DocumentKeyError, DocumentKind, Requirement};
pub use document_store::{Documents, Key};
pub use dsn_domains::{DsnSenderDomain, DsnSenderDomains};
pub use edge_settings::{EdgeSettings, ListenerSettings, ProxyNetworks};
pub use error::{InvalidResources, Problem};
pub use filters::{BlockListSettings, MilterAddress, MilterSettings};
pub use hostname::{Hostname, HostnameCandidates, HostnameError, ProcessHostnames, parse_hostname};
pub use kind::*;
pub use known_names::KnownNames;
pub use names::{KINDS, KindNames, kind_named};
pub use ownership::{
    CHALLENGE_LABEL, ClaimRejection, Cluster, DomainClaim, NAMESPACE_NAME_LABEL,
    challenge_txt_value, is_namespace_allowed, resolve_domain_claims,
};
pub use parse::{Metadata, declares_account, declares_nothing};
pub use recipient_restrictions::{CAUGHT_TENANT_PREFIX, RecipientDisposition};
pub use recipients::Recipients;
pub use requirement::pool_for_older_nodes;
pub use retired::{RETIREMENT_GRACE_MS, RetireError, RetiredDomain, domain_of_key, retire};
pub use route::{OAuthClient, Route, SmartHost, SmartHostLimits, SmartHostLogin};
#[cfg(feature = "kube")]
pub use schema::{crds, strip_nulls};
pub use sink::{
    OpenSinkSecretsError, Sink, SinkSecretError, SinkSecrets, UnknownEventKind, WebhookKeyError,
};
pub use target::{Host, Target, TlsPolicy};
pub use tenancy::AcceptanceInfo;
pub use text::{decode_text, file_bytes_max};
pub use token_issuer::TokenIssuer;
pub use validate::{
    DOMAIN_BYTES_MAX, DomainError, InvalidLabel, NetworkError, OutOfBounds, QuantityError,
    ResolverError, parse_domain, parse_label, parse_quantity, parse_resolver,
};
pub use wildcard::{EVERY_DOMAIN, apex, parse_declared, wildcards_of};
