//! Ends the hold of a sender, and releases or drops the mail that was held for it.

use std::ops::ControlFlow;
use std::time::Duration;

use proto::v1::{AdminAction, ItemFilter, ItemRef};
use reputation::store;
use resource::reputation::Sender;
use rpc::QueueClient;
use terminal::Failure;

use crate::admin::admin_user_name;
use crate::admin::suppress::tenant_restriction;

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
