//! Generates load with smtp-source and counts deliveries with smtp-sink.

use std::io::Read;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use harness::child::{self, Process};
use harness::netns::NetworkNamespace;

use crate::KeepRunningFlag;

/// The address on which every system under test listens, in its own network namespace.
pub const SYSTEM_UNDER_TEST_ADDRESS: &str = "127.0.0.1:2525";
/// The port on which smtp-sink, the next hop of every system under test, listens.
pub const SMTP_SINK_PORT: u16 = 2526;
/// Extra time after the last delivery, so that cleanup work (recording results, removal from the
/// queue) is counted.
pub const POST_DELIVERY_WAIT: Duration = Duration::from_millis(500);
/// Interval at which the number of messages that smtp-sink has received is polled.
const SINK_COUNT_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The parameters of the SMTP load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoadShape {
    /// The body size, in bytes.
    pub body_bytes: u32,
    /// The number of concurrent SMTP sessions.
    pub sessions: u32,
    /// Whether connections are reused for further messages.
    pub reuse_connections: bool,
}

/// The results of one run.
#[derive(Clone, Copy, Debug)]
pub struct LoadRunResult {
    /// The number of messages sent.
    pub messages: u64,
    /// Seconds from the first connection until the last message reached the sink.
    pub seconds: f64,
    /// Seconds until smtp-source got its last 250.
    pub accepted_seconds: f64,
    /// CPU time of the system under test, seconds.
    pub cpu: f64,
    /// CPU time of smtp-source and smtp-sink, seconds.
    pub tools_cpu: f64,
    /// The number of duplicate deliveries.
    pub duplicates: u64,
}

/// A running smtp-sink and its message count.
#[derive(Debug)]
pub struct SmtpSinkProcess {
    process: Process,
    count: Arc<AtomicU64>,
    reader: Option<JoinHandle<()>>,
}

impl SmtpSinkProcess {
    /// Starts smtp-sink in the namespace.
    pub fn start(namespace: &NetworkNamespace) -> Result<SmtpSinkProcess> {
        let mut command = namespace.command("smtp-sink");
        command
            .args(["-c", "-u", "postfix", "-m", "2000"])
            .args([&format!("127.0.0.1:{SMTP_SINK_PORT}"), "1000"])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut process = Process::start("smtp-sink", &mut command)?;
        let mut output = process.child().stdout.take().context("a pipe")?;
        let count = Arc::new(AtomicU64::new(0));
        let counted = count.clone();
        let reader = std::thread::spawn(move || {
            let mut buffer = [0; 8192];
            let mut rest = String::new();
            while let Ok(n @ 1..) = output.read(&mut buffer) {
                // smtp-sink repeatedly prints `sess=1 quit=0 mesg=17\r`.
                rest.push_str(&String::from_utf8_lossy(&buffer[..n]));
                let Some((whole, begun)) = rest.rsplit_once('\r') else {
                    continue;
                };
                if let Some(messages) = whole.rsplit("mesg=").next().and_then(|n| n.parse().ok()) {
                    counted.store(messages, Ordering::Relaxed);
                }
                rest = begun.to_owned();
            }
        });
        Ok(SmtpSinkProcess {
            process,
            count,
            reader: Some(reader),
        })
    }

    fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }
}

impl Drop for SmtpSinkProcess {
    fn drop(&mut self) {
        self.process.end();
        if let Some(reader) = self.reader.take() {
            let _ = reader.join();
        }
    }
}

/// Sends load to one system under test.
pub struct LoadDriver<'a> {
    /// The network namespace of the system under test.
    pub namespace: &'a NetworkNamespace,
    /// The smtp-sink process that the system under test delivers to.
    pub sink: &'a SmtpSinkProcess,
    /// The process ids of the system under test.
    pub pids: Vec<u32>,
    /// Turns false when the benchmark is interrupted. See [`KeepRunningFlag`].
    pub keep_running: &'a KeepRunningFlag,
}

impl LoadDriver<'_> {
    /// Waits until one message is relayed. A system that has just started may reject some.
    pub fn wait_until_relaying(&self, limit: Duration) -> Result<()> {
        let until = Instant::now() + limit;
        let one = LoadShape {
            body_bytes: 100,
            sessions: 1,
            reuse_connections: false,
        };
        loop {
            let before = self.sink.count();
            if self
                .run_smtp_source(one, 1, Duration::from_secs(10))
                .is_ok()
            {
                let left = until.saturating_duration_since(Instant::now());
                return self.wait_for_count(before + 1, left.max(Duration::from_secs(5)));
            }
            ensure!(self.keep_running.is_set(), "interrupted");
            ensure!(
                Instant::now() < until,
                "the system takes no mail after {} s",
                limit.as_secs()
            );
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Sends `messages` messages and waits until the sink has them.
    pub fn send_and_measure(
        &self,
        shape: LoadShape,
        messages: u64,
        limit: Duration,
    ) -> Result<LoadRunResult> {
        let before = self.sink.count();
        let tools = [self.sink.process.pid()];
        let (cpu, sink_cpu) = (
            child::process_tree_cpu_time(&self.pids),
            child::process_tree_cpu_time(&tools),
        );
        let begun = Instant::now();
        // Watch arrivals while sending, because some systems finish before smtp-source does.
        let (source, ended) = std::thread::scope(|scope| {
            let waiter = scope.spawn(|| {
                let wait_for_count = self.wait_for_count(before + messages, limit);
                (wait_for_count, begun.elapsed())
            });
            let source = self.run_smtp_source(shape, messages, limit);
            let accepted = begun.elapsed();
            (source.map(|cpu| (cpu, accepted)), waiter.join())
        });
        let (source_cpu, accepted) = source?;
        let Ok((wait_for_count, elapsed)) = ended else {
            bail!("the thread that watches the sink has panicked");
        };
        wait_for_count?;
        std::thread::sleep(POST_DELIVERY_WAIT);
        let tools_cpu = source_cpu + child::process_tree_cpu_time(&tools).saturating_sub(sink_cpu);
        Ok(LoadRunResult {
            messages,
            seconds: elapsed.as_secs_f64(),
            accepted_seconds: accepted.as_secs_f64(),
            cpu: child::process_tree_cpu_time(&self.pids)
                .saturating_sub(cpu)
                .as_secs_f64(),
            tools_cpu: tools_cpu.as_secs_f64(),
            duplicates: self.sink.count() - before - messages,
        })
    }

    /// Runs smtp-source to completion and returns its CPU time.
    fn run_smtp_source(
        &self,
        shape: LoadShape,
        messages: u64,
        limit: Duration,
    ) -> Result<Duration> {
        let before = child::reaped_children_cpu_time();
        let mut command = self.namespace.command("smtp-source");
        command
            .args(["-C", "20", "-M", "client.test"])
            .args(["-f", "sender@origin.test", "-t", "someone@example.com"])
            .args(["-l", &shape.body_bytes.to_string()])
            .args(["-s", &shape.sessions.to_string()])
            .args(["-m", &messages.to_string()])
            .args(shape.reuse_connections.then_some("-d"))
            .arg(SYSTEM_UNDER_TEST_ADDRESS)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        let mut source = Process::start("smtp-source", &mut command)?;
        let status = source.wait(limit, || self.keep_running.is_set())?;
        if !status.success() {
            let mut stderr = String::new();
            if let Some(mut output) = source.child().stderr.take() {
                output.read_to_string(&mut stderr)?;
            }
            bail!("smtp-source failed: {}", stderr.trim());
        }
        Ok(child::reaped_children_cpu_time().saturating_sub(before))
    }

    fn wait_for_count(&self, wanted: u64, limit: Duration) -> Result<()> {
        let until = Instant::now() + limit;
        while self.sink.count() < wanted {
            ensure!(self.keep_running.is_set(), "interrupted");
            if Instant::now() > until {
                bail!(
                    "{} message(s) did not arrive within {} s",
                    wanted - self.sink.count(),
                    limit.as_secs()
                );
            }
            std::thread::sleep(SINK_COUNT_POLL_INTERVAL);
        }
        Ok(())
    }
}
