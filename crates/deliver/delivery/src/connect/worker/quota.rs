//! Enforces smart hosts' daily recipient quotas in a worker.

use std::collections::HashSet;

use lease::LeasePause;
use proto::v1;
use smtp::client::{DeliveryVerdict, TransactionOutcome};

use super::ConnectionWorker;
use crate::attempt::{AttemptInfo, DeliveryItem};
use crate::clock::now;
use crate::limits::quota::DailyRecipientQuota;
use crate::route::Hop;

/// Builds the deferral for an exhausted quota. RFC 3463 X.4.5: mail system congestion.
pub(super) fn quota_deferral_result(text: &str) -> v1::RecipientResult {
    v1::RecipientResult {
        never_reached: true,
        ..AttemptInfo::default().local_deferral_result("4.4.5", text)
    }
}

/// Keeps the first `count` recipients pending, and gives the others their `results`.
pub(super) fn keep_first_recipients(
    work: &mut DeliveryItem,
    count: u32,
    results: &[v1::RecipientResult],
) {
    let first = work.handout.recipients.iter().take(count as usize);
    let first: HashSet<u32> = first.map(|one| one.recipient).collect();
    work.keep_recipients_pending(&first, results);
}

impl ConnectionWorker {
    /// Returns a deferral if the host's daily quota is known to be exhausted.
    pub(super) fn deferral_if_quota_exhausted(&self, hop: &Hop) -> Option<v1::RecipientResult> {
        let pause = self
            .context
            .quotas
            .backoff_if_exhausted(hop.quota.as_ref()?)?;
        Some(quota_deferral_result(&pause.text))
    }

    /// Returns the shortest backoff if the quotas of all hosts are exhausted.
    pub(super) fn all_quotas_exhausted(&self, hops: &[Hop]) -> Option<LeasePause> {
        let closed = |hop: &Hop| {
            self.context
                .quotas
                .backoff_if_exhausted(hop.quota.as_ref()?)
        };
        let closed: Option<Vec<LeasePause>> = hops.iter().map(closed).collect();
        closed?.into_iter().min_by_key(|pause| pause.duration)
    }

    /// Returns a tenant's share of the host's daily quota, if it has to leave some to others. That
    /// is so at the pool's last smart host: at an earlier one, everybody's mail goes on to the next.
    fn quota_share(&self, hop: &Hop, tenant: &str) -> Option<DailyRecipientQuota> {
        let quota = hop.quota.as_ref()?;
        let last = self.next_hop.route.smart_hosts().last()?;
        let is_shared = last.owner.is_none()
            && self.context.limits.rules().sending_tenant_count > 1
            && DailyRecipientQuota::for_host(last).as_ref() == Some(quota);
        is_shared.then(|| quota.share_of(tenant))
    }

    /// Charges the next transaction's recipients to the host's daily quota and returns how many
    /// were admitted. The rest are deferred. Returns `None` if none were, and the item goes to
    /// another host or is deferred.
    pub(super) async fn charge_quota(
        &mut self,
        hop: &Hop,
        mut work: DeliveryItem,
    ) -> Option<(DeliveryItem, u32)> {
        let Some(quota) = &hop.quota else {
            return Some((work, 0));
        };
        let recipients = work.next_recipient_batch(hop);
        let wanted = u32::try_from(recipients.len()).unwrap_or(u32::MAX);
        let (quotas, queue) = (&self.context.quotas, &self.context.queue);
        let share = self.quota_share(hop, work.tenant());
        let allowed = match &share {
            Some(share) => quotas.take_recipients(share, wanted, queue).await,
            None => wanted,
        };
        let granted = quotas.take_recipients(quota, allowed, queue).await;
        if granted == wanted {
            return Some((work, granted));
        }
        if let Some(share) = &share {
            quotas.refund_recipients(share, allowed - granted);
        }
        let used_share = share.filter(|_| granted == allowed);
        let reason = quotas.backoff_if_exhausted(used_share.as_ref().unwrap_or(quota));
        let reason = reason.map(|pause| pause.text);
        let reason = reason.as_deref().unwrap_or(
            "the smart host's daily recipient limit (limits.recipientsPerDay) is almost reached",
        );
        let results = work.results_for_all(&quota_deferral_result(reason));
        if granted > 0 {
            keep_first_recipients(&mut work, granted, &results);
            return Some((work, granted));
        }
        // The connection stays open for the tenants that have not used their share.
        if work.is_delivered_in_part() || used_share.is_some() {
            self.end_attempt(work, results, None);
        } else {
            self.context
                .outcomes
                .leased()
                .mark_waiting_for_connection(work.item);
            self.reconnect_item = Some((work, results));
        }
        None
    }

    /// Refunds the quota for recipients that the host did not accept.
    pub(super) fn refund_quota(
        &self,
        hop: &Hop,
        tenant: &str,
        admitted: u32,
        outcome: Option<&TransactionOutcome>,
    ) {
        let Some(quota) = &hop.quota else { return };
        let all = outcome.into_iter().flat_map(|outcome| &outcome.recipients);
        let may_have_it =
            all.filter(|one| one.verdict == DeliveryVerdict::Delivered || one.ambiguous);
        let taken = u32::try_from(may_have_it.count()).unwrap_or(u32::MAX);
        for quota in self.quota_share(hop, tenant).iter().chain([quota]) {
            let unused = admitted.saturating_sub(taken);
            self.context.quotas.refund_recipients(quota, unused);
        }
    }

    /// Starts a backoff for exhausted quotas and defers all waiting items.
    pub(super) fn back_off_for_quota(&mut self, pause: LeasePause) {
        self.next_hop.start_backoff(&pause, now());
        self.fail_without_session(&quota_deferral_result(&pause.text), true, Some(pause));
    }
}
