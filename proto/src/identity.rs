//! Who a node is: the URI in its certificate, and what its role may ask for.
//!
//! `spiffe://<cluster>/<role>/<name>` (on Kubernetes the cluster is `<cluster>.<namespace>`). The certificate proves
//! cluster, role and name; [`require`] is the one door through which each RPC looks at them.

use std::fmt;
use std::net::SocketAddr;

use tonic::{Request, Status};

pub use keys::Role;

/// What an RPC asks of the one who calls it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// Append mail.
    Append,
    /// Open lease sessions and take items.
    Lease,
    /// Report results.
    Settle,
    /// Read a body.
    Fetch,
    /// Exchange Raft messages, introduce oneself.
    Peer,
    /// Learn who leads.
    WatchTopology,
    /// See and change the nodes of the cluster.
    Admin,
    /// List, show and act on queued mail, within the [`tenant_scope`].
    QueuedMail,
    /// Read the header and body of queued mail, within the [`tenant_scope`].
    ReadContent,
    /// Read events and reports, within the [`tenant_scope`].
    History,
    /// Read and write records, within the [`tenant_scope`].
    Records,
    /// List the resources of the [`tenant_scope`], without secrets.
    TenantResources,
    /// Write documents, and see who has them.
    PutConfig,
    /// Read documents, those that are for one's role.
    WatchConfig,
    /// Say which revision is in effect.
    AckConfig,
}

/// The table of rights: each role has those that its work needs and no other.
pub fn allowed(role: Role, permission: Permission) -> bool {
    match permission {
        Permission::WatchTopology => true,
        Permission::WatchConfig => role != Role::Tenant,
        Permission::QueuedMail | Permission::TenantResources => {
            matches!(role, Role::Operator | Role::Admin | Role::Tenant)
        }
        Permission::ReadContent => matches!(role, Role::Admin | Role::Tenant),
        Permission::History | Permission::Records => role != Role::Edge,
        Permission::Append => role == Role::Edge,
        Permission::Lease | Permission::Settle | Permission::Fetch => role == Role::Delivery,
        Permission::Peer => role == Role::Queue,
        Permission::Admin | Permission::PutConfig => matches!(role, Role::Operator | Role::Admin),
        Permission::AckConfig => matches!(role, Role::Edge | Role::Delivery | Role::Queue),
    }
}

/// What a certificate proves.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Identity {
    /// The cluster that it belongs to.
    pub cluster: String,
    /// What it is there.
    pub role: Role,
    /// Pool or node: for queue nodes the node id in decimal.
    pub name: String,
}

/// The longest cluster or node name, octets: the limit of a SPIFFE trust domain.
pub const NAME_BYTES_MAX: usize = 255;

impl Identity {
    /// Checks the parts; the error says which one is wrong and what is allowed.
    pub fn new(cluster: &str, role: Role, name: &str) -> Result<Identity, String> {
        check_name("cluster name", cluster)?;
        check_name("node name", name)?;
        Ok(Identity {
            cluster: cluster.into(),
            role,
            name: name.into(),
        })
    }

    /// The URI that stands in the certificate.
    pub fn uri(&self) -> String {
        format!("spiffe://{}/{}/{}", self.cluster, self.role, self.name)
    }

    /// Reads the URI of a certificate.
    pub fn parse(uri: &str) -> Result<Identity, String> {
        let wrong = || format!("{uri:?} is no identity; expected spiffe://<cluster>/<role>/<name>");
        let mut parts = uri.strip_prefix("spiffe://").ok_or_else(wrong)?.split('/');
        let (Some(cluster), Some(role), Some(name), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(wrong());
        };
        Identity::new(cluster, role.parse()?, name).map_err(|e| format!("{uri:?}: {e}"))
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "spiffe://{}/{}/{}", self.cluster, self.role, self.name)
    }
}

/// Letters of a SPIFFE trust domain, and capitals for names of machines.
pub(crate) fn check_name(what: &str, name: &str) -> Result<(), String> {
    let good = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_');
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.bytes().all(good) {
        return Err(format!(
            "{what} {name:?}: use 1 to {NAME_BYTES_MAX} letters, digits, '.', '-' and '_'"
        ));
    }
    Ok(())
}

/// Who is at the other end of a connection; in the extensions of each request that came over our TLS.
#[derive(Clone, Debug)]
pub struct Peer {
    /// Proved by its certificate.
    pub identity: Identity,
    /// Where it connected from.
    pub address: SocketAddr,
}

/// Request metadata that limits a call to one tenant. It never widens what a certificate allows.
pub const TENANT_HEADER: &str = "postroad-tenant";

/// The one tenant whose mail a request may concern; `None`: all. Call [`require`] first, which refuses malformed metadata.
pub fn tenant_scope<T>(request: &Request<T>) -> Option<String> {
    match request.extensions().get::<Peer>() {
        Some(peer) if peer.identity.role == Role::Tenant => Some(peer.identity.name.clone()),
        _ => {
            let named = request.metadata().get(TENANT_HEADER)?;
            Some(String::from_utf8_lossy(named.as_encoded_bytes()).into_owned())
        }
    }
}

/// A call that is limited to a tenant has at most the rights of that tenant's certificate.
fn check_scope<T>(request: &Request<T>, permission: Permission) -> Result<(), Status> {
    let Some(tenant) = tenant_scope(request) else {
        return Ok(());
    };
    check_name("tenant", &tenant).map_err(Status::invalid_argument)?;
    let named = request.metadata().get_all(TENANT_HEADER);
    let same = named
        .iter()
        .all(|name| name.as_encoded_bytes() == tenant.as_bytes());
    match same && allowed(Role::Tenant, permission) {
        true => Ok(()),
        false => Err(Status::permission_denied(format!(
            "this call is limited to the mail, history and suppression list of tenant {tenant}; ask an administrator for anything else"
        ))),
    }
}

/// The caller's identity if its role has the right; else what to answer.
pub fn require<T>(request: &Request<T>, permission: Permission) -> Result<Identity, Status> {
    let Some(peer) = request.extensions().get::<Peer>() else {
        // Only a server that was built without `tls::incoming` comes here.
        return Err(Status::unauthenticated(
            "this connection carries no certificate; nodes speak mutual TLS with a certificate of the cluster",
        ));
    };
    check_scope(request, permission)?;
    let Identity { role, .. } = peer.identity;
    if allowed(role, permission) {
        return Ok(peer.identity.clone());
    }
    let who: Vec<&str> = Role::ALL
        .into_iter()
        .filter(|role| allowed(*role, permission))
        .map(Role::as_str)
        .collect();
    Err(Status::permission_denied(format!(
        "{} (from {}) may not {permission:?}: that needs a certificate of role {}; start this node with the right \
         certificate (postroad pki issue --role {})",
        peer.identity,
        peer.address,
        who.join(" or "),
        who.first().unwrap_or(&"admin"),
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_round_trips_through_uri() {
        let id = Identity::new("mail.prod", Role::Queue, "3").unwrap();
        assert_eq!(id.uri(), "spiffe://mail.prod/queue/3");
        assert_eq!(Identity::parse(&id.uri()), Ok(id));
    }

    #[test]
    fn invalid_uris_get_descriptive_errors() {
        for uri in [
            "https://a/queue/1",
            "spiffe://a/queue",
            "spiffe://a/king/1",
            "spiffe://a/queue/1/2",
            "spiffe:///edge/x",
            "spiffe://a/edge/",
        ] {
            let error = Identity::parse(uri).unwrap_err();
            assert!(
                error.contains("expected") || error.contains("role") || error.contains("use 1"),
                "{error}"
            );
        }
    }

    #[test]
    fn role_permissions_match_the_architecture() {
        use Permission::*;
        let node = [WatchTopology, WatchConfig, AckConfig];
        let person = [
            WatchTopology,
            WatchConfig,
            Admin,
            PutConfig,
            QueuedMail,
            TenantResources,
            History,
            Records,
        ];
        let table = [
            (Role::Edge, [&node[..], &[Append]].concat()),
            (Role::Queue, [&node[..], &[Peer, History, Records]].concat()),
            (
                Role::Delivery,
                [&node[..], &[Lease, Settle, Fetch, History, Records]].concat(),
            ),
            (Role::Operator, person.to_vec()),
            (Role::Admin, [&person[..], &[ReadContent]].concat()),
            (
                Role::Tenant,
                vec![
                    WatchTopology,
                    QueuedMail,
                    ReadContent,
                    TenantResources,
                    History,
                    Records,
                ],
            ),
        ];
        for (role, rights) in table {
            for permission in [
                Append,
                Lease,
                Settle,
                Fetch,
                Peer,
                WatchTopology,
                Admin,
                PutConfig,
                WatchConfig,
                AckConfig,
                QueuedMail,
                ReadContent,
                TenantResources,
                History,
                Records,
            ] {
                assert_eq!(
                    allowed(role, permission),
                    rights.contains(&permission),
                    "{role} {permission:?}"
                );
            }
        }
    }

    #[test]
    fn tenant_metadata_never_widens_access() {
        let scope = |role, named: &[&str], permission| {
            let mut request = Request::new(());
            request.extensions_mut().insert(Peer {
                identity: Identity::new("mail", role, "shop").unwrap(),
                address: ([127, 0, 0, 1], 1).into(),
            });
            for name in named {
                request
                    .metadata_mut()
                    .append(TENANT_HEADER, name.parse().unwrap());
            }
            require(&request, permission)
                .ok()
                .map(|_| tenant_scope(&request))
        };
        assert_eq!(scope(Role::Admin, &[], Permission::History), Some(None));
        assert_eq!(
            scope(Role::Admin, &["bank"], Permission::History),
            Some(Some("bank".into()))
        );
        assert_eq!(
            scope(Role::Tenant, &[], Permission::History),
            Some(Some("shop".into()))
        );
        assert_eq!(scope(Role::Tenant, &["bank"], Permission::History), None);
        assert_eq!(scope(Role::Edge, &["bank"], Permission::History), None);
        assert_eq!(scope(Role::Admin, &["bank"], Permission::WatchConfig), None);
        for malformed in [&[""][..], &["a/b"], &["shop", "bank"]] {
            assert_eq!(scope(Role::Admin, malformed, Permission::Records), None);
        }
    }

    #[test]
    fn request_without_certificate_is_rejected() {
        let error = require(&Request::new(()), Permission::WatchTopology).unwrap_err();
        assert_eq!(error.code(), tonic::Code::Unauthenticated);
    }
}
