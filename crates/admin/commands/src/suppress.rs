//! `postroad suppress`: manages the addresses and domains to which a tenant's mail is not sent.

use std::collections::HashSet;

use admin_client::suppression_check::{ClusterConfigStatus, format_name_list, warn_of_patterns};
use admin_client::suppressions::{
    author_name, merge_with_progress, normalize_address_arg, put_entries, remove_expired,
};
use admin_client::{connect, gateway};
use events::text::non_empty_or;
use rpc::{NodeTls, QueueClient, Role};
use serde_json::{Value, json};
use settings::Output;
use settings::suppress::{Add, CauseFlag, Export, Import, List, Remove, SuppressCommand, Target};
use suppression::{
    DAY_MS, SuppressionCause, SuppressionEntry, SuppressionTable, TEXT_BYTES_MAX, file,
    format_rfc3339, normalize_tenant, sanitize_single_line,
};
use terminal::out::print_json;
use terminal::table::{sanitize_for_terminal, table, truncate_text};
use terminal::{Failure, ProgressLine};
use util::clock::unix_ms;

use crate::suppress_file;

/// Maximum characters of a note in a table. JSON and CSV have the full text.
const NOTE_CHARS_MAX: usize = 60;

/// Runs a `postroad suppress` subcommand.
pub async fn run(command: SuppressCommand) -> Result<(), Failure> {
    match command {
        SuppressCommand::List(flags) => list_entries(flags).await,
        SuppressCommand::Add(flags) => add_entries(flags).await,
        SuppressCommand::Remove(flags) => remove(flags).await,
        SuppressCommand::Import(flags) => import(flags).await,
        SuppressCommand::Export(flags) => export(flags).await,
    }
}

async fn list_entries(flags: List) -> Result<(), Failure> {
    let tenant = selected_tenant(&flags.target)?;
    let tenant = (!flags.all_tenants).then_some(tenant.as_str());
    let (mut address, mut suffix) = (None, String::new());
    if let Some(text) = flags.address.as_deref() {
        match text.trim().strip_prefix('@').map(message::Domain::parse) {
            Some(domain) => {
                suffix = format!(
                    "@{}",
                    domain
                        .map_err(|error| Failure::Usage(format!("{text:?}: {error}")))?
                        .as_str()
                )
            }
            None => address = Some(normalize_address_arg(text)?),
        }
    }
    let wanted = |entry: &SuppressionEntry| {
        entry.address.ends_with(&suffix)
            && address
                .as_ref()
                .is_none_or(|address| entry.suppresses_address(address))
            && flags
                .class
                .as_ref()
                .is_none_or(|class| entry.suppresses_class(class))
            && flags
                .cause
                .is_none_or(|flag| entry.cause == cause_from_flag(flag))
    };
    let limit = flags.limit as usize;
    let (client, lists) = open(&flags.target).await?;
    let mut entries: Vec<SuppressionEntry> = match (tenant, &address) {
        (Some(tenant), Some(address)) => lists
            .entries_covering_address(tenant, address)
            .await?
            .into_iter()
            .filter(wanted)
            .collect(),
        _ => lists.list(tenant, wanted, limit + 1).await?,
    };
    if entries.is_empty() {
        ClusterConfigStatus::fetch(&client)
            .await
            .warn_about_unknown_tenants(tenant);
    }
    let more = entries.len() > limit;
    entries.truncate(limit);
    match (flags.output, tenant) {
        (Output::Json, _) => print_json(&json!({ "entries": to_json(&entries), "more": more })),
        _ if !entries.is_empty() => print!("{}", to_table(&entries)),
        (_, Some(tenant)) => println!(
            "No matching entries in the suppression list of tenant {tenant}. Use --tenant or \
             --all-tenants to search other lists."
        ),
        (_, None) => println!("No matching entries."),
    }
    if more && flags.output == Output::Table {
        eprintln!(
            "postroad: more entries exist than are shown; increase --limit, or use `postroad \
             suppress export`"
        );
    }
    Ok(())
}

async fn add_entries(flags: Add) -> Result<(), Failure> {
    let note = flags.note.as_deref().unwrap_or_default();
    if note.len() > TEXT_BYTES_MAX {
        return Err(Failure::Usage(format!(
            "--note is too long: {} bytes (maximum {TEXT_BYTES_MAX})",
            note.len()
        )));
    }
    let now = unix_ms();
    let common = SuppressionEntry {
        tenant: selected_tenant(&flags.target)?,
        class: flags.class.unwrap_or_default(),
        cause: cause_from_flag(flags.cause),
        actor: author_name(),
        note: sanitize_single_line(note),
        created_ms: Some(now),
        expires_ms: flags.days.map(|days| now + u64::from(days) * DAY_MS),
        ..SuppressionEntry::default()
    };
    let addresses = normalize_address_args(&flags.addresses)?.into_iter();
    let entries: Vec<SuppressionEntry> = addresses
        .map(|address| SuppressionEntry {
            address,
            ..common.clone()
        })
        .collect();
    put_entries(&connect(&flags.target.connection)?, &entries).await?;
    match flags.output {
        Output::Json => print_json(&json!({ "entries": to_json(&entries) })),
        Output::Table => print!("Suppressed:\n{}", to_table(&entries)),
    }
    Ok(())
}

async fn remove(flags: Remove) -> Result<(), Failure> {
    let tenant = selected_tenant(&flags.target)?;
    let addresses = normalize_address_args(&flags.addresses)?;
    let (client, lists) = open(&flags.target).await?;
    let class = flags.class.as_deref().unwrap_or_default();
    let (mut removed, mut missing) = (Vec::new(), Vec::new());
    for address in &addresses {
        match lists.remove(&tenant, address, class).await? {
            Some(entry) => removed.push(entry),
            None => missing.push(address),
        }
    }
    if removed.is_empty() {
        ClusterConfigStatus::fetch(&client)
            .await
            .warn_about_unknown_tenants([tenant.as_str()]);
    }
    let mut still_suppressed = HashSet::new();
    for address in &addresses {
        let left = lists.entries_covering_address(&tenant, address).await?;
        for entry in left
            .iter()
            .filter(|it| class.is_empty() || it.suppresses_class(class))
        {
            still_suppressed.insert(address);
            let flag = match entry.class.as_str() {
                "" if class.is_empty() => String::new(),
                "" => " without --class".to_owned(),
                other => format!(" with --class {}", sanitize_for_terminal(other)),
            };
            eprintln!(
                "postroad: warning: {} is still suppressed by the entry '{}'; remove that \
                 entry{flag}",
                sanitize_for_terminal(address),
                sanitize_for_terminal(&entry.address)
            );
        }
    }
    if flags.output == Output::Json {
        print_json(&json!({ "entries": to_json(&removed), "missing": missing }));
        return Ok(());
    }
    if !removed.is_empty() {
        print!("Removed:\n{}", to_table(&removed));
    }
    for address in missing {
        if still_suppressed.contains(address) {
            println!(
                "Nothing was removed for {}.",
                sanitize_for_terminal(address)
            );
            continue;
        }
        println!(
            "{} is not on the suppression list of tenant {tenant}{}.",
            sanitize_for_terminal(address),
            flags
                .class
                .as_ref()
                .map(|class| format!(" for the class {class}"))
                .unwrap_or_default()
        );
    }
    Ok(())
}

async fn import(flags: Import) -> Result<(), Failure> {
    let found = suppress_file::read(
        &flags,
        &selected_tenant(&flags.target)?,
        flags.cause.map(cause_from_flag),
    )?;
    let (mut entries, invalid) = (found.entries, found.invalid.len());
    let expired = remove_expired(&mut entries);
    let domains = entries.iter().filter(|entry| entry.covers_whole_domain());
    let domains = format_name_list(domains.map(|entry| entry.address.as_str()));
    if !domains.is_empty() {
        eprintln!("postroad: the file contains entries that suppress entire domains: {domains}");
    }
    if flags.offline {
        warn_of_patterns(&entries);
        print!("{}", file::export_csv(&entries).map_err(Failure::failed)?);
        eprintln!(
            "postroad: dry run: {} to import, {expired} expired, {invalid} invalid",
            entries.len()
        );
        return Ok(());
    }
    let client = connect(&flags.target.connection)?;
    let progress = ProgressLine::start("Importing entries", Some(entries.len()));
    let imported = merge_with_progress(&client, &mut entries, progress).await?;
    let unchanged = entries.len() - imported;
    match flags.output {
        Output::Json => print_json(
            &json!({ "imported": imported, "unchanged": unchanged, "expired": expired, "invalid": invalid }),
        ),
        Output::Table => println!(
            "{imported} imported, {unchanged} already on the list, {expired} expired, {invalid} invalid"
        ),
    }
    Ok(())
}

async fn export(flags: Export) -> Result<(), Failure> {
    let tenant = selected_tenant(&flags.target)?;
    let tenant = (!flags.all_tenants).then_some(tenant.as_str());
    let (client, lists) = open(&flags.target).await?;
    let entries = lists.list(tenant, |_| true, usize::MAX).await?;
    if entries.is_empty() {
        ClusterConfigStatus::fetch(&client)
            .await
            .warn_about_unknown_tenants(tenant);
    }
    print!("{}", file::export_csv(&entries).map_err(Failure::failed)?);
    Ok(())
}

async fn open(target: &Target) -> Result<(QueueClient, SuppressionTable), Failure> {
    let client = connect(&target.connection)?;
    let lists = SuppressionTable::open(&client).await?;
    Ok((client, lists))
}

fn selected_tenant(target: &Target) -> Result<String, Failure> {
    // Ignore an unreadable certificate here. The error is reported when the command connects.
    let of_certificate = || {
        let identity = NodeTls::load(target.connection.pki.as_ref()?)
            .ok()?
            .identity();
        (identity.role == Role::Tenant).then_some(identity.name)
    };
    let name = target.tenant.clone().or_else(gateway::as_tenant_flag);
    let name = name.or_else(of_certificate);
    normalize_tenant(name.as_deref().unwrap_or("default"))
        .map_err(|error| Failure::Usage(error.to_string()))
}

fn normalize_address_args(addresses: &[String]) -> Result<Vec<String>, Failure> {
    addresses
        .iter()
        .map(|text| normalize_address_arg(text))
        .collect()
}

fn cause_from_flag(flag: CauseFlag) -> SuppressionCause {
    match flag {
        CauseFlag::Manual => SuppressionCause::Manual,
        CauseFlag::Bounce => SuppressionCause::Bounce,
        CauseFlag::Complaint => SuppressionCause::Complaint,
        CauseFlag::Unsubscribe => SuppressionCause::Unsubscribe,
    }
}

fn to_json(entries: &[SuppressionEntry]) -> Vec<Value> {
    entries.iter().map(SuppressionEntry::to_json).collect()
}

fn to_table(entries: &[SuppressionEntry]) -> String {
    let has_classes = entries.iter().any(|entry| !entry.class.is_empty());
    let row = |entry: &SuppressionEntry| {
        let mut cells = vec![
            sanitize_for_terminal(&entry.tenant),
            sanitize_for_terminal(&entry.address),
            entry.cause.as_str().to_owned(),
            entry.event.map_or("-".to_owned(), |id| id.to_string()),
            entry.created_ms.map_or("-".to_owned(), format_rfc3339),
            entry.expires_ms.map_or("never".to_owned(), format_rfc3339),
            sanitize_for_terminal(&entry.actor),
            truncate_text(&sanitize_for_terminal(&entry.note), NOTE_CHARS_MAX),
        ];
        if has_classes {
            cells.insert(2, sanitize_for_terminal(non_empty_or(&entry.class, "all")));
        }
        cells
    };
    let mut heading = vec![
        "TENANT", "ADDRESS", "CAUSE", "EVENT", "CREATED", "EXPIRES", "ACTOR", "NOTE",
    ];
    if has_classes {
        heading.insert(2, "CLASS");
    }
    table(&heading, &entries.iter().map(row).collect::<Vec<_>>())
}
