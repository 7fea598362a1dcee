//! The fake node's memory of idempotency keys.

use std::collections::HashMap;

use bytes::Bytes;
use proto::v1::append_request::What;
use proto::v1::{AppendAnswer, AppendOutcome};
use tokio::sync::Mutex;

use crate::{FakeQueueBehaviour, Reaction, append_answer};

/// The message ID and request digest of each key whose message the script has accepted.
#[derive(Default)]
pub(crate) struct UsedKeys(Mutex<HashMap<Bytes, (Bytes, Bytes)>>);

impl UsedKeys {
    /// Answers an append with a used key as the real queue does, and passes any other request to
    /// the script.
    pub(crate) async fn append(
        &self,
        script: &impl FakeQueueBehaviour,
        what: What,
    ) -> Reaction<AppendAnswer> {
        let facts = match &what {
            What::Append(append) => append.facts.as_ref(),
            What::Chunk(_) | What::Abandon(_) | What::Reserve(_) => None,
        };
        let keyed = facts.and_then(|it| Some((it.message.clone(), it.idempotency.clone()?)));
        let Some((id, idempotency)) = keyed else {
            return script.append(what).await;
        };
        let used = self.0.lock().await.get(&idempotency.key).cloned();
        if let Some((original, digest)) = used.filter(|(original, _)| *original != id) {
            return Reaction::Answer(if digest == idempotency.request_digest {
                AppendAnswer {
                    original,
                    ..append_answer(AppendOutcome::Duplicate)
                }
            } else {
                append_answer(AppendOutcome::KeyConflict)
            });
        }
        let reaction = script.append(what).await;
        let queued = [AppendOutcome::Created, AppendOutcome::AlreadyQueued];
        if matches!(&reaction, Reaction::Answer(answer) if queued.contains(&answer.outcome())) {
            let first = (id, idempotency.request_digest);
            self.0.lock().await.insert(idempotency.key, first);
        }
        reaction
    }
}
