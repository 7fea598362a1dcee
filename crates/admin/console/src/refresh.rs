//! Keeps auto-refreshing pages from repeating expensive queries too often.

use std::time::Duration;

use axum::http::HeaderMap;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A query is repeated after this multiple of its own duration. Ten open consoles then keep it
/// running 2 % of the time, even as separate processes.
const REFRESH_INTERVAL_PER_QUERY_TIME: u32 = 500;
/// Maximum refresh interval. Older figures would mislead someone watching an incident.
const REFRESH_INTERVAL_MAX: Duration = Duration::from_secs(120);

/// Returns whether the request is an auto-refresh by the page's script, rather than a user's
/// navigation.
pub(super) fn is_auto_refresh(headers: &HeaderMap) -> bool {
    headers.contains_key("postroad-refresh")
}

/// How long to wait before repeating a query that took this long.
pub(super) fn interval_for_query_time(elapsed: Duration) -> Duration {
    elapsed
        .saturating_mul(REFRESH_INTERVAL_PER_QUERY_TIME)
        .min(REFRESH_INTERVAL_MAX)
}

/// A query's cached result and its expiry time.
pub(super) struct CachedQueryResult<T>(Mutex<Option<(T, Instant)>>);

impl<T> Default for CachedQueryResult<T> {
    fn default() -> Self {
        CachedQueryResult(Mutex::new(None))
    }
}

impl<T: Clone> CachedQueryResult<T> {
    /// Runs `query`, unless `may_reuse` is set and the last answer has not expired.
    pub(super) async fn get<E>(
        &self,
        may_reuse: bool,
        query: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        if may_reuse && let Some(answer) = self.unexpired_result() {
            return Ok(answer);
        }
        let started = Instant::now();
        let answer = query.await;
        let expires = Instant::now() + interval_for_query_time(started.elapsed());
        // A failure clears the cache, so that the next refresh cannot hide a rejection or an
        // outage.
        let last = answer.as_ref().ok().map(|it| (it.clone(), expires));
        *self.0.lock() = last;
        answer
    }

    fn unexpired_result(&self) -> Option<T> {
        let last = self.0.lock();
        let (answer, expires) = last.as_ref()?;
        (Instant::now() < *expires).then(|| answer.clone())
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn only_automatic_refresh_uses_unexpired_cache() {
        let answer = |number: u32| ready(Ok::<u32, ()>(number));
        let cached = |expires: Instant| CachedQueryResult(Mutex::new(Some((1, expires))));
        let fresh = cached(Instant::now() + Duration::from_secs(3_600));
        assert_eq!(fresh.get(true, answer(2)).await, Ok(1));
        assert_eq!(fresh.get(false, answer(2)).await, Ok(2));
        let refused = cached(Instant::now() + Duration::from_secs(3_600));
        assert_eq!(refused.get(false, ready(Err(()))).await, Err(()));
        assert_eq!(refused.get(true, answer(2)).await, Ok(2));
        assert_eq!(fresh.0.lock().map(|(last, _)| last), Some(2));
        assert_eq!(cached(Instant::now()).get(true, answer(2)).await, Ok(2));
        assert_eq!(
            interval_for_query_time(Duration::from_millis(100)).as_secs(),
            50
        );
        assert_eq!(
            interval_for_query_time(Duration::from_secs(4)),
            REFRESH_INTERVAL_MAX
        );
    }
}
