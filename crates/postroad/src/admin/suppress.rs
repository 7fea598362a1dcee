//! `postroad suppress`: manages the addresses and domains to which a tenant's mail is not sent.

use rpc::{NodeTls, QueueClient, Role};
use serde_json::{Value, json};
use suppression::{
    Cause, DAY_MS, Entry, SuppressionTable, TEXT_BYTES_MAX, clean_text, file, format_time,
    normalize_address, normalize_tenant,
};
use util::clock::unix_ms;

use super::progress::Progress;
use super::suppress_check::{ClusterConfigStatus, format_name_list, warn_of_patterns};
use super::table::{sanitize, table, truncate_text};
use super::{connect, print_json, suppress_file};
use crate::failure::Failure;
use crate::settings::Output;
use crate::settings::suppress::{
    Add, CauseFlag, Export, Import, List, Remove, SuppressCommand, Target,
};

/// Maximum characters of a note in a table. JSON and CSV have the full text.
const NOTE_CHARS_MAX: usize = 60;

/// Number of suppression entries imported between updates of the progress line: enough for large
/// writes to each shard.
const STEP_ENTRIES: usize = 20_000;

/// Runs a `postroad suppress` subcommand.
pub async fn run(command: SuppressCommand) -> Result<(), Failure> {
    match command {
        SuppressCommand::List(flags) => list(flags).await,
        SuppressCommand::Add(flags) => add(flags).await,
        SuppressCommand::Remove(flags) => remove(flags).await,
        SuppressCommand::Import(flags) => import(flags).await,
        SuppressCommand::Export(flags) => export(flags).await,
    }
}

async fn list(flags: List) -> Result<(), Failure> {
    let tenant = tenant_of(&flags.target)?;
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
            None => address = Some(normalize(text)?),
        }
    }
    let wanted = |entry: &Entry| {
        entry.address.ends_with(&suffix)
            && address.as_ref().is_none_or(|address| entry.covers(address))
            && flags.cause.is_none_or(|flag| entry.cause == cause_of(flag))
    };
    let limit = flags.limit as usize;
    let (client, lists) = open(&flags.target).await?;
    let mut entries: Vec<Entry> = match (tenant, &address) {
        (Some(tenant), Some(address)) => lists
            .covering(tenant, address)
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
            "No entry of the tenant {tenant} matches; --tenant and --all-tenants show other lists."
        ),
        (_, None) => println!("No entry matches."),
    }
    if more && flags.output == Output::Table {
        eprintln!("postroad: there are more entries; raise --limit, or use `suppress export`");
    }
    Ok(())
}

async fn add(flags: Add) -> Result<(), Failure> {
    let note = flags.note.as_deref().unwrap_or_default();
    if note.len() > TEXT_BYTES_MAX {
        return Err(Failure::Usage(format!(
            "--note has {} octets; shorten it to {TEXT_BYTES_MAX}",
            note.len()
        )));
    }
    let now = unix_ms();
    let common = Entry {
        tenant: tenant_of(&flags.target)?,
        cause: cause_of(flags.cause),
        actor: actor(),
        note: clean_text(note),
        created_ms: Some(now),
        expires_ms: flags.days.map(|days| now + u64::from(days) * DAY_MS),
        ..Entry::default()
    };
    let addresses = normalize_all(&flags.addresses)?.into_iter();
    let entries: Vec<Entry> = addresses
        .map(|address| Entry {
            address,
            ..common.clone()
        })
        .collect();
    put_all(&connect(&flags.target.connection)?, &entries).await?;
    match flags.output {
        Output::Json => print_json(&json!({ "entries": to_json(&entries) })),
        Output::Table => print!("Suppressed:\n{}", to_table(&entries)),
    }
    Ok(())
}

/// Adds or replaces entries, unless a delivery node would ignore one of them.
pub async fn put_all(client: &QueueClient, entries: &[Entry]) -> Result<(), Failure> {
    let lists = SuppressionTable::open(client).await?;
    ClusterConfigStatus::fetch(client).await.verify(entries)?;
    for entry in entries {
        lists.put(entry).await?;
    }
    Ok(())
}

async fn remove(flags: Remove) -> Result<(), Failure> {
    let tenant = tenant_of(&flags.target)?;
    let addresses = normalize_all(&flags.addresses)?;
    let (client, lists) = open(&flags.target).await?;
    let (mut removed, mut missing) = (Vec::new(), Vec::new());
    for address in &addresses {
        match lists.remove(&tenant, address).await? {
            Some(entry) => removed.push(entry),
            None => missing.push(address),
        }
    }
    if removed.is_empty() {
        ClusterConfigStatus::fetch(&client)
            .await
            .warn_about_unknown_tenants([tenant.as_str()]);
    }
    for address in &addresses {
        if let Some(entry) = lists.get(&tenant, address).await? {
            eprintln!(
                "postroad: warning: {} is still suppressed by the entry '{}'; remove that one too",
                sanitize(address),
                sanitize(&entry.address)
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
        println!(
            "{} is not on the list of the tenant {tenant}.",
            sanitize(address)
        );
    }
    Ok(())
}

async fn import(flags: Import) -> Result<(), Failure> {
    let found = suppress_file::read(
        &flags,
        &tenant_of(&flags.target)?,
        flags.cause.map(cause_of),
    )?;
    let (total, invalid, now) = (found.entries.len(), found.invalid.len(), unix_ms());
    let mut entries = found.entries;
    entries.retain(|entry| entry.expires_ms.is_none_or(|end| end > now));
    let expired = total - entries.len();
    let domains = entries.iter().filter(|entry| entry.is_domain());
    let domains = format_name_list(domains.map(|entry| entry.address.as_str()));
    if !domains.is_empty() {
        eprintln!("postroad: the file suppresses whole domains: {domains}");
    }
    if flags.offline {
        warn_of_patterns(&entries);
        print!("{}", file::export(&entries).map_err(Failure::failed)?);
        eprintln!(
            "postroad: dry run: {} to import, {expired} expired, {invalid} invalid",
            entries.len()
        );
        return Ok(());
    }
    let client = connect(&flags.target.connection)?;
    let progress = Progress::start("Importing entries", Some(entries.len()));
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

/// Writes imported entries, and returns how many of them changed the list.
pub async fn merge(client: &QueueClient, entries: &mut [Entry]) -> Result<usize, Failure> {
    merge_with_progress(client, entries, Progress::hidden()).await
}

async fn merge_with_progress(
    client: &QueueClient,
    entries: &mut [Entry],
    mut progress: Progress,
) -> Result<usize, Failure> {
    let (actor, now) = (actor(), unix_ms());
    for entry in entries.iter_mut() {
        entry.created_ms.get_or_insert(now);
        if entry.actor.is_empty() {
            entry.actor.clone_from(&actor);
        }
    }
    let lists = SuppressionTable::open(client).await?;
    ClusterConfigStatus::fetch(client).await.verify(entries)?;
    let mut written = 0;
    for step in entries.chunks(STEP_ENTRIES) {
        let merged = lists.merge(step).await;
        written += merged.inspect_err(|_| {
            progress.clear();
            eprintln!("postroad: the import is incomplete; it is safe to run it again")
        })?;
        progress.advance(step.len());
    }
    Ok(written)
}

async fn export(flags: Export) -> Result<(), Failure> {
    let tenant = tenant_of(&flags.target)?;
    let tenant = (!flags.all_tenants).then_some(tenant.as_str());
    let (client, lists) = open(&flags.target).await?;
    let entries = lists.list(tenant, |_| true, usize::MAX).await?;
    if entries.is_empty() {
        ClusterConfigStatus::fetch(&client)
            .await
            .warn_about_unknown_tenants(tenant);
    }
    print!("{}", file::export(&entries).map_err(Failure::failed)?);
    Ok(())
}

async fn open(target: &Target) -> Result<(QueueClient, SuppressionTable), Failure> {
    let client = connect(&target.connection)?;
    let lists = SuppressionTable::open(&client).await?;
    Ok((client, lists))
}

/// The tenant that the queue limits this client to.
pub fn own_tenant(client: &QueueClient) -> Option<String> {
    super::kubectl::as_tenant().or_else(|| client.certificate_tenant())
}

fn tenant_of(target: &Target) -> Result<String, Failure> {
    // A certificate that cannot be read is reported when the command connects.
    let of_certificate = || {
        let identity = NodeTls::load(target.connection.pki.as_ref()?)
            .ok()?
            .identity();
        (identity.role == Role::Tenant).then_some(identity.name)
    };
    let name = target.tenant.clone().or_else(super::kubectl::as_tenant);
    let name = name.or_else(of_certificate);
    normalize_tenant(name.as_deref().unwrap_or("default"))
        .map_err(|error| Failure::Usage(error.to_string()))
}

fn normalize_all(addresses: &[String]) -> Result<Vec<String>, Failure> {
    addresses.iter().map(|text| normalize(text)).collect()
}

/// Normalizes an address. Rejects `@DOMAIN`, which a script would also pass if its local part were
/// accidentally empty.
pub fn normalize(text: &str) -> Result<String, Failure> {
    normalize_address(text).map_err(|error| {
        Failure::Usage(format!(
            "{error}; write an address, or '*@DOMAIN' for every address at one domain"
        ))
    })
}

/// Returns the user name recorded as an entry's author.
pub fn actor() -> String {
    clean_text(&super::actor())
}

fn cause_of(flag: CauseFlag) -> Cause {
    match flag {
        CauseFlag::Manual => Cause::Manual,
        CauseFlag::Bounce => Cause::Bounce,
        CauseFlag::Complaint => Cause::Complaint,
        CauseFlag::Unsubscribe => Cause::Unsubscribe,
    }
}

fn to_json(entries: &[Entry]) -> Vec<Value> {
    let one = |entry: &Entry| {
        json!({
            "tenant": entry.tenant,
            "address": entry.address,
            "cause": entry.cause.as_str(),
            "event_id": entry.event.map(|id| id.to_string()),
            "created": entry.created_ms.map(format_time),
            "expires": entry.expires_ms.map(format_time),
            "actor": entry.actor,
            "note": entry.note,
        })
    };
    entries.iter().map(one).collect()
}

fn to_table(entries: &[Entry]) -> String {
    let row = |entry: &Entry| {
        vec![
            sanitize(&entry.tenant),
            sanitize(&entry.address),
            entry.cause.as_str().to_owned(),
            entry.event.map_or("-".to_owned(), |id| id.to_string()),
            entry.created_ms.map_or("-".to_owned(), format_time),
            entry.expires_ms.map_or("never".to_owned(), format_time),
            sanitize(&entry.actor),
            truncate_text(&sanitize(&entry.note), NOTE_CHARS_MAX),
        ]
    };
    let heading = [
        "TENANT", "ADDRESS", "CAUSE", "EVENT", "CREATED", "EXPIRES", "ACTOR", "NOTE",
    ];
    table(&heading, &entries.iter().map(row).collect::<Vec<_>>())
}
