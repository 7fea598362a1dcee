//! A relay's CAs and their rotation phase. They are stored in one Secret, so each step is a single
//! write.

use rpc::pki::{CA_CERTIFICATE, CA_KEY, CertificateAndKey};

use crate::ca::{Ca, SecretData};

const NEXT_CERTIFICATE: &str = "next.crt";
const NEXT_KEY: &str = "next.key";
const PREVIOUS_CERTIFICATE: &str = "previous.crt";
const RETIRING: &str = "retiring";
const REQUEST: &str = "request";

/// The phase of a CA rotation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Phase {
    /// No rotation is in progress.
    Stable,
    /// The next CA is in the bundle but does not sign yet.
    Distributing(Ca),
    /// The new CA signs. Holds the previous CA's certificate, which is still in the bundle.
    Reissuing(String),
    /// The previous CA has left the bundle, but some nodes may still trust it.
    Retiring,
}

/// The persisted state of a relay's CAs.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CaState {
    /// The CA that signs leaves.
    pub signer: Ca,
    /// The current rotation phase.
    pub phase: Phase,
    /// The value of the user's rotation request when the newest CA was adopted.
    pub request: Option<String>,
}

impl CaState {
    /// Parses a Secret's data. Returns `None` if it is corrupt.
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

    /// Returns every possible entry of the Secret, with `None` for those to remove.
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

    /// Returns the CA bundle that nodes trust. The newer CA comes first, because older versions
    /// report only the first certificate's expiry.
    pub fn bundle(&self) -> String {
        match &self.phase {
            Phase::Distributing(next) => format!("{}{}", next.certificate, self.signer.certificate),
            _ => self.pair().certificate,
        }
    }

    /// Returns the signer's key and all trusted certificates, the signer's first. This is enough to
    /// sign a leaf and connect with it.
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

    /// Returns the first state of a rotation to `next`.
    pub fn begin(&self, next: Ca, request: Option<&str>) -> CaState {
        CaState {
            signer: self.signer.clone(),
            phase: Phase::Distributing(next),
            request: request.map(str::to_owned),
        }
    }

    /// Returns the state that follows once all nodes have acknowledged this one.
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
