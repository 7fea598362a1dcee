//! Measures the latency from the final dot to the 250 in one SMTP session, against a plain write
//! and `fdatasync` of the same size on the same disk.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Args;
use harness::netns::NetworkNamespace;

use crate::load::{LoadDriver, SYSTEM_UNDER_TEST_ADDRESS, SmtpSinkProcess};
use crate::report::MarkdownTable;
use crate::systems::{Kind, SystemUnderTest};
use crate::{Common, KeepRunningFlag, machine};

/// Messages per run, and the number of baseline writes.
const MESSAGES_PER_RUN: usize = 1_000;
const MESSAGE_BYTES: usize = 10 << 10;
/// Timeout for a system to start accepting mail or to reply to a command.
const SMTP_RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// What of it, and how.
#[derive(Clone, Debug, Args)]
pub struct Options {
    #[command(flatten)]
    common: Common,
    /// Systems to measure
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "postfix,up1,cluster3"
    )]
    systems: Vec<Kind>,
}

/// Runs the benchmark and prints the results.
pub fn run(options: &Options, keep_running: &KeepRunningFlag) -> Result<()> {
    harness::postfix::check_installed()?;
    let common = &options.common;
    let program = common.postroad_binary()?;
    machine::print_machine_info(&common.dir)?;
    let table = MarkdownTable::new(&[
        "system",
        "p50 µs",
        "p90 µs",
        "p99 µs",
        "fdatasync p50",
        "fdatasync p90",
        "fdatasync p99",
    ]);
    println!("{}", table.format_header());
    for &kind in &options.systems {
        let namespace = NetworkNamespace::new()?;
        let sink = SmtpSinkProcess::start(&namespace)?;
        let system = SystemUnderTest::start(kind, &program, None, &common.dir, &namespace)?;
        let bench = LoadDriver {
            namespace: &namespace,
            sink: &sink,
            pids: system.pids(),
            keep_running,
        };
        bench.wait_until_relaying(SMTP_RESPONSE_TIMEOUT)?;
        let (mut replies, mut syncs) = (Vec::new(), Vec::new());
        for _ in 0..common.runs() {
            ensure!(keep_running.is_set(), "interrupted");
            replies.extend(namespace.run_inside(measure_final_dot_latencies)??);
            syncs.extend(measure_fdatasync_latencies(&common.dir)?);
        }
        let mut row = vec![kind.name().to_owned()];
        row.extend(format_p50_p90_p99_micros(replies));
        row.extend(format_p50_p90_p99_micros(syncs));
        println!("{}", table.format_row(&row));
    }
    Ok(())
}

fn format_p50_p90_p99_micros(mut times: Vec<Duration>) -> [String; 3] {
    times.sort();
    [50, 90, 99].map(|percent| times[times.len() * percent / 100].as_micros().to_string())
}

/// Sends messages in one SMTP session and returns each one's time to the 250. Content and final dot
/// go in one write, so the time includes the server reading the content.
fn measure_final_dot_latencies() -> Result<Vec<Duration>> {
    let stream = TcpStream::connect(SYSTEM_UNDER_TEST_ADDRESS)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(SMTP_RESPONSE_TIMEOUT))?;
    let mut replies = BufReader::new(&stream);
    let mut ask = |text: &str, code: &str| -> Result<Duration> {
        let (begun, mut reply) = (Instant::now(), String::new());
        (&stream).write_all(text.as_bytes())?;
        replies.read_line(&mut reply)?;
        ensure!(reply.starts_with(code), "expected {code}, got {reply:?}");
        Ok(begun.elapsed())
    };
    let body = format!("{}\r\n", "x".repeat(62)).repeat(MESSAGE_BYTES / 64);
    let content = format!("From: <sender@origin.test>\r\nSubject: latency\r\n\r\n{body}.\r\n");
    ask("", "220")?;
    ask("HELO client.test\r\n", "250")?;
    let one = |_| {
        ask("MAIL FROM:<sender@origin.test>\r\n", "250")?;
        ask("RCPT TO:<someone@example.com>\r\n", "250")?;
        ask("DATA\r\n", "354")?;
        ask(&content, "250")
    };
    (0..MESSAGES_PER_RUN).map(one).collect()
}

/// Times appending to a file and syncing it, the minimum needed to store a message.
fn measure_fdatasync_latencies(dir: &Path) -> Result<Vec<Duration>> {
    let file = tempfile::tempfile_in(dir)?;
    let one = |number: usize| {
        let begun = Instant::now();
        file.write_all_at(&[b'x'; MESSAGE_BYTES], (number * MESSAGE_BYTES) as u64)?;
        file.sync_data()?;
        Ok(begun.elapsed())
    };
    (0..MESSAGES_PER_RUN).map(one).collect()
}
