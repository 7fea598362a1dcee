//! Third-party mail servers used as next hops, each with mailboxes for its own domain.

use std::fs;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use harness::child::{Process, start_with_log_file};
use harness::postfix::{Postfix, PostfixConfig};

use super::exim;

/// The user that owns the mailboxes.
pub const NOBODY_UID: u32 = 65534;
/// Fields that aiosmtpd adds to a message in a mailbox.
const AIOSMTPD_ADDED_HEADER_FIELDS: [&[u8]; 3] = [b"X-Peer:", b"X-MailFrom:", b"X-RcptTo:"];

/// A mail server and its SMTP extensions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MailServerKind {
    /// Postfix with its defaults: 8BITMIME and SMTPUTF8.
    Postfix,
    /// Postfix without SMTPUTF8. Rejects 8-bit bytes in header fields.
    PostfixAscii,
    /// Postfix without 8BITMIME or SMTPUTF8. Rejects mail that needs them or misdeclares its
    /// encoding.
    PostfixSevenBit,
    /// aiosmtpd with its defaults: no SMTPUTF8 and 998 bytes per line. Accepts 32 MiB.
    Aiosmtpd,
    /// aiosmtpd with SMTPUTF8.
    AiosmtpdUtf8,
    /// Exim as Debian configures it: 8BITMIME, SMTPUTF8 and 998 bytes per line.
    Exim,
    /// Exim without 8BITMIME or SMTPUTF8.
    EximSevenBit,
}

impl MailServerKind {
    /// Returns the display name.
    pub fn display_name(self) -> &'static str {
        match self {
            MailServerKind::Postfix => "Postfix",
            MailServerKind::PostfixAscii => "Postfix without SMTPUTF8",
            MailServerKind::PostfixSevenBit => "Postfix without 8BITMIME",
            MailServerKind::Aiosmtpd => "aiosmtpd",
            MailServerKind::AiosmtpdUtf8 => "aiosmtpd with SMTPUTF8",
            MailServerKind::Exim => "Exim",
            MailServerKind::EximSevenBit => "Exim without 8BITMIME",
        }
    }

    /// Returns whether the server offers 8BITMIME.
    pub fn supports_8bitmime(self) -> bool {
        !matches!(
            self,
            MailServerKind::PostfixSevenBit | MailServerKind::EximSevenBit
        )
    }

    /// Returns the domain that the server hosts.
    pub fn domain(self) -> String {
        format!("{self:?}.test").to_ascii_lowercase()
    }
}

/// A running next hop server.
pub struct NextHopServer {
    pub server: MailServerKind,
    pub address: String,
    mail: PathBuf,
    /// Stops the server on drop.
    _running: ServerProcess,
}

#[expect(dead_code, reason = "held until they are stopped")]
enum ServerProcess {
    Postfix(Postfix),
    Process(Process),
}

impl NextHopServer {
    /// Starts the server with mailboxes for `users`, in an existing directory.
    pub fn start(
        server: MailServerKind,
        dir: &Path,
        address: String,
        users: &[String],
    ) -> Result<NextHopServer> {
        let mail = dir.join("mail");
        fs::create_dir_all(&mail)?;
        let running = match server {
            MailServerKind::Postfix
            | MailServerKind::PostfixAscii
            | MailServerKind::PostfixSevenBit => {
                let line = |user: &String| format!("/^{user}@/ {user}/\n");
                let users: String = users.iter().map(line).collect();
                let mut setup = mailbox_config(dir, &address, &server.domain(), &users)?
                    .with_parameter("message_size_limit", "100000000")
                    .with_parameter("virtual_mailbox_limit", "0");
                for (name, value) in postfix_restrictions(server) {
                    setup = setup.with_parameter(name, value);
                }
                setup.log = true;
                ServerProcess::Postfix(Postfix::start(dir, &setup, |name| Command::new(name))?)
            }
            MailServerKind::Aiosmtpd | MailServerKind::AiosmtpdUtf8 => {
                let mut command = Command::new("aiosmtpd");
                command
                    .args(["--nosetuid", "--listen", &address, "--size", "33554432"])
                    .args(["--class", "aiosmtpd.handlers.Mailbox"]);
                if server == MailServerKind::AiosmtpdUtf8 {
                    command.arg("--smtputf8");
                }
                ServerProcess::Process(start_with_log_file(
                    dir,
                    "aiosmtpd",
                    command.arg(mail.join("all")),
                )?)
            }
            MailServerKind::Exim | MailServerKind::EximSevenBit => {
                let eight_bit = server == MailServerKind::Exim;
                ServerProcess::Process(exim::start(dir, &address, eight_bit, users)?)
            }
        };
        Ok(NextHopServer {
            server,
            address,
            mail,
            _running: running,
        })
    }

    /// Returns the message delivered to `user`, with LF line endings.
    ///
    /// # Errors
    /// Fails if there is more than one.
    pub fn delivered_message(&self, user: &str) -> Result<Option<Vec<u8>>> {
        let shared = self.mail.join("all/new");
        let own = self.mail.join(user).join("new");
        let is_shared = shared.exists();
        let to = format!("X-RcptTo: {user}@");
        let mut found = Vec::new();
        for entry in fs::read_dir(if is_shared { shared } else { own })
            .into_iter()
            .flatten()
        {
            let message = fs::read(entry?.path())?;
            if !is_shared {
                found.push(message);
            } else if lines(&message).any(|line| line.starts_with(to.as_bytes())) {
                let added = |line: &&[u8]| {
                    AIOSMTPD_ADDED_HEADER_FIELDS
                        .iter()
                        .any(|name| line.starts_with(name))
                };
                let kept = lines(&message).filter(|line| !added(line));
                found.push(kept.collect::<Vec<_>>().concat());
            }
        }
        ensure!(found.len() < 2, "{} copies for {user}", found.len());
        Ok(found.pop())
    }

    /// Returns the server's logs, for failure messages.
    pub fn read_logs(&self) -> String {
        let dir = self.mail.parent().unwrap_or(&self.mail);
        let logs = ["log/maillog", "aiosmtpd.log", "log/mainlog", "exim.log"];
        let read = |name: &&str| fs::read_to_string(dir.join(name)).ok();
        logs.iter().filter_map(read).collect()
    }
}

fn lines(message: &[u8]) -> impl Iterator<Item = &[u8]> {
    message.split_inclusive(|byte| *byte == b'\n')
}

/// Returns a Postfix config that delivers `domains` to local mailboxes. `users` holds the lines of
/// a regexp table that maps addresses to mailboxes.
pub fn mailbox_config(
    dir: &Path,
    listen: &str,
    domains: &str,
    users: &str,
) -> Result<PostfixConfig> {
    let mail = dir.join("mail");
    fs::create_dir_all(&mail)?;
    chown(&mail, Some(NOBODY_UID), Some(NOBODY_UID)).context("the tests with Postfix need root")?;
    let table = dir.join("users");
    fs::write(&table, users)?;
    let nobody = format!("static:{NOBODY_UID}");
    Ok(PostfixConfig::new(listen)
        .with_parameter("virtual_mailbox_domains", domains)
        .with_parameter("virtual_mailbox_base", &mail.display().to_string())
        .with_parameter(
            "virtual_mailbox_maps",
            &format!("regexp:{}", table.display()),
        )
        .with_parameter("virtual_uid_maps", &nobody)
        .with_parameter("virtual_gid_maps", &nobody)
        .with_parameter("smtpd_relay_restrictions", "reject_unauth_destination"))
}

/// Returns the settings that disable an extension and enforce its absence.
fn postfix_restrictions(server: MailServerKind) -> &'static [(&'static str, &'static str)] {
    match server {
        MailServerKind::PostfixAscii => &[
            ("smtpd_discard_ehlo_keywords", "smtputf8"),
            ("strict_7bit_headers", "yes"),
        ],
        MailServerKind::PostfixSevenBit => &[
            ("smtpd_discard_ehlo_keywords", "8bitmime, smtputf8"),
            ("strict_8bitmime", "yes"),
            ("strict_mime_encoding_domain", "yes"),
        ],
        _ => &[],
    }
}
