//! `postroad why`: what holds back the mail for a domain, or one message. Only this file asks the queue.
//!
//! ```text
//! finding.rs  the answers of all delivery nodes as one, and when the queue will be empty
//! shown.rs    a finding for people and for programs
//! items.rs    what an item waits for
//! ```

use futures::{StreamExt, TryStreamExt, stream};
use proto::QueueClient;
use proto::v1::{DestinationSummary, ItemSummary, WhyRequest};
use serde_json::{Value, json};

use super::table::plain;
use super::{connect, now_ms, print_json};
use crate::failure::Failure;
use crate::settings::pacing::{Subject, Why};
use crate::settings::{Named, Output};

mod finding;
mod items;
mod shown;
#[cfg(test)]
mod tests;

use finding::Finding;
use items::Stage;

/// Items of a message that are asked about at once. Each question waits up to two seconds for a silent node.
const CONCURRENCY: usize = 8;

/// Asks and explains.
///
/// # Errors
/// Code 1 when the queue does not know the message.
pub async fn run(settings: Why) -> Result<(), Failure> {
    let client = connect(&settings.connection)?;
    let destination = match &settings.subject {
        Subject::Message(named) => return message(&client, *named, &settings).await,
        Subject::Destination(destination) => destination.clone(),
    };
    if !destination.contains(['.', ':']) {
        eprintln!(
            "postroad: {destination} is taken as a recipient domain; for a provider name one of its domains, and a message id \
             has 26 letters and digits"
        );
    }
    let request = WhyRequest {
        destination,
        tenant: settings.tenant.unwrap_or_default(),
        class: settings.class.unwrap_or_default(),
        ..WhyRequest::default()
    };
    let answer = client.why(request.clone()).await?;
    let queued = client.admin().summary(0).await?.destinations;
    let finding = Finding::new(&request, &answer, &queued);
    match settings.output {
        Output::Json => print_json(&shown::to_json(&finding, now_ms())),
        Output::Table => print!("{}", shown::text(&finding, now_ms())),
    }
    Ok(())
}

async fn message(client: &QueueClient, named: Named, settings: &Why) -> Result<(), Failure> {
    let found = client.admin().show(named.message).await?;
    let (tenant, class) = (settings.tenant.as_deref(), settings.class.as_deref());
    let chosen = items::choose(&found, named, tenant, class)?;
    let now = now_ms();
    let asks = |item: &ItemSummary| Stage::of(item, now).depends_on_provider();
    // A summary reads every destination of every shard, so all items share one.
    let queued = match chosen.iter().any(asks) {
        true => client.admin().summary(0).await?.destinations,
        false => Vec::new(),
    };
    let questions = stream::iter(&chosen).map(|item| ask(client, item, &queued, now));
    let findings: Vec<Option<Finding>> = questions.buffered(CONCURRENCY).try_collect().await?;
    let (id, explained) = (named.message.to_string(), chosen.iter().zip(&findings));
    if settings.output == Output::Json {
        let all: Vec<Value> = explained
            .map(|(item, finding)| items::to_json(item, finding.as_ref(), now))
            .collect();
        print_json(&json!({ "message": id, "finished": found.finished, "items": all }));
    } else if chosen.is_empty() {
        print!("{}", items::finished(&id, &plain(&found.finished)));
    } else {
        let all: Vec<String> = explained
            .map(|(item, finding)| items::text(item, finding.as_ref(), now))
            .collect();
        print!("{}", all.join("\n"));
    }
    Ok(())
}

/// What the delivery nodes say about an item's provider; `None` if the item waits for something else.
async fn ask(
    client: &QueueClient,
    item: &ItemSummary,
    queued: &[DestinationSummary],
    now: u64,
) -> Result<Option<Finding>, Failure> {
    if !Stage::of(item, now).depends_on_provider() {
        return Ok(None);
    }
    let request = WhyRequest {
        destination: item.destination.clone(),
        tenant: item.tenant.clone(),
        class: item.class.clone(),
        ..WhyRequest::default()
    };
    let answer = client.why(request.clone()).await?;
    Ok(Some(Finding::new(&request, &answer, queued)))
}
