//! `postroad why` without a subject: the domains with the most mail, and what holds back each.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use rpc::QueueClient;
use serde_json::{Value, json};
use util::clock::unix_ms;

use super::finding::Finding;
use super::{CONCURRENCY, domain, selection, shown};
use crate::admin::table::{plain, table, truncate_text};
use crate::admin::{names, print_json};
use crate::failure::Failure;
use crate::settings::Output;
use crate::settings::pacing::Why;

/// Maximum domains explained. Each may cost a scan of the queue.
const DOMAINS_MAX: usize = 10;
/// Maximum items read per domain: one page.
const ITEMS_MAX: usize = 1_000;
/// Characters of a cause in the table; `why DOMAIN` shows all of it.
const CAUSE_MAX: usize = 160;

pub async fn run(client: &QueueClient, settings: &Why) -> Result<(), Failure> {
    let queued = client.admin().summary(0).await?.destinations;
    let fullest: Vec<String> = if settings.tenant.is_some() || settings.class.is_some() {
        // The summary does not tell tenants and classes apart.
        let (items, _) = domain::list(client, "", settings, domain::ITEMS_MAX).await?;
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
    if fullest.is_empty() {
        names::warn(client, selection(settings, None)).await;
    }
    let questions = stream::iter(fullest.iter().take(DOMAINS_MAX))
        .map(|name| domain::explain(client, name, settings, &queued, ITEMS_MAX));
    let routes: Vec<Vec<Finding>> = questions.buffered(CONCURRENCY).try_collect().await?;
    let mut findings: Vec<Finding> = routes.into_iter().flatten().collect();
    findings.sort_by_key(|one| Reverse(one.waiting + one.held));
    let (more, now) = (fullest.len().saturating_sub(DOMAINS_MAX), unix_ms());
    if settings.output == Output::Json {
        let all: Vec<Value> = findings.iter().map(|it| shown::to_json(it, now)).collect();
        print_json(&json!({ "destinations": all, "more": more }));
    } else if findings.is_empty() {
        println!("no mail is waiting");
    } else {
        let rows: Vec<Vec<String>> = findings.iter().map(row).collect();
        let heading = ["DESTINATION", "WAITING", "HELD", "PROVIDER", "HELD BY"];
        print!("{}", table(&heading, &rows));
        if more > 0 {
            println!("and {more} more destinations; `postroad queue summary` counts their mail");
        }
    }
    Ok(())
}

fn row(finding: &Finding) -> Vec<String> {
    let more = if finding.is_sampled { "+" } else { "" };
    vec![
        plain(&finding.request.destination),
        format!("{}{more}", finding.waiting),
        finding.held.to_string(),
        plain(&finding.providers.join(", ")),
        truncate_text(&plain(&shown::held_by(finding)), CAUSE_MAX),
    ]
}
