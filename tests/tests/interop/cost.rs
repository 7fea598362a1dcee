//! Measures the cost of verification, milters, BDAT, MTA-STS and extreme messages in `postroad up`.
//! Figures are printed, not asserted. They are meaningful only with `SIZE=full`, a release build in
//! `POSTROAD_BIN`, and one test at a time.

use std::fs;
use std::ops::Range;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use harness::child::process_tree_cpu_time;
use harness::process::pick_by_test_size;
use harness::wait::poll_until;

use super::rspamd::Rspamd;
use super::site::{DIRECT_ENVELOPE, DnsTestEnv, SendOptions, SiteRelay, message_from_shop};
use super::world::relay_domain_yaml;

/// Concurrent clients, so that messages share log syncs as on a busy relay.
const CONCURRENT_CLIENTS: usize = 10;
/// Wait for the allocator to release memory freed during startup, which would hide any growth.
const ALLOCATOR_SETTLE_TIME: Duration = Duration::from_secs(2);

/// Returns a 10 KiB message, including the header.
fn ordinary_message(fields: &str) -> String {
    let line = "The quick brown fox jumps over the lazy dog, and then it rests a while.\r\n";
    message_from_shop(fields, &line.repeat(138))
}

fn median(mut figures: Vec<f64>) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}

/// One benchmark configuration, with its own relay.
struct BenchmarkCase<'m> {
    name: &'static str,
    /// Index of the benchmark case that this one is compared with. The two differ in one setting.
    baseline_index: usize,
    relay: SiteRelay,
    envelope: SendOptions,
    message: &'m str,
    /// Results that `Authentication-Results` must contain, to prove that the measured work was
    /// done.
    results: &'static [&'static str],
}

impl BenchmarkCase<'_> {
    /// Sends one round and returns the CPU microseconds per message, from connection to delivery.
    fn measure_cpu_micros_per_message(&self, site: &DnsTestEnv, ids: Range<u64>) -> Result<f64> {
        let spent = || process_tree_cpu_time(&[self.relay.process.pid()]).as_secs_f64();
        let before = spent();
        thread::scope(|scope| {
            let client = |first| {
                let mut own = ids.clone().skip(first).step_by(CONCURRENT_CLIENTS);
                let send = |id| self.relay.send(self.envelope, id, self.message).map(drop);
                scope.spawn(move || own.try_for_each(send))
            };
            let clients: Vec<_> = (0..CONCURRENT_CLIENTS).map(client).collect();
            clients
                .into_iter()
                .try_for_each(|client| client.join().expect("no client panics"))
        })?;
        let arrived = poll_until(|| site.sink.distinct_message_count() as u64 == ids.end);
        ensure!(arrived, "not all mail arrived");
        Ok((spent() - before) * 1e6 / (ids.end - ids.start) as f64)
    }
}

#[test]
#[ignore = "a measurement; needs knot, dkimpy and rspamd"]
fn measure_cpu_per_message_with_each_feature() -> Result<()> {
    // CPU time is measured in ticks of 10 ms, so a full-size round sends enough messages to take
    // dozens of ticks.
    let (turns, messages) = pick_by_test_size((1, 20), (5, 800));
    let site = DnsTestEnv::start(&[])?;
    let rspamd = Rspamd::start()?;
    let plain = ordinary_message("");
    let signed = site.sign_with_dkimpy(&plain, "shop.test", "relaxed", &["rsa"])?;
    let inbound =
        |name, baseline, verification, pool: &str, message, results| -> Result<BenchmarkCase<'_>> {
            Ok(BenchmarkCase {
                name,
                baseline_index: baseline,
                relay: site.start_relay(verification, pool, "")?,
                envelope: DIRECT_ENVELOPE,
                message,
                results,
            })
        };
    let outbound = |name, baseline, mta_sts: &str| -> Result<BenchmarkCase<'_>> {
        let more = relay_domain_yaml(
            "shop.test",
            &format!("127.0.0.1:{}", site.sink.port),
            "networks: [127.0.0.0/8]",
        ) + "---\napiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {name: delivery}\n"
            + &format!("spec: {{mtaSts: {mta_sts}}}\n");
        let envelope = SendOptions {
            to: "bob@away.test",
            ..DIRECT_ENVELOPE
        };
        Ok(BenchmarkCase {
            name,
            baseline_index: baseline,
            relay: site.start_relay("Off", "", &more)?,
            envelope,
            message: &plain,
            results: &[],
        })
    };
    let steps = [
        inbound("verification Off", 0, "Off", "", &plain, &[])?,
        inbound(
            "verified, unsigned",
            0,
            "Report",
            "",
            &plain,
            &["iprev=pass", "spf=pass", "dmarc=pass"],
        )?,
        inbound(
            "verified, RSA 2048",
            1,
            "Report",
            "",
            &signed,
            &["dkim=pass"],
        )?,
        inbound(
            "Off, block list",
            0,
            "Off",
            "blockLists: [{zone: block.test}]",
            &plain,
            &[],
        )?,
        inbound(
            "Off, milter",
            0,
            "Off",
            &rspamd.milter_config("Defer"),
            &plain,
            &[],
        )?,
        BenchmarkCase {
            envelope: SendOptions {
                chunked: true,
                ..DIRECT_ENVELOPE
            },
            ..inbound("Off, BDAT", 0, "Off", "", &plain, &[])?
        },
        outbound("by MX, mtaSts Disabled", 6, "Disabled")?,
        outbound("by MX, mtaSts Enabled, no policy", 6, "Enabled")?,
    ];
    let mut sent = 0;
    let mut turn = |step: &BenchmarkCase<'_>, messages: u64| {
        sent += messages;
        let figure = step.measure_cpu_micros_per_message(&site, sent - messages..sent);
        figure.with_context(|| format!("{}:\n{}", step.name, step.relay.log_tail()))
    };
    // Uncounted warm-up round, which fills caches and opens connections.
    let warm = messages / 4;
    for (row, step) in (0..).zip(&steps) {
        turn(step, warm)?;
        let field = site.wait_for_auth_results(row * warm)?;
        let has_results = step.results.iter().all(|result| field.contains(result));
        ensure!(
            has_results && field.is_empty() == step.results.is_empty(),
            "{}: {field}",
            step.name
        );
    }
    let mut figures = vec![Vec::new(); steps.len()];
    for round in 0..turns {
        // Rotate the order in each round to avoid position bias.
        for row in (0..steps.len()).map(|row| (row + round) % steps.len()) {
            figures[row].push(turn(&steps[row], messages)?);
        }
    }
    println!(
        "{turns} turn(s) of {messages} messages of 10 KiB, a connection for each, answers of the DNS cached"
    );
    println!(
        "| step | median CPU of `up`, \u{b5}s a message | difference | to | turns |\n|---|---|---|---|---|"
    );
    for (step, own) in steps.iter().zip(&figures) {
        let figure = median(own.clone());
        let more = figure - median(figures[step.baseline_index].clone());
        println!(
            "| {} | {figure:.0} | {more:+.0} | {} | {own:.0?} |",
            step.name, steps[step.baseline_index].name
        );
    }
    Ok(())
}

/// Returns a message of nested multiparts with one line of text in the innermost.
fn nested_multipart_message(depth: usize) -> String {
    let kind = |n| format!("Content-Type: multipart/mixed; boundary=\"{n}b\"\r\n");
    let open: String = (1..depth)
        .map(|n| format!("--{}b\r\n{}\r\n", n - 1, kind(n)))
        .collect();
    let close: String = (0..depth).rev().map(|n| format!("--{n}b--\r\n")).collect();
    message_from_shop(
        &kind(0),
        &format!("{open}--{}b\r\n\r\nHello.\r\n{close}", depth - 1),
    )
}

/// Returns a relay's peak resident memory in KiB.
fn peak_rss_kib(relay: &SiteRelay) -> Result<f64> {
    let status = fs::read_to_string(format!("/proc/{}/status", relay.process.pid()))?;
    let mut words = status
        .split_whitespace()
        .skip_while(|word| *word != "VmHWM:");
    Ok(words.nth(1).context("no VmHWM")?.parse()?)
}

#[test]
#[ignore = "a measurement; needs knot, dkimpy and rspamd"]
fn measure_time_and_memory_of_extreme_messages() -> Result<()> {
    let turns = pick_by_test_size(1, 3);
    let site = DnsTestEnv::start(&[])?;
    let rspamd = Rspamd::start()?;
    let sign = |message: &str, selectors: &[&str]| {
        site.sign_with_dkimpy(message, "shop.test", "relaxed", selectors)
    };
    let selectors: Vec<String> = (0..100).map(|n| format!("s{n}.many")).collect();
    let selectors: Vec<&str> = selectors.iter().map(String::as_str).collect();
    let fields: String = (0..10_000).map(|n| format!("X-Field-{n}: a\r\n")).collect();
    let messages = [
        ("ordinary", sign(&ordinary_message(""), &["rsa"])?),
        ("100 signatures", sign(&ordinary_message(""), &selectors)?),
        (
            "10,000 header fields",
            sign(&ordinary_message(&fields), &["rsa"])?,
        ),
        (
            "500 nested parts",
            sign(&nested_multipart_message(500), &["rsa"])?,
        ),
    ];
    println!(
        "medians of {turns} turn(s), each with a new `up`; all messages are signed, verified and delivered"
    );
    println!(
        "| message | KiB | milter | ms from first octet to 250 | peak memory, KiB | its growth | growth in each turn |\n|---|---|---|---|---|---|---|"
    );
    let mut id = 0;
    for (milter, pool) in [
        ("none", String::new()),
        ("rspamd", rspamd.milter_config("Defer")),
    ] {
        for (name, message) in &messages {
            let (mut times, mut peaks, mut growths) = (Vec::new(), Vec::new(), Vec::new());
            for _ in 0..turns {
                let relay = site.start_relay("Report", &pool, "")?;
                let mut pass = |message: &str| -> Result<f64> {
                    id += 1;
                    let took = relay.send(DIRECT_ENVELOPE, id, message)?;
                    let field = site
                        .wait_for_auth_results(id)
                        .with_context(|| relay.log_tail())?;
                    ensure!(field.contains("dkim=pass"), "{name}: {field}");
                    Ok(took.as_secs_f64() * 1e3)
                };
                // Warm up, so that one-time costs are not counted.
                pass(&messages[0].1)?;
                thread::sleep(ALLOCATOR_SETTLE_TIME);
                pass(&messages[0].1)?;
                // Reset the peak to the current resident size.
                fs::write(format!("/proc/{}/clear_refs", relay.process.pid()), "5")?;
                let before = peak_rss_kib(&relay)?;
                times.push(pass(message)?);
                let after = peak_rss_kib(&relay)?;
                peaks.push(after);
                // Clamp at zero, because Linux counts resident pages approximately and the peak can
                // appear to fall.
                growths.push((after - before).max(0.0));
            }
            let (kib, time, growth) =
                (message.len() / 1024, median(times), median(growths.clone()));
            let peak = median(peaks);
            println!(
                "| {name} | {kib} | {milter} | {time:.1} | {peak:.0} | {growth:.0} | {growths:.0?} |"
            );
        }
    }
    Ok(())
}
