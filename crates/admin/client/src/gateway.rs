//! How this process reaches the queue as the kubectl plugin, which sets this once, before the
//! command starts.

use std::sync::OnceLock;

use rpc::QueueClient;
use rpc::client::GatewayConnection;

static QUEUE_CLIENT: OnceLock<QueueClient> = OnceLock::new();
static TENANT: OnceLock<String> = OnceLock::new();

/// Makes [`connect`](crate::connect) use the operator's gateway, and returns the client.
pub fn route_through(gateway: GatewayConnection) -> &'static QueueClient {
    QUEUE_CLIENT.get_or_init(|| QueueClient::via_gateway(gateway))
}

/// Returns the queue client that connects through the gateway, if this command uses the gateway.
pub fn queue_client() -> Option<QueueClient> {
    QUEUE_CLIENT.get().cloned()
}

/// Records the value of `--as-tenant`.
pub fn act_as_tenant(name: &str) {
    TENANT.get_or_init(|| name.to_owned());
}

/// The tenant that `--as-tenant` names.
pub fn as_tenant_flag() -> Option<String> {
    TENANT.get().cloned()
}
