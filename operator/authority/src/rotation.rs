//! Pure logic that picks the next step of a CA rotation from the stored state and the nodes'
//! reports.
//!
//! No step is forced by a timeout. Waiting is always safe, because nodes do not check the expiry of
//! CAs in their bundle, and leaves are renewed in every phase. A rotation finishes before the next
//! one begins.

use std::fmt;

use rpc::pki::short_hash;

use crate::ca::Ca;
use crate::loaded::{CertFingerprint, LoadedCerts};
use crate::state::{CaState, Phase};

/// The configured source of the relay's CA.
#[derive(Clone, Debug)]
pub enum Source {
    /// The operator generates the CA.
    Generated,
    /// The user provides this CA.
    Imported(Ca),
    /// The configured source is unusable for this reason. The current CA is kept.
    Unusable(String),
}

/// The certificate that is stored for a node.
#[derive(Clone, Copy, Debug)]
pub struct Leaf {
    /// The fingerprint that the node reports once it has loaded the certificate.
    pub mark: CertFingerprint,
    /// Whether [`CaState::signer`] signed the certificate.
    pub by_signer: bool,
}

/// The result of asking a node which certificates it has loaded.
#[derive(Clone, Debug)]
pub enum NodeReport {
    /// The pod is not scheduled yet, so it will start with whatever files are current then.
    Unscheduled,
    /// The node did not respond, for this reason. It may be running with old files, or start with
    /// them.
    Silent(String),
    /// The node reported these certificates.
    Loaded(LoadedCerts),
}

/// A node that runs or may run later.
#[derive(Clone, Debug)]
pub struct Node {
    /// The name of the node's pod.
    pub name: String,
    /// The certificate stored for the node, if any.
    pub leaf: Option<Leaf>,
    /// The certificates that the node reports.
    pub report: NodeReport,
}

/// The reason why a node blocks a rotation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The new CA has not signed a leaf for the node yet.
    NotIssued,
    /// The node still uses older files.
    NotLoaded,
    /// The node did not respond, for this reason.
    Silent(String),
    /// The node reports only expiry times, and both CAs expire at the same time.
    Ambiguous,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Obstacle::NotIssued => f.write_str("has no certificate of the new CA yet"),
            Obstacle::NotLoaded => f.write_str("has not loaded its new files yet"),
            Obstacle::Silent(reason) => write!(f, "does not report its certificates ({reason})"),
            Obstacle::Ambiguous => {
                f.write_str("needs a newer image to tell apart two CAs with the same expiry")
            }
        }
    }
}

/// The next action in a CA rotation.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// No action is needed.
    Rest,
    /// Generate a CA and store [`CaState::begin`].
    Generate,
    /// Store [`CaState::begin`] with this CA.
    Import(Ca),
    /// Store [`CaState::advance`].
    Advance,
    /// Wait for these nodes.
    Wait(Vec<(String, Obstacle)>),
}

/// Returns the next rotation step. [`CaState::bundle`] must be published before `nodes` are listed.
/// `nodes` matter only during a rotation. Each new value of `request` triggers one rotation. `now`
/// is in seconds since the Unix epoch.
pub fn decide(
    state: &CaState,
    source: &Source,
    request: Option<&str>,
    nodes: &[Node],
    now: i64,
) -> Step {
    if state.phase != Phase::Stable {
        let bundle = short_hash(state.bundle().as_bytes());
        let blocked = nodes
            .iter()
            .filter_map(|node| Some((node.name.clone(), obstacle(state, bundle, node)?)));
        let blocked: Vec<_> = blocked.collect();
        return if blocked.is_empty() {
            Step::Advance
        } else {
            Step::Wait(blocked)
        };
    }
    let signer = &state.signer;
    let requested = request.is_some() && request != state.request.as_deref();
    match source {
        Source::Imported(ca) if ca.certificate != signer.certificate => Step::Import(ca.clone()),
        Source::Generated if requested || signer.is_imported() || now >= signer.renew_at() => {
            Step::Generate
        }
        _ => Step::Rest,
    }
}

fn obstacle(state: &CaState, bundle: u64, node: &Node) -> Option<Obstacle> {
    let issued = node.leaf.filter(|leaf| leaf.by_signer);
    if matches!(state.phase, Phase::Reissuing(_)) && issued.is_none() {
        return Some(Obstacle::NotIssued);
    }
    let loaded = match &node.report {
        NodeReport::Unscheduled => return None,
        NodeReport::Silent(reason) => return Some(Obstacle::Silent(reason.clone())),
        NodeReport::Loaded(loaded) => loaded,
    };
    let acknowledged = match (&state.phase, loaded.bundle.hash) {
        (Phase::Reissuing(_), _) => issued.is_some_and(|leaf| loaded.leaf.confirms(leaf.mark)),
        (_, Some(hash)) => hash == bundle,
        (Phase::Distributing(next), None) if next.not_after == state.signer.not_after => {
            return Some(Obstacle::Ambiguous);
        }
        (Phase::Distributing(next), None) => loaded.bundle.not_after == next.not_after,
        // Older versions cannot report that the previous CA is gone. No connection depends on that.
        (Phase::Retiring | Phase::Stable, None) => true,
    };
    (!acknowledged).then_some(Obstacle::NotLoaded)
}
