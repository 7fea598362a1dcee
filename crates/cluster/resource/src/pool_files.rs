//! A pool's spec for the nodes of each release. A node fails to start on an unknown field or value,
//! so the operator writes one file for each release.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::document::DocumentKind;
use crate::kind::{AuthUse, DeliveryPoolSpec, EdgePoolSpec, ListenerProtocol, TlsMode};
use crate::release::{Release, without_unknown_fields};

/// The names of the pool files, oldest first. A node reads the last one that exists, because the
/// operator omits a file that equals the one before. Only the operators of releases 2 and 3 write
/// the names that are no [`Release::pool_file`].
pub const POOL_FILES: [&str; 7] = [
    Release::One.pool_file(),
    ".pool",
    Release::Two.pool_file(),
    ".pool-3",
    ".pool-4",
    Release::Three.pool_file(),
    Release::Four.pool_file(),
];

/// A host name that never resolves, since its top-level domain is reserved.
const NO_SUCH_HOST: &str = "needs-a-newer-node.invalid";
/// A name that no Secret can have, since Kubernetes forbids underscores.
const NO_SUCH_SECRET: &str = "needs_a_newer_node";

/// Returns the spec for the delivery nodes of `release`.
///
/// Nodes before release 3 would send any mail from their default address, or log in with the wrong
/// type of credential. They get a smart host or a Secret that does not exist, so that the mail waits
/// for a newer node.
pub fn delivery_pool_for_release(spec: &DeliveryPoolSpec, release: Release) -> DeliveryPoolSpec {
    let mut spec = spec.clone();
    if release < Release::Three {
        let egress = &mut spec.egress;
        if spec.serves.is_some() || spec.overflow_pool.is_some() || !egress.sources.is_empty() {
            let nowhere = json!({"host": NO_SUCH_HOST, "auth": {"secretName": NO_SUCH_SECRET}});
            egress.smart_host = serde_json::from_value(nowhere).ok();
            egress.smart_hosts.clear();
        }
        let hosts = egress.smart_hosts.iter_mut().chain(&mut egress.smart_host);
        for auth in hosts.filter_map(|host| host.auth.as_mut()) {
            if auth.oauth.iter().any(|it| !it.credential.is_default()) {
                auth.secret_name = NO_SUCH_SECRET.into();
            }
        }
    }
    spec_for_release(DocumentKind::DeliveryPool, spec, release)
}

/// Returns the spec for the edge nodes of `release`.
///
/// Nodes before release 3 speak SMTP on every port of their pod. An HTTP listener therefore becomes
/// one that requires a login; without an entry, the port would relay for permitted networks.
pub fn edge_pool_for_release(spec: &EdgePoolSpec, release: Release) -> EdgePoolSpec {
    let mut spec = spec.clone();
    for listener in &mut spec.listeners {
        if release < Release::Three && listener.protocol == ListenerProtocol::HTTP {
            listener.protocol = match listener.tls_mode() {
                TlsMode::Implicit => ListenerProtocol::Submissions,
                _ => ListenerProtocol::Submission,
            };
            listener.auth = Some(AuthUse::Required);
            listener.clear_text_login_networks.clear();
        }
    }
    spec_for_release(DocumentKind::EdgePool, spec, release)
}

/// Returns a pool's spec as `postroad apply` stores it.
pub(crate) fn pool_document_json(kind: DocumentKind, spec: &impl Serialize) -> Value {
    without_unknown_fields(kind, json!(spec), Release::CURRENT)
}

fn spec_for_release<S: Serialize + DeserializeOwned>(
    kind: DocumentKind,
    spec: S,
    release: Release,
) -> S {
    // A required field cannot be left out. Its new value stays, and older nodes refuse the file.
    serde_json::from_value(without_unknown_fields(kind, json!(spec), release)).unwrap_or(spec)
}
