//! Tracks a delivery node's part of a warm-up allowance, which is the number of recipients that a
//! new source address may send to one mailbox provider in any 24 hours.
//!
//! The queue counts the recipients of all nodes. A node must reserve recipients from the queue
//! before it sends to them, so a node that restarts can waste allowance but never exceed it.

use std::time::{Duration, Instant};

use proto::v1;

use crate::RecipientBatch;

/// The provider name under which all destinations without a known provider share one allowance.
/// If each destination had its own, senders could create any number of stored counters.
pub const OTHER_PROVIDERS: &str = "other";

/// A node reserves at least the allowance divided by this value, so that most messages need no
/// request. At most thirty such batches per node and day expire unused, which wastes 3% of the
/// allowance. If the allowance is below this value, a node reserves only what a message needs.
const BATCHES_PER_ALLOWANCE: u32 = 1_000;
/// If several tenants share the allowance, a batch is also at most what its tenant has used,
/// divided by this value. Otherwise the unused batches of many quiet tenants would add up.
const BATCHES_PER_TENANT_USE: u32 = 64;
/// Interval at which a node reports its results and learns whether more allowance is available.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Delay before the next request after one has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Why a source address may not send to a provider now.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Declined<'a> {
    /// The allowance, or the tenant's share of it, is used up.
    Exhausted(&'a v1::WarmUpStatus),
    /// The last request to the queue failed.
    Unavailable,
}

/// One node's reservation from an allowance for one tenant, and the results that it has not
/// reported yet.
///
/// The caller sends the requests to the queue. It must apply each response before it builds the
/// next request, or results would be reported twice.
#[derive(Debug, Default)]
pub struct WarmUpShare {
    batch: RecipientBatch,
    status: Option<v1::WarmUpStatus>,
    has_failed: bool,
    unreported: v1::WarmUpResults,
    refresh_at: Option<Instant>,
}

impl WarmUpShare {
    /// Returns the status in the queue's last response.
    pub fn status(&self) -> Option<&v1::WarmUpStatus> {
        self.status.as_ref()
    }

    /// Returns whether the queue has reported that the warm-up is over, so that no limit applies.
    pub fn is_complete(&self) -> bool {
        self.status().is_some_and(|status| status.allowance == 0)
    }

    /// Returns whether the last request to the queue failed.
    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Returns why the source address may not send now, or `None` if it may try. Sending stays
    /// blocked until recipients are refunded or a periodic request to the queue finds more
    /// allowance.
    pub fn declined(&self, now: Instant) -> Option<Declined<'_>> {
        if self.is_complete() || self.batch.usable(now) > 0 {
            return None;
        }
        let exhausted = self.status().filter(|status| status.more_at_ms > 0);
        let unavailable = self.has_failed.then_some(Declined::Unavailable);
        exhausted.map(Declined::Exhausted).or(unavailable)
    }

    /// Moves reserved recipients into `charge`, the batch for one SMTP transaction, until it holds
    /// `wanted`. Returns how many more to request from the queue, which is 0 if `charge` is full or
    /// the queue would grant none.
    pub fn charge(&mut self, charge: &mut RecipientBatch, wanted: u32, now: Instant) -> u32 {
        if self.is_complete() {
            *charge = RecipientBatch::default().with_recipients(wanted);
            return 0;
        }
        let missing = wanted.saturating_sub(charge.usable(now));
        charge.add(self.batch.take(missing, now), now);
        if self.declined(now).is_some() {
            return 0;
        }
        wanted.saturating_sub(charge.usable(now))
    }

    /// Takes back recipients that a transaction did not use, so that other mail can use them.
    pub fn refund(&mut self, unused: RecipientBatch, now: Instant) {
        self.batch.add(unused, now);
    }

    /// Records delivery results, which the next request reports to the queue.
    pub fn record(&mut self, results: v1::WarmUpResults) {
        add_results(&mut self.unreported, results);
    }

    /// Returns whether the periodic request is due, which reports results and updates the status.
    pub fn needs_refresh(&self, now: Instant) -> bool {
        self.refresh_at.is_none_or(|at| now >= at)
    }

    /// Builds a request for at least `missing` recipients that also reports the recorded results.
    /// The address, provider, schedule and tenant are taken from `subject`.
    pub fn request(
        &self,
        subject: v1::ReserveRecipientsRequest,
        missing: u32,
    ) -> v1::ReserveRecipientsRequest {
        let batch = self.status().map_or(0, |status| {
            let batch = status.allowance / BATCHES_PER_ALLOWANCE;
            match subject.tenant_count {
                0 | 1 => batch,
                _ => batch.min(status.used_by_tenant / BATCHES_PER_TENANT_USE),
            }
        });
        v1::ReserveRecipientsRequest {
            wanted: match missing {
                0 => 0,
                _ => missing.max(batch),
            },
            results: Some(self.unreported),
            ..subject
        }
    }

    /// Applies the response to a request that was sent at `sent_at`. `None` means that it failed.
    pub fn apply_response(
        &mut self,
        request: &v1::ReserveRecipientsRequest,
        response: Option<v1::ReserveRecipientsResponse>,
        sent_at: Instant,
        now: Instant,
    ) {
        // A queue node of an older release sends no status. Treat that as a failure.
        let response = response.filter(|response| response.warm_up.is_some());
        self.has_failed = response.is_none();
        let Some(response) = response else {
            self.refresh_at = Some(now + RETRY_INTERVAL);
            return;
        };
        let reported = request.results.unwrap_or_default();
        self.unreported.delivered = self.unreported.delivered.saturating_sub(reported.delivered);
        self.unreported.deferred = self.unreported.deferred.saturating_sub(reported.deferred);
        let granted = RecipientBatch::reserved_at(response.granted, sent_at);
        self.batch.add(granted, now);
        self.status = response.warm_up;
        self.refresh_at = Some(now + REFRESH_INTERVAL);
    }
}

/// Adds `more` to `sum`.
pub fn add_results(sum: &mut v1::WarmUpResults, more: v1::WarmUpResults) {
    sum.delivered = sum.delivered.saturating_add(more.delivered);
    sum.deferred = sum.deferred.saturating_add(more.deferred);
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "an Instant has no other origin")]
mod tests {
    use super::*;

    fn response(granted: u32, allowance: u32) -> Option<v1::ReserveRecipientsResponse> {
        Some(v1::ReserveRecipientsResponse {
            granted,
            warm_up: Some(v1::WarmUpStatus {
                allowance,
                ..Default::default()
            }),
            ..Default::default()
        })
    }

    #[test]
    fn only_a_completed_warm_up_sends_without_the_queue() {
        let now = Instant::now();
        for (allowance, admitted) in [(50, 0), (0, 3)] {
            let mut share = WarmUpShare::default();
            let request = share.request(Default::default(), 0);
            share.apply_response(&request, response(0, allowance), now, now);
            share.apply_response(&request, None, now, now);
            let mut charge = RecipientBatch::default();
            assert_eq!(share.charge(&mut charge, 3, now), 0);
            assert_eq!(charge.recipients(), admitted);
            assert_eq!(share.declined(now).is_some(), admitted == 0);
        }
    }

    #[test]
    fn a_quiet_tenant_among_several_reserves_only_what_it_needs() {
        let (mut share, now) = (WarmUpShare::default(), Instant::now());
        share.apply_response(&Default::default(), response(0, 100_000), now, now);
        for (tenant_count, wanted) in [(1, 100), (2, 3)] {
            let subject = v1::ReserveRecipientsRequest {
                tenant_count,
                ..Default::default()
            };
            assert_eq!(share.request(subject, 3).wanted, wanted);
        }
    }

    #[test]
    fn results_are_kept_until_the_queue_has_them() {
        let (mut share, now) = (WarmUpShare::default(), Instant::now());
        let results = |delivered, deferred| v1::WarmUpResults {
            delivered,
            deferred,
        };
        share.record(results(3, 1));
        share.apply_response(&share.request(Default::default(), 1), None, now, now);
        let request = share.request(Default::default(), 1);
        assert_eq!(request.results, Some(results(3, 1)));
        share.record(results(1, 0));
        share.apply_response(&request, response(1, 50), now, now);
        let next = share.request(Default::default(), 1);
        assert_eq!(next.results, Some(results(1, 0)));
    }
}
