//! Inbound verification through `postroad up` to Postfix, with Knot as the name server: which mail
//! is marked and which is rejected.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use harness::needs::has_programs;
use harness::net::free_address;
use harness::postfix::has_postfix;
use harness::smtp::SmtpSession;
use harness::wait::poll_until;

use test_support::knot;

use super::next_hops::{MailServerKind, NextHopServer};
use super::signatures::DkimTestKey;
use super::world::{new_relay, relay_domain_yaml};
use knot::Knot;

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const MAILBOX_USERS: [&str; 3] = ["genuine", "marked", "mixed"];

fn sample_message_from(from: &str) -> String {
    format!(
        "From: <{from}>\nTo: <someone@strict.test>\nSubject: hello\nDate: Thu, 01 Jan 2026 00:00:00 +0000\n\
         Message-ID: <1@origin.test>\n\nHello.\n"
    )
}

/// Returns the values of a message's Authentication-Results header fields, each unfolded to one
/// line.
pub fn auth_results_fields(message: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(message)
        .replace("\n\t", " ")
        .replace("\n ", " ");
    let fields = text.lines().take_while(|line| !line.is_empty());
    let fields = fields.filter_map(|line| line.strip_prefix("Authentication-Results: "));
    fields.map(str::to_owned).collect()
}

#[test]
fn forgery_is_rejected_only_if_all_recipients_enforce() -> Result<()> {
    if !(has_postfix() && has_programs(&["aiosmtpd", "knotd", "openssl", "swaks"])) {
        return Ok(());
    }
    let key = DkimTestKey::new("origin.test")?;
    let zone = format!(
        "@ NS ns1\nns1 A 127.0.0.1\norigin TXT \"v=spf1 ip4:127.0.0.1 -all\"\ns._domainkey.origin TXT \"{}\"\n\
         _dmarc.origin TXT \"v=DMARC1; p=reject\"\nbank TXT \"v=spf1 -all\"\n_dmarc.bank TXT \"v=DMARC1; p=reject\"\n",
        key.txt_record
    );
    let port = knot::free_port_if_installed(&[LOOPBACK]).context("knotd is missing")?;
    let _knot = Knot::start(
        LOOPBACK,
        port,
        &[("test", &zone), ("arpa", "@ NS ns1.test.\n")],
    );
    let dir = tempfile::Builder::new()
        .prefix("postroad-interop-")
        .tempdir_in("/var/tmp")?;
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755))?;
    let back = dir.path().join("back");
    fs::create_dir(&back)?;
    let users = MAILBOX_USERS.map(str::to_owned);
    let postfix = NextHopServer::start(MailServerKind::Postfix, &back, free_address()?, &users)?;
    let strict = NextHopServer::start(
        MailServerKind::Aiosmtpd,
        &dir.path().join("strict"),
        free_address()?,
        &users,
    )?;
    let enforcing = relay_domain_yaml("strict.test", &strict.address, "");
    let resources = relay_domain_yaml("postfix.test", &postfix.address, "")
        + &enforcing.replace("inbound: {", "inbound: {verification: Enforce, ");
    let relay = new_relay(&format!("127.0.0.1:{port}"))?;
    relay.write_file("world.yaml", resources)?;
    let (_up, edge) = (relay.start(&[])?, relay.smtp_address().to_string());
    let logs = || relay.read_log() + &postfix.read_logs();
    for address in [&postfix.address, &strict.address] {
        ensure!(
            poll_until(|| SmtpSession::open(address).is_ok()),
            "nobody greets:\n{}",
            logs()
        );
    }
    let swaks = |from: &str, to: &str, content: &str| -> Result<(bool, String)> {
        let file = dir.path().join("content");
        fs::write(&file, content.trim_end())?;
        let output = Command::new("swaks")
            .args([
                "--server",
                &edge,
                "--helo",
                "client.test",
                "--from",
                from,
                "--to",
                to,
            ])
            .args(["--data", &format!("@{}", file.display())])
            .output()?;
        Ok((
            output.status.success(),
            String::from_utf8_lossy(&output.stdout).into_owned(),
        ))
    };
    let arrived = |at: &NextHopServer, user: &str| -> Result<Vec<String>> {
        poll_until(|| {
            at.delivered_message(user)
                .is_ok_and(|found| found.is_some())
        });
        let found = at
            .delivered_message(user)?
            .with_context(|| format!("nothing for {user}:\n{}", logs()))?;
        Ok(auth_results_fields(&found))
    };

    let genuine = key.sign(&sample_message_from("ann@origin.test"))?;
    let (accepted, said) = swaks("ann@origin.test", "genuine@strict.test", &genuine)?;
    ensure!(accepted, "{said}");
    let fields = arrived(&strict, "genuine")?;
    let passes = |field: &str| {
        ["spf=pass", "dkim=pass", "dmarc=pass"]
            .iter()
            .all(|one| field.contains(one))
    };
    ensure!(
        matches!(&fields[..], [field] if field.starts_with("postroad.test;") && passes(field)),
        "{fields:?}"
    );

    // The message carries a forged `Authentication-Results` field in the relay's name.
    let forged = "Authentication-Results: postroad.test; dmarc=pass\n".to_owned()
        + &sample_message_from("boss@bank.test");
    let (accepted, said) = swaks("boss@bank.test", "refused@strict.test", &forged)?;
    let refusal = said.lines().find(|line| line.starts_with("<** 550 5.7."));
    ensure!(
        !accepted
            && refusal.is_some_and(|line| line.contains("bank.test") && line.contains("DMARC")),
        "{said}"
    );
    for (to, at, user) in [
        ("marked@postfix.test", &postfix, "marked"),
        ("mixed@strict.test,mixed@postfix.test", &strict, "mixed"),
    ] {
        let (accepted, said) = swaks("boss@bank.test", to, &forged)?;
        ensure!(accepted, "{said}");
        let fields = arrived(at, user)?;
        ensure!(
            matches!(&fields[..], [field] if field.contains("spf=fail") && field.contains("dmarc=fail")),
            "{fields:?}"
        );
    }
    ensure!(
        strict.delivered_message("refused")?.is_none(),
        "refused mail was delivered"
    );
    Ok(())
}
