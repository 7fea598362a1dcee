//! Why a node rejects a document, and the decoding of documents that hold secrets.

use prost::Message;
use sasl::api_key::ApiKeyError;

use crate::addresses::AddressPatternError;
use crate::document::{CredentialBody, DkimKeyBody, DocumentKey};
use crate::encode::FieldErrors;
use crate::header_rule::HeaderRuleError;
use crate::hostname::HostnameError;
use crate::kind::DkimAlgorithm;
use crate::reply_rule::ReplyPatternError;
use crate::rewriting::AddressTargetError;
use crate::seal::SealedSecret;
use crate::sink::UnknownEventKind;
use crate::smart_host::SmartHostLoginError;
use crate::validate::{DomainError, HostError, InvalidDnsLabel, NetworkError};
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
    /// The JSON of added fields does not match this version's spec.
    #[error("this Postroad version cannot parse a newer field ({0}); upgrade the node")]
    Additions(#[from] serde_json::Error),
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

pub(crate) fn decode_protobuf_body<M: Message + Default>(
    body: &[u8],
) -> Result<M, MalformedDocumentBody> {
    M::decode(body).map_err(MalformedDocumentBody)
}

/// Converts a limit of 0 to `None`.
pub(crate) fn zero_as_none(limit: u32) -> Option<u32> {
    (limit > 0).then_some(limit)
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

pub(crate) fn decode_credential(body: CredentialBody) -> SealedSecret {
    SealedSecret {
        key_id: body.seal,
        nonce: body.nonce,
        sealed: body.sealed,
    }
}
