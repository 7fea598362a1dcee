//! A Postfix that accepts mail for an unknown user, and bounces it to the signed return path.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use anyhow::{Result, ensure};
use harness::name_server::nxdomain_server_address;
use harness::net::free_address;
use harness::postfix::{Postfix, has_postfix};
use harness::smtp::SmtpSession;
use harness::wait::poll_until;

use super::next_hops::mailbox_config;
use super::world::{new_relay, relay_domain_yaml};

#[test]
fn a_late_bounce_of_postfix_becomes_an_event_and_reaches_the_sender() -> Result<()> {
    if !has_postfix() {
        return Ok(());
    }

    let dir = tempfile::tempdir_in("/var/tmp")?;
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755))?;
    let at = |name: &str| dir.path().join(name);
    let relay = new_relay(&nxdomain_server_address())?;
    let (edge, back) = (relay.smtp_address().to_string(), free_address()?);
    let users = "/^alice@example\\.com$/ alice/\n/^sender@origin\\.test$/ sender/\n";
    let mut setup = mailbox_config(&at("back"), &back, "example.com, origin.test", users)?
        .with_parameter("smtpd_reject_unlisted_recipient", "no")
        .with_parameter("relayhost", &format!("[{}", edge.replace(':', "]:")));
    setup.log = true;
    let postfix = Postfix::start(&at("back"), &setup, |name| Command::new(name))?;
    let outbound = "networks: [127.0.0.0/8], returnPath: {domain: bounces.origin.test}";
    let resources = relay_domain_yaml("example.com", &back, "")
        + &relay_domain_yaml("origin.test", &back, outbound);
    relay.write_file("world.yaml", resources)?;
    let _up = relay.start(&[])?;

    let logs = || relay.read_log() + &postfix.read_log();
    let postroad = |arguments: &str| relay.run(&Vec::from_iter(arguments.split(' ')));
    let send = |to: &str| {
        postroad(&format!(
            "send --hostname client.test --server {edge} --from sender@origin.test --to {to}"
        ))
    };
    let has = |user: &str, text: &str| {
        let files = fs::read_dir(at(&format!("back/mail/{user}/new")));
        files
            .into_iter()
            .flatten()
            .flatten()
            .any(|file| fs::read_to_string(file.path()).is_ok_and(|mail| mail.contains(text)))
    };
    ensure!(
        poll_until(|| SmtpSession::open(&back).is_ok()),
        "{}",
        logs()
    );
    // Keep sending until return paths are signed. A new cluster signs them only after it has
    // upgraded its storage format.
    let signs = || send("alice@example.com").is_ok() && has("alice", "Return-Path: <pr1-");
    ensure!(poll_until(signs), "{}", logs());

    send("gone@example.com")?;
    ensure!(
        poll_until(|| has("sender", "X-Postfix; unknown user")),
        "{}",
        logs()
    );
    let trace = || postroad("trace --to gone@example.com -o json");
    let is_recorded = || {
        trace().is_ok_and(|output| {
            output.contains("late_bounce") && output.contains("unknown_recipient")
        })
    };
    ensure!(poll_until(is_recorded), "{:?}\n{}", trace(), logs());
    Ok(())
}
