//! The CAs of a relay and the phase of their rotation. All of it is in one Secret, so each step is one write.

use proto::pki::{CA_CERTIFICATE, CA_KEY, CertificateAndKey};

use crate::ca::{Ca, SecretData};

const NEXT_CERTIFICATE: &str = "next.crt";
const NEXT_KEY: &str = "next.key";
const PREVIOUS_CERTIFICATE: &str = "previous.crt";
const RETIRING: &str = "retiring";
const REQUEST: &str = "request";

/// How far a rotation is.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Phase {
    /// No rotation is under way.
    Stable,
    /// This next CA is in the bundle and signs nothing yet.
    Distributing(Ca),
    /// The new CA signs. This certificate of the previous one is still in the bundle.
    Reissuing(String),
    /// The previous CA has left the bundle, but some nodes may still trust it.
    Retiring,
}

/// Everything that is stored of a relay's CAs.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CaState {
    /// The CA that signs leaves.
    pub signer: Ca,
    /// How far a rotation is.
    pub phase: Phase,
    /// The user's request for a rotation, as it was when the newest CA was taken up.
    pub request: Option<String>,
}

impl CaState {
    /// Reads a Secret's data. `None`: it is damaged.
    pub fn decode(entries: &SecretData) -> Option<CaState> {
        let ca = |certificate: &str, key: &str| {
            Ca::from_stored(entries.get(certificate)?, entries.get(key)?)
        };
        let text = |name: &str| String::from_utf8(entries.get(name)?.clone()).ok();
        let phase = if entries.contains_key(NEXT_CERTIFICATE) {
            Phase::Distributing(ca(NEXT_CERTIFICATE, NEXT_KEY)?)
        } else if entries.contains_key(PREVIOUS_CERTIFICATE) {
            Phase::Reissuing(text(PREVIOUS_CERTIFICATE)?)
        } else if entries.contains_key(RETIRING) {
            Phase::Retiring
        } else {
            Phase::Stable
        };
        Some(CaState {
            signer: ca(CA_CERTIFICATE, CA_KEY)?,
            phase,
            request: text(REQUEST),
        })
    }

    /// Every entry that the Secret can have, with `None` for those to remove.
    pub fn encode(&self) -> [(&'static str, Option<&str>); 7] {
        let (next, previous) = match &self.phase {
            Phase::Distributing(next) => (Some(next), None),
            Phase::Reissuing(previous) => (None, Some(previous.as_str())),
            Phase::Stable | Phase::Retiring => (None, None),
        };
        [
            (CA_CERTIFICATE, Some(self.signer.certificate.as_str())),
            (CA_KEY, Some(self.signer.key.as_str())),
            (NEXT_CERTIFICATE, next.map(|next| next.certificate.as_str())),
            (NEXT_KEY, next.map(|next| next.key.as_str())),
            (PREVIOUS_CERTIFICATE, previous),
            (RETIRING, (self.phase == Phase::Retiring).then_some("true")),
            (REQUEST, self.request.as_deref()),
        ]
    }

    /// What nodes trust. The newer CA comes first, because the expiry of the first is all that older programs report.
    pub fn bundle(&self) -> String {
        match &self.phase {
            Phase::Distributing(next) => format!("{}{}", next.certificate, self.signer.certificate),
            _ => self.pair().certificate,
        }
    }

    /// The signer's key, and all trusted certificates with the signer's first: enough to sign a leaf and connect with it.
    pub fn pair(&self) -> CertificateAndKey {
        let other = match &self.phase {
            Phase::Distributing(next) => next.certificate.as_str(),
            Phase::Reissuing(previous) => previous.as_str(),
            Phase::Stable | Phase::Retiring => "",
        };
        CertificateAndKey {
            certificate: format!("{}{other}", self.signer.certificate),
            key: self.signer.key.clone(),
        }
    }

    /// The first state of a rotation to `next`.
    pub fn begin(&self, next: Ca, request: Option<&str>) -> CaState {
        CaState {
            signer: self.signer.clone(),
            phase: Phase::Distributing(next),
            request: request.map(str::to_owned),
        }
    }

    /// The state after all nodes have acknowledged this one.
    pub fn advance(&self) -> CaState {
        let (signer, phase) = match &self.phase {
            Phase::Distributing(next) => (next, Phase::Reissuing(self.signer.certificate.clone())),
            Phase::Reissuing(_) => (&self.signer, Phase::Retiring),
            Phase::Retiring | Phase::Stable => (&self.signer, Phase::Stable),
        };
        CaState {
            signer: signer.clone(),
            phase,
            request: self.request.clone(),
        }
    }
}
