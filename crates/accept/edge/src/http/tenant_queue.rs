//! Access to the queue on behalf of one tenant, for the routes that read or change stored data.

use api::{ApiError, ErrorKind};
use rpc::{CallError, QueueClient};

use super::state::HttpState;
use crate::acceptance::MailClient;

/// A queue client whose calls the queue nodes limit to one tenant.
pub(super) struct TenantQueue<'a> {
    state: &'a HttpState,
    pub client: QueueClient,
    pub tenant: &'a str,
    /// Who is recorded as the author of a change.
    pub actor: &'a str,
}

impl<'a> TenantQueue<'a> {
    pub fn new(
        state: &'a HttpState,
        client: &'a MailClient,
        tenant: &'a str,
    ) -> Result<TenantQueue<'a>, ApiError> {
        let node = &state.node;
        if !node.config.always_read_access && !node.settings().http.read_access {
            let text = "this listener only sends mail; to look up or cancel messages and to \
                 manage suppressions, set http.readAccess in the EdgePool";
            return Err(ApiError::new(ErrorKind::Forbidden, text));
        }
        let limited = node.appender.queue.for_tenant(tenant);
        let account = client.account.as_deref();
        Ok(TenantQueue {
            state,
            client: limited.map_err(|error| ApiError::new(ErrorKind::Forbidden, error))?,
            tenant,
            actor: account.map_or("HTTP API", |account| &account.name),
        })
    }

    /// Runs `query` when it is the tenant's turn.
    pub async fn run<T>(&self, query: impl Future<Output = T>) -> T {
        let _permit = self.state.queries.acquire(self.tenant, 1).await;
        query.await
    }
}

/// Converts the error of a call that changes nothing. Texts that name queue nodes are only logged.
pub(super) fn read_error(error: CallError) -> ApiError {
    if let CallError::Declined { text } = &error {
        return ApiError::new(ErrorKind::Unavailable, text);
    }
    tracing::warn!(%error, "a call to the queue for an HTTP request failed");
    if matches!(error, CallError::Forbidden { .. }) {
        let text = "the edge node's certificate has no read access; its log says how to get it";
        return ApiError::new(ErrorKind::Forbidden, text);
    }
    let text = "the queue is not available; try again later";
    ApiError::new(ErrorKind::Unavailable, text)
}

/// Converts the error of a call that may have taken effect although it timed out.
pub(super) fn write_error(error: CallError) -> ApiError {
    if !matches!(error, CallError::TimedOut { .. }) {
        return read_error(error);
    }
    tracing::warn!(%error, "the queue did not confirm a change requested by HTTP");
    let text = "the queue did not confirm the change; repeat the request";
    ApiError::new(ErrorKind::OutcomeUnknown, text)
}
