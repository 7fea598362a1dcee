//! Runs typical relay configurations in a real Postfix and, after `postroad import postfix`, in
//! Postroad, and compares what becomes of the same messages.
//!
//! Each configuration is a YAML file in `postfix_import/`:
//!
//! * `main`: the lines of `main.cf`. `%DIR%` is the directory of the tables, and `%relay%`,
//!   `%second%` and `%third%` are three next hops, as `[127.0.0.1]:PORT`.
//! * `tables`: the source of each table, by file name.
//! * `messages`: `from` and `to` for the envelope, optionally a `header`, and the `outcome` with
//!   Postfix. `show` names further fields for the outcome. `differs` has the `setting` for which
//!   the import must name a difference, and the `outcome` with Postroad.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use harness::child::run;
use harness::name_server::nxdomain_server_address;
use harness::net::free_address;
use harness::postfix::{Postfix, PostfixConfig, has_postfix};
use harness::program::program;
use harness::relay::Relay;
use harness::smtp::SmtpSession;
use harness::wait::poll_until;
use message::header::split_fields;
use serde_json::Value;

use super::recording_hop::{NextHops, Transaction};

/// The outcomes in the import's report that tell the administrator of a difference.
const NAMED_DIFFERENCES: [&str; 3] = ["restriction", "not_carried", "differs"];

/// One configuration, with its next hops and its directory.
struct Comparison {
    config: Value,
    next_hops: NextHops,
    /// Where Postfix listens, and after it Postroad.
    listen: String,
    dir: tempfile::TempDir,
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn sorted_lines(value: &Value) -> Vec<&str> {
    let mut lines: Vec<&str> = list(value).iter().map(text).collect();
    lines.sort_unstable();
    lines
}

impl Comparison {
    fn load(name: &str) -> Result<Comparison> {
        // Postfix's unprivileged processes often cannot enter the build directory.
        let dir = tempfile::Builder::new()
            .prefix("postroad-interop-")
            .tempdir_in("/var/tmp")?;
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755))?;
        let configs = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/interop/postfix_import");
        let yaml = fs::read_to_string(configs.join(format!("{name}.yaml")))?;
        let mut yaml = yaml.replace("%DIR%", &dir.path().to_string_lossy());
        let mut next_hops = NextHops::new();
        for name in ["relay", "second", "third"] {
            let address = format!("[127.0.0.1]:{}", next_hops.start(name));
            yaml = yaml.replace(&format!("%{name}%"), &address);
        }
        Ok(Comparison {
            config: serde_saphyr::from_str(&yaml)?,
            next_hops,
            listen: free_address()?,
            dir,
        })
    }

    /// Returns the outcome of each message with Postfix, and writes its settings to files.
    fn run_postfix(&self) -> Result<Vec<Vec<String>>> {
        let (dir, listen) = (self.dir.path(), &self.listen);
        let (main, etc) = (text(&self.config["main"]), dir.join("postfix/etc"));
        let mut setup = PostfixConfig::new(listen);
        setup.log = true;
        // Debian's master.cf has this transport, which `relay_domains` uses.
        setup.services.push("relay unix - - n - - smtp".into());
        for line in main.lines() {
            let (name, value) = line.split_once('=').context("expected name = value")?;
            setup = setup.with_parameter(name.trim(), value.trim());
        }
        let tables = self.config["tables"].as_object();
        for (name, source) in tables.into_iter().flatten() {
            fs::write(dir.join(name), text(source))?;
        }
        // Postfix opens a table when the first client needs it, so they can be compiled afterwards.
        let postfix = Postfix::start(&dir.join("postfix"), &setup, |name| Command::new(name))?;
        for (name, _) in tables.into_iter().flatten() {
            let table = format!("hash:{}", dir.join(name).display());
            if main.contains(&table) {
                let is_aliases = name == "aliases";
                let compiler = if is_aliases { "postalias" } else { "postmap" };
                run(Command::new(compiler).arg("-c").arg(&etc).arg(table))?;
            }
        }
        for (flag, file) in [("-n", "postconf"), ("-M", "master")] {
            let settings = run(Command::new("postconf").arg("-c").arg(&etc).arg(flag))?;
            fs::write(dir.join(file), settings)?;
        }
        // A listing can miss a message that moves between queues, but the log cannot.
        let is_idle = |accepted: usize| {
            let log = postfix.read_log();
            let queued = log.matches(": message-id=").count();
            queued >= accepted && log.matches(": removed").count() >= queued
        };
        let outcomes = self.send_messages(listen, is_idle);
        outcomes.with_context(|| format!("with Postfix:\n{}", postfix.read_log()))
    }

    /// Imports the configuration and returns the report.
    fn import(&self) -> Result<Value> {
        let dir = self.dir.path();
        let output = Command::new(program()?)
            .args(["import", "postfix", "--json"])
            .arg(dir.join("postconf"))
            .arg("--master")
            .arg(dir.join("master"))
            .arg("--out")
            .arg(dir.join("imported"))
            .output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        let report: Value = serde_json::from_slice(&output.stdout).context(errors.to_string())?;
        let mut findings = list(&report["findings"]).iter();
        let lost_restriction = findings.any(|finding| finding["outcome"] == "restriction");
        ensure!(
            output.status.success() != lost_restriction,
            "{}: {errors}{report:#}",
            output.status
        );
        Ok(report)
    }

    /// Returns the outcome of each message with Postroad.
    fn run_postroad(&self) -> Result<Vec<Vec<String>>> {
        let mut relay = Relay::new(program()?, &nxdomain_server_address())?;
        relay.launcher.current_dir(&self.dir);
        fs::write(self.dir.path().join("ca.pem"), &self.next_hops.certificate)?;
        let flags = [
            "-f",
            "imported",
            "--tls-ca",
            "ca.pem",
            "--listen",
            &self.listen,
        ];
        let _up = relay.start_without_files(&flags)?;
        let list = || relay.run(&["queue", "list", "-o", "json"]);
        let outcomes =
            self.send_messages(&self.listen, |_| list().is_ok_and(|it| !it.contains('@')));
        outcomes.with_context(|| format!("with Postroad:\n{}", relay.read_log()))
    }

    /// Sends all messages and returns their outcomes, one sorted line for each recipient. `is_idle`
    /// gets the number of accepted messages, and tells whether they have left the queue.
    fn send_messages(
        &self,
        server: &str,
        is_idle: impl Fn(usize) -> bool,
    ) -> Result<Vec<Vec<String>>> {
        let greets = || SmtpSession::open(server).is_ok();
        ensure!(poll_until(greets), "no greeting");
        let messages = list(&self.config["messages"]);
        let (mut outcomes, mut accepted) = (Vec::new(), 0);
        for (number, message) in messages.iter().enumerate() {
            let refused = send_message(server, number, message)?;
            accepted += usize::from(refused.len() < list(&message["to"]).len());
            let refused = refused.iter().map(|to| format!("refused {to}"));
            outcomes.push(refused.collect::<Vec<_>>());
        }
        let is_done = poll_until(|| is_idle(accepted));
        ensure!(is_done, "mail stays in the queue");
        for transaction in self.next_hops.take_accepted() {
            // Bounces have a subject of their own.
            if let Ok(number) = field_values(&transaction, "Subject").parse::<usize>() {
                outcomes[number].extend(describe(&transaction, &messages[number]));
            }
        }
        outcomes.iter_mut().for_each(|lines| lines.sort());
        Ok(outcomes)
    }
}

/// Sends a message and returns the recipients that were refused at any stage of the transaction.
fn send_message<'a>(server: &str, number: usize, message: &'a Value) -> Result<Vec<&'a str>> {
    let from = text(&message["from"]);
    let all: Vec<&str> = list(&message["to"]).iter().map(text).collect();
    let mut session = SmtpSession::open(server)?;
    session.expect("EHLO client.test", 250)?;
    let mut accepts = |command: String| -> Result<bool> {
        Ok(session.send_command(&command)?.starts_with(['2', '3']))
    };
    if !accepts(format!("MAIL FROM:<{from}>"))? {
        return Ok(all);
    }
    let mut refused = Vec::new();
    for to in &all {
        if !accepts(format!("RCPT TO:<{to}>"))? {
            refused.push(*to);
        }
    }
    let header = message["header"].as_str();
    let header = header.map_or(format!("From: {from}"), |header| header.trim().to_owned());
    let content = format!("{header}\nSubject: {number}\n\ntext\n.").replace('\n', "\r\n");
    let is_queued = refused.len() < all.len() && accepts("DATA".into())? && accepts(content)?;
    Ok(if is_queued { refused } else { all })
}

/// Returns the values of the fields with this name, separated by commas.
fn field_values(transaction: &Transaction, name: &str) -> String {
    let content = transaction.message.text();
    let header = content.split("\r\n\r\n").next();
    let values: Vec<_> = split_fields(header.unwrap_or_default().as_bytes())
        .filter(|field| field.has_name(name.as_bytes()))
        .map(|field| String::from_utf8_lossy(field.value.trim_ascii()))
        .collect();
    values.join(", ")
}

/// Returns one line for each recipient, because servers may group recipients differently.
fn describe(transaction: &Transaction, message: &Value) -> Vec<String> {
    let names = std::iter::once("From").chain(list(&message["show"]).iter().map(text));
    let fields = names.map(|name| format!("{name}={}", field_values(transaction, name)));
    let fields = fields.collect::<Vec<_>>().join("; ");
    let (next_hop, sender) = (&transaction.next_hop, &transaction.message.from);
    let line = |to| format!("{next_hop} gets <{sender}> to <{to}>; {fields}");
    transaction.message.to.iter().map(line).collect()
}

fn compare(name: &str) -> Result<()> {
    if !has_postfix() {
        return Ok(());
    }

    let comparison = Comparison::load(name)?;
    let with_postfix = comparison.run_postfix()?;
    let report = comparison.import()?;
    let with_postroad = comparison.run_postroad()?;
    let mut errors = Vec::new();
    for (number, message) in list(&comparison.config["messages"]).iter().enumerate() {
        let imported = message.get("differs").unwrap_or(message);
        for (server, got, expected) in [
            ("Postfix", &with_postfix[number], &message["outcome"]),
            ("Postroad", &with_postroad[number], &imported["outcome"]),
        ] {
            let expected = sorted_lines(expected);
            if *got != expected {
                errors.push(format!(
                    "message {number} with {server}: {got:#?}, expected {expected:#?}"
                ));
            }
        }
        let setting = &message["differs"]["setting"];
        let is_named = |finding: &Value| {
            finding["setting"] == *setting && NAMED_DIFFERENCES.contains(&text(&finding["outcome"]))
        };
        if message.get("differs").is_some() && !list(&report["findings"]).iter().any(is_named) {
            errors.push(format!("message {number}: no difference in {setting}"));
        }
    }
    let resources = fs::read_to_string(comparison.dir.path().join("imported/relay.yaml"))?;
    let findings = list(&report["findings"]).iter();
    let findings = findings.filter(|finding| finding["outcome"] != "no_effect");
    let findings: Vec<String> = findings.map(Value::to_string).collect();
    ensure!(
        errors.is_empty(),
        "{}\n{resources}\n{}",
        errors.join("\n"),
        findings.join("\n")
    );
    Ok(())
}

#[test]
fn null_client() -> Result<()> {
    compare("null_client")
}

macro_rules! slow_comparisons {
    ($($name:ident),*) => {$(
        #[test]
        #[ignore = "starts a Postfix and a relay of its own; tests/run --all runs it"]
        fn $name() -> Result<()> {
            compare(stringify!($name))
        }
    )*};
}

slow_comparisons!(
    relayhost_with_sasl,
    sender_dependent_relays,
    generic_maps,
    canonical_maps,
    virtual_aliases,
    local_aliases,
    header_checks,
    transport_maps,
    container_image,
    inbound_gateway
);
