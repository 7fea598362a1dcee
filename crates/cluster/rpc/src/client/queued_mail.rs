//! Scans queued mail, and checks whether any of it depends on a domain that was removed from the
//! config.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use futures::future::try_join_all;

use super::admin::AdminClient;
use super::route::Channel;
use super::{CallError, REQUEST_RETRY_TIMEOUT};
use crate::grpc::admin_client::AdminClient as Stub;
use crate::tls::MESSAGE_BYTES_MAX;
use proto::v1::{ItemFilter, ItemRef, ItemSummary, ListRequest, SummaryRequest};

/// Maximum number of queue items requested per page of a listing.
const QUEUE_ITEMS_PER_PAGE: u32 = 1_000;

/// A domain removed from the config, with the properties that queued mail may depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemovedDomain<'a> {
    /// The domain name in lowercase ASCII (punycode) form. `*.shop.example` matches all subdomains
    /// of `shop.example`.
    pub domain: &'a str,
    /// The tenant that owned the domain.
    pub tenant: &'a str,
    /// Whether the domain signs its mail.
    pub signs: bool,
    /// The latest time mail was accepted under this domain's config, in ms since the Unix epoch.
    pub until_ms: u64,
}

impl RemovedDomain<'_> {
    fn is_needed_by(&self, item: &ItemSummary) -> bool {
        let may_need_signing = self.signs && item.tenant == self.tenant;
        item.arrived_ms <= self.until_ms
            && (may_need_signing || self.matches_destination(&item.destination))
    }

    /// Whether the domain matches this destination. A bare `*` matches none.
    fn matches_destination(&self, destination: &str) -> bool {
        match self.domain.strip_prefix('*') {
            Some(below) => !below.is_empty() && destination.ends_with(below),
            None => destination == self.domain,
        }
    }
}

fn admin_grpc_client(channel: Channel) -> Stub<Channel> {
    Stub::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

impl AdminClient {
    /// Calls `each` for every matching item, shard by shard, until it returns `Break`. An older
    /// queue node may ignore parts of the filter and also return non-matching items.
    ///
    /// # Errors
    /// Fails if a shard does not respond.
    pub async fn for_each_item(
        &self,
        filter: &ItemFilter,
        mut each: impl FnMut(ItemSummary) -> ControlFlow<()>,
    ) -> Result<(), CallError> {
        let shards = self
            .queue_client()
            .wait_for_topology(REQUEST_RETRY_TIMEOUT)
            .await?
            .shard_count();
        for shard in 0..shards {
            let mut after: Option<ItemRef> = None;
            loop {
                let call = |channel| {
                    let request = ListRequest {
                        shard,
                        filter: Some(filter.clone()),
                        after: after.clone(),
                        limit: QUEUE_ITEMS_PER_PAGE,
                    };
                    async move { admin_grpc_client(channel).list(request).await }
                };
                let client = self.queue_client();
                let found = client.call_shard_leader(shard, REQUEST_RETRY_TIMEOUT, call, |r| {
                    r.not_leader.as_ref()
                });
                let found = found.await?;
                for item in found.items {
                    if each(item).is_break() {
                        return Ok(());
                    }
                }
                after = found.next;
                if !found.more || after.is_none() {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Returns, for each removed domain in order, whether mail accepted before its removal still
    /// needs it. That is mail to the domain or, if the domain signs, any mail of its tenant,
    /// because the queue does not know a message's From header field.
    ///
    /// # Errors
    /// Fails if a shard does not respond.
    pub async fn domains_still_needed(
        &self,
        former: &[RemovedDomain<'_>],
    ) -> Result<Vec<bool>, CallError> {
        let mut needed = vec![false; former.len()];
        let summary = self.queue_summary(0).await?;
        let destinations: BTreeSet<&str> = summary
            .destinations
            .iter()
            .map(|one| one.destination.as_str())
            .collect();
        let may_be_needed = |one: &RemovedDomain<'_>| {
            if one.domain.starts_with('*') {
                one.signs
                    || destinations
                        .iter()
                        .any(|destination| one.matches_destination(destination))
            } else {
                one.signs || destinations.contains(one.domain)
            }
        };
        let mut open: Vec<usize> = (0..former.len())
            .filter(|n| summary.messages > 0 && may_be_needed(&former[*n]))
            .collect();
        let Some(arrived_until_ms) = open.iter().map(|n| former[*n].until_ms).max() else {
            return Ok(needed);
        };
        // For a single non-signing domain, fetch only the mail addressed to it.
        let alone = open.first().map(|n| former[*n]);
        let is_one = |one: &RemovedDomain<'_>| !one.signs && !one.domain.starts_with('*');
        let alone = alone.filter(|one| open.len() == 1 && is_one(one));
        let filter = ItemFilter {
            destination: alone.map_or("", |one| one.domain).into(),
            arrived_until_ms,
            ..ItemFilter::default()
        };
        let scan = self.for_each_item(&filter, |item| {
            open.retain(|n| {
                needed[*n] = former[*n].is_needed_by(&item);
                !needed[*n]
            });
            if open.is_empty() {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        });
        scan.await?;
        Ok(needed)
    }

    /// Returns the queue's time, in ms since the Unix epoch. No queued message arrived later.
    ///
    /// # Errors
    /// Fails if a shard does not respond.
    pub async fn fetch_cluster_time_ms(&self) -> Result<u64, CallError> {
        let shards = self
            .queue_client()
            .wait_for_topology(REQUEST_RETRY_TIMEOUT)
            .await?
            .shard_count();
        let times = (0..shards).map(|shard| async move {
            let call = |channel| async move {
                let request = SummaryRequest {
                    shard,
                    limit: 1,
                    ..SummaryRequest::default()
                };
                admin_grpc_client(channel).summary(request).await
            };
            let client = self.queue_client();
            let answer = client.call_shard_leader(shard, REQUEST_RETRY_TIMEOUT, call, |r| {
                r.not_leader.as_ref()
            });
            Ok::<u64, CallError>(answer.await?.cluster_time_ms)
        });
        let times = try_join_all(times).await?;
        Ok(times.into_iter().max().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_domain_is_needed_for_routing_or_signing() {
        let item = |destination: &str, tenant: &str, arrived_ms| ItemSummary {
            destination: destination.into(),
            tenant: tenant.into(),
            arrived_ms,
            ..ItemSummary::default()
        };
        let mut former = RemovedDomain {
            domain: "shop.example",
            tenant: "a",
            signs: false,
            until_ms: 7,
        };
        assert!(former.is_needed_by(&item("shop.example", "b", 7)));
        assert!(
            !former.is_needed_by(&item("shop.example", "b", 8)),
            "it came later"
        );
        assert!(!former.is_needed_by(&item("else.example", "a", 7)));
        former.signs = true;
        assert!(former.is_needed_by(&item("else.example", "a", 7)));
        assert!(!former.is_needed_by(&item("else.example", "b", 7)));
        (former.domain, former.signs) = ("*.shop.example", false);
        assert!(former.is_needed_by(&item("a.shop.example", "b", 7)));
        assert!(!former.is_needed_by(&item("shop.example", "b", 7)));
        former.domain = "*";
        assert!(!former.is_needed_by(&item("shop.example", "a", 7)));
    }
}
