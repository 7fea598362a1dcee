//! Decides which mail gets a signed return path, and loads the signing key.
//!
//! The key is a record in the queue, created by the first node that needs it. Nodes without sealing
//! keys can therefore use it, and rotating sealing keys or certificates does not invalidate
//! addresses.

use std::time::{Duration, Instant};

use bytes::Bytes;
use message::feedback::is_feedback_address;
use message::{Mailbox, Ulid};
use proto::v1;
use resource::Catalog;
use rpc::QueueClient;
use rpc::client::CallError;
use tokio::sync::{Mutex, OnceCell};

use crate::address::{DAY_MS, ReturnPathKey, SCHEDULED_ITEM_BIT, address_expiry_ms};

/// Name of the record that stores the signing key. No tenant may read it.
const SIGNING_KEY_RECORD_NAME: &[u8] = b"return-path/-/key";
/// The shard that stores the key. Shard 0 always exists.
const SIGNING_KEY_SHARD: u32 = 0;
/// How long mail waits for the return path signing key to load, with its SMTP connection open.
const SIGNING_KEY_LOAD_TIMEOUT: Duration = Duration::from_secs(10);
/// After loading the return path signing key fails, how long to wait before trying again. Mail does
/// not wait for the key in the meantime.
const KEY_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Minimum validity left, in ms, for a message to get a signed return path. With less, the address
/// would expire while next hops still retry.
const VALIDITY_LEFT_MS_MIN: u64 = 7 * DAY_MS;

/// Why the signing key cannot be loaded.
#[derive(Clone, Debug, thiserror::Error)]
pub enum KeyLoadError {
    /// Reading or creating the key's record failed.
    #[error("failed to load the return path signing key: {0}")]
    Call(CallError),
    /// The shard that stores the key did not answer in time.
    #[error(
        "failed to load the return path signing key: queue shard {SIGNING_KEY_SHARD} did not \
         respond in time"
    )]
    Timeout,
}

/// Signs return paths, and processes the mail that comes back to them.
#[derive(Default)]
pub struct ReturnPathService {
    key: OnceCell<ReturnPathKey>,
    /// Time and cause of the last failure to load the key. The lock is held while loading.
    failure: Mutex<Option<(Instant, KeyLoadError)>>,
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
        if let Some(key) = self.key.get() {
            return Ok(key);
        }
        let mut failure = self.failure.lock().await;
        if let Some((at, error)) = &*failure
            && at.elapsed() < KEY_RETRY_DELAY
        {
            return Err(error.clone());
        }
        // Box the future, so that it does not increase the size of every connection task.
        let loading = Box::pin(self.key.get_or_try_init(|| load_or_create_key(queue)));
        let error = match tokio::time::timeout(SIGNING_KEY_LOAD_TIMEOUT, loading).await {
            Ok(Ok(key)) => return Ok(key),
            Ok(Err(error)) => KeyLoadError::Call(error),
            Err(_) => KeyLoadError::Timeout,
        };
        tracing::warn!("{error}; sending mail with its original return path for the next minute");
        *failure = Some((Instant::now(), error.clone()));
        Err(error)
    }
}

/// Reads the key, creating it if missing. If nodes race, one write wins and all read that key.
async fn load_or_create_key(queue: &QueueClient) -> Result<ReturnPathKey, CallError> {
    let records = queue.records_client();
    loop {
        let key = Bytes::from_static(SIGNING_KEY_RECORD_NAME);
        let mut found = records.get(SIGNING_KEY_SHARD, vec![key.clone()]).await?;
        if let Some(record) = found.pop().flatten() {
            return Ok(ReturnPathKey::new(&record.value));
        }
        let secret: [u8; 32] = rand::random();
        let write = v1::RecordWrite {
            key,
            value: Some(Bytes::copy_from_slice(&secret)),
            expected: Some(0),
            expires_ms: 0,
        };
        records
            .write(SIGNING_KEY_SHARD, vec![write], Vec::new())
            .await?;
    }
}
