//! Tests a real rspamd as the milter of `postroad up`. It adds its header field, is killed under
//! load, and restarts.

use std::fs;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use harness::child::{Process, start_with_log_file};
use harness::needs::has_programs;
use harness::process::client::SubmissionOutcome;
use harness::process::sink::ReceivedMessage;
use harness::process::{LoadGenerator, MailWorkload};
use harness::wait::poll_until;
use message::Digest;
use rustix::process::{Pid, Signal, kill_process_group};
use tempfile::TempDir;

use super::site::DnsTestEnv;

const PROGRAMS: [&str; 3] = ["knotd", "openssl", "rspamd"];
/// The header field that rspamd adds to a message whose score reaches `add_header`.
const SPAM_HEADER: &[u8] = b"X-Spam: Yes\r\n";
/// Attempts in each phase (before, during and after the outage): several for each of the ten
/// connections.
const SUBMISSION_ATTEMPTS_PER_PHASE: usize = 100;

/// An rspamd without modules, so it needs no network, and with one rule that marks every message.
pub struct Rspamd {
    process: Option<Process>,
    dir: TempDir,
}

impl Rspamd {
    /// Starts rspamd and waits until it listens.
    pub fn start() -> Result<Rspamd> {
        let dir = tempfile::tempdir()?;
        let (at, names) = (
            dir.path().display(),
            harness::name_server::nxdomain_server_address(),
        );
        let config = format!(
            r#"options {{ filters = ""; disable_hyperscan = true; pidfile = "{at}/pid"; tempdir = "{at}"; url_tld = "{at}/suffixes";
                         hs_cache_dir = "{at}"; dns {{ nameserver = ["{names}"]; }} }}
            logging {{ type = "console"; level = "error"; }}
            actions {{ reject = 15; add_header = 6; }}
            lua = "{at}/rule.lua";
            worker "rspamd_proxy" {{ bind_socket = "{at}/milter"; milter = yes; count = 1; upstream "local" {{ default = yes; self_scan = yes; }} }}
            "#
        );
        let rule = "rspamd_config.EVERY = {score = 7, callback = function() return true end}";
        for (name, text) in [
            ("rspamd.conf", &*config),
            ("rule.lua", rule),
            ("suffixes", "test\n"),
        ] {
            fs::write(dir.path().join(name), text)?;
        }
        let mut rspamd = Rspamd { process: None, dir };
        rspamd.spawn_and_wait()?;
        Ok(rspamd)
    }

    /// Returns the EdgePool `milters` field for this rspamd.
    pub fn milter_config(&self, on_failure: &str) -> String {
        let at = self.dir.path().display();
        format!(
            "milters: [{{name: rspamd, address: \"unix:{at}/milter\", onFailure: {on_failure}}}]"
        )
    }

    fn is_listening(&self) -> bool {
        UnixStream::connect(self.dir.path().join("milter")).is_ok()
    }

    fn spawn_and_wait(&mut self) -> Result<()> {
        let dir = self.dir.path();
        let mut command = Command::new("rspamd");
        command
            .args(["--no-fork", "--insecure", "-c"])
            .arg(dir.join("rspamd.conf"));
        let process = start_with_log_file(dir, "rspamd", &mut command);
        self.process = Some(process.context("install it, on Debian with: apt-get install rspamd")?);
        ensure!(
            poll_until(|| self.is_listening()),
            "rspamd does not listen:\n{}",
            fs::read_to_string(dir.join("rspamd.log"))?
        );
        Ok(())
    }

    /// Sends SIGKILL to rspamd and its workers.
    fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            // The process may have exited already.
            let _ = kill_process_group(Pid::from_child(process.child()), Signal::KILL);
        }
    }
}

impl Drop for Rspamd {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns whether a delivered message has rspamd's header field. Fails if anything else was
/// changed.
fn has_spam_header(copy: &ReceivedMessage, sent: &[u8]) -> Result<bool> {
    let rest = &copy.prefix[copy.received_field.end..];
    let mark = rest
        .windows(SPAM_HEADER.len())
        .position(|window| window == SPAM_HEADER);
    let expected = mark.map_or(sent.to_vec(), |at| {
        [&sent[..at], SPAM_HEADER, &sent[at..]].concat()
    });
    ensure!(
        copy.rest_len_and_digest == (expected.len(), Digest::compute(&expected)),
        "the content was changed:\n{}",
        String::from_utf8_lossy(&copy.prefix)
    );
    Ok(mark.is_some())
}

/// Message outcomes of one outage test.
#[derive(Debug, Default)]
struct OutageMessageCounts {
    marked: usize,
    unmarked: usize,
    deferred: usize,
    released: usize,
}

/// Kills and restarts rspamd under load, with `on_failure` as the milter's `onFailure` setting.
/// Checks that accepted mail arrives once and intact, with rspamd's header field if rspamd was
/// running.
fn run_rspamd_outage_test(on_failure: &str) -> Result<OutageMessageCounts> {
    let site = DnsTestEnv::start(&[])?;
    let mut rspamd = Rspamd::start()?;
    let relay = site.start_relay("Report", &rspamd.milter_config(on_failure), "")?;
    let _inside = site.runtime.enter();
    let mut load = MailWorkload::new(u64::MAX, &["home.test"]);
    load.pause = Duration::from_millis(20);
    let mut client = LoadGenerator::start_with_addresses(vec![relay.relay.smtp_address()], load);
    let wait_for_attempts = || {
        let attempts = || client.attempt_log.attempts().values().flatten().count();
        let enough = attempts() + SUBMISSION_ATTEMPTS_PER_PHASE;
        ensure!(
            poll_until(|| attempts() >= enough),
            "mail stands still:\n{}",
            relay.log_tail()
        );
        Ok(())
    };
    wait_for_attempts()?;
    let killed = Instant::now();
    rspamd.kill();
    ensure!(
        poll_until(|| !rspamd.is_listening()),
        "rspamd still listens"
    );
    wait_for_attempts()?;
    rspamd.spawn_and_wait()?;
    let back = Instant::now();
    wait_for_attempts()?;
    site.runtime.block_on(client.stop());

    let mut counts = OutageMessageCounts::default();
    // The IDs that got 250, each with whether rspamd ran throughout the attempt.
    let mut accepted = Vec::new();
    for (id, attempts) in client.attempt_log.attempts() {
        for attempt in attempts {
            let ran = attempt.ended < killed || attempt.opened > back;
            match attempt.outcome {
                SubmissionOutcome::Acked => accepted.push((id, ran)),
                SubmissionOutcome::Refused(reply) if !ran && reply.starts_with("451 4.3.0") => {
                    counts.deferred += 1
                }
                other => anyhow::bail!("message {id}: {other:?}\n{}", relay.log_tail()),
            }
        }
    }
    let has_arrived = |id: &u64| site.sink.first_accepted_at(*id).is_some();
    if on_failure == "Hold" {
        poll_until(|| accepted.iter().all(|(id, ran)| !ran || has_arrived(id)));
        for (id, copies) in site.sink.received_by_message_id() {
            let marked = has_spam_header(&copies[0], &client.load.message_content(id))?;
            ensure!(marked, "message {id} was neither scanned nor held");
        }
        let answer = relay
            .relay
            .run(&["queue", "release", "--state", "held", "--yes", "-o", "json"])?;
        let done = serde_json::from_str::<serde_json::Value>(&answer)?["done"].as_u64();
        counts.released = done.context(answer)?.try_into()?;
    }
    poll_until(|| accepted.iter().all(|(id, _)| has_arrived(id)));
    let mut arrived = site.sink.received_by_message_id();
    for (id, ran) in &accepted {
        let copies = arrived.remove(id).unwrap_or_default();
        ensure!(
            copies.len() == 1,
            "message {id} arrived {} times:\n{}",
            copies.len(),
            relay.log_tail()
        );
        if has_spam_header(&copies[0], &client.load.message_content(*id))? {
            counts.marked += 1
        } else {
            ensure!(!ran, "message {id} has no mark, though rspamd ran");
            counts.unmarked += 1;
        }
    }
    ensure!(
        arrived.is_empty(),
        "these arrived without a 250: {:?}",
        arrived.keys()
    );
    println!(
        "{on_failure}: {} got 250 and arrived once; {counts:?}",
        accepted.len()
    );
    Ok(counts)
}

#[test]
#[ignore = "needs rspamd and knot"]
fn under_defer_clients_try_again_and_nothing_passes_unscanned() -> Result<()> {
    if !has_programs(&PROGRAMS) {
        return Ok(());
    }
    let counts = run_rspamd_outage_test("Defer")?;
    ensure!(counts.deferred > 0 && counts.unmarked == 0, "{counts:?}");
    Ok(())
}

#[test]
#[ignore = "needs rspamd and knot"]
fn under_accept_mail_passes_unscanned() -> Result<()> {
    if !has_programs(&PROGRAMS) {
        return Ok(());
    }
    let counts = run_rspamd_outage_test("Accept")?;
    ensure!(counts.deferred == 0 && counts.unmarked > 0, "{counts:?}");
    Ok(())
}

#[test]
#[ignore = "needs rspamd and knot"]
fn under_hold_unscanned_mail_waits_until_it_is_released() -> Result<()> {
    if !has_programs(&PROGRAMS) {
        return Ok(());
    }
    let counts = run_rspamd_outage_test("Hold")?;
    let held = counts.unmarked > 0 && counts.released == counts.unmarked;
    ensure!(counts.deferred == 0 && held, "{counts:?}");
    Ok(())
}
