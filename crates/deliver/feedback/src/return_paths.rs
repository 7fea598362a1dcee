//! Decides which mail gets a signed return path.

use std::time::Duration;

use message::feedback::is_feedback_address;
use message::{Mailbox, Ulid};
use proto::v1;
use resource::Catalog;
use rpc::QueueClient;
use rpc::client::{ClusterKey, ClusterKeyKind, KeyLoadError};

use crate::address::{DAY_MS, ReturnPathKey, SCHEDULED_ITEM_BIT, address_expiry_ms};

/// Minimum validity left, in ms, for a message to get a signed return path. With less, the address
/// would expire while next hops still retry.
const VALIDITY_LEFT_MS_MIN: u64 = 7 * DAY_MS;

impl ClusterKeyKind for ReturnPathKey {
    const RECORD_NAME: &'static str = "return-path/-/key";
    const DESCRIPTION: &'static str = "return path signing key";
    const CONSEQUENCE: &'static str =
        "sending mail with its original return path for the next minute";
    const RETRY_DELAY: Duration = Duration::from_secs(60);

    fn from_secret(secret: &[u8]) -> ReturnPathKey {
        ReturnPathKey::new(secret)
    }
}

/// Signs return paths, and processes the mail that comes back to them.
#[derive(Default)]
pub struct ReturnPathService {
    key: ClusterKey<ReturnPathKey>,
}

impl ReturnPathService {
    /// Returns the signed return path for a queue item (message id and item number). `None` means
    /// that the item keeps its sender, who receives bounces directly.
    pub async fn sign(
        &self,
        queue: &QueueClient,
        catalog: &Catalog,
        item: (Ulid, u32),
        handout: &v1::Handout,
        sender: &Mailbox,
    ) -> Option<Mailbox> {
        let message = handout.message.as_ref()?;
        // Mail that passes through the relay again keeps the return path from its first pass.
        if !message.has_principal || is_feedback_address(sender) {
            return None;
        }
        let domain = catalog.return_path_domain(&message.tenant, sender.destination().as_str())?;
        let is_scheduled = message.send_at_ms > 0;
        let expiry_ms = address_expiry_ms(item.0, is_scheduled);
        let item = (
            item.0,
            item.1 | (u32::from(is_scheduled) * SCHEDULED_ITEM_BIT),
        );
        let signed = if catalog.event_history_settings().days == 0 {
            Err("history_off")
        } else if !queue.records_client().is_supported() {
            Err("old_format")
        } else if handout.cluster_time_ms + VALIDITY_LEFT_MS_MIN > expiry_ms {
            Err("too_old")
        } else {
            match self.key(queue).await {
                Ok(key) => key
                    .sign(&message.tenant, domain, item, sender)
                    .ok_or("too_long"),
                Err(_) => Err("no_key"),
            }
        };
        let outcome = signed.as_ref().err().copied().unwrap_or("signed");
        metrics::counter!("postroad_return_paths_total", "outcome" => outcome).increment(1);
        signed.ok()
    }

    pub(crate) async fn key(&self, queue: &QueueClient) -> Result<&ReturnPathKey, KeyLoadError> {
        self.key.get(queue).await
    }
}
