//! A Postfix and an Exim that are the MX hosts of all cases, with an address and a certificate for
//! each.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use harness::child::Process;
use harness::postfix::Postfix;
use harness::program::start;
use harness::queue::free_address;

use super::Case;
use super::internet::Internet;
use super::senders::{Attempt, Sender};
use super::situations::Verdict;
use crate::next_hops::{Server, mailbox_config};
use crate::world::poll_until;
use crate::{ARRIVAL_TIMEOUT, exim};

pub struct Receivers {
    _postfix: Postfix,
    _exim: Process,
    dir: PathBuf,
}

impl Receivers {
    pub fn start(internet: &Internet, cases: &[Case]) -> Result<Receivers> {
        let at = |server| cases.iter().filter(move |case| case.server == server);
        let receivers = Receivers {
            _postfix: postfix(internet, &at(Server::Postfix).collect::<Vec<_>>())?,
            _exim: exim(internet, &at(Server::Exim).collect::<Vec<_>>())?,
            dir: internet.path(""),
        };
        // Exim binds its addresses in order, so wait for the last.
        let last = at(Server::Exim).next_back().context("there are no cases")?;
        internet.wait_for_listener(&format!("{}:25", last.address))?;
        Ok(receivers)
    }

    /// Returns a message's outcome. Fails if the mailbox contradicts the sender's log.
    pub fn verdict(&self, case: &Case, sender: Sender, attempt: &Attempt) -> Result<Verdict> {
        let user = case.user(sender);
        let new = self
            .dir
            .join(format!("{}/mail/{user}/new", case.server.title()));
        let message = || fs::read_to_string(fs::read_dir(&new).ok()?.next()?.ok()?.path()).ok();
        poll_until(ARRIVAL_TIMEOUT, || {
            !attempt.is_delivered || message().is_some()
        });
        let protocol = message().map(|text| {
            // RFC 3848: the protocol in the receiver's `Received` field, which comes first,
            // shows whether TLS was used.
            let mut words = text.split_whitespace().skip_while(|word| *word != "with");
            words.nth(1).unwrap_or_default().to_uppercase()
        });
        Ok(
            match (
                protocol.as_deref(),
                attempt.is_delivered,
                attempt.is_verified,
            ) {
                (None, false, _) => Verdict::Waits,
                (Some("ESMTPS"), true, true) => Verdict::Verified,
                (Some("ESMTPS"), true, false) => Verdict::Encrypted,
                (Some("ESMTP"), true, false) => Verdict::Clear,
                _ => bail!("the mailbox {user} has {:?} after {attempt:?}", message()),
            },
        )
    }
}

fn users(cases: &[&Case]) -> Vec<String> {
    let both = |case: &&Case| Sender::BOTH.map(|sender| case.user(sender));
    cases.iter().flat_map(both).collect()
}

fn postfix(internet: &Internet, cases: &[&Case]) -> Result<Postfix> {
    let dir = internet.path(Server::Postfix.title());
    let domains: Vec<&str> = cases.iter().map(|case| &*case.domain).collect();
    let line = |user: &String| format!("/^{user}@/ {user}/\n");
    let users: String = users(cases).iter().map(line).collect();
    let mut setup = mailbox_config(&dir, "192.168.1.254:25", &domains.join(", "), &users)?;
    setup.log = true;
    for case in cases {
        let mut service = format!("{}:25 inet n - n - - smtpd", case.address);
        if case.situation.certificate.is_some() {
            let chain = internet.chain_path(&case.address);
            service += " -o smtpd_tls_security_level=may -o smtpd_tls_chain_files=";
            service += &chain.to_string_lossy();
        }
        setup.services.push(service);
    }
    Postfix::start(&dir, &setup, |name| internet.command(name))
}

fn exim(internet: &Internet, cases: &[&Case]) -> Result<Process> {
    let dir = internet.path(Server::Exim.title());
    // Start Exim once outside the isolated network, to download it and write its files.
    drop(exim::start(&dir, &free_address()?, true, &users(cases))?);
    let addresses: Vec<&str> = cases.iter().map(|case| &*case.address).collect();
    let chain = internet.chain_path("${received_ip_address}");
    let chain = chain.display();
    let mut configuration = format!(
        "local_interfaces = {}\ndaemon_smtp_ports = 25\nsmtp_accept_max = 0\ntls_certificate = {chain}\n\
         tls_advertise_hosts = ${{if exists{{{chain}}}{{*}}{{}}}}\n",
        addresses.join(" : ")
    );
    let replaced = [
        "local_interfaces",
        "daemon_smtp_ports",
        "tls_advertise_hosts",
    ];
    for line in fs::read_to_string(dir.join("exim.conf"))?.lines() {
        if !replaced.iter().any(|name| line.starts_with(name)) {
            configuration += &format!("{line}\n");
        }
    }
    fs::write(dir.join("exim.conf"), configuration)?;
    let script = "mount --bind passwd /etc/passwd && mount --bind group /etc/group && \
                  LD_LIBRARY_PATH=$PWD/programs/usr/lib/x86_64-linux-gnu exec \"$PWD/programs/usr/sbin/exim4\" -C \"$PWD/exim.conf\" -bdf";
    let mut command = internet.command("sh");
    start(&dir, "exim", command.args(["-c", script]).current_dir(&dir))
}
