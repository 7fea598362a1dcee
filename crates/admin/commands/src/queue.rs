//! `postroad queue summary|list|show|hold|release|retry|drop`.

use std::collections::HashSet;

use admin_client::actions::item_filter;
use admin_client::{connect, item};
use events::OTHER_TENANTS_NOTE;
use proto::v1::{AdminAction, DestinationSummary, ItemSummary, ShareUsage};
use rpc::QueueClient;
use serde_json::{Value, json};
use settings::{Filter, Output, QueueCommand};
use terminal::Failure;
use terminal::out::print_json;
use terminal::table::{format_size, sanitize_for_terminal, table};
use util::clock::unix_ms;

use crate::names::{self, MailSelection};

pub mod action;
mod show;

/// Runs a `postroad queue` subcommand.
pub async fn run(command: QueueCommand) -> Result<(), Failure> {
    match command {
        QueueCommand::Groups(settings) => crate::members::list_raft_groups(settings).await,
        QueueCommand::Summary(settings) => print_summary(settings).await,
        QueueCommand::List(settings) => list_items(settings).await,
        QueueCommand::Show(settings) => show::run(settings).await,
        QueueCommand::Hold(settings) => action::run(AdminAction::Hold, settings).await,
        QueueCommand::Release(settings) => action::run(AdminAction::Release, settings).await,
        QueueCommand::Retry(settings) => action::run(AdminAction::Retry, settings).await,
        QueueCommand::Salvage(settings) => crate::salvage::run(&settings),
        QueueCommand::Drop(settings) => action::run(AdminAction::Drop, settings).await,
    }
}

async fn print_summary(settings: settings::Summary) -> Result<(), Failure> {
    let client = connect(&settings.connection)?;
    let found = client.admin_client().queue_summary(0).await?;
    let shares = client.admin_client().share_usage().await?;
    let shown: Vec<&DestinationSummary> = found
        .destinations
        .iter()
        .take(settings.limit as usize)
        .collect();
    if settings.output == Output::Json {
        let destinations: Vec<Value> = shown
            .iter()
            .map(|d| {
                json!({
                    "destination": d.destination, "waiting": d.waiting, "leased": d.leased,
                    "held": d.held,
                })
            })
            .collect();
        print_json(&json!({
            "messages": found.messages, "waiting": found.waiting, "leased": found.leased, "held": found.held,
            "cluster_time_ms": found.cluster_time_ms, "destinations": destinations,
            "shares": Value::from_iter(shares.iter().map(share_to_json)),
        }));
        return Ok(());
    }
    println!(
        "{} messages; queue items: {} waiting, {} leased (being delivered), {} held",
        found.messages, found.waiting, found.leased, found.held
    );
    if !shown.is_empty() {
        let rows: Vec<Vec<String>> = shown
            .iter()
            .map(|d| {
                vec![
                    sanitize_for_terminal(&d.destination),
                    d.waiting.to_string(),
                    d.leased.to_string(),
                    d.held.to_string(),
                ]
            })
            .collect();
        print!(
            "\n{}",
            table(&["DESTINATION", "WAITING", "LEASED", "HELD"], &rows)
        );
    }
    let rest = found.destinations.len() - shown.len();
    if rest > 0 {
        println!("and {rest} more destinations; increase --limit to show them");
    }
    if !shares.is_empty() {
        let rows = Vec::from_iter(shares.iter().map(share_to_row));
        print!("\n{}", table(&["TENANT", "SHARE", "USED", "LIMIT"], &rows));
    }
    Ok(())
}

fn share_to_json(share: &ShareUsage) -> Value {
    json!({
        "tenant": share.tenant, "share": share.share,
        "used_bytes": share.used_bytes, "limit_bytes": share.limit_bytes,
    })
}

fn share_to_row(share: &ShareUsage) -> Vec<String> {
    vec![
        sanitize_for_terminal(&share.tenant),
        sanitize_for_terminal(&share.share),
        format_size(share.used_bytes),
        format_size(share.limit_bytes),
    ]
}

async fn list_items(settings: settings::List) -> Result<(), Failure> {
    let client = connect(&settings.connection)?;
    let (mut items, more) = find_items(&client, &settings.filter, settings.limit).await?;
    item::copy_rate_limits_to_untried_items(&mut items);
    let other_tenants = has_other_tenants(&client, &settings.filter, &items).await?;
    if settings.output == Output::Json {
        let items: Vec<Value> = items.iter().map(item::to_json).collect();
        let mut all = json!({ "items": items, "more": more });
        if other_tenants {
            all["other_tenants"] = true.into();
        }
        print_json(&all);
        return Ok(());
    }
    if items.is_empty() {
        eprintln!("no matching queue items found");
    }
    print!("{}", item::format_table(&items, unix_ms()));
    if more {
        println!("more items match; increase --limit to show them");
    }
    if other_tenants {
        println!("note: {OTHER_TENANTS_NOTE}");
    }
    Ok(())
}

/// Returns whether the caller is a tenant that sent one of the selected messages to another tenant,
/// whose part it can neither list nor change. `items` are the ones that `filter` found.
async fn has_other_tenants(
    client: &QueueClient,
    filter: &Filter,
    items: &[ItemSummary],
) -> Result<bool, Failure> {
    if items.iter().any(|item| item.other_tenants) {
        return Ok(true);
    }
    let listed = items.iter().filter_map(|item| item.item.as_ref());
    let listed: HashSet<_> = listed.map(|item| proto::ulid(&item.message)).collect();
    let admin = client.admin_client();
    for named in &filter.messages {
        if !listed.contains(&Some(named.message))
            && admin.message_details(named.message).await?.other_tenants
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns up to `limit` matching items and whether there are more. With several message ids,
/// returns the items of each. Warns if nothing matches and the filter can never match.
async fn find_items(
    client: &QueueClient,
    filter: &Filter,
    limit: usize,
) -> Result<(Vec<ItemSummary>, bool), Failure> {
    let admin = client.admin_client();
    // Request one extra item to detect whether there are more. A full page says nothing about later
    // shards and messages.
    let wanted = limit.saturating_add(1);
    let mut items = Vec::new();
    if filter.messages.is_empty() {
        (items, _) = admin
            .list_queue_items(&item_filter(filter, None), wanted)
            .await?;
    }
    for named in &filter.messages {
        let left = wanted - items.len();
        // To select one item of a message, list all its items and filter.
        let request_limit = named.item.map_or(left, |_| usize::MAX);
        let (mut found, _) = admin
            .list_queue_items(&item_filter(filter, Some(named)), request_limit)
            .await?;
        found.retain(|item| {
            let number = item.item.as_ref().map(|item| item.number);
            named.item.is_none() || named.item == number
        });
        items.extend(found);
        if items.len() >= wanted {
            break;
        }
    }
    if items.is_empty() {
        let selection = MailSelection {
            tenant: filter.tenant.as_deref(),
            destination: filter.destination.as_deref(),
            ..MailSelection::default()
        };
        names::warn_about_unknown_names(client, selection).await;
    }
    let more = items.len() > limit;
    items.truncate(limit);
    Ok((items, more))
}
