//! Benchmarks `postroad trace` and `postroad report` on a real `postroad up` with a week of
//! history.

mod week;

use std::collections::HashSet;
use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use ::history::HistoryStore;
use anyhow::{Context, Result, ensure};
use clap::Args;
use harness::name_server::nxdomain_server_address;
use harness::relay::Relay;
use serde_json::{Value, json};

use self::week::{CHECKED_REPORT_COLUMNS, ExpectedTotals};
use crate::{KeepRunningFlag, machine};

/// The number of rows of `postroad report` that are checked against the expected counts.
const CHECKED_REPORT_ROWS: usize = 1_000;
/// The design budget for the size of one message history event on disk, in bytes.
const EVENT_BYTES_BUDGET: u64 = 80;

/// How much history, and where.
#[derive(Clone, Debug, Args)]
pub struct Options {
    /// Finished messages in the history
    #[arg(long, default_value_t = 10_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    messages: u64,
    /// Shards of the queue, a power of two
    #[arg(long, default_value_t = 16)]
    shards: u32,
    /// Where the data is kept: no memory file system
    #[arg(long, default_value = "/var/tmp", value_name = "DIR")]
    dir: PathBuf,
    /// The program to measure [default: it is built, and stands beside this one]
    #[arg(long, value_name = "FILE")]
    postroad: Option<PathBuf>,
}

/// Creates the data directory. `postroad up` has no flag for the number of shards, so its queue
/// is created a second time.
fn init_data_dir(relay: &Relay, shards: u32) -> Result<()> {
    relay.start_without_files(&[])?.stop()?;
    let path = relay.data_dir().join("up.json");
    let mut installation: Value = serde_json::from_slice(&fs::read(&path)?)?;
    installation["shards"] = shards.into();
    fs::write(path, installation.to_string())?;
    for name in ["queue-1", "delivery"] {
        fs::remove_dir_all(relay.data_dir().join(name))?;
    }
    relay.start_without_files(&[])?.stop()?;
    Ok(())
}

/// Runs a command and returns its output. Updates `slowest` with its duration in seconds.
fn run_timed(relay: &Relay, arguments: &[&str], slowest: &mut f64) -> Result<String> {
    let begun = Instant::now();
    let output = relay.run(arguments)?;
    *slowest = slowest.max(begun.elapsed().as_secs_f64());
    Ok(output)
}

/// Runs the benchmark and prints the results.
pub fn run(options: &Options, keep_running: &KeepRunningFlag) -> Result<()> {
    let machine = machine::print_machine_info(&options.dir)?;

    let program = match &options.postroad {
        Some(path) => std::path::absolute(path)?,
        None => harness::program::program()?.to_owned(),
    };
    let mut relay = Relay::new_in(&options.dir, &program, &nxdomain_server_address())?;
    relay.clear_env();
    relay.flags.insert("--hostname", "postroad.test".into());
    init_data_dir(&relay, options.shards)?;

    let directory = relay.data_dir().join("queue-1/history");
    fs::remove_dir_all(&directory)?;
    println!("writing {} messages", options.messages);
    let store = HistoryStore::open(&directory)?;
    let week = week::write(&store, options.shards, options.messages, keep_running)?;
    let written = store.statistics();
    drop(store);
    let expected: u64 = week.domains.values().flatten().sum();
    ensure!(
        written.events == expected,
        "{expected} events were expected, but the history has {written:?}"
    );
    let bytes_per_event = written.disk_bytes as f64 / written.events as f64;
    println!(
        "{expected} events take {bytes_per_event:.1} octets each; the plan is {EVENT_BYTES_BUDGET}"
    );

    let begun = Instant::now();
    let process = relay.start_without_files(&[])?;
    let start_seconds = begun.elapsed().as_secs_f64();
    let rss_idle = process.resident_memory_bytes()?;
    let (mut traces, mut report, top) = ([0.0; 3], 0.0, CHECKED_REPORT_ROWS.to_string());
    for mail in &week.samples {
        let id = mail.id.to_string();
        let ways: [&[&str]; 3] = [
            &["trace", &id],
            &["trace", &mail.message_id],
            &["trace", "--to", &mail.recipient, "--since", "7d"],
        ];
        for (arguments, slowest) in ways.into_iter().zip(&mut traces) {
            let output = run_timed(&relay, arguments, slowest)?;
            let end = if mail.bounced { "bounced" } else { "delivered" };
            let complete = [id.as_str(), "accepted", end]
                .iter()
                .all(|word| output.contains(word));
            ensure!(
                complete,
                "{arguments:?} does not show that {id} was accepted and {end}:\n{output}"
            );
        }
        let arguments = [
            "report", "--by", "domain", "--since", "7d", "--top", &top, "-o", "json",
        ];
        check_report(
            &serde_json::from_str(&run_timed(&relay, &arguments, &mut report)?)?,
            &week,
        )?;
    }
    let all = json!({
        "bench": "history", "machine": machine, "messages": options.messages, "shards": options.shards,
        "events": written.events, "octets_per_event": bytes_per_event, "octets_planned": EVENT_BYTES_BUDGET,
        "domains": week.domains.len(), "equal_rows": CHECKED_REPORT_ROWS.min(week.domains.len()), "start_seconds": start_seconds,
        "slowest_seconds": {"trace_id": traces[0], "trace_message_id": traces[1], "trace_to": traces[2], "report": report},
        "rss_idle": rss_idle, "rss_after": process.resident_memory_bytes()?, "rss_peak": process.peak_resident_memory_bytes()?,
    });
    println!("{all}");
    Ok(())
}

/// Checks that each row has its domain's counts, and that the rows are the largest ones, in order.
fn check_report(report: &Value, week: &ExpectedTotals) -> Result<()> {
    let rows = report["rows"]
        .as_array()
        .context("the report has no rows")?;
    let mut sizes: Vec<u64> = week.domains.values().map(|counts| counts[0]).collect();
    sizes.sort_unstable();
    ensure!(
        rows.len() == CHECKED_REPORT_ROWS.min(sizes.len()),
        "the report has {} rows",
        rows.len()
    );
    let mut seen = HashSet::new();
    for (row, size) in rows.iter().zip(sizes.into_iter().rev()) {
        let domain = row["domain"].as_str().unwrap_or_default();
        let counted = week.domains.get(domain).copied().unwrap_or_default();
        let reported = CHECKED_REPORT_COLUMNS.map(|column| row[column].as_u64());
        ensure!(
            reported == counted.map(Some),
            "the report has {row}, but {CHECKED_REPORT_COLUMNS:?} were {counted:?}"
        );
        ensure!(
            counted[0] == size && seen.insert(domain),
            "the report has {domain} in the place of a domain with {size} messages"
        );
    }
    Ok(())
}
