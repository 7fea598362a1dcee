//! A Postfix and an Exim that are the MX hosts of all cases, with an address and a certificate for
//! each.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use harness::child::{Process, start_with_log_file};
use harness::net::free_address;
use harness::postfix::Postfix;
use harness::wait::poll_until;

use super::TlsTestCase;
use super::internet::IsolatedTestNetwork;
use super::senders::{LoggedDeliveryAttempt, SendingMta};
use super::situations::TlsDeliveryOutcome;
use crate::exim;
use crate::next_hops::{MailServerKind, mailbox_config};

pub struct ReceivingServers {
    _postfix: Postfix,
    _exim: Process,
    dir: PathBuf,
}

impl ReceivingServers {
    pub fn start(
        internet: &IsolatedTestNetwork,
        cases: &[TlsTestCase],
    ) -> Result<ReceivingServers> {
        let at = |server| cases.iter().filter(move |case| case.server == server);
        let receivers = ReceivingServers {
            _postfix: start_postfix(internet, &at(MailServerKind::Postfix).collect::<Vec<_>>())?,
            _exim: start_exim(internet, &at(MailServerKind::Exim).collect::<Vec<_>>())?,
            dir: internet.file_path(""),
        };
        // Exim binds its addresses in order, so wait for the last.
        let last = at(MailServerKind::Exim)
            .next_back()
            .context("there are no cases")?;
        internet.wait_for_listener(&format!("{}:25", last.address))?;
        Ok(receivers)
    }

    /// Returns a message's outcome. Fails if the mailbox contradicts the sender's log.
    pub fn delivery_outcome(
        &self,
        case: &TlsTestCase,
        sender: SendingMta,
        attempt: &LoggedDeliveryAttempt,
    ) -> Result<TlsDeliveryOutcome> {
        let user = case.mailbox_name(sender);
        let new = self
            .dir
            .join(format!("{}/mail/{user}/new", case.server.display_name()));
        let message = || fs::read_to_string(fs::read_dir(&new).ok()?.next()?.ok()?.path()).ok();
        poll_until(|| !attempt.is_delivered || message().is_some());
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
                (None, false, _) => TlsDeliveryOutcome::Waits,
                (Some("ESMTPS"), true, true) => TlsDeliveryOutcome::Verified,
                (Some("ESMTPS"), true, false) => TlsDeliveryOutcome::Encrypted,
                (Some("ESMTP"), true, false) => TlsDeliveryOutcome::Clear,
                _ => bail!("the mailbox {user} has {:?} after {attempt:?}", message()),
            },
        )
    }
}

fn mailbox_names(cases: &[&TlsTestCase]) -> Vec<String> {
    let both = |case: &&TlsTestCase| SendingMta::BOTH.map(|sender| case.mailbox_name(sender));
    cases.iter().flat_map(both).collect()
}

fn start_postfix(internet: &IsolatedTestNetwork, cases: &[&TlsTestCase]) -> Result<Postfix> {
    let dir = internet.file_path(MailServerKind::Postfix.display_name());
    let domains: Vec<&str> = cases.iter().map(|case| &*case.domain).collect();
    let line = |user: &String| format!("/^{user}@/ {user}/\n");
    let users: String = mailbox_names(cases).iter().map(line).collect();
    let mut setup = mailbox_config(&dir, "192.168.1.254:25", &domains.join(", "), &users)?;
    setup.log = true;
    for case in cases {
        let mut service = format!("{}:25 inet n - n - - smtpd", case.address);
        if case.situation.certificate.is_some() {
            let chain = internet.certificate_chain_path(&case.address);
            service += " -o smtpd_tls_security_level=may -o smtpd_tls_chain_files=";
            service += &chain.to_string_lossy();
        }
        setup.services.push(service);
    }
    Postfix::start(&dir, &setup, |name| internet.command_in_network(name))
}

fn start_exim(internet: &IsolatedTestNetwork, cases: &[&TlsTestCase]) -> Result<Process> {
    let dir = internet.file_path(MailServerKind::Exim.display_name());
    // Start Exim once outside the isolated network, to download it and write its files.
    drop(exim::start(
        &dir,
        &free_address()?,
        true,
        &mailbox_names(cases),
    )?);
    let addresses: Vec<&str> = cases.iter().map(|case| &*case.address).collect();
    let chain = internet.certificate_chain_path("${received_ip_address}");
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
    let mut command = internet.command_in_network("sh");
    start_with_log_file(&dir, "exim", command.args(["-c", script]).current_dir(&dir))
}
