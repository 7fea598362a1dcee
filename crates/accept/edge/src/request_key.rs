//! Ties an idempotency key to one HTTP request, whichever of its messages are queued.
//!
//! The queue stores one key with each message. The *request key* is that of a request's first
//! message. A message that has another key, because it comes later in a batch or has the key in its
//! header, first *claims* the request key with an append that has no recipients. Different requests
//! therefore always meet at the request key, while each message keeps the key by which older
//! releases recognize a retry.
//!
//! A claim has a digest of its own, so that it is never mistaken for the first message.

use std::sync::Arc;

use aws_lc_rs::digest;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use message::{Digest, Reply, Ulid};
use proto::v1::append_request::What;
use proto::v1::{AppendMessage, Idempotency, MessageFacts, Origin};
use rpc::client::{AppendResult, message_id_for_key};
use util::clock::unix_ms;

use crate::append::{AppendOutcome, IncomingMessage, QueueAppender};
use crate::append_core::chunk_rejection;

/// First input of a claim's digest. Changing it makes retries across an upgrade get 409.
const CLAIM_DIGEST_LABEL: &[u8] = b"postroad request claim 1";
/// The queue requires a class, although a claim has no items that would use it.
const CLAIM_CLASS: &str = "default";

/// How a message relates to its request key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyRole {
    /// The request key is the message's own.
    Own,
    /// The message has another key, and must claim the request key.
    Claims,
    /// The first message found the request key in use. It may be queued under another key only if
    /// an earlier attempt of the same request has claimed it.
    Displaced,
}

/// The key of one HTTP request, and the means to ask the queue about it.
pub(crate) struct RequestKey {
    pub appender: QueueAppender,
    pub tenant: Arc<str>,
    /// The hash of the key and its owner.
    pub hash: [u8; 32],
    pub request_digest: [u8; 32],
}

/// Fails with the outcome of the message if the key belongs to another request, or if the queue
/// cannot tell. Boxed, because it would enlarge the future of every SMTP session.
type Securing = BoxFuture<'static, Result<(), AppendOutcome>>;

impl IncomingMessage {
    /// Returns what must succeed before this message is appended, if anything. Call it after all
    /// checks, so that a refused request does not use up its key.
    pub fn secure_request_key(&self) -> Option<Securing> {
        let (key, role) = self
            .request_key()
            .filter(|(_, role)| *role != KeyRole::Own)?;
        Some(key.secure(role).boxed())
    }

    /// Like [`IncomingMessage::secure_request_key`], for a message that a milter has discarded. The
    /// client is told of success, but no append stores the message's own key.
    pub fn secure_request_key_for_discard(&self) -> Option<Securing> {
        let (key, _) = self.request_key()?;
        Some(key.secure(KeyRole::Claims).boxed())
    }

    fn request_key(&self) -> Option<(RequestKey, KeyRole)> {
        let options = self.options.as_ref()?;
        let (hash, role) = options.key.as_ref()?.request_key?;
        let key = RequestKey {
            appender: self.appender.clone(),
            tenant: options.tenant.clone(),
            hash,
            request_digest: self.request_digest,
        };
        Some((key, role))
    }
}

impl RequestKey {
    async fn secure(self, role: KeyRole) -> Result<(), AppendOutcome> {
        let answer = match role {
            KeyRole::Displaced => self.look_up(self.claim_digest()).await,
            KeyRole::Own | KeyRole::Claims => match self.claim().await {
                // An earlier attempt may have queued the first message, which is refused this time.
                AppendResult::KeyConflict => self.look_up(self.request_digest).await,
                // Older queue nodes take no claims. The message's own key still stops a retry.
                AppendResult::Invalid(_) => return Ok(()),
                answer => answer,
            },
        };
        match answer {
            AppendResult::Created | AppendResult::AlreadyQueued | AppendResult::Duplicate(_) => {
                Ok(())
            }
            AppendResult::KeyConflict | AppendResult::Invalid(_) => Err(AppendOutcome::KeyConflict),
            // Even if the claim's outcome is unknown, the message is certainly not queued.
            other => {
                let (reply, reason) =
                    chunk_rejection(other).unwrap_or((Reply::try_again(), "error"));
                Err(AppendOutcome::Refused(None, reply, reason))
            }
        }
    }

    /// Returns whether the queue knows that another request has used the key. Stores nothing.
    pub async fn belongs_to_another_request(self) -> bool {
        self.look_up(self.request_digest).await == AppendResult::KeyConflict
            && self.look_up(self.claim_digest()).await == AppendResult::KeyConflict
    }

    fn claim_digest(&self) -> [u8; 32] {
        let input = [CLAIM_DIGEST_LABEL, &self.request_digest].concat();
        let mut hash = [0; 32];
        hash.copy_from_slice(digest::digest(&digest::SHA256, &input).as_ref());
        hash
    }

    /// Compares `digest` with the one stored for the key. The queue answers for a used key before it
    /// looks at the ID, and otherwise refuses an ID from 1970 as stale, so nothing is stored.
    pub async fn look_up(&self, digest: [u8; 32]) -> AppendResult {
        self.append_key(Ulid::from_parts(0, rand::random()), digest)
            .await
    }

    async fn claim(&self) -> AppendResult {
        let id = self
            .appender
            .queue
            .new_message_id(unix_ms(), rand::random());
        self.append_key(id, self.claim_digest()).await
    }

    async fn append_key(&self, id: Ulid, digest: [u8; 32]) -> AppendResult {
        let (queue, id) = (&self.appender.queue, message_id_for_key(id, &self.hash));
        let facts = MessageFacts {
            message: proto::ulid_bytes(id),
            tenant: self.tenant.as_ref().into(),
            class: CLAIM_CLASS.into(),
            digest: Bytes::copy_from_slice(&Digest::compute(b"").0),
            origin: Some(Origin::default()),
            arrived_ms: id.timestamp_ms(),
            idempotency: Some(Idempotency {
                key: Bytes::copy_from_slice(&self.hash),
                request_digest: Bytes::copy_from_slice(&digest),
            }),
            ..MessageFacts::default()
        };
        let request = What::Append(AppendMessage {
            facts: Some(facts),
            body: Bytes::new(),
            is_reserved: self.appender.is_reserved,
        });
        let shard = queue.current_topology().shard_of_message(id);
        let timeout = self.appender.queue_timeout;
        queue.append_within(shard, request, timeout).await
    }
}
