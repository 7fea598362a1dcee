//! A relay's CAs and their rotation phase. They are stored in one Secret, so each step is a single
//! write.

use rpc::pki::{CA_CERTIFICATE_FILE, CA_KEY_FILE, CertificateAndKey};

use crate::ca::{Ca, SecretData};

const NEXT_CA_CERT_ENTRY: &str = "next.crt";
const NEXT_CA_KEY_ENTRY: &str = "next.key";
const PREVIOUS_CA_CERT_ENTRY: &str = "previous.crt";
const RETIRING_FLAG_ENTRY: &str = "retiring";
const ROTATION_REQUEST_ENTRY: &str = "request";

/// The phase of a CA rotation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CaRotationPhase {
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
    pub phase: CaRotationPhase,
    /// The value of the user's CA rotation request at the time the newest CA was adopted. A
    /// different value triggers a new rotation.
    pub request: Option<String>,
}

impl CaState {
    /// Parses a Secret's data. Returns `None` if it is corrupt.
    pub fn decode(entries: &SecretData) -> Option<CaState> {
        let ca = |certificate: &str, key: &str| {
            Ca::from_stored_pem(entries.get(certificate)?, entries.get(key)?)
        };
        let text = |name: &str| String::from_utf8(entries.get(name)?.clone()).ok();
        let phase = if entries.contains_key(NEXT_CA_CERT_ENTRY) {
            CaRotationPhase::Distributing(ca(NEXT_CA_CERT_ENTRY, NEXT_CA_KEY_ENTRY)?)
        } else if entries.contains_key(PREVIOUS_CA_CERT_ENTRY) {
            CaRotationPhase::Reissuing(text(PREVIOUS_CA_CERT_ENTRY)?)
        } else if entries.contains_key(RETIRING_FLAG_ENTRY) {
            CaRotationPhase::Retiring
        } else {
            CaRotationPhase::Stable
        };
        Some(CaState {
            signer: ca(CA_CERTIFICATE_FILE, CA_KEY_FILE)?,
            phase,
            request: text(ROTATION_REQUEST_ENTRY),
        })
    }

    /// Returns every possible entry of the Secret, with `None` for those to remove.
    pub fn encode(&self) -> [(&'static str, Option<&str>); 7] {
        let (next, previous) = match &self.phase {
            CaRotationPhase::Distributing(next) => (Some(next), None),
            CaRotationPhase::Reissuing(previous) => (None, Some(previous.as_str())),
            CaRotationPhase::Stable | CaRotationPhase::Retiring => (None, None),
        };
        [
            (CA_CERTIFICATE_FILE, Some(self.signer.certificate.as_str())),
            (CA_KEY_FILE, Some(self.signer.key.as_str())),
            (
                NEXT_CA_CERT_ENTRY,
                next.map(|next| next.certificate.as_str()),
            ),
            (NEXT_CA_KEY_ENTRY, next.map(|next| next.key.as_str())),
            (PREVIOUS_CA_CERT_ENTRY, previous),
            (
                RETIRING_FLAG_ENTRY,
                (self.phase == CaRotationPhase::Retiring).then_some("true"),
            ),
            (ROTATION_REQUEST_ENTRY, self.request.as_deref()),
        ]
    }

    /// Returns the CA bundle that nodes trust. The newer CA comes first, because older versions
    /// report only the first certificate's expiry.
    pub fn trust_bundle_pem(&self) -> String {
        match &self.phase {
            CaRotationPhase::Distributing(next) => {
                format!("{}{}", next.certificate, self.signer.certificate)
            }
            _ => self.signing_key_and_certs().certificate,
        }
    }

    /// Returns the signer's key and all trusted certificates, the signer's first. This is enough to
    /// sign a leaf and connect with it.
    pub fn signing_key_and_certs(&self) -> CertificateAndKey {
        let other = match &self.phase {
            CaRotationPhase::Distributing(next) => next.certificate.as_str(),
            CaRotationPhase::Reissuing(previous) => previous.as_str(),
            CaRotationPhase::Stable | CaRotationPhase::Retiring => "",
        };
        CertificateAndKey {
            certificate: format!("{}{other}", self.signer.certificate),
            key: self.signer.key.clone(),
        }
    }

    /// Returns the first state of a rotation to `next`.
    pub fn begin_rotation(&self, next: Ca, request: Option<&str>) -> CaState {
        CaState {
            signer: self.signer.clone(),
            phase: CaRotationPhase::Distributing(next),
            request: request.map(str::to_owned),
        }
    }

    /// Returns the state of the next CA rotation phase, to be stored once all nodes have
    /// acknowledged the current phase.
    pub fn advance_rotation(&self) -> CaState {
        let (signer, phase) = match &self.phase {
            CaRotationPhase::Distributing(next) => (
                next,
                CaRotationPhase::Reissuing(self.signer.certificate.clone()),
            ),
            CaRotationPhase::Reissuing(_) => (&self.signer, CaRotationPhase::Retiring),
            CaRotationPhase::Retiring | CaRotationPhase::Stable => {
                (&self.signer, CaRotationPhase::Stable)
            }
        };
        CaState {
            signer: signer.clone(),
            phase,
            request: self.request.clone(),
        }
    }
}
