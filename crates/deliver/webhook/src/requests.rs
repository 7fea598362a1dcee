//! Handles `postroad sink test` and `postroad sink dead-letters --redeliver` on the node that holds
//! a shard's webhook lease.

use std::sync::Arc;
use std::time::{Duration, Instant};

use events::Event;
use proto::v1;

use crate::endpoint::Endpoint;
use crate::now_ms;
use crate::response::{Verdict, one_line};
use crate::stored::{Action, Answer, Request, Shard, StoredRecord, delete, put};

/// A redelivery starts no new HTTP request after this time, because the CLI command is waiting for
/// the result.
const REDELIVERY_TIME_MAX: Duration = Duration::from_secs(45);

/// Executes a request and stores the response. For a replay, the lease owner has already committed
/// the cursor.
pub(crate) async fn handle_request(
    shard: Shard,
    node: String,
    endpoint: Option<Arc<Endpoint>>,
    mut request: StoredRecord<Request>,
) {
    let result = match (endpoint, request.value.action) {
        (None, _) => {
            Err("the sink is not declared on this node; see `postroad config status`".into())
        }
        (_, None) => Err("this node does not know the command; upgrade it".into()),
        (Some(endpoint), Some(Action::Test(()))) => test(&endpoint, &node).await,
        (Some(endpoint), Some(Action::Redeliver(()))) => redeliver(&shard, &endpoint).await,
        (Some(_), Some(Action::Replay(_))) => Ok(String::new()),
    };
    let ok = result.is_ok();
    let (Ok(text) | Err(text)) = result;
    request.value.answer = Some(Answer {
        node,
        ok,
        text: one_line(&text),
    });
    // The command may have given up and deleted its request.
    let write = v1::RecordWrite {
        expected: Some(request.revision),
        ..put(&request.key, &request.value, request.expires_ms)
    };
    if let Err(error) = shard.write(write).await {
        tracing::warn!(shard = shard.number, %error, "cannot answer a `postroad sink` command; retrying");
    }
}

async fn test(endpoint: &Endpoint, node: &str) -> Result<String, String> {
    if let Some(problem) = endpoint.config_problem() {
        return Err(problem);
    }
    let id = format!("test-{:016x}", rand::random::<u64>());
    let event = Event {
        time_ms: now_ms(),
        accepted_ms: now_ms(),
        recipient: "recipient@example.net".into(),
        sender: "sender@example.com".into(),
        tenant: endpoint.settings.sink.namespace.as_str().into(),
        node: node.into(),
        ..Event::default()
    };
    let mut json = event.to_json();
    json["id"] = id.as_str().into();
    json["kind"] = "test".into();
    let outcome = endpoint.post(&id, format!("[{json}]").into()).await;
    match outcome.verdict {
        Verdict::Accepted => Ok(outcome.text),
        _ => Err(outcome.text),
    }
}

/// Sends each dead letter in its own request and deletes the accepted ones.
async fn redeliver(shard: &Shard, endpoint: &Endpoint) -> Result<String, String> {
    let began = Instant::now();
    let letters = shard
        .dead_letters(&endpoint.name)
        .await
        .map_err(|error| error.to_string())?;
    let mut result = Ok(String::new());
    for letter in letters {
        if began.elapsed() > REDELIVERY_TIME_MAX {
            return Err("the receiver is slow; run the command again for the rest".into());
        }
        let events = [Arc::new(letter.value.to_event()?)];
        let outcome = endpoint.post_events(&events, rand::random()).await;
        match outcome.verdict {
            Verdict::Accepted => shard
                .write(delete(&letter.key))
                .await
                .map_err(|error| error.to_string())?,
            Verdict::Refused | Verdict::TooLarge => result = Err(outcome.text),
            Verdict::Unavailable => return Err(outcome.text),
        }
    }
    result
}
