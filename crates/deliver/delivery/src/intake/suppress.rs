//! Removes suppressed recipients from an item before routing, and adds suppressions triggered by
//! reply rules.

use std::collections::{HashMap, HashSet};

use proto::v1;
use resource::Catalog;
use rpc::QueueClient;
use suppression::{
    AUTOMATIC_ACTOR_NAME, auto_suppressible_address, may_auto_suppress, normalize_tenant,
    sanitize_single_line,
};
use suppression::{
    DAY_MS, PendingSuppressionLookup, SuppressionCause, SuppressionChecker, SuppressionEntry,
    SuppressionStatus, SuppressionTable,
};

use crate::attempt::{AttemptInfo, DeliveryItem};

/// Returns the recipients, by number, whose suppression must be confirmed with the queue. Usually
/// there are none.
///
/// The list applies only to the tenant's outgoing mail. Inbound mail is exempt, as are DSNs: a
/// sender must learn of a failure, and a suppressed DSN could not be reported.
pub(crate) fn find_possibly_suppressed_recipients(
    checker: &SuppressionChecker,
    work: &mut DeliveryItem,
) -> Vec<(u32, PendingSuppressionLookup)> {
    let message = work.handout.message.as_ref();
    if message.is_none_or(|message| message.is_report || !message.has_principal) {
        return Vec::new();
    }
    let (mut lookups, mut unlisted) = (Vec::new(), Default::default());
    for one in &work.handout.recipients {
        let lookup = checker.check_cache_tracking_misses(
            work.tenant(),
            &one.address,
            work.traffic_class(),
            &mut unlisted,
        );
        lookups.extend(lookup.map(|lookup| (one.recipient, lookup)));
    }
    work.screened_keys = unlisted;
    lookups
}

/// Returns whether a recipient was suppressed while the item waited on this node, such as for a
/// rate limit. The item must then be released and screened again.
pub(crate) fn is_newly_suppressed(checker: &SuppressionChecker, work: &DeliveryItem) -> bool {
    !work.is_delivered_in_part() && checker.is_any_newly_listed(&work.screened_keys)
}

/// Fails suppressed recipients and defers those whose status is unknown. The others stay pending.
pub(crate) async fn remove_suppressed_recipients(
    checker: &SuppressionChecker,
    work: &mut DeliveryItem,
    lookups: Vec<(u32, PendingSuppressionLookup)>,
) {
    let (numbers, lookups): (Vec<u32>, Vec<PendingSuppressionLookup>) = lookups.into_iter().unzip();
    let statuses = checker.confirm_with_queue(&lookups).await;
    let statuses: HashMap<u32, SuppressionStatus> = numbers.into_iter().zip(statuses).collect();
    let (mut open, mut results) = (HashSet::new(), Vec::new());
    for recipient in work.handout.recipients.iter().map(|one| one.recipient) {
        if let Some(result) = statuses.get(&recipient).and_then(result_for_status) {
            results.push(v1::RecipientResult {
                recipient,
                never_reached: true,
                ..result
            });
        } else {
            open.insert(recipient);
        }
    }
    work.keep_recipients_pending(&open, &results);
}

fn result_for_status(status: &SuppressionStatus) -> Option<v1::RecipientResult> {
    let (label, result) = match status {
        SuppressionStatus::Clear => ("clear", None),
        SuppressionStatus::Suppressed(entry) => {
            let result = v1::RecipientResult {
                verdict: v1::Verdict::Failed.into(),
                // RFC 3463 X.7.1: delivery not authorized.
                enhanced: "5.7.1".to_owned(),
                text: entry.bounce_explanation(),
                suppressed: true,
                ..Default::default()
            };
            ("suppressed", Some(result))
        }
        SuppressionStatus::Unknown => {
            let text = "cannot check the suppression list because a queue shard is not responding; see `postroad status`";
            (
                "unknown",
                Some(AttemptInfo::default().local_deferral_result("4.3.0", text)),
            )
        }
    };
    metrics::counter!("postroad_suppression_lookups_total", "result" => label).increment(1);
    result
}

/// Builds the suppression entry for a reply rule with the action `Suppress`. Returns `None` for
/// DSNs, whose recipient may be forged.
pub(crate) fn entry_for_reply_rule(
    catalog: &Catalog,
    work: &DeliveryItem,
    recipient: u32,
    note: &str,
) -> Option<SuppressionEntry> {
    let address = work.recipient_address(recipient);
    let has_sender = !work.handout.message.as_ref()?.return_path.is_empty();
    let now_ms = work.handout.cluster_time_ms;
    (has_sender && may_auto_suppress(catalog, address)).then_some(SuppressionEntry {
        tenant: normalize_tenant(work.tenant()).ok()?,
        address: auto_suppressible_address(address)?,
        class: String::new(),
        cause: SuppressionCause::Bounce,
        event: None,
        actor: AUTOMATIC_ACTOR_NAME.to_owned(),
        note: sanitize_single_line(note),
        created_ms: Some(now_ms),
        expires_ms: Some(now_ms + u64::from(catalog.suppression_settings().days) * DAY_MS),
    })
}

/// Adds an entry to the suppression list. If that fails, the next rejection adds it.
pub(crate) async fn add_to_suppression_list(queue: QueueClient, entry: SuppressionEntry) {
    let added = async {
        SuppressionTable::open(&queue)
            .await?
            .merge_entries(&[entry])
            .await
    };
    if let Err(error) = added.await {
        tracing::warn!(%error, "failed to add a recipient to the suppression list after a reply rule matched");
    }
}
