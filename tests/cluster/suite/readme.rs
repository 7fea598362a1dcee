//! Runs the installation guide verbatim, and extracts command blocks from the manual.

use std::fs;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use harness::kubernetes::{ExternalMailServer, repo_root};

use crate::dkim::{CLOCK_ANNOTATION, Domain};
use crate::operator;
use crate::relay::{INSTALL_DURATION, Relay};

const PAGE: &str = "docs/install.md";
const SECTIONS: [&str; 3] = ["Operator and relay", "A domain", "A first message"];

/// Returns the shell commands of step `number` (from 0) of the installation guide.
pub fn install_step(number: usize) -> Result<String> {
    section(PAGE, SECTIONS[number])
}

/// Returns the first shell block under `heading` in the manual page `page`.
pub fn section(page: &str, heading: &str) -> Result<String> {
    shell_block(page, &format!("\n## {heading}\n"), 0).with_context(|| format!("{page}, {heading}"))
}

/// Returns shell block `number` (from 0) of the section that follows the text `section`.
pub fn shell_block(page: &str, section: &str, number: usize) -> Result<String> {
    let text = fs::read_to_string(repo_root().join(page))?;
    let (_, section) = text.split_once(section).context("the section is gone")?;
    let section = section.split("\n## ").next().unwrap_or_default();
    let mut blocks = section.split("```sh\n").skip(1);
    let found = blocks
        .nth(number)
        .and_then(|block| block.split("```").next());
    Ok(found.context("so many blocks are not there")?.to_owned())
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn install_guide_relays_signed_mail_to_external_postfix() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::ready(cluster)?;
        operator::restart_with_env(&relay, operator::TEST_CLOCK)?;
        // Delete keys left by an earlier run, which the operator would otherwise adopt.
        let old = "postroad.dev/relay-domain=example-com";
        relay.kubectl(&["delete", "secrets", "-l", old])?;
        let world = ExternalMailServer::start()?;
        let domain = Domain {
            relay: &relay,
            external_server: &world,
            resource_name: "example-com",
            name: "example.com",
        };
        let mut server = domain.start_name_server();
        let start = Instant::now();
        cluster.shell(&install_step(1)?).context(SECTIONS[1])?;
        let declared = start.elapsed();
        let mail = install_step(2)?;
        let first = SECTIONS[2];
        cluster.shell(&mail).context(first)?;
        let signers = domain.verify_last_message("alice", 1)?;
        ensure!(
            signers.is_empty(),
            "{signers:?} sign, and nobody published them"
        );
        eprintln!(
            "installed in {:?}; a new domain is in effect everywhere after {declared:?}, and the first message arrived after {:?}",
            INSTALL_DURATION.get(),
            start.elapsed()
        );

        let start = Instant::now();
        let clock = format!("{}={}", CLOCK_ANNOTATION.0, CLOCK_ANNOTATION.1);
        relay.kubectl(&["annotate", "relaydomain/example-com", &clock])?;
        domain.publish(&mut server, &domain.wait_for_records(2)?);
        let active = domain.wait_for_selectors("both keys sign", |active| active.len() == 2)?;
        cluster.shell(&mail).context(first)?;
        let signers = domain.verify_last_message("alice", 2)?;
        ensure!(
            signers == active,
            "{signers:?} signed, and {active:?} should have"
        );
        eprintln!(
            "its records published, the same message was verified outside after {:?}",
            start.elapsed()
        );
        relay
            .kubectl(&["delete", "relaydomain", "example-com"])
            .map(drop)
    });
}
