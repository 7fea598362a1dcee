//! The feature level that nodes need for a resource. Older nodes would silently ignore newer
//! settings, so document writers compare it with the levels that nodes report.
//!
//! Only explicit settings count. Older nodes ignore preset values and work as before.

use events::EventKind;
use prost::Message;

use crate::document::{
    AccountBody, ClusterBody, Document, DocumentKind, DomainBody, EventSinkBody,
    FeatureLevelRequirement,
};
use crate::kind::{
    AuthUse, DeliveryPoolSpec, EdgePoolSpec, ListenerProtocol, OAuthCredential, RelayDomainSpec,
    SmartHostSpec, TlsMode,
};

/// The feature level from which nodes enforce `access.nextHopNetworks` and
/// `access.maxTokenLifetimeSeconds`.
const ACCESS_LIMITS_FEATURE_LEVEL: u32 = 1;
/// The first node feature level that supports CA bundles, `mtaStsExceptions`, `dkim.signHeaders`,
/// and a smart host's `limits.recipientsPerMessage`, `auth.mechanism` and `auth.oauth.credential`.
const NEXT_HOP_SETTINGS_FEATURE_LEVEL: u32 = 2;
/// The first node feature level that supports `delivery.catch`.
const CATCH_FEATURE_LEVEL: u32 = 3;
/// The first node feature level that supports HTTP listeners, API keys,
/// `outbound.recordSubject` and the event `unsubscribed`.
const HTTP_FEATURE_LEVEL: u32 = 4;
/// The first node feature level that supports aliases, archive copies, forwarding, default domains,
/// sender maps, header rules and `sendOnBehalf`.
const REWRITING_FEATURE_LEVEL: u32 = 5;
/// The first node feature level that supports a DeliveryPool's `serves`, source addresses, warm-up,
/// reputation checks and one-click unsubscribe.
pub(crate) const SENDING_FEATURE_LEVEL: u32 = 6;
/// The first node feature level that supports `pacing.sendAheadExceptions`.
const SEND_AHEAD_FEATURE_LEVEL: u32 = 7;
/// A host name that never resolves, since its top-level domain is reserved.
const NO_SUCH_HOST: &str = "needs-a-newer-node.invalid";
/// A name that no Secret can have, since Kubernetes forbids underscores.
const NO_SUCH_SECRET: &str = "needs_a_newer_node";

impl FeatureLevelRequirement {
    fn new(field: &str, feature_level: u32) -> FeatureLevelRequirement {
        FeatureLevelRequirement {
            field: field.into(),
            feature_level,
        }
    }

    /// Returns the feature level that a document needs, or `None` if any version works.
    pub fn for_document(document: &Document) -> Option<FeatureLevelRequirement> {
        let body = &document.body[..];
        match document.key.kind {
            DocumentKind::RelayCluster => {
                let body = ClusterBody::decode(body).ok()?;
                if (body.pacing.iter()).any(|pacing| !pacing.send_ahead_exceptions.is_empty()) {
                    return Some(FeatureLevelRequirement::new(
                        "pacing.sendAheadExceptions",
                        SEND_AHEAD_FEATURE_LEVEL,
                    ));
                }
                let checks = body.block_list_checks.as_ref().map(|_| "blockListChecks");
                let pools = body.delivery_pools.first();
                let pools = pools.map(|_| "a DeliveryPool's serves, overflowPool or sources");
                let reputation = body.reputation.map(|_| "reputation");
                if let Some(field) = pools.or(checks).or(reputation) {
                    return Some(FeatureLevelRequirement::new(field, SENDING_FEATURE_LEVEL));
                }
                if body.catch.is_some() {
                    return Some(FeatureLevelRequirement::new(
                        "delivery.catch",
                        CATCH_FEATURE_LEVEL,
                    ));
                }
                let networks = body.next_hop_networks.map(|_| "access.nextHopNetworks");
                let lifetime = body.max_token_lifetime_seconds;
                let field = networks.or(lifetime.map(|_| "access.maxTokenLifetimeSeconds"))?;
                Some(FeatureLevelRequirement::new(
                    field,
                    ACCESS_LIMITS_FEATURE_LEVEL,
                ))
            }
            DocumentKind::RelayDomain => DomainBody::decode(body).ok()?.requirement,
            DocumentKind::DeliveryPool => FeatureLevelRequirement::for_pool(
                &serde_json::from_slice::<DeliveryPoolSpec>(body).ok()?,
            ),
            DocumentKind::EdgePool => FeatureLevelRequirement::for_edge_pool(
                &serde_json::from_slice::<EdgePoolSpec>(body).ok()?,
            ),
            DocumentKind::SubmissionAccount => {
                let body = AccountBody::decode(body).ok()?;
                if body.send_on_behalf {
                    let field = "sendOnBehalf";
                    return Some(FeatureLevelRequirement::new(field, REWRITING_FEATURE_LEVEL));
                }
                let has_keys = !body.api_keys.is_empty();
                has_keys.then(|| {
                    FeatureLevelRequirement::new("an account's API key", HTTP_FEATURE_LEVEL)
                })
            }
            DocumentKind::EventSink => {
                let kinds = EventSinkBody::decode(body).ok()?.kinds;
                let is_new = kinds.contains(&(EventKind::Unsubscribed as u32));
                is_new.then(|| {
                    FeatureLevelRequirement::new("the event `unsubscribed`", HTTP_FEATURE_LEVEL)
                })
            }
            DocumentKind::AddressTable => Some(FeatureLevelRequirement::new(
                "aliases",
                REWRITING_FEATURE_LEVEL,
            )),
            DocumentKind::CaBundle => Some(FeatureLevelRequirement::new(
                "caSecretName",
                NEXT_HOP_SETTINGS_FEATURE_LEVEL,
            )),
            _ => None,
        }
    }

    /// Returns the feature level that a pool needs, or `None` if any version works.
    pub fn for_pool(spec: &DeliveryPoolSpec) -> Option<FeatureLevelRequirement> {
        if let Some(field) = first_sending_field(spec) {
            return Some(FeatureLevelRequirement::new(field, SENDING_FEATURE_LEVEL));
        }
        let ca = spec.ca_secret_names().next().map(|_| "caSecretName");
        let exceptions = spec.mta_sts_exceptions.first().map(|_| "mtaStsExceptions");
        let of_hosts = spec.smart_hosts().find_map(setting_unknown_to_older_nodes);
        Some(FeatureLevelRequirement::new(
            ca.or(exceptions).or(of_hosts)?,
            NEXT_HOP_SETTINGS_FEATURE_LEVEL,
        ))
    }

    /// Returns the feature level that an edge pool needs, or `None` if any version works.
    pub fn for_edge_pool(spec: &EdgePoolSpec) -> Option<FeatureLevelRequirement> {
        let mut listeners = spec.listeners.iter();
        let listener = listeners.find(|one| one.protocol == ListenerProtocol::HTTP);
        let field = listener.map(|_| "protocol: HTTP");
        let field = field.or(spec.http.as_ref().map(|_| "http"))?;
        Some(FeatureLevelRequirement::new(field, HTTP_FEATURE_LEVEL))
    }

    pub(crate) fn for_domain(spec: &RelayDomainSpec) -> Option<FeatureLevelRequirement> {
        if spec.outbound.iter().any(|from| from.unsubscribe.is_some()) {
            let field = "outbound.unsubscribe";
            return Some(FeatureLevelRequirement::new(field, SENDING_FEATURE_LEVEL));
        }
        if let Some(field) = first_rewriting_field(spec) {
            return Some(FeatureLevelRequirement::new(field, REWRITING_FEATURE_LEVEL));
        }
        if spec
            .outbound
            .as_ref()
            .is_some_and(|from| from.record_subject)
        {
            let field = "outbound.recordSubject";
            return Some(FeatureLevelRequirement::new(field, HTTP_FEATURE_LEVEL));
        }
        let ca = spec.ca_secret_names().next().map(|_| "caSecretName");
        let outbound = spec.outbound.as_ref().and_then(|outbound| {
            let headers = outbound
                .dkim
                .sign_headers
                .first()
                .map(|_| "dkim.signHeaders");
            headers.or(outbound
                .smart_hosts
                .iter()
                .find_map(setting_unknown_to_older_nodes))
        });
        Some(FeatureLevelRequirement::new(
            ca.or(outbound)?,
            NEXT_HOP_SETTINGS_FEATURE_LEVEL,
        ))
    }
}

/// Returns the path of the first field that decides which mail a pool sends, or from where.
fn first_sending_field(spec: &DeliveryPoolSpec) -> Option<&'static str> {
    let fields = [
        ("serves", spec.serves.is_some()),
        ("overflowPool", spec.overflow_pool.is_some()),
        ("egress.sources", !spec.egress.sources.is_empty()),
    ];
    let mut set = fields.into_iter().filter(|(_, is_set)| *is_set);
    set.next().map(|(field, _)| field)
}

/// Returns the path of the first field that changes, copies or forwards mail.
fn first_rewriting_field(spec: &RelayDomainSpec) -> Option<&'static str> {
    let inbound = spec.inbound.as_ref().and_then(|inbound| {
        let archive = inbound.archive.as_ref().map(|_| "inbound.archive");
        archive.or(inbound.forwarding.map(|_| "inbound.forwarding"))
    });
    let aliases = spec.declared_aliases().map(|_| "aliases");
    let outbound = || spec.outbound.as_ref()?.first_rewriting_field();
    aliases.or(inbound).or_else(outbound)
}

/// Returns the field name of the first smart host setting, other than its CA, that older nodes do
/// not support.
fn setting_unknown_to_older_nodes(host: &SmartHostSpec) -> Option<&'static str> {
    let auth = host.auth.as_ref();
    let oauth = auth.and_then(|auth| auth.oauth.as_ref());
    if host.limits.recipients_per_message.is_some() {
        Some("limits.recipientsPerMessage")
    } else if auth.is_some_and(|auth| auth.mechanism.is_some()) {
        Some("auth.mechanism")
    } else if oauth.is_some_and(|oauth| !oauth.credential.is_default()) {
        Some("auth.oauth.credential")
    } else {
        None
    }
}

/// Returns a copy of the pool spec for nodes that know neither `serves` nor source addresses, and
/// would fail to start with the full spec.
///
/// Those nodes would send any mail from their default address. They get a smart host that does not
/// exist instead, so the mail waits for a newer node.
pub fn pool_without_sending_settings(spec: &DeliveryPoolSpec) -> DeliveryPoolSpec {
    let mut older = spec.clone();
    if first_sending_field(spec).is_none() {
        return older;
    }
    (older.serves, older.overflow_pool) = (None, None);
    older.egress.sources.clear();
    older.egress.smart_hosts.clear();
    let nowhere = serde_json::json!({"host": NO_SUCH_HOST, "auth": {"secretName": NO_SUCH_SECRET}});
    older.egress.smart_host = serde_json::from_value(nowhere).ok();
    older
}

/// Returns a copy of the pool spec without newer settings, for nodes that do not meet
/// [`FeatureLevelRequirement::for_pool`] and would fail to start with the full spec.
///
/// Those nodes trust fewer CAs and enforce MTA-STS for more domains than configured. They defer
/// mail that needs a newer OAuth credential type, instead of sending it with the wrong credential
/// or none.
pub fn pool_for_older_nodes(spec: &DeliveryPoolSpec) -> DeliveryPoolSpec {
    let mut spec = pool_without_sending_settings(spec);
    spec.mta_sts_exceptions.clear();
    let egress = &mut spec.egress;
    egress.ca_secret_name = None;
    for host in egress.smart_hosts.iter_mut().chain(&mut egress.smart_host) {
        host.ca_secret_name = None;
        host.limits.recipients_per_message = None;
        let Some(auth) = &mut host.auth else {
            continue;
        };
        auth.mechanism = None;
        if let Some(oauth) = &mut auth.oauth
            && !oauth.credential.is_default()
        {
            oauth.credential = OAuthCredential::default();
            auth.secret_name = NO_SUCH_SECRET.into();
        }
    }
    spec
}

/// Returns a copy of the pool spec for nodes that do not meet
/// [`FeatureLevelRequirement::for_edge_pool`] and would fail to start with the full spec.
///
/// Those nodes speak SMTP on every port of their pod. An HTTP listener therefore becomes one that
/// requires a login; without an entry, the port would relay for permitted networks.
pub fn edge_pool_for_older_nodes(spec: &EdgePoolSpec) -> EdgePoolSpec {
    let mut spec = spec.clone();
    spec.http = None;
    for listener in &mut spec.listeners {
        if listener.protocol == ListenerProtocol::HTTP {
            listener.protocol = match listener.tls_mode() {
                TlsMode::Implicit => ListenerProtocol::Submissions,
                _ => ListenerProtocol::Submission,
            };
            listener.auth = Some(AuthUse::Required);
            listener.clear_text_login_networks.clear();
        }
    }
    spec
}
