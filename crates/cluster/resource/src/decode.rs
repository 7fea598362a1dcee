//! Decodes and validates individual documents on a node.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use message::{AddressDetail, Mailbox};
use prost::Message;
use sasl::ScramVerifier;
use sasl::api_key::{AccountTag, ApiKeyError, ApiKeyHash};

use crate::address_table::DomainTables;
use crate::addresses::{AddressPattern, AddressPatternError};
use crate::catalog::{InboundDomainSettings, RetrySchedule};
use crate::document::{
    AccountBody, ClusterBody, CredentialBody, DkimKeyBody, DocumentKey, DomainBody,
    HourlyLimitsBody, OutboundBody, RetryScheduleBody,
};
use crate::encode::FieldErrors;
use crate::header_rule::HeaderRuleError;
use crate::hostname::{HostnameError, parse_hostname};
use crate::kind::submission_account::encode::parse_api_key_hash;
use crate::kind::{DkimAlgorithm, EventSettings, RetrySpec, SuppressionSettings, Verification};
use crate::pacing::PacingConfig;
use crate::recipient_restrictions::RecipientRestrictions;
use crate::recipients::RecipientValidation;
use crate::reply_rule::ReplyPatternError;
use crate::rewriting::{AddressTargetError, DomainAliases, SenderRules, parse_archive_address};
use crate::route::SmartHost;
use crate::seal::SealedSecret;
use crate::sink::UnknownEventKind;
use crate::smart_host::{self, SmartHostLoginError};
use crate::target::decode_target;
use crate::validate::{
    DomainError, HostError, InvalidDnsLabel, NetworkError, parse_dns_label, parse_trusted_network,
};
use crate::wildcard::parse_domain_or_wildcard;

/// A document's body is not the protobuf message that its kind requires.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("failed to decode the configuration document: {0}")]
pub struct MalformedDocumentBody(#[from] prost::DecodeError);

/// Why a node rejects a document.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DecodeError {
    /// The protobuf encoding is invalid.
    #[error(transparent)]
    Body(#[from] MalformedDocumentBody),
    /// A pool's spec fails validation.
    #[error(transparent)]
    PoolFields(#[from] FieldErrors),
    /// A domain is invalid.
    #[error(transparent)]
    Domain(#[from] DomainError),
    /// The relay's hostname is invalid.
    #[error(transparent)]
    Hostname(#[from] HostnameError),
    /// A next hop is invalid.
    #[error(transparent)]
    Host(#[from] HostError),
    /// A tenant or class name is invalid.
    #[error(transparent)]
    Label(#[from] InvalidDnsLabel),
    /// A network is invalid.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// A sender or recipient pattern is invalid.
    #[error(transparent)]
    AddressPattern(#[from] AddressPatternError),
    /// A catch-all or archive address is invalid.
    #[error(transparent)]
    AddressTarget(#[from] AddressTargetError),
    /// A header rule is invalid.
    #[error(transparent)]
    HeaderRule(#[from] HeaderRuleError),
    /// A password verifier is invalid.
    #[error(transparent)]
    Verifier(#[from] sasl::VerifierParseError),
    /// A stored API key is invalid, or belongs to another account.
    #[error(transparent)]
    ApiKey(#[from] ApiKeyError),
    /// A smart host's login is unusable.
    #[error(transparent)]
    Login(#[from] SmartHostLoginError),
    /// The token issuer's key set is invalid.
    #[error(transparent)]
    Jwks(#[from] sasl::token::JwksParseError),
    /// An EventSink lists an unknown event kind, probably written by a newer version.
    #[error(transparent)]
    EventKind(#[from] UnknownEventKind),
    /// A pool's JSON does not match this version's spec.
    #[error("this Postroad version cannot parse the pool configuration ({0}); upgrade the node")]
    Pool(serde_json::Error),
    /// Two pools would both apply to the nodes that are started without choosing a pool.
    #[error(
        "only one EdgePool and one DeliveryPool without `serves` are supported: using {used} and \
         ignoring {ignored}; remove one with `postroad apply --prune`"
    )]
    SecondPool {
        used: Box<DocumentKey>,
        ignored: Box<DocumentKey>,
    },
    /// A resolver is not a socket address.
    #[error("invalid DNS resolver `{0}`: expected an IP address and port")]
    Resolver(String),
    /// The redirect address is invalid.
    #[error("`{address}`: {error}")]
    RedirectTo {
        address: String,
        error: message::AddressError,
    },
    /// A reply rule has an invalid code.
    #[error("reply rule {name}: {error}")]
    ReplyRule {
        name: String,
        error: ReplyPatternError,
    },
    /// A port does not fit in 16 bits.
    #[error("invalid port {0}: expected a number from 1 to 65535")]
    Port(u32),
    /// A target has an unknown TLS policy number, probably written by a newer version.
    #[error("unknown TLS policy {0}; upgrade Postroad on this node")]
    UnknownTlsPolicy(u32),
    /// A DKIM key has an unknown algorithm number, probably written by a newer version.
    #[error("unknown DKIM signing algorithm {0}; upgrade Postroad on this node")]
    UnknownAlgorithm(u32),
    /// The token issuer has no name or no supported key.
    #[error(
        "cannot verify ServiceAccount tokens: the Kubernetes token issuer has no name or \
     publishes no signing key of a supported type"
    )]
    UnusableIssuer,
}

#[derive(Clone, Debug)]
pub(crate) struct Cluster {
    pub resolvers: Vec<SocketAddr>,
    pub retry: Option<RetrySchedule>,
    pub log_addresses: AddressDetail,
    pub hostname: Option<Arc<str>>,
    pub private_token_endpoints: bool,
    pub recipient_restrictions: RecipientRestrictions,
    pub events: EventSettings,
    pub suppression: SuppressionSettings,
    pub reputation: Option<crate::document::ReputationBody>,
    pub sink_networks: Vec<IpNet>,
    pub pacing: Arc<PacingConfig>,
    pub next_hop_networks: Option<Vec<IpNet>>,
    pub token_lifetime_max: Option<Duration>,
    pub pool_assignments: crate::PoolAssignments,
    pub block_list_checks: Option<crate::BlockListChecks>,
    pub postmaster: Option<Arc<str>>,
}

#[derive(Clone, Debug)]
pub(crate) struct Domain {
    pub domain: Arc<str>,
    pub tenant: Arc<str>,
    pub inbound: Option<InboundDomainSettings>,
    pub outbound: Option<DecodedOutboundSettings>,
    pub aliases: Option<DomainAliases>,
    pub tables: DomainTables,
}

#[derive(Clone, Debug)]
pub(crate) struct DecodedOutboundSettings {
    pub networks: Vec<IpNet>,
    pub tenant: Arc<str>,
    pub class: Arc<str>,
    /// `Some` if mail should be signed. `Some(true)` defers mail while no key can sign.
    pub sign: Option<bool>,
    pub sign_headers: Arc<[Arc<str>]>,
    pub limits: HourlySendingLimits,
    pub smart_hosts: Arc<[SmartHost]>,
    pub return_path: Option<Arc<str>>,
    pub record_subject: bool,
    pub unsubscribe: Option<crate::document::UnsubscribeBody>,
    pub sender_rules: Option<SenderRules>,
}

/// A DKIM key whose private part is still encrypted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncryptedDkimKey {
    /// The signing domain, as lower-case A-labels.
    pub domain: String,
    /// The DKIM selector. The DNS record is at `<selector>._domainkey.<domain>`.
    pub selector: String,
    /// The signature algorithm.
    pub algorithm: DkimAlgorithm,
    /// The key is used for signing. Otherwise it was only distributed in advance.
    pub active: bool,
    /// The encrypted private key.
    pub sealed: SealedSecret,
}

/// A decoded account, before its domains are resolved.
#[derive(Clone, Debug)]
pub(crate) struct DecodedAccount {
    pub username: Arc<str>,
    pub verifiers: Vec<ScramVerifier>,
    pub api_keys: Vec<ApiKeyHash>,
    pub senders: Arc<[AddressPattern]>,
    /// Mail class. `None` uses the class of the first sender's domain.
    pub class: Option<Arc<str>>,
    pub networks: Vec<IpNet>,
    pub limits: HourlySendingLimits,
    pub suspended: bool,
    pub send_on_behalf: bool,
    /// The ServiceAccount whose tokens authenticate as this account.
    pub service_account: Option<String>,
}

/// Hourly sending limits. `None` means no limit.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HourlySendingLimits {
    pub messages: Option<u32>,
    pub recipients: Option<u32>,
}

pub(crate) fn decode_protobuf_body<M: Message + Default>(
    body: &[u8],
) -> Result<M, MalformedDocumentBody> {
    M::decode(body).map_err(MalformedDocumentBody)
}

pub(crate) fn decode_cluster(body: ClusterBody) -> Result<Cluster, DecodeError> {
    let resolver = |text: &String| {
        text.parse()
            .map_err(|_| DecodeError::Resolver(text.clone()))
    };
    let reachable = decode_recipient_restrictions(&body)?;
    Ok(Cluster {
        pool_assignments: body.delivery_pools.iter().cloned().collect(),
        postmaster: body.postmaster.as_deref().map(Into::into),
        block_list_checks: body.block_list_checks.clone(),
        resolvers: body
            .resolvers
            .iter()
            .map(resolver)
            .collect::<Result<_, _>>()?,
        retry: body.retry.map(retry),
        log_addresses: match body.log_addresses {
            0 => AddressDetail::Full,
            1 => AddressDetail::Domain,
            // A newer version may add levels. Log too little rather than too much.
            _ => AddressDetail::None,
        },
        hostname: parse_hostname(&body.hostname)?.map(Into::into),
        private_token_endpoints: body.private_token_endpoints,
        recipient_restrictions: reachable,
        events: body
            .events
            .map_or_else(EventSettings::default, |events| EventSettings {
                days: events.days,
                max_share_percent: events.max_share_percent,
            }),
        reputation: body.reputation,
        suppression: body
            .suppression
            .map_or_else(SuppressionSettings::default, |rule| SuppressionSettings {
                automatic: rule.automatic,
                days: rule.days,
            }),
        sink_networks: body
            .sink_networks
            .iter()
            .map(|text| parse_trusted_network(text))
            .collect::<Result<_, _>>()?,
        pacing: match &body.pacing {
            Some(pacing) => Arc::new(PacingConfig::from_body(pacing)?),
            None => Arc::default(),
        },
        next_hop_networks: body
            .next_hop_networks
            .map(|list| {
                list.networks
                    .iter()
                    .map(|text| parse_trusted_network(text))
                    .collect()
            })
            .transpose()?,
        token_lifetime_max: body
            .max_token_lifetime_seconds
            .map(|seconds| Duration::from_secs(seconds.into())),
    })
}

fn decode_recipient_restrictions(body: &ClusterBody) -> Result<RecipientRestrictions, DecodeError> {
    let only_to = body
        .declared_only_to()
        .iter()
        .map(|text| AddressPattern::parse(text));
    let catch = body.catch.as_ref().map(|target| decode_target(target, ""));
    Ok(RecipientRestrictions {
        only_to: only_to.collect::<Result<_, _>>()?,
        catch: catch.transpose()?,
        redirect_to: match body.redirect_to.as_str() {
            "" => None,
            to => Some(
                Mailbox::parse(to, true).map_err(|error| DecodeError::RedirectTo {
                    address: to.into(),
                    error,
                })?,
            ),
        },
    })
}

fn retry(body: RetryScheduleBody) -> RetrySchedule {
    RetrySchedule::from(&RetrySpec {
        first_seconds: body.first_seconds,
        max_seconds: body.max_seconds,
        give_up_after_hours: body.give_up_after_hours,
        delay_notice_after_hours: body.delay_notice_after_hours,
    })
}

pub(crate) fn domain(body: DomainBody) -> Result<Domain, DecodeError> {
    let tenant: Arc<str> = parse_dns_label(&body.tenant)?.into();
    let domain: Arc<str> = parse_domain_or_wildcard(&body.domain)?.into();
    let inbound = match body.inbound {
        None => None,
        Some(inbound) => Some(InboundDomainSettings {
            tenant: tenant.clone(),
            class: parse_dns_label(&inbound.class)?.into(),
            targets: inbound
                .targets
                .iter()
                .map(|target| decode_target(target, &tenant))
                .collect::<Result<_, _>>()?,
            recipients: RecipientValidation::from_body(inbound.recipients),
            verification: Verification::from_wire_number(inbound.verification),
            archive: (inbound.archive.as_deref())
                .map(parse_archive_address)
                .transpose()?,
            forwarding: inbound.forwarding.map(Into::into),
        }),
    };
    let signing = body.outbound.as_ref().map(OutboundBody::signing);
    let signing = signing.filter(|signing| signing.sign);
    let outbound = match body.outbound {
        None => None,
        Some(outbound) => Some(DecodedOutboundSettings {
            networks: outbound
                .networks
                .iter()
                .map(|text| parse_trusted_network(text))
                .collect::<Result<_, _>>()?,
            tenant: tenant.clone(),
            class: parse_dns_label(&outbound.class)?.into(),
            sign: signing.map(|signing| signing.defer_unsigned),
            sign_headers: outbound.sign_headers.into_iter().map(Arc::from).collect(),
            limits: limits(outbound.limits),
            record_subject: outbound.record_subject,
            unsubscribe: outbound.unsubscribe,
            sender_rules: (outbound.sender_rules)
                .map(|rules| SenderRules::from_body(rules, &domain, &tenant))
                .transpose()?,
            return_path: (!outbound.return_path_domain.is_empty())
                .then(|| outbound.return_path_domain.into()),
            smart_hosts: outbound
                .smart_hosts
                .into_iter()
                .map(|body| smart_host::decode_smart_host(body, &tenant))
                .collect::<Result<_, _>>()?,
        }),
    };
    Ok(Domain {
        tables: DomainTables::new(body.alias_table, body.sender_table),
        aliases: (body.aliases)
            .map(|aliases| DomainAliases::from_body(aliases, &domain, &tenant))
            .transpose()?,
        domain,
        tenant,
        inbound,
        outbound,
    })
}

pub(crate) fn decode_dkim_key(body: DkimKeyBody) -> Result<EncryptedDkimKey, DecodeError> {
    Ok(EncryptedDkimKey {
        domain: parse_domain_or_wildcard(body.signed_domain())?,
        selector: body.selector,
        algorithm: match body.algorithm {
            1 => DkimAlgorithm::RSA2048,
            2 => DkimAlgorithm::Ed25519,
            other => return Err(DecodeError::UnknownAlgorithm(other)),
        },
        active: body.active,
        sealed: SealedSecret {
            key_id: body.seal,
            nonce: body.nonce,
            sealed: body.sealed,
        },
    })
}

pub(crate) fn decode_account(
    key: &DocumentKey,
    body: AccountBody,
) -> Result<DecodedAccount, DecodeError> {
    let tag = AccountTag::new(&key.namespace, &key.name);
    let api_keys = body
        .api_keys
        .iter()
        .map(|text| parse_api_key_hash(text, tag));
    let verifiers = body
        .verifiers
        .iter()
        .map(|text| text.parse::<ScramVerifier>());
    let networks = body.networks.iter().map(|text| parse_trusted_network(text));
    let senders = body.senders.iter().map(|text| AddressPattern::parse(text));
    Ok(DecodedAccount {
        username: body.username.into(),
        verifiers: verifiers.collect::<Result<_, _>>()?,
        api_keys: api_keys.collect::<Result<_, _>>()?,
        senders: senders.collect::<Result<_, _>>()?,
        class: match body.class.as_str() {
            "" => None,
            class => Some(parse_dns_label(class)?.into()),
        },
        networks: networks.collect::<Result<_, _>>()?,
        limits: limits(body.limits),
        suspended: body.suspended,
        send_on_behalf: body.send_on_behalf,
        service_account: (!body.service_account.is_empty()).then_some(body.service_account),
    })
}

fn limits(body: Option<HourlyLimitsBody>) -> HourlySendingLimits {
    let body = body.unwrap_or_default();
    let some = |number: u32| (number > 0).then_some(number);
    HourlySendingLimits {
        messages: some(body.messages_per_hour),
        recipients: some(body.recipients_per_hour),
    }
}

pub(crate) fn decode_credential(body: CredentialBody) -> SealedSecret {
    SealedSecret {
        key_id: body.seal,
        nonce: body.nonce,
        sealed: body.sealed,
    }
}
