//! Measures console page latency with a large queue and history, and the effect of ten open
//! consoles on mail throughput. Each console is a separate process, so they share no cached
//! responses.

mod fill;

use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, value_parser};
use futures::future::try_join_all;
use harness::child::process_tree_cpu_time;
use harness::process::{Cluster, ClusterSpec, FakeNextHop, LoadGenerator, MailWorkload};
use harness::program::DISK_BYTES_FLAG_VALUE;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::Child;
use tokio::time::{sleep, timeout};

use crate::KeepRunningFlag;
use crate::report::median;

const SHARD_COUNT: u32 = 16;
const OPEN_CONSOLE_COUNT: usize = 10;
const RECIPIENT_DOMAIN: &str = "measured.test";
/// A step that takes longer is considered hung.
const BENCH_STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// The target duration of one throughput measurement, with or without consoles polling.
const THROUGHPUT_SAMPLE_DURATION: Duration = Duration::from_secs(4);
/// The number of warm-up messages. Their rate also determines how many messages each throughput
/// measurement sends.
const WARM_UP_MESSAGES: u64 = 2_000;

/// The sizes.
#[derive(Clone, Debug, Args)]
pub struct Options {
    /// Items in the queue
    #[arg(long, env = "WAITING", default_value_t = 1_000_000)]
    waiting: u64,
    /// Items in each of its messages; more than one fills the queue faster
    #[arg(long, env = "ITEMS_PER_MESSAGE", default_value_t = 1)]
    #[arg(value_parser = value_parser!(u64).range(1..=1_000))]
    items_per_message: u64,
    /// Finished messages in the history
    #[arg(long, env = "FINISHED", default_value_t = 10_000_000)]
    #[arg(value_parser = value_parser!(u64).range(1..=1_000_000_000))]
    finished: u64,
    /// Recipient domains of both
    #[arg(long, env = "DESTINATIONS", default_value_t = 100_000)]
    #[arg(value_parser = value_parser!(u64).range(1..))]
    destinations: u64,
    /// Rounds, each of one turn with consoles and one without
    #[arg(long, env = "ROUNDS", default_value_t = 10)]
    rounds: usize,
}

impl Options {
    fn backlog_message_count(&self) -> u64 {
        self.waiting.div_ceil(self.items_per_message)
    }
}

/// A `postroad console` and its logged-in browser.
struct ConsoleSession {
    process: Child,
    address: String,
    cookie: String,
}

impl ConsoleSession {
    async fn start(cluster: &Cluster) -> Result<ConsoleSession> {
        let mut command = cluster.cli_command(&["console", "--web-listen", "127.0.0.1:0", "-f"])?;
        let mut process = command
            .arg(cluster.resources_dir())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut stdout = BufReader::new(process.stdout.as_mut().context("no output")?);
        let mut line = String::new();
        timeout(BENCH_STEP_TIMEOUT, stdout.read_line(&mut line)).await??;
        let address = text_between(&line, "http://", "/")?.to_owned();
        let mut console = ConsoleSession {
            process,
            address,
            cookie: String::new(),
        };
        let login = text_between(&line, &console.address, "\n")?;
        let response = console.get(login, "").await?;
        console.cookie = text_between(&response, "set-cookie: ", ";")?.to_owned();
        Ok(console)
    }

    /// Sends a GET request. `more` holds extra header lines.
    async fn get(&self, path: &str, more: &str) -> Result<String> {
        let (address, cookie) = (&self.address, &self.cookie);
        let headers = format!("Host: {address}\r\nCookie: {cookie}\r\nConnection: close\r\n{more}");
        let request = format!("GET {path} HTTP/1.1\r\n{headers}\r\n");
        let mut stream = TcpStream::connect(address.as_str()).await?;
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        timeout(BENCH_STEP_TIMEOUT, stream.read_to_string(&mut response)).await??;
        Ok(response)
    }

    /// Polls a page as its refresh script does, until a request fails. Starts at a random point of
    /// the period, so that measurements shorter than the period still see their share of requests.
    async fn poll_page(&self, path: &str, period: Duration) -> Result<()> {
        sleep(period.mul_f64(rand::random())).await;
        loop {
            let page = self.get(path, "Postroad-Refresh: 1\r\n").await?;
            ensure!(
                loaded_without_errors(&page),
                "{path} failed while polled:\n{page}"
            );
            sleep(period).await;
        }
    }
}

fn text_between<'a>(text: &'a str, before: &str, after: &str) -> Result<&'a str> {
    let found = text.split_once(before);
    let found = found.and_then(|(_, rest)| rest.split_once(after));
    Ok(found.with_context(|| format!("no {before:?} in {text}"))?.0)
}

/// Returns whether a page loaded without errors. The status is 200 even if a section failed.
fn loaded_without_errors(page: &str) -> bool {
    let failures = ["The queue is not responding.", "The request failed."];
    page.starts_with("HTTP/1.1 200") && !failures.iter().any(|text| page.contains(text))
}

/// Sends `count` more messages and returns the seconds until the next hop has them.
async fn send_and_time_delivery(cluster: &Cluster, hop: &FakeNextHop, count: u64) -> Result<f64> {
    let (began, first) = (Instant::now(), hop.distinct_message_count() as u64);
    let load = MailWorkload {
        first_id: first,
        connections: 32,
        ..MailWorkload::new(count, &[RECIPIENT_DOMAIN])
    };
    LoadGenerator::start(&cluster.edges, load)
        .wait_until_done()
        .await?;
    while (hop.distinct_message_count() as u64) < first + count {
        ensure!(
            began.elapsed() < BENCH_STEP_TIMEOUT,
            "the mail was not delivered"
        );
        sleep(Duration::from_millis(5)).await;
    }
    Ok(began.elapsed().as_secs_f64())
}

/// Runs the benchmark and prints the results.
pub async fn run(options: &Options, keep_running: &KeepRunningFlag) -> Result<()> {
    let hop = FakeNextHop::start().await?;
    let spec = ClusterSpec {
        queues: 1,
        edges: 1,
        deliveries: 1,
        shards: SHARD_COUNT,
        ..ClusterSpec::with_default_nodes(&[(RECIPIENT_DOMAIN, hop.port)])
    };
    let mut cluster = Cluster::new_unstarted(
        spec.with_node_args("queue-1", &["--disk-bytes", DISK_BYTES_FLAG_VALUE]),
    )?;
    cluster.spawn_node("queue-1")?;
    cluster.wait_until_ready("queue-1").await?;
    cluster.terminate("queue-1").await?;
    let began = Instant::now();
    let old = fill::fill_history(
        &cluster.data_dir("queue-1").join("history"),
        options,
        keep_running,
    )?;
    println!("{options:?}\nfilled the history in {:.0?}", began.elapsed());

    let mut pids = Vec::new();
    for name in cluster.node_names_with_prefix("") {
        cluster.spawn_node(&name)?;
        pids.push(cluster.node_process(&name)?.pid());
    }
    for name in cluster.node_names_with_prefix("") {
        cluster.wait_until_ready(&name).await?;
    }
    // Upgrade the storage format now. After its restart the cluster no longer counts as new, so it
    // would wait an hour before upgrading.
    let upgraded = cluster
        .cli_command(&["upgrade", "finish"])?
        .output()
        .await?;
    ensure!(upgraded.status.success(), "{upgraded:?}");
    let (appender, began) = (cluster.edge_role_client()?, Instant::now());
    // Wait for the format upgrade. Appending held items needs the same state machine version as
    // key-value records, whose availability can be checked.
    while !appender.records_client().is_supported() {
        ensure!(
            began.elapsed() < BENCH_STEP_TIMEOUT,
            "the queue keeps an old format"
        );
        sleep(Duration::from_millis(20)).await;
    }
    let queued = fill::fill_queue(&appender, options, keep_running).await?;
    println!("filled the queue in {:.0?}", began.elapsed());
    let seconds = send_and_time_delivery(&cluster, &hop, WARM_UP_MESSAGES).await?;
    let count = ((WARM_UP_MESSAGES as f64 * THROUGHPUT_SAMPLE_DURATION.as_secs_f64() / seconds)
        as u64)
        .max(1);

    let mut consoles = Vec::new();
    for _ in 0..OPEN_CONSOLE_COUNT {
        consoles.push(ConsoleSession::start(&cluster).await?);
    }
    pids.extend(consoles.iter().filter_map(|one| one.process.id()));
    let queued = format!("/messages/{queued}");
    let pages: [&str; 15] = [
        "/",
        "/messages",
        &format!("/messages?q={}", old.recipient),
        "/messages?q=nobody@nowhere.test",
        &format!("/messages/{}", old.message),
        &queued,
        "/queue",
        "/queue?destination=nowhere.test",
        "/queue?recipient=nobody@nowhere.test",
        "/reports",
        "/reports?since=1d",
        "/reports?by=day",
        "/domains",
        "/suppressions",
        "/applications",
    ];
    for path in pages {
        let mut times = String::new();
        for _ in 0..3 {
            let began = Instant::now();
            let page = consoles[0].get(path, "").await?;
            times += &format!("{:6.2} s", began.elapsed().as_secs_f64());
            times += if loaded_without_errors(&page) {
                ""
            } else {
                " (FAILED)"
            };
        }
        println!("{times}  {path}");
    }

    // Choose the console pages that refresh themselves, and assign one to each open console.
    let live = ["/", "/messages", queued.as_str()];
    let mut open = Vec::new();
    for (console, path) in consoles.iter().zip(live.into_iter().cycle()) {
        let page = console.get(path, "").await?;
        let seconds: u64 = text_between(&page, "data-refresh=\"", "\"")?.parse()?;
        open.push((console, path, Duration::from_secs(seconds)));
    }
    let (mut ratios, mut used) = (Vec::new(), [Duration::ZERO; 2]);
    for round in 0..options.rounds {
        let mut rates = [0.0; 2];
        for turn in [round % 2, 1 - round % 2] {
            ensure!(keep_running.is_set(), "interrupted");
            let mut polls = Vec::new();
            for &(console, path, period) in &open {
                polls.push(console.poll_page(path, period));
            }
            let before = process_tree_cpu_time(&pids);
            let seconds = tokio::select! {
                seconds = send_and_time_delivery(&cluster, &hop, count) => seconds?,
                ended = try_join_all(polls), if turn == 1 => bail!("polling ended: {ended:?}"),
            };
            used[turn] += process_tree_cpu_time(&pids).saturating_sub(before);
            rates[turn] = count as f64 / seconds;
        }
        let [without, with] = rates;
        println!("{without:.0} messages/s without consoles, {with:.0} with {OPEN_CONSOLE_COUNT}");
        ratios.push(with / without);
    }
    let messages = count as f64 * options.rounds as f64;
    let [without, with] = used.map(|used| used.as_secs_f64() * 1e6 / messages);
    println!("median ratio of throughput: {:.3}", median(ratios));
    println!("CPU of nodes and consoles per message: {without:.0} µs without, {with:.0} µs with");
    Ok(())
}
