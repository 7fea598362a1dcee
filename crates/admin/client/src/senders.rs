//! Lists senders' bounce and complaint rates, ends the hold of a sender, and releases or drops the
//! mail that was held for it.

use std::ops::ControlFlow;
use std::time::Duration;

use proto::v1::{AdminAction, ItemFilter, ItemRef};
use reputation::Counts;
use reputation::store::{self, Hold};
use resource::document::ReputationBody;
use resource::reputation::Sender;
use rpc::QueueClient;
use terminal::Failure;

use crate::connection::{admin_user_name, tenant_restriction};

/// How long to wait after ending a hold before looking for held mail again. In this time, edge
/// nodes see that the hold has ended, and finish queueing the mail that they had marked as held.
const EDGE_DELAY: Duration = Duration::from_secs(1);

/// Returns the queue items that are held because of the sender's rates.
pub async fn held_items(queue: &QueueClient, sender: &Sender) -> Result<Vec<ItemRef>, Failure> {
    let filter = ItemFilter {
        tenant: sender.tenant.clone(),
        state: "Held".into(),
        ..ItemFilter::default()
    };
    let (admin, reason, mut items) = (queue.admin_client(), sender.hold_reason(), Vec::new());
    let scan = admin.for_each_item(&filter, |item| {
        if item.reason == reason {
            // Copy the ID, because sharing its buffer would keep the whole response in memory.
            items.extend(item.item.map(|it| ItemRef {
                message: it.message.to_vec().into(),
                ..it
            }));
        }
        ControlFlow::Continue(())
    });
    scan.await?;
    Ok(items)
}

/// Applies `action` to the sender's held mail and ends its hold. Returns the number of items. It is
/// safe to repeat.
///
/// # Errors
/// Fails if the sender has neither a hold nor held mail.
pub async fn end_hold(
    queue: &QueueClient,
    sender: &Sender,
    action: AdminAction,
) -> Result<u32, Failure> {
    if tenant_restriction(queue).is_some() {
        let text = "a tenant cannot end a hold; ask the relay's administrator";
        return Err(Failure::Forbidden(text.into()));
    }
    let senders = store::load_senders(queue, Some(&sender.tenant)).await?;
    let is_held = senders.get(sender).is_some_and(|it| it.hold.is_some());
    // Act on the mail before ending the hold. If this is interrupted, the sender is still listed as
    // held, so the administrator sees that the command must be repeated.
    let mut done = act_on_held_mail(queue, sender, action).await?;
    if is_held {
        let from_ms = store::queue_time_ms(queue) + EDGE_DELAY.as_millis() as u64;
        store::end_hold(queue, sender, from_ms).await?;
        tokio::time::sleep(EDGE_DELAY).await;
        done += act_on_held_mail(queue, sender, action).await?;
    } else if done == 0 {
        return Err(Failure::Failed(
            "this sender has no hold and no held mail; check its name and tenant with \
             `postroad reputation list`"
                .into(),
        ));
    }
    Ok(done)
}

async fn act_on_held_mail(
    queue: &QueueClient,
    sender: &Sender,
    action: AdminAction,
) -> Result<u32, Failure> {
    let items = held_items(queue, sender).await?;
    let (admin, actor) = (queue.admin_client(), admin_user_name());
    let reason = "the sender's hold was ended";
    Ok(admin
        .apply_action(action, items, &actor, reason)
        .await?
        .done)
}

/// The explanation that the command and the console show if there are no senders to list.
pub const NO_SENDERS_HINT: &str = "Rates appear when `spec.reputation` of the RelayCluster is set \
                                   and mail was sent in the last 24 hours.";

/// One sender, as the command and the console show it.
pub struct SenderRow {
    /// The account or domain.
    pub sender: Sender,
    /// The counts of the last 24 hours.
    pub day: Counts,
    /// The thresholds in effect when the counts were stored.
    pub thresholds: Option<ReputationBody>,
    /// A description of the rate that is over its threshold now, if any.
    pub excess: Option<String>,
    /// The hold on the sender's new mail, if any.
    pub hold: Option<Hold>,
}

impl SenderRow {
    /// Returns the sender's state as a label, and its cause. The cause is empty for `ok`.
    pub fn state(&self) -> (&'static str, &str) {
        match (&self.hold, &self.excess) {
            (Some(hold), _) => ("held", &hold.cause),
            (None, Some(cause)) => ("over threshold", cause),
            (None, None) => ("ok", ""),
        }
    }
}

/// Returns the senders that the client may see: first those with a problem, then the busiest.
pub async fn load_rows(
    queue: &QueueClient,
    tenant: Option<String>,
) -> Result<Vec<SenderRow>, Failure> {
    let tenant = tenant.or_else(|| tenant_restriction(queue));
    let senders = store::load_senders(queue, tenant.as_deref()).await?;
    let now_ms = store::queue_time_ms(queue);
    let rows = senders.into_iter().map(|(sender, status)| SenderRow {
        sender,
        day: status.counts.last_day(now_ms),
        thresholds: status.counts.thresholds,
        excess: status.counts.excess(now_ms),
        hold: status.hold,
    });
    let mut rows: Vec<SenderRow> = rows.collect();
    rows.sort_by_key(|row| {
        std::cmp::Reverse((row.hold.is_some(), row.excess.is_some(), row.day.recipients))
    });
    Ok(rows)
}

/// Describes `spec.reputation` in one line.
pub fn describe_thresholds(it: &ReputationBody) -> String {
    let held = match (it.hold_accounts, it.hold_domains) {
        (false, false) => "no mail is held",
        (true, false) => "the new mail of an account that is over a threshold is held",
        (false, true) => "the new mail of a domain that is over a threshold is held",
        (true, true) => "the new mail of an account or domain that is over a threshold is held",
    };
    format!(
        "the thresholds for a sender with at least {} recipients a day are {}% bounces and {}% \
         complaints (if at least {} recipients complain); {held}",
        it.min_recipients, it.max_bounce_percent, it.max_complaint_percent, it.min_complaints
    )
}
