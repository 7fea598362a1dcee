//! Compares the CPU per message of two builds. Both run throughout and are loaded alternately, so
//! drift in machine speed affects them equally.

use std::path::{Path, PathBuf};
use std::time::Duration;

use ::harness::netns::NetworkNamespace;
use anyhow::{Result, ensure};
use clap::Args;

use crate::load::{LoadDriver, LoadShape, SmtpSinkProcess};
use crate::report::MarkdownTable;
use crate::systems::{Kind, SystemUnderTest};
use crate::{KeepRunningFlag, machine};

/// The number of ratios from which a confidence interval is computed.
pub const MEASUREMENT_PAIR_COUNT: usize = 10;
/// Load runs of each build that add up to one pair of CPU measurements. A shared machine's speed
/// changes within seconds, so the runs are many and short.
const RUNS_PER_PAIR: u64 = 12;
/// Student's t for 95 % and `PAIRS - 1` degrees of freedom.
const STUDENT_T_95_PERCENT: f64 = 2.262;
const LOAD_SHAPE: LoadShape = LoadShape {
    body_bytes: 10 << 10,
    sessions: 100,
    reuse_connections: true,
};
/// Time for the warm-up's background work to finish. It would otherwise count against the build
/// warmed up last.
const PAUSE_AFTER_WARM_UP: Duration = Duration::from_secs(10);
/// Timeout for one load run of the benchmark. A run that takes longer is considered hung.
const LOAD_RUN_TIMEOUT: Duration = Duration::from_secs(120);

/// What is compared.
#[derive(Clone, Debug, Args)]
pub struct Options {
    /// The earlier program
    before: PathBuf,
    /// The later program
    after: PathBuf,
    /// A file with further resources for the earlier program
    #[arg(long, value_name = "FILE")]
    before_resources: Option<PathBuf>,
    /// A file with further resources for the later program
    #[arg(long, value_name = "FILE")]
    after_resources: Option<PathBuf>,
    /// Messages in each run; a pair has twelve runs of each program
    #[arg(long, default_value_t = 1_000)]
    messages: u64,
    /// Where the programs keep their data: no memory file system
    #[arg(long, default_value = "/var/tmp", value_name = "DIR")]
    dir: PathBuf,
}

/// One `postroad up` with its next hop.
struct BuildUnderTest {
    system: SystemUnderTest,
    sink: SmtpSinkProcess,
    namespace: NetworkNamespace,
}

impl BuildUnderTest {
    fn start(program: &Path, resources: Option<&Path>, dir: &Path) -> Result<BuildUnderTest> {
        let namespace = NetworkNamespace::new()?;
        Ok(BuildUnderTest {
            sink: SmtpSinkProcess::start(&namespace)?,
            system: SystemUnderTest::start(
                Kind::Up1,
                &program.canonicalize()?,
                resources,
                dir,
                &namespace,
            )?,
            namespace,
        })
    }

    fn bench<'a>(&'a self, keep_running: &'a KeepRunningFlag) -> LoadDriver<'a> {
        LoadDriver {
            namespace: &self.namespace,
            sink: &self.sink,
            pids: self.system.pids(),
            keep_running,
        }
    }
}

/// Runs the benchmark and prints the results.
pub fn run(options: &Options, keep_running: &KeepRunningFlag) -> Result<()> {
    ::harness::postfix::check_installed()?;
    machine::print_machine_info(&options.dir)?;
    let sides = [
        BuildUnderTest::start(
            &options.before,
            options.before_resources.as_deref(),
            &options.dir,
        )?,
        BuildUnderTest::start(
            &options.after,
            options.after_resources.as_deref(),
            &options.dir,
        )?,
    ];
    let benches = sides.each_ref().map(|side| side.bench(keep_running));
    for bench in &benches {
        bench.wait_until_relaying(LOAD_RUN_TIMEOUT)?;
        // Warm up until the log reuses its segments.
        bench.send_and_measure(LOAD_SHAPE, 30 * options.messages, LOAD_RUN_TIMEOUT)?;
    }
    std::thread::sleep(PAUSE_AFTER_WARM_UP);
    let table = MarkdownTable::new(&["before, ms", "after, ms", "ratio"]);
    println!("{}", table.format_header());
    let mut ratios = [0.0; MEASUREMENT_PAIR_COUNT];
    for (pair, ratio) in ratios.iter_mut().enumerate() {
        ensure!(keep_running.is_set(), "interrupted");
        // Measure over the whole pair, because flushes and compactions continue during the other
        // build's turn.
        let cpu = |side: usize| {
            ::harness::child::process_tree_cpu_time(&benches[side].pids).as_secs_f64()
        };
        let before = [0, 1].map(cpu);
        for turn in 0..2 * RUNS_PER_PAIR as usize {
            benches[(turn + pair) % 2].send_and_measure(
                LOAD_SHAPE,
                options.messages,
                LOAD_RUN_TIMEOUT,
            )?;
        }
        let messages = (RUNS_PER_PAIR * options.messages) as f64;
        let ms = [0, 1].map(|side| (cpu(side) - before[side]) * 1e3 / messages);
        *ratio = ms[1] / ms[0];
        println!(
            "{}",
            table.format_row(&[ms[0], ms[1], *ratio].map(|figure| format!("{figure:.3}")))
        );
    }
    let [low, mean, high] = confidence_interval(ratios);
    println!("after / before: {mean:.3}, 95 % interval {low:.3} to {high:.3}");
    Ok(())
}

/// Returns the lower 95 % confidence bound, the geometric mean and the upper bound of the ratios.
pub fn confidence_interval(ratios: [f64; MEASUREMENT_PAIR_COUNT]) -> [f64; 3] {
    let (logs, count) = (ratios.map(f64::ln), MEASUREMENT_PAIR_COUNT as f64);
    let mean = logs.iter().sum::<f64>() / count;
    let squares: f64 = logs.iter().map(|log| (log - mean).powi(2)).sum();
    let half = STUDENT_T_95_PERCENT * (squares / (count - 1.0) / count).sqrt();
    [mean - half, mean, mean + half].map(f64::exp)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_and_double_cancel_out() {
        let found = confidence_interval(std::array::from_fn(|pair| [0.5, 2.0][pair % 2]));
        assert_eq!(format!("{found:.2?}"), "[0.59, 1.00, 1.69]");
    }
}
