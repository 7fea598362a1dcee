//! Decides the next step of a CA rotation from the stored state and what the nodes report. Pure.
//!
//! No step is ever forced by time. Waiting is always safe, because nodes do not check the expiry of a CA in their bundle, and leaves
//! are renewed in every phase. A rotation that has begun is finished before the next begins.

use std::fmt;

use proto::pki::short_hash;

use crate::ca::Ca;
use crate::loaded::{CertFingerprint, LoadedCerts};
use crate::state::{CaState, Phase};

/// Where the relay's CA is to come from.
#[derive(Clone, Debug)]
pub enum Source {
    /// The operator generates it.
    Generated,
    /// The user provides this one.
    Imported(Ca),
    /// What is declared cannot be followed, for this reason. The present CA is kept.
    Unusable(String),
}

/// The certificate that is stored for a node.
#[derive(Clone, Copy, Debug)]
pub struct Leaf {
    /// What the node reports once it has loaded it.
    pub mark: CertFingerprint,
    /// Whether [`CaState::signer`] signed it.
    pub by_signer: bool,
}

/// What is known of a node's process.
#[derive(Clone, Debug)]
pub enum NodeReport {
    /// Its pod has no machine yet, so it will start with the files as they are then.
    Unscheduled,
    /// It did not answer, for this reason. It may be running with old files, or start with them.
    Silent(String),
    /// It answered.
    Loaded(LoadedCerts),
}

/// A node that runs or may run later.
#[derive(Clone, Debug)]
pub struct Node {
    /// Name of its pod.
    pub name: String,
    /// `None`: no certificate is stored for it.
    pub leaf: Option<Leaf>,
    /// What it reports.
    pub report: NodeReport,
}

/// Why a node holds up a rotation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The new CA has not signed a leaf for it yet.
    NotIssued,
    /// It still uses older files.
    NotLoaded,
    /// It did not answer, for this reason.
    Silent(String),
    /// It reports only expiry times, and both CAs have the same.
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

/// What to do next.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Nothing is to be done.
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

/// The next step. [`CaState::bundle`] must be published before `nodes` are listed; they count only during a rotation. Each new value of
/// `request` asks for one rotation. `now` is in seconds since the Unix epoch.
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
        // An older program cannot report that the previous CA is gone. No connection depends on that.
        (Phase::Retiring | Phase::Stable, None) => true,
    };
    (!acknowledged).then_some(Obstacle::NotLoaded)
}
