//! Measures the write amplification of message bodies for three workloads and compares it with a
//! model. Run with `cargo test --release -p replica -- --ignored --nocapture amplification`.
//!
//! The real log, collector and planner run on a simulated disk with a virtual clock: eight hours,
//! 20 messages per second, 256 messages per segment, a minimum segment age of 60 s and a state
//! flush every 2 s. The model covers only segments, message lifetimes and the collection threshold.
//! It has no batches, flushes, pins, reserved space, step size or copy order. Sizes are scaled
//! down: a 1 KiB message here stands for 1 MB in the model.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use queue::ClusterId;
use wal::{LogConfig, SimDisk};

use super::super::LogGcConfig;
use super::harness::{CollectorHarness, SplitMix64};

const SECONDS_PER_HOUR: f64 = 3_600.0;
const SIMULATED_SECONDS: u64 = 8 * 3_600;
const MESSAGES_PER_SECOND: u64 = 20;
const MESSAGES_PER_SEGMENT: usize = 256;
const MIN_SEGMENT_AGE_SECONDS: u64 = 60;
/// Data size that makes a record 1 KiB, including the header and the context or digest.
const BODY_BYTES: usize = 1_024 - 64;

/// Samples a message lifetime: 95% leave in about 2 s, 4% in about half an hour, 1% within five
/// days.
fn sample_normal_lifetime_secs(rng: &mut SplitMix64, _now: f64) -> f64 {
    let kind = rng.next_f64();
    let exponential = |rng: &mut SplitMix64, mean: f64| -mean * (1.0 - rng.next_f64()).ln();
    if kind < 0.95 {
        exponential(rng, 2.0)
    } else if kind < 0.99 {
        exponential(rng, 1_800.0)
    } else {
        SECONDS_PER_HOUR + rng.next_f64() * (120.0 * SECONDS_PER_HOUR - SECONDS_PER_HOUR)
    }
}

/// Samples a message lifetime in seconds with a two-hour outage: 30% of the messages that arrive
/// during the outage stay queued until it ends.
fn sample_outage_lifetime_secs(rng: &mut SplitMix64, now: f64) -> f64 {
    if now > 2.0 * SECONDS_PER_HOUR && now < 4.0 * SECONDS_PER_HOUR && rng.next_f64() < 0.3 {
        return 4.0 * SECONDS_PER_HOUR - now - 1_200.0 * (1.0 - rng.next_f64()).ln();
    }
    sample_normal_lifetime_secs(rng, now)
}

/// Samples a message lifetime in seconds with a throttling destination: 40% of the messages wait
/// for up to two hours.
fn sample_throttled_lifetime_secs(rng: &mut SplitMix64, now: f64) -> f64 {
    if rng.next_f64() < 0.4 {
        return rng.next_f64() * 2.0 * SECONDS_PER_HOUR;
    }
    sample_normal_lifetime_secs(rng, now)
}

type MessageLifetimeSampler = fn(&mut SplitMix64, f64) -> f64;

/// Workloads with the expected amplification at thresholds of 25% and 50%, from an independent
/// Python model with the same parameters (20 units per second, 8 h, 256 units per segment, 60 s, no
/// sorting by exit time, seed 1). The model in this file is validated against these.
const WORKLOADS: [(&str, MessageLifetimeSampler, [f64; 2]); 3] = [
    (
        "95% 2 s, 4% 30 min, 1% to 5 days",
        sample_normal_lifetime_secs,
        [1.058, 1.081],
    ),
    (
        "30% parked in a 2 h outage",
        sample_outage_lifetime_secs,
        [1.121, 1.219],
    ),
    (
        "40% throttled, 0 to 2 h",
        sample_throttled_lifetime_secs,
        [1.275, 1.753],
    ),
];

/// Percent by which two runs of the write amplification model may differ when they use different
/// random numbers.
const MODEL_TOLERANCE_PERCENT: f64 = 3.0;

/// Measures the write amplification of the real log and collector.
fn measure_amplification(
    workload: MessageLifetimeSampler,
    threshold: u8,
) -> Result<f64, Box<dyn std::error::Error>> {
    let log = LogConfig {
        // Extra space for the header, STATE records and batch padding.
        segment_bytes: MESSAGES_PER_SEGMENT as u64 * 1_024 + 16 * 1_024,
        max_entry_bytes: 64 << 10,
        batch_bytes: 256 << 10,
        background: false,
        ..LogConfig::new(ClusterId([7; 16]), 42)
    };
    let config = LogGcConfig {
        live_threshold_percent: Some(threshold),
        min_age_ms: MIN_SEGMENT_AGE_SECONDS * 1_000,
        step_bytes: 64 << 10,
        ..LogGcConfig::default()
    };
    let mut harness = CollectorHarness::new(SimDisk::new(8 << 30, 1), log, config);
    let mut rng = SplitMix64(1);
    let mut deaths = BinaryHeap::new();
    for second in 0..SIMULATED_SECONDS {
        harness.now_ms = second * 1_000;
        while deaths.peek().is_some_and(|Reverse((at, _))| *at <= second) {
            if let Some(Reverse((_, id))) = deaths.pop() {
                harness.settle_message(id);
            }
        }
        for id in harness.append_many(1, BODY_BYTES, MESSAGES_PER_SECOND as usize)? {
            let life = workload(&mut rng, second as f64);
            deaths.push(Reverse(((second as f64 + life).ceil() as u64, id)));
        }
        if second % 2 == 0 {
            harness.flush();
        }
        while harness.run_gc_step()? {}
        harness.apply_pending_moves();
    }
    harness.verify_bodies()?;
    Ok(1.0 + harness.moved as f64 / harness.appended as f64)
}

/// Computes the write amplification in a simplified model. Segments hold 256 messages, and are
/// considered for collection at an age of 60 s and every 60 s after that.
fn model_amplification(workload: MessageLifetimeSampler, threshold: f64) -> f64 {
    #[derive(Default)]
    struct Segment {
        units: usize,
        live: BTreeMap<u64, ()>,
        generation: u32,
        sealed: bool,
    }
    #[derive(Default)]
    struct AmplificationModel {
        segments: BTreeMap<u64, Segment>,
        open: BTreeMap<u32, u64>,
        segment_of_unit: BTreeMap<u64, u64>,
        scheduled_checks: BinaryHeap<Reverse<(u64, u64)>>,
        next: u64,
        written: u64,
    }
    impl AmplificationModel {
        fn write_message(&mut self, unit: u64, generation: u32, now: u64) {
            let open = self.open.get(&generation).copied();
            let full = open.is_none_or(|id| self.segments[&id].units >= MESSAGES_PER_SEGMENT);
            let id = if full {
                if let Some(full) = open {
                    if let Some(segment) = self.segments.get_mut(&full) {
                        segment.sealed = true;
                    }
                    self.scheduled_checks
                        .push(Reverse((now + MIN_SEGMENT_AGE_SECONDS, full)));
                }
                self.next += 1;
                self.open.insert(generation, self.next);
                self.next
            } else {
                open.unwrap_or_default()
            };
            let segment = self.segments.entry(id).or_default();
            segment.generation = generation;
            segment.units += 1;
            segment.live.insert(unit, ());
            self.segment_of_unit.insert(unit, id);
            self.written += 1;
        }
    }
    let (mut it, mut rng) = (AmplificationModel::default(), SplitMix64(1));
    let mut deaths = BinaryHeap::new();
    let mut units = 0;
    for second in 0..SIMULATED_SECONDS {
        while deaths.peek().is_some_and(|Reverse((at, _))| *at <= second) {
            if let Some(Reverse((_, unit))) = deaths.pop()
                && let Some(id) = it.segment_of_unit.remove(&unit)
                && let Some(segment) = it.segments.get_mut(&id)
            {
                segment.live.remove(&unit);
                if segment.sealed && segment.live.is_empty() {
                    it.segments.remove(&id);
                }
            }
        }
        for _ in 0..MESSAGES_PER_SECOND {
            units += 1;
            let life = workload(&mut rng, second as f64);
            it.write_message(units, 0, second);
            deaths.push(Reverse(((second as f64 + life).ceil() as u64, units)));
        }
        while it
            .scheduled_checks
            .peek()
            .is_some_and(|Reverse((at, _))| *at <= second)
        {
            let Some(Reverse((_, id))) = it.scheduled_checks.pop() else {
                break;
            };
            let Some(segment) = it.segments.get(&id) else {
                continue;
            };
            if (segment.live.len() as f64) < threshold * segment.units as f64 {
                let generation = segment.generation + 1;
                let live: Vec<u64> = segment.live.keys().copied().collect();
                live.into_iter()
                    .for_each(|unit| it.write_message(unit, generation, second));
                it.segments.remove(&id);
            } else {
                it.scheduled_checks
                    .push(Reverse((second + MIN_SEGMENT_AGE_SECONDS, id)));
            }
        }
    }
    it.written as f64 / units as f64
}

#[test]
#[ignore = "a measurement: minutes, and only worth its time with --release"]
fn measured_amplification_matches_model() -> Result<(), Box<dyn std::error::Error>> {
    println!(
        "{:34} {:>9} {:>6} {:>6} {:>6}",
        "workload", "threshold", "real", "design", "diff"
    );
    let mut worst: f64 = 0.0;
    for (name, workload, published) in WORKLOADS {
        for (threshold, published) in [25, 50].into_iter().zip(published) {
            let real = measure_amplification(workload, threshold)?;
            let diff = (real / published - 1.0) * 100.0;
            println!("{name:34} {threshold:>8}% {real:>6.3} {published:>6.3} {diff:>5.1}%");
            worst = worst.max(diff.abs());
        }
    }
    assert!(worst < 15.0, "{worst:.1} % off the model of the design");
    Ok(())
}

/// Checks the model against the reference values. Takes a few seconds with `--release`, and minutes
/// without.
#[test]
#[ignore = "it belongs to the measurement above"]
fn amplification_model_matches_reference() {
    for (name, workload, published) in WORKLOADS {
        for (threshold, published) in [25.0, 50.0].into_iter().zip(published) {
            let here = model_amplification(workload, threshold / 100.0);
            let diff = (here / published - 1.0) * 100.0;
            println!("{name:34} {threshold:>8}% {here:>6.3} {published:>6.3} {diff:>5.1}%");
            assert!(diff.abs() < MODEL_TOLERANCE_PERCENT, "{name}: {diff:.1} %");
        }
    }
}
