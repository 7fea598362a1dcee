//! `postroad why`: explains what delays one message, or the mail for a domain.
//!
//! ```text
//! domain.rs    queries the state of one domain's mail
//! overview.rs  lists the domains with the most mail
//! display.rs   formats a finding as text or JSON
//! items.rs     explains what an item is waiting for
//! ```

use admin_client::delay::DelayFinding;
use admin_client::{connect, delay};
use futures::{StreamExt, TryStreamExt, stream};
use proto::v1::{DestinationSummary, ItemSummary};
use rpc::QueueClient;
use serde_json::{Value, json};
use settings::pacing::{Why, WhyCommandTarget};
use settings::{MessageSelector, Output};
use suppression::{SuppressionEntry, SuppressionTable};
use terminal::Failure;
use terminal::out::print_json;
use terminal::table::sanitize_for_terminal;
use util::clock::unix_ms;

mod display;
mod domain;
mod items;
mod overview;
#[cfg(test)]
mod tests;

use crate::names::{self, MailSelection};
use crate::spool::{SpoolReport, SpoolSelection};
use items::DeliveryStage;

/// Maximum concurrent requests to the queue. Each may wait up to two seconds for an unresponsive
/// delivery node.
const CONCURRENT_QUERIES_MAX: usize = 8;

/// Runs `postroad why`.
///
/// # Errors
/// Exit code 1 if the message is unknown.
pub async fn run(settings: Why) -> Result<(), Failure> {
    let client = connect(&settings.connection)?;
    match &settings.subject {
        None => overview::run(&client, &settings).await,
        Some(WhyCommandTarget::Message(named)) => message(&client, *named, &settings).await,
        Some(WhyCommandTarget::Destination(name)) => {
            explain_destination(&client, name, None, &settings).await
        }
        Some(WhyCommandTarget::Address {
            address,
            destination: name,
        }) => explain_destination(&client, name, Some(address), &settings).await,
    }
}

fn selection_from_flags<'a>(settings: &'a Why, destination: Option<&'a str>) -> MailSelection<'a> {
    MailSelection {
        tenant: settings.tenant.as_deref(),
        classes: settings.class.as_slice(),
        destination,
        provider: None,
    }
}

async fn explain_destination(
    client: &QueueClient,
    name: &str,
    address: Option<&str>,
    settings: &Why,
) -> Result<(), Failure> {
    let spools = SpoolReport::read(&settings.connection, SpoolSelection::Destination(name));
    let queued = client.admin_client().queue_summary(0).await?.destinations;
    let routes =
        domain::explain_delays_by_route(client, name, settings, &queued, domain::ITEMS_READ_MAX)
            .await?;
    let total = DelayFinding::combine_routes(&routes);
    if total.waiting + total.held == 0 {
        names::warn_about_unknown_names(client, selection_from_flags(settings, Some(name))).await;
        if !name.contains(['.', ':']) {
            eprintln!(
                "postroad: the argument was treated as a destination domain because it is not a \
                 message ID (26 letters and digits)"
            );
        }
    }
    let suppressed = match address {
        Some(address) => find_suppressions(client, address, settings).await?,
        None => Vec::new(),
    };
    let now = unix_ms();
    if settings.output == Output::Json {
        let mut all = display::to_json(&total, now);
        all["routes"] = routes
            .iter()
            .map(|one| display::to_json(one, now))
            .collect();
        all["suppressed"] = suppressed.iter().map(display::suppression_json).collect();
        all["spools"] = spools.to_json();
        print_json(&all);
        return Ok(());
    }
    print!("{}", spools.explanation());
    for entry in &suppressed {
        print!("{}", display::format_suppression(entry));
    }
    let blocks: Vec<String> = routes.iter().map(|one| display::text(one, now)).collect();
    print!("{}", blocks.join("\n"));
    Ok(())
}

/// Returns the suppression entries that cover an address, from the selected tenant's list or else
/// from all tenants' lists.
async fn find_suppressions(
    client: &QueueClient,
    address: &str,
    settings: &Why,
) -> Result<Vec<SuppressionEntry>, Failure> {
    // An invalid address cannot be on a list.
    let Ok(address) = suppression::normalize_address(address) else {
        return Ok(Vec::new());
    };
    if !client.records_client().is_supported() {
        return Ok(Vec::new());
    }
    let tenants = match &settings.tenant {
        Some(tenant) => vec![tenant.clone()],
        None => names::fetch_tenant_names(client).await.unwrap_or_else(|| {
            let default = resource::DEFAULT_NAMESPACE;
            eprintln!(
                "postroad: warning: only the suppression list of tenant {default} was \
                 searched; use --tenant to search another tenant's list"
            );
            vec![default.to_owned()]
        }),
    };
    let lists = SuppressionTable::open(client).await?;
    let lookups =
        stream::iter(&tenants).map(|tenant| lists.entries_covering_address(tenant, &address));
    let found: Vec<Vec<SuppressionEntry>> = lookups
        .buffered(CONCURRENT_QUERIES_MAX)
        .try_collect()
        .await?;
    let class = settings.class.as_deref();
    let applies =
        |entry: &SuppressionEntry| class.is_none_or(|class| entry.suppresses_class(class));
    Ok(found.into_iter().flatten().filter(applies).collect())
}

async fn message(
    client: &QueueClient,
    named: MessageSelector,
    settings: &Why,
) -> Result<(), Failure> {
    let spools = SpoolReport::read(&settings.connection, SpoolSelection::Message(named.message));
    if spools.has_mail() {
        match settings.output {
            Output::Table => print!("{}", spools.explanation()),
            Output::Json => print_json(&json!({
                "message": named.message.to_string(), "finished": "", "items": [],
                "spools": spools.to_json(),
            })),
        }
        return Ok(());
    }
    let found = client.admin_client().message_details(named.message).await?;
    let (tenant, class) = (settings.tenant.as_deref(), settings.class.as_deref());
    let chosen = items::select_items(&found, named, tenant, class)?;
    let now = unix_ms();
    let needs_query = |item: &ItemSummary| DeliveryStage::of_item(item, now).depends_on_provider();
    // Fetch the queue summary once for all items, because it reads every destination of every
    // shard.
    let queued = if chosen.iter().any(needs_query) {
        client.admin_client().queue_summary(0).await?.destinations
    } else {
        Vec::new()
    };
    let queries =
        stream::iter(&chosen).map(|item| query_provider_delay(client, item, &queued, now));
    let findings: Vec<Option<DelayFinding>> = queries
        .buffered(CONCURRENT_QUERIES_MAX)
        .try_collect()
        .await?;
    let (id, explained) = (named.message.to_string(), chosen.iter().zip(&findings));
    if settings.output == Output::Json {
        let all: Vec<Value> = explained
            .map(|(item, finding)| items::to_json(item, finding.as_ref(), now))
            .collect();
        print_json(&json!({ "message": id, "finished": found.finished, "items": all }));
    } else if chosen.is_empty() {
        print!(
            "{}",
            items::describe_finished(&id, &sanitize_for_terminal(&found.finished))
        );
    } else {
        let all: Vec<String> = explained
            .map(|(item, finding)| items::text(item, finding.as_ref(), now))
            .collect();
        print!("{}", all.join("\n"));
    }
    Ok(())
}

/// Queries the delivery nodes about an item's provider. Returns `None` if the item waits for
/// something else.
async fn query_provider_delay(
    client: &QueueClient,
    item: &ItemSummary,
    queued: &[DestinationSummary],
    now: u64,
) -> Result<Option<DelayFinding>, Failure> {
    if !DeliveryStage::of_item(item, now).depends_on_provider() {
        return Ok(None);
    }
    let request = delay::why_request(item, &item.class);
    let answer = client.explain_delay(request.clone()).await?;
    let mut finding = DelayFinding::new(&request, &answer, queued);
    finding.paused = Some(item.paused.clone()).filter(|it| it.starts_with(proto::WAITING_FOR_POOL));
    Ok(Some(finding))
}
