//! What a request waits for before it has any effect: memory, and a thread for long work. Each wait
//! ends when the client leaves.

use std::pin::pin;

use api::{ApiError, ErrorKind};

use super::state::HttpState;
use crate::acceptance::MailClient;
use crate::shares::{MemoryReservation, Turn, Turns};

/// Seconds after which a request that exceeded a share can be repeated.
const BUSY_RETRY_SECONDS: u32 = 1;

/// Returns the error for a request that exceeds its account's share of something.
pub(super) fn busy(text: &str) -> ApiError {
    ApiError::new(ErrorKind::RateLimited, text).retry_after(BUSY_RETRY_SECONDS)
}

/// Runs `wait`, and fails if the client leaves meanwhile.
pub(super) async fn while_connected<T>(
    client: &MailClient,
    wait: impl Future<Output = T>,
) -> Result<T, ApiError> {
    let has_left = || client.transport.as_ref().is_some_and(|it| it.is_closed());
    let output = crate::transport::unless_client_leaves(pin!(wait), has_left).await;
    output.ok_or_else(|| {
        let text = "the connection was closed while the request waited; keep it open until the \
             response arrives";
        ApiError::new(ErrorKind::Unavailable, text)
    })
}

/// Grows `memory` to `bytes`.
pub(super) async fn reserve(
    client: &MailClient,
    memory: &mut MemoryReservation,
    bytes: usize,
) -> Result<(), ApiError> {
    if memory.try_grow(bytes) || Box::pin(while_connected(client, memory.grow(bytes))).await? {
        return Ok(());
    }
    let text = "the edge node has no memory for this request; send fewer large requests at a \
         time, or try again later";
    Err(ApiError::new(ErrorKind::Unavailable, text))
}

/// Waits until it is the client's turn.
pub(super) async fn take_turn(client: &MailClient, turns: &Turns) -> Result<Turn, ApiError> {
    let turn = while_connected(client, turns.take(&client.owner(), 1)).await?;
    turn.ok_or_else(|| busy("too many requests of this account are waiting; send fewer at a time"))
}

/// Runs `work` on a thread that serves no connections, when it is the client's turn.
pub(super) async fn run_on_worker<T: Send + 'static>(
    state: &HttpState,
    client: &MailClient,
    work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    let turn = take_turn(client, &state.workers).await?;
    let done = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        work()
    });
    done.await.unwrap_or_else(|error| {
        tracing::error!(%error, "internal error: failed to process an HTTP request");
        let text = "internal error; nothing was queued, and the edge node's log has the cause";
        Err(ApiError::new(ErrorKind::Unavailable, text))
    })
}
