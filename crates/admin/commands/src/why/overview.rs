//! `postroad why` without a subject: the domains with the most mail, and what holds back each.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use admin_client::delay::{self, DelayFinding};
use futures::{StreamExt, TryStreamExt, stream};
use rpc::QueueClient;
use serde_json::{Value, json};
use settings::Output;
use settings::pacing::Why;
use terminal::Failure;
use terminal::out::print_json;
use terminal::table::{sanitize_for_terminal, table, truncate_text};
use util::clock::unix_ms;

use super::{CONCURRENT_QUERIES_MAX, display, domain, selection_from_flags};
use crate::names;
use crate::spool::{SpoolReport, SpoolSelection};

/// Maximum domains explained. Each may cost a scan of the queue.
const EXPLAINED_DOMAINS_MAX: usize = 10;
/// Maximum items read per domain: one page.
const ITEMS_READ_PER_DOMAIN_MAX: usize = 1_000;
/// Maximum characters of a delay's cause in the table. `postroad why DOMAIN` shows the full text.
const CAUSE_CHARS_MAX: usize = 160;

pub async fn run(client: &QueueClient, settings: &Why) -> Result<(), Failure> {
    // Mail moves from the spool to the queue, so in this order none is missed.
    let spools = SpoolReport::read(&settings.connection, SpoolSelection::All);
    let queued = client.admin_client().queue_summary(0).await?.destinations;
    let largest_destinations: Vec<String> = if settings.tenant.is_some() || settings.class.is_some()
    {
        // Count from a listing, because the queue summary is not broken down by tenant or class.
        let (items, _) =
            domain::list_unfinished_items(client, "", settings, domain::ITEMS_READ_MAX).await?;
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        for item in items {
            *counts.entry(item.destination).or_default() += 1;
        }
        let mut counts = Vec::from_iter(counts);
        counts.sort_by_key(|(_, count)| Reverse(*count));
        counts.into_iter().map(|(name, _)| name).collect()
    } else {
        let with_mail = queued
            .iter()
            .filter(|one| one.waiting + one.leased + one.held > 0);
        with_mail.map(|one| one.destination.clone()).collect()
    };
    if largest_destinations.is_empty() {
        names::warn_about_unknown_names(client, selection_from_flags(settings, None)).await;
    }
    let questions =
        stream::iter(largest_destinations.iter().take(EXPLAINED_DOMAINS_MAX)).map(|name| {
            domain::explain_delays_by_route(
                client,
                name,
                settings,
                &queued,
                ITEMS_READ_PER_DOMAIN_MAX,
            )
        });
    let routes: Vec<Vec<DelayFinding>> = questions
        .buffered(CONCURRENT_QUERIES_MAX)
        .try_collect()
        .await?;
    let mut findings: Vec<DelayFinding> = routes.into_iter().flatten().collect();
    findings.sort_by_key(|one| Reverse(one.waiting + one.held));
    let (more, now) = (
        largest_destinations
            .len()
            .saturating_sub(EXPLAINED_DOMAINS_MAX),
        unix_ms(),
    );
    if settings.output == Output::Json {
        let all: Vec<Value> = findings
            .iter()
            .map(|it| display::to_json(it, now))
            .collect();
        print_json(&json!({ "destinations": all, "more": more, "spools": spools.to_json() }));
        return Ok(());
    }
    print!("{}", spools.explanation());
    if findings.is_empty() && spools.is_empty() {
        println!("no mail is waiting");
    } else if !findings.is_empty() {
        let rows: Vec<Vec<String>> = findings.iter().map(finding_table_row).collect();
        let heading = ["DESTINATION", "WAITING", "HELD", "PROVIDER", "DELAYED BY"];
        print!("{}", table(&heading, &rows));
        if more > 0 {
            println!(
                "and {more} more destinations; run `postroad queue summary` to see their counts"
            );
        }
    }
    Ok(())
}

fn finding_table_row(finding: &DelayFinding) -> Vec<String> {
    let more = if finding.is_sampled { "+" } else { "" };
    vec![
        sanitize_for_terminal(&finding.request.destination),
        format!("{}{more}", finding.waiting),
        finding.held.to_string(),
        sanitize_for_terminal(&finding.providers.join(", ")),
        truncate_text(
            &sanitize_for_terminal(&delay::describe_cause(finding)),
            CAUSE_CHARS_MAX,
        ),
    ]
}
