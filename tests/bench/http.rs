//! Compares the CPU per message of the HTTP API and of SMTP. One account sends the same 10 KiB mail
//! over kept connections without TLS, through one edge, one queue node and one delivery node. The
//! ways of sending take turns, so drift in machine speed affects them equally.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use bytes::Bytes;
use clap::Args;
use futures::future::try_join_all;
use harness::child::process_tree_cpu_time;
use harness::process::api::{ApiConnection, ApiRequest};
use harness::process::client::{EdgeConnection, SmtpClientConnection};
use harness::process::cluster::ApiAccess;
use harness::process::{Cluster, ClusterSpec, FakeNextHop, FinalDotVerdict};
use harness::program::program;

use crate::compare::{MEASUREMENT_PAIR_COUNT, confidence_interval};
use crate::report::{MarkdownTable, median};
use crate::{KeepRunningFlag, machine};

const TEXT_BYTES: usize = 10 << 10;
const RECIPIENT_DOMAIN: &str = "d0.test";
const RECIPIENT: &str = "r@d0.test";
/// A run whose mail has not arrived after this long is considered hung.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// What is measured, and for how long.
#[derive(Clone, Debug, Args)]
pub struct Options {
    /// The program to measure [default: POSTROAD_BIN, or it is built]
    #[arg(long, value_name = "FILE")]
    postroad: Option<PathBuf>,
    /// How long each of the 44 runs sends
    #[arg(long, default_value_t = 1.2)]
    seconds: f64,
    /// Connections that send at the same time
    #[arg(long, default_value_t = 50)]
    connections: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Transport {
    Smtp,
    Raw,
    Json,
    JsonWithKeys,
}

/// The transports and their names. SMTP, the baseline, comes first.
const TRANSPORTS: [(Transport, &str); 4] = [
    (Transport::Smtp, "SMTP"),
    (Transport::Raw, "HTTP, raw"),
    (Transport::Json, "HTTP, JSON"),
    (Transport::JsonWithKeys, "JSON with keys"),
];

/// The CPU time per message of one run, in microseconds: of the edge, and of all three nodes.
type CpuPerMessage = [f64; 2];

/// The clients, and what they need to observe the cluster.
struct Load {
    api: ApiAccess,
    content: Bytes,
    raw: ApiRequest,
    json: ApiRequest,
    /// The process IDs of the nodes, with the edge first.
    pids: Vec<u32>,
    sent: AtomicU64,
    delivered: Arc<AtomicU64>,
}

impl Load {
    async fn connect(&self, transport: Transport) -> Result<EdgeConnection> {
        if transport != Transport::Smtp {
            let http = ApiConnection::open(self.api.edges[0], &self.api.key).await?;
            return Ok(EdgeConnection::Api(http));
        }
        let opened = SmtpClientConnection::open(self.api.submission).await?;
        let mut smtp = opened.map_err(|reply| anyhow!("the edge greeted with {reply}"))?;
        smtp.log_in(&self.api.username, &self.api.password).await?;
        Ok(EdgeConnection::Smtp(smtp))
    }

    fn request(&self, transport: Transport, number: u64) -> ApiRequest {
        match transport {
            Transport::JsonWithKeys => self.json.clone().with_idempotency_key(number.to_string()),
            Transport::Json => self.json.clone(),
            Transport::Raw | Transport::Smtp => self.raw.clone(),
        }
    }

    async fn send_until(
        &self,
        connection: &mut EdgeConnection,
        transport: Transport,
        end: Instant,
    ) -> Result<()> {
        while Instant::now() < end {
            let number = self.sent.fetch_add(1, Ordering::Relaxed);
            let answer = match connection {
                EdgeConnection::Smtp(smtp) => {
                    smtp.send_message(ApiAccess::SENDER, RECIPIENT, &self.content, || ())
                        .await?
                }
                EdgeConnection::Api(http) => http.send(self.request(transport, number)).await?,
            };
            answer.map_err(|text| anyhow!("the edge refused a message with {text}"))?;
        }
        Ok(())
    }

    fn cpu_time(&self) -> [Duration; 2] {
        [&self.pids[..1], &self.pids[..]].map(process_tree_cpu_time)
    }

    /// Sends for the time of one run, and waits until everything is delivered.
    async fn measure(&self, transport: Transport, options: &Options) -> Result<CpuPerMessage> {
        let connects = (0..options.connections).map(|_| self.connect(transport));
        let mut connections = try_join_all(connects).await?;
        let (cpu_before, sent_before) = (self.cpu_time(), self.sent.load(Ordering::Relaxed));
        let end = Instant::now() + Duration::from_secs_f64(options.seconds);
        try_join_all(
            connections
                .iter_mut()
                .map(|one| self.send_until(one, transport, end)),
        )
        .await?;
        let sent = self.sent.load(Ordering::Relaxed);
        while self.delivered.load(Ordering::Relaxed) < sent {
            ensure!(end.elapsed() < DELIVERY_TIMEOUT, "the mail does not arrive");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let (cpu, messages) = (self.cpu_time(), (sent - sent_before) as f64);
        Ok([0, 1].map(|nodes| (cpu[nodes] - cpu_before[nodes]).as_secs_f64() * 1e6 / messages))
    }
}

/// Runs the benchmark and prints the results.
pub async fn run(options: &Options, keep_running: &KeepRunningFlag) -> Result<()> {
    let program = match &options.postroad {
        Some(path) => path,
        None => program()?,
    };
    machine::print_machine_info(&std::env::temp_dir())?;
    let delivered = Arc::new(AtomicU64::new(0));
    let counter = delivered.clone();
    let count = Box::new(move |_| {
        counter.fetch_add(1, Ordering::Relaxed);
        FinalDotVerdict::Accept
    });
    let sink = FakeNextHop::start_with_verdicts(count, Duration::ZERO).await?;
    let mut cluster = Cluster::new_unstarted(ClusterSpec {
        queues: 1,
        edges: 1,
        deliveries: 1,
        ..ClusterSpec::with_default_nodes(&[(RECIPIENT_DOMAIN, sink.port)])
    })?;
    let api = cluster.declare_api(program)?;
    let mut pids = Vec::new();
    for name in ["edge-1", "queue-1", "delivery-1"] {
        cluster.spawn_node_with_binary(name, program)?;
        pids.push(cluster.node_process(name)?.pid());
    }
    for name in cluster.node_names_with_prefix("") {
        cluster.wait_until_ready(&name).await?;
    }
    api.wait_until_listening().await?;

    let line = "The quick brown fox jumps over the lazy dog, again and again and again.\r\n";
    let text = line.repeat(TEXT_BYTES / line.len());
    let from = ApiAccess::SENDER;
    let content = Bytes::from(format!(
        "From: {from}\r\nTo: {RECIPIENT}\r\nSubject: message 0\r\nX-Id: 0\r\n\
         MIME-Version: 1.0\r\nContent-Type: text/plain; charset=utf-8\r\n\r\n{text}"
    ));
    let load = Load {
        api,
        raw: ApiRequest::raw(from, RECIPIENT, content.clone()),
        // Applications write their text with LF.
        json: ApiRequest::json(from, RECIPIENT, 0, &text.replace('\r', "")),
        content,
        pids,
        sent: AtomicU64::new(0),
        delivered,
    };
    // Warm up.
    for (transport, _) in TRANSPORTS {
        load.measure(transport, options).await?;
    }
    let mut rounds = [[CpuPerMessage::default(); TRANSPORTS.len()]; MEASUREMENT_PAIR_COUNT];
    for (number, round) in rounds.iter_mut().enumerate() {
        for turn in 0..TRANSPORTS.len() {
            ensure!(keep_running.is_set(), "interrupted");
            let index = (number + turn) % TRANSPORTS.len();
            round[index] = load.measure(TRANSPORTS[index].0, options).await?;
        }
    }
    println!(
        "{} messages; medians, and ratios with 95 % intervals",
        load.sent.into_inner()
    );
    let table = MarkdownTable::new(&[
        "system",
        "edge, µs",
        "edge, ratio to SMTP",
        "all nodes, µs",
        "all nodes, ratio to SMTP",
    ]);
    println!("{}", table.format_header());
    for (index, (_, name)) in TRANSPORTS.into_iter().enumerate() {
        let mut cells = vec![name.to_owned()];
        for nodes in [0, 1] {
            let micros = median(rounds.iter().map(|round| round[index][nodes]).collect());
            let ratios = rounds.map(|round| round[index][nodes] / round[0][nodes]);
            let [low, mean, high] = confidence_interval(ratios);
            cells.extend([
                format!("{micros:.0}"),
                format!("{mean:.2} ({low:.2}–{high:.2})"),
            ]);
        }
        println!("{}", table.format_row(&cells));
    }
    Ok(())
}
