//! Third-party mail servers used as next hops, each with mailboxes for its own domain.

use std::fs;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use harness::child::{Process, program_exists};
use harness::postfix::{Postfix, PostfixConfig};
use harness::program::start;

use super::exim;

/// The user that owns the mailboxes.
pub const NOBODY_UID: u32 = 65534;
/// Fields that aiosmtpd adds to a message in a mailbox.
const AIOSMTPD_FIELDS: [&[u8]; 3] = [b"X-Peer:", b"X-MailFrom:", b"X-RcptTo:"];

/// A mail server and its SMTP extensions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Server {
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

impl Server {
    /// Returns the display name.
    pub fn title(self) -> &'static str {
        match self {
            Server::Postfix => "Postfix",
            Server::PostfixAscii => "Postfix without SMTPUTF8",
            Server::PostfixSevenBit => "Postfix without 8BITMIME",
            Server::Aiosmtpd => "aiosmtpd",
            Server::AiosmtpdUtf8 => "aiosmtpd with SMTPUTF8",
            Server::Exim => "Exim",
            Server::EximSevenBit => "Exim without 8BITMIME",
        }
    }

    /// Returns whether the server offers 8BITMIME.
    pub fn supports_8bitmime(self) -> bool {
        !matches!(self, Server::PostfixSevenBit | Server::EximSevenBit)
    }

    /// Returns the domain that the server hosts.
    pub fn domain(self) -> String {
        format!("{self:?}.test").to_ascii_lowercase()
    }
}

/// A running next hop server.
pub struct NextHop {
    pub server: Server,
    pub address: String,
    mail: PathBuf,
    /// Stops the server on drop.
    _running: Running,
}

#[expect(dead_code, reason = "held until they are stopped")]
enum Running {
    Postfix(Postfix),
    Process(Process),
}

impl NextHop {
    /// Starts the server with mailboxes for `users`, in an existing directory.
    pub fn start(server: Server, dir: &Path, address: String, users: &[String]) -> Result<NextHop> {
        let mail = dir.join("mail");
        fs::create_dir_all(&mail)?;
        let running = match server {
            Server::Postfix | Server::PostfixAscii | Server::PostfixSevenBit => {
                let line = |user: &String| format!("/^{user}@/ {user}/\n");
                let users: String = users.iter().map(line).collect();
                let mut setup = mailbox_config(dir, &address, &server.domain(), &users)?
                    .set("message_size_limit", "100000000")
                    .set("virtual_mailbox_limit", "0");
                for (name, value) in postfix_restrictions(server) {
                    setup = setup.set(name, value);
                }
                setup.log = true;
                Running::Postfix(Postfix::start(dir, &setup, |name| Command::new(name))?)
            }
            Server::Aiosmtpd | Server::AiosmtpdUtf8 => {
                ensure!(
                    program_exists("aiosmtpd"),
                    "aiosmtpd is missing; install it, on Debian with: apt-get install python3-aiosmtpd"
                );
                let mut command = Command::new("aiosmtpd");
                command
                    .args(["--nosetuid", "--listen", &address, "--size", "33554432"])
                    .args(["--class", "aiosmtpd.handlers.Mailbox"]);
                if server == Server::AiosmtpdUtf8 {
                    command.arg("--smtputf8");
                }
                Running::Process(start(dir, "aiosmtpd", command.arg(mail.join("all")))?)
            }
            Server::Exim | Server::EximSevenBit => {
                let eight_bit = server == Server::Exim;
                Running::Process(exim::start(dir, &address, eight_bit, users)?)
            }
        };
        Ok(NextHop {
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
    pub fn message(&self, user: &str) -> Result<Option<Vec<u8>>> {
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
                let added =
                    |line: &&[u8]| AIOSMTPD_FIELDS.iter().any(|name| line.starts_with(name));
                let kept = lines(&message).filter(|line| !added(line));
                found.push(kept.collect::<Vec<_>>().concat());
            }
        }
        ensure!(found.len() < 2, "{} copies for {user}", found.len());
        Ok(found.pop())
    }

    /// Returns the server's logs, for failure messages.
    pub fn log(&self) -> String {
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
    chown(&mail, Some(NOBODY_UID), Some(NOBODY_UID))
        .context("the tests with Postfix need root; POSTROAD_SKIP_INTEROP=1 leaves them out")?;
    let table = dir.join("users");
    fs::write(&table, users)?;
    let nobody = format!("static:{NOBODY_UID}");
    Ok(PostfixConfig::new(listen)
        .set("virtual_mailbox_domains", domains)
        .set("virtual_mailbox_base", &mail.display().to_string())
        .set(
            "virtual_mailbox_maps",
            &format!("regexp:{}", table.display()),
        )
        .set("virtual_uid_maps", &nobody)
        .set("virtual_gid_maps", &nobody)
        .set("smtpd_relay_restrictions", "reject_unauth_destination"))
}

/// Returns the settings that disable an extension and enforce its absence.
fn postfix_restrictions(server: Server) -> &'static [(&'static str, &'static str)] {
    match server {
        Server::PostfixAscii => &[
            ("smtpd_discard_ehlo_keywords", "smtputf8"),
            ("strict_7bit_headers", "yes"),
        ],
        Server::PostfixSevenBit => &[
            ("smtpd_discard_ehlo_keywords", "8bitmime, smtputf8"),
            ("strict_8bitmime", "yes"),
            ("strict_mime_encoding_domain", "yes"),
        ],
        _ => &[],
    }
}
