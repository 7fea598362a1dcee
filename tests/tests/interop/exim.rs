//! Runs Exim from Debian packages, which are unpacked rather than installed because they conflict
//! with Postfix.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use harness::child::{Process, run, start_with_log_file};

use super::next_hops::NOBODY_UID;

/// Exim, and a library that it needs and that is rarely installed.
const EXIM_DEBIAN_PACKAGES: [&str; 2] = ["exim4-daemon-light", "libidn12"];
/// A private `/etc/passwd` with the user that Exim looks up at startup.
const PASSWD_FILE_TEXT: &str =
    "root:x:0:0::/root:/bin/sh\nDebian-exim:x:65534:65534::/:/bin/false\n";
const GROUP_FILE_TEXT: &str = "root:x:0:\nDebian-exim:x:65534:\n";

/// Starts Exim with mailboxes for `users`. Lines over 998 bytes are rejected, as in Debian's
/// default config.
pub fn start(dir: &Path, address: &str, eight_bit: bool, users: &[String]) -> Result<Process> {
    let programs = download_and_unpack_packages(dir)?;
    for name in ["spool", "log", "mail"] {
        fs::create_dir_all(dir.join(name))?;
        chown(dir.join(name), Some(NOBODY_UID), Some(NOBODY_UID))?;
    }
    let list: String = users
        .iter()
        .map(|user| format!("{user}: {user}\n"))
        .collect();
    for (name, text) in [
        ("users", &*list),
        ("passwd", PASSWD_FILE_TEXT),
        ("group", GROUP_FILE_TEXT),
    ] {
        fs::write(dir.join(name), text)?;
    }
    let program = programs.join("usr/sbin/exim4");
    let configuration = exim_config_text(dir, &program, address, eight_bit);
    fs::write(dir.join("exim.conf"), configuration)?;
    let script = "mount --bind passwd /etc/passwd && mount --bind group /etc/group && exec \"$0\" -C \"$PWD/exim.conf\" -bdf";
    let mut command = Command::new("unshare");
    command
        .args(["--mount", "sh", "-c", script])
        .arg(&program)
        .env("LD_LIBRARY_PATH", programs.join("usr/lib/x86_64-linux-gnu"))
        .current_dir(dir);
    start_with_log_file(dir, "exim", &mut command)
}

/// Downloads and unpacks the packages, and returns their directory.
fn download_and_unpack_packages(dir: &Path) -> Result<PathBuf> {
    let programs = dir.join("programs");
    fs::create_dir_all(&programs)?;
    run(Command::new("apt-get")
        .args(["-qq", "-o", "APT::Sandbox::User=root", "download"])
        .args(EXIM_DEBIAN_PACKAGES)
        .current_dir(dir))
    .context("Exim comes from Debian's packages")?;
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|ending| ending == "deb") {
            run(Command::new("dpkg-deb").arg("-x").arg(path).arg(&programs))?;
        }
    }
    // Clear the setuid bit, which makes the loader ignore `LD_LIBRARY_PATH`.
    let program = programs.join("usr/sbin/exim4");
    fs::set_permissions(program, fs::Permissions::from_mode(0o755))?;
    Ok(programs)
}

fn exim_config_text(dir: &Path, program: &Path, address: &str, eight_bit: bool) -> String {
    let (host, port) = address.rsplit_once(':').unwrap_or(("127.0.0.1", address));
    let (dir, program) = (dir.display(), program.display());
    let utf8_hosts = if eight_bit { "*" } else { "" };
    format!(
        "\
primary_hostname = exim.test
exim_path = {program}
keep_environment = LD_LIBRARY_PATH
spool_directory = {dir}/spool
log_file_path = {dir}/log/%slog
pid_file_path = {dir}/spool/pid
local_interfaces = {host}
daemon_smtp_ports = {port}
host_lookup =
rfc1413_query_timeout = 0s
tls_advertise_hosts =
message_size_limit = 100M
smtp_accept_queue_per_connection = 0
accept_8bitmime = {eight_bit}
smtputf8_advertise_hosts = {utf8_hosts}
acl_smtp_rcpt = accept
acl_smtp_data = check

begin acl
check:
  deny
    condition = ${{if > {{$max_received_linelength}}{{998}}}}
    message = maximum allowed line length is 998 octets, got $max_received_linelength
  accept

begin routers
users:
  driver = accept
  local_parts = lsearch;{dir}/users
  transport = mailbox

begin transports
mailbox:
  driver = appendfile
  directory = {dir}/mail/$local_part_data
  maildir_format
  user = Debian-exim
"
    )
}
