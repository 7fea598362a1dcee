//! Reads a request body within its size limit, its memory reservation and a minimum rate.

use std::io;
use std::time::{Duration, Instant};

use api::{ApiError, ErrorKind};
use aws_lc_rs::digest;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::Body;

use super::budget::{RequestBudget, RequestReservation};

/// How long a client may send nothing in the middle of a body.
const BODY_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time that a body may take beyond its minimum rate. Allows for a few retransmissions.
const RATE_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Minimum average rate of a body, in bytes per second. Below any link that an application uses.
const BYTES_PER_SECOND_MIN: u64 = 8 << 10;
/// Minimum average rate while other requests wait for the memory that this one holds.
const CONTENDED_BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// Interval between rate checks while no data arrives.
const RATE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The sizes, in bytes, for which a body of unknown length reserves memory in turn, before it
/// reserves for the largest body allowed.
const UNKNOWN_LENGTH_STEPS: [u64; 2] = [16 << 10, 256 << 10];

/// The body of one request.
pub(super) struct RequestBody {
    frames: UnsyncBoxBody<Bytes, io::Error>,
    /// The value of Content-Length, if the body is not chunked.
    declared_bytes: Option<u64>,
    bytes_max: u64,
    received_bytes: u64,
    /// Total time spent waiting for the client. Waits for memory and the queue do not count.
    waited: Duration,
    is_complete: bool,
    hasher: Option<digest::Context>,
    reservation: Option<RequestReservation>,
}

impl RequestBody {
    pub fn new<B>(body: B) -> RequestBody
    where
        B: Body<Data = Bytes> + Send + 'static,
        B::Error: std::error::Error + Send + Sync + 'static,
    {
        RequestBody {
            declared_bytes: body.size_hint().exact(),
            frames: body.map_err(io::Error::other).boxed_unsync(),
            bytes_max: u64::MAX,
            received_bytes: 0,
            waited: Duration::ZERO,
            is_complete: false,
            hasher: None,
            reservation: None,
        }
    }

    /// Returns true if nothing is left to read.
    pub fn is_complete(&self) -> bool {
        self.is_complete || self.declared_bytes == Some(self.received_bytes)
    }

    /// Sets the size limit, and fails if Content-Length is above it.
    pub fn limit_to(&mut self, bytes_max: u64) -> Result<(), ApiError> {
        self.bytes_max = bytes_max;
        self.check_size(self.declared_bytes.unwrap_or(0))
    }

    /// Returns Content-Length, or `None` if the body is chunked.
    pub fn declared_bytes(&self) -> Option<u64> {
        self.declared_bytes
    }

    /// Computes the SHA-256 of everything that is read from now on.
    pub fn start_hashing(&mut self) {
        self.hasher = Some(digest::Context::new(&digest::SHA256));
    }

    /// Undoes [`RequestBody::start_hashing`].
    pub fn stop_hashing(&mut self) {
        self.hasher = None;
    }

    /// Returns the SHA-256 of the body, or zeros without [`RequestBody::start_hashing`].
    pub fn take_sha256(&mut self) -> [u8; 32] {
        let mut sha256 = [0; 32];
        if let Some(hasher) = self.hasher.take() {
            sha256.copy_from_slice(hasher.finish().as_ref());
        }
        sha256
    }

    /// Replaces the request's memory reservation with one of `bytes`.
    pub async fn reserve(
        &mut self,
        budget: &RequestBudget,
        tenant: &str,
        bytes: usize,
    ) -> Result<(), ApiError> {
        // Release the reservation before waiting, to avoid a deadlock.
        self.release_memory();
        let reservation = budget.reserve(tenant, bytes).await.ok_or_else(|| {
            let text = "the edge node has no memory for this request; try again later";
            ApiError::new(ErrorKind::Unavailable, text)
        })?;
        self.reservation = Some(reservation);
        Ok(())
    }

    /// Gives back all but `bytes` of the reservation.
    pub fn shrink_memory(&mut self, bytes: usize) {
        if let Some(reservation) = &mut self.reservation {
            reservation.shrink(bytes);
        }
    }

    pub fn release_memory(&mut self) {
        self.reservation = None;
    }

    /// Reads the whole body. `memory_for` returns the bytes of memory that it takes to process a
    /// body of a given size. They are reserved first, and stay reserved.
    pub async fn read_to_end(
        &mut self,
        budget: &RequestBudget,
        tenant: &str,
        memory_for: impl Fn(u64) -> usize,
    ) -> Result<Bytes, ApiError> {
        let mut covered = self.size_to_reserve_for();
        self.reserve(budget, tenant, memory_for(covered)).await?;
        let mut buffer = BytesMut::new();
        while let Some(piece) = self.next_piece().await? {
            if buffer.is_empty() && self.is_complete() {
                return Ok(piece);
            }
            if self.received_bytes > covered {
                covered = self.size_to_reserve_for();
                self.reserve(budget, tenant, memory_for(covered)).await?;
            }
            buffer.reserve(covered as usize - buffer.len());
            buffer.extend_from_slice(&piece);
        }
        Ok(buffer.freeze())
    }

    fn size_to_reserve_for(&self) -> u64 {
        let mut steps = UNKNOWN_LENGTH_STEPS.into_iter();
        let step = steps.find(|step| *step >= self.received_bytes);
        let expected = self.declared_bytes.or(step).unwrap_or(self.bytes_max);
        expected.min(self.bytes_max)
    }

    /// Returns the next piece of the body, or `None` at its end.
    pub async fn next_piece(&mut self) -> Result<Option<Bytes>, ApiError> {
        let mut idle = Duration::ZERO;
        while !self.is_complete() {
            self.check_rate(idle)?;
            let started = Instant::now();
            let frame = tokio::time::timeout(RATE_CHECK_INTERVAL, self.frames.frame()).await;
            let elapsed = started.elapsed();
            idle += elapsed;
            self.waited += elapsed;
            let Ok(frame) = frame else { continue };
            let Some(frame) = frame else {
                self.is_complete = true;
                break;
            };
            let frame = frame.map_err(|error| {
                ApiError::malformed(format_args!("truncated or invalid request body: {error}"))
            })?;
            // Trailer fields are ignored.
            let Ok(piece) = frame.into_data() else {
                continue;
            };
            self.received_bytes += piece.len() as u64;
            self.check_size(self.received_bytes)?;
            if let Some(hasher) = &mut self.hasher {
                hasher.update(&piece);
            }
            return Ok(Some(piece));
        }
        Ok(None)
    }

    /// Reads and drops the rest of the body, so that the client gets to read the response.
    pub async fn discard(&mut self) {
        (self.bytes_max, self.hasher) = (u64::MAX, None);
        while let Ok(Some(_)) = self.next_piece().await {}
    }

    fn check_size(&self, bytes: u64) -> Result<(), ApiError> {
        if bytes <= self.bytes_max {
            return Ok(());
        }
        let text = format!(
            "the request body is larger than {} bytes; send a smaller request",
            self.bytes_max
        );
        Err(ApiError::new(ErrorKind::TooLarge, text))
    }

    fn check_rate(&self, idle: Duration) -> Result<(), ApiError> {
        let reservation = self.reservation.as_ref();
        let is_contended = reservation.is_some_and(RequestReservation::is_contended);
        let allowed = time_allowed_for(self.received_bytes, is_contended);
        if idle <= BODY_IDLE_TIMEOUT && self.waited <= allowed {
            return Ok(());
        }
        let text = format!(
            "the request body arrived too slowly ({} bytes in {} s); nothing was queued, so send \
             the request again",
            self.received_bytes,
            self.waited.as_secs()
        );
        Err(ApiError::new(ErrorKind::Timeout, text))
    }
}

/// Returns how long a client may take to send `bytes` of a body.
fn time_allowed_for(bytes: u64, is_contended: bool) -> Duration {
    let rate = if is_contended {
        CONTENDED_BYTES_PER_SECOND_MIN
    } else {
        BYTES_PER_SECOND_MIN
    };
    RATE_GRACE_PERIOD + Duration::from_secs(bytes / rate)
}

#[cfg(test)]
mod tests {
    use futures::poll;
    use http_body_util::Full;

    use super::*;
    use crate::config::BODY_BYTES_MAX;
    use crate::memory::MemoryBudget;

    #[tokio::test]
    async fn slow_body_is_aborted_sooner_while_another_tenant_waits() {
        let budget = RequestBudget::new(&MemoryBudget::new(BODY_BYTES_MAX));
        let mut body = RequestBody::new(Full::new(Bytes::from_static(b"rest")));
        body.reserve(&budget, "a", BODY_BYTES_MAX).await.unwrap();
        (body.received_bytes, body.waited) = (2 << 20, Duration::from_secs(20));
        assert!(body.check_rate(Duration::ZERO).is_ok());
        assert!(body.check_rate(2 * BODY_IDLE_TIMEOUT).is_err());

        let mut other = Box::pin(budget.reserve("b", BODY_BYTES_MAX));
        assert!(poll!(&mut other).is_pending());
        let error = body.next_piece().await.unwrap_err();
        assert_eq!(error.kind, ErrorKind::Timeout);
    }
}
