//! Names the share of a queue node's threads that a call counts against.

use rpc::identity::request_tenant_scope;
use rpc::{Role, RpcPermission, require_permission};
use tonic::{Request, Status};
use turns::{Turn, Turns};

/// Maximum calls of one tenant or of the administrators that wait for the same threads. A command
/// makes one call for each shard at once, and there are at most 256 shards.
const WAITING_CALLS_MAX: usize = 512;

/// A tenant, or everybody with one role.
pub(crate) struct Caller {
    share: String,
    /// Whether the caller is a queue or delivery node, which limits its own calls.
    is_node: bool,
}

impl Caller {
    /// Checks a request's permission, and returns its caller.
    pub(crate) fn authorize<T>(
        request: &Request<T>,
        permission: RpcPermission,
    ) -> Result<Caller, Status> {
        let role = require_permission(request, permission)?.role;
        Ok(Caller::new(role, request_tenant_scope(request)))
    }

    pub(crate) fn new(role: Role, tenant: Option<String>) -> Caller {
        Caller {
            is_node: tenant.is_none() && matches!(role, Role::Queue | Role::Delivery),
            // No tenant's name has a slash.
            share: tenant.unwrap_or_else(|| format!("{}/", role.as_str())),
        }
    }

    /// Gives a node a separate share for its work for each tenant, such as matching late bounces.
    pub(crate) fn working_for(mut self, tenant: Option<&str>) -> Caller {
        self.share.extend(tenant.filter(|_| self.is_node));
        self
    }

    pub(crate) fn share(&self) -> &str {
        &self.share
    }

    /// Waits for the caller's turn. Fails at once if too many of its calls are waiting.
    pub(crate) async fn take_turn(&self, turns: &Turns) -> Result<Turn, Status> {
        let waiters_max = if self.is_node {
            usize::MAX
        } else {
            WAITING_CALLS_MAX
        };
        let turn = turns.take_bounded(&self.share, waiters_max).await;
        turn.ok_or_else(|| {
            Status::resource_exhausted(format!(
                "{WAITING_CALLS_MAX} of your requests are already waiting on this queue node; \
                 send fewer at a time"
            ))
        })
    }
}
