//! A private Postfix instance with its config, queue and data in one directory. The system's
//! Postfix is not touched.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use crate::child::{Process, run};
use crate::needs::{can_use, has_root, program_exists};
use crate::wait::hang_timeout;

/// Perl script that writes a password to the Cyrus SASL database, so that no SASL tool is needed.
const SET_PASSWORD_SCRIPT: &str = r#"
use DB_File; use Fcntl;
my ($file, $user, $realm, $password) = @ARGV;
tie my %users, "DB_File", $file, O_RDWR | O_CREAT, 0644, $DB_HASH or die "$file: $!";
$users{"$user\0$realm\0userPassword"} = $password;
"#;

/// A running Postfix, stopped on drop. The caller owns its directory.
#[derive(Debug)]
pub struct Postfix {
    // Declared first, so that the process stops before anything else is dropped.
    master: Process,
    dir: PathBuf,
}

/// The config of a Postfix instance.
#[derive(Clone, Debug)]
pub struct PostfixConfig {
    /// Extra `main.cf` settings, appended to the common ones.
    pub main: Vec<(String, String)>,
    /// The `address:port` on which Postfix's smtpd listens.
    pub listen: String,
    /// Extra `master.cf` lines, appended to the common ones.
    pub services: Vec<String>,
    /// Whether to write the log to `DIR/log/maillog` instead of the machine's syslog.
    pub log: bool,
}

impl PostfixConfig {
    /// Returns a config that listens on `listen` and has no mail routing.
    pub fn new(listen: &str) -> PostfixConfig {
        PostfixConfig {
            main: Vec::new(),
            listen: listen.to_owned(),
            services: Vec::new(),
            log: false,
        }
    }

    /// Sets a `main.cf` parameter, replacing any earlier value.
    #[must_use]
    pub fn with_parameter(mut self, name: &str, value: &str) -> PostfixConfig {
        self.main.retain(|(earlier, _)| earlier != name);
        self.main.push((name.to_owned(), value.to_owned()));
        self
    }
}

/// Returns whether this machine can run a Postfix. If not, the caller must skip its test.
pub fn has_postfix() -> bool {
    has_root() && can_use("Postfix", check_installed())
}

/// Checks that Postfix's programs are installed.
///
/// # Errors
/// Names the missing program and how to install it.
pub fn check_installed() -> Result<()> {
    for program in ["postfix", "smtp-source", "smtp-sink"] {
        if !program_exists(program) {
            bail!("{program} is missing; install it, on Debian with: apt-get install postfix");
        }
    }
    Ok(())
}

/// Sets a user's password in the Cyrus SASL database `file`, which is created if necessary.
///
/// # Errors
/// Fails if Perl is missing or the file cannot be written.
pub fn set_sasl_password(file: &Path, user: &str, realm: &str, password: &str) -> Result<()> {
    let mut perl = Command::new("perl");
    perl.args(["-e", SET_PASSWORD_SCRIPT]).arg(file);
    run(perl.args([user, realm, password]))?;
    // Postfix reads the file as its own user.
    fs::set_permissions(file, fs::Permissions::from_mode(0o644))?;
    chown(file, Some(0), Some(0)).context("a Postfix of our own needs root")
}

impl Postfix {
    /// Writes the config to `dir` and starts Postfix. `command` builds the command, so that it can
    /// run in a network namespace. Requires root, and all parents of `dir` must be
    /// world-searchable.
    ///
    /// # Errors
    /// Fails on I/O errors or if Postfix does not start.
    pub fn start(
        dir: &Path,
        setup: &PostfixConfig,
        command: impl Fn(&str) -> Command,
    ) -> Result<Postfix> {
        let (config, queue, data) = (dir.join("etc"), dir.join("spool"), dir.join("data"));
        let log = dir.join("log");
        for each in [&config, &queue, &data, &log] {
            fs::create_dir_all(each)?;
            fs::set_permissions(each, fs::Permissions::from_mode(0o755))?;
        }
        let (user, group) = postfix_uid_and_gid()?;
        chown(&data, Some(user), Some(group)).context("a Postfix of our own needs root")?;
        fs::write(config.join("main.cf"), render_main_cf(dir, setup))?;
        fs::write(config.join("master.cf"), render_master_cf(setup))?;
        let mut start = command("postfix");
        start.arg("-c").arg(&config).arg("start-fg");
        let output = fs::File::create(log.join("start"))?;
        start.stderr(output.try_clone()?).stdout(output);
        let mut postfix = Postfix {
            master: Process::start("postfix", &mut start)?,
            dir: dir.to_owned(),
        };
        postfix.wait_until_ready()?;
        Ok(postfix)
    }

    fn wait_until_ready(&mut self) -> Result<()> {
        let (pid, until) = (
            self.dir.join("spool/pid/master.pid"),
            Instant::now() + hang_timeout(),
        );
        let public = self.dir.join("spool/public/qmgr");
        while !(pid.exists() && public.exists()) {
            let ended = self.master.try_wait()?;
            if ended.is_some() || Instant::now() > until {
                let output = fs::read_to_string(self.dir.join("log/start")).unwrap_or_default();
                bail!(
                    "postfix does not start ({ended:?}): {output}{}",
                    self.read_log()
                );
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    /// Returns the PID of the master process, the ancestor of all others.
    pub fn pid(&self) -> u32 {
        self.master.pid()
    }

    /// Returns the log, or an empty string if file logging is off.
    pub fn read_log(&self) -> String {
        fs::read_to_string(self.dir.join("log/maillog")).unwrap_or_default()
    }

    /// Retries deferred mail immediately.
    ///
    /// # Errors
    /// Fails if `postqueue` fails.
    pub fn flush_queue(&self) -> Result<()> {
        run(Command::new("postqueue")
            .arg("-c")
            .arg(self.dir.join("etc"))
            .arg("-f"))
        .map(|_| ())
    }
}

impl Drop for Postfix {
    fn drop(&mut self) {
        // Use `postfix stop` for an orderly shutdown. A plain signal would leave busy children
        // running.
        let stop = run(Command::new("postfix")
            .arg("-c")
            .arg(self.dir.join("etc"))
            .arg("stop"));
        if let Err(error) = stop {
            eprintln!("postfix is killed: {error}");
        }
    }
}

fn render_main_cf(dir: &Path, setup: &PostfixConfig) -> String {
    let path = |name: &str| dir.join(name).display().to_string();
    let mut lines = vec![
        ("compatibility_level".to_owned(), "3.6".to_owned()),
        ("queue_directory".to_owned(), path("spool")),
        ("data_directory".to_owned(), path("data")),
        ("myhostname".to_owned(), "postfix.test".to_owned()),
        ("mydestination".to_owned(), String::new()),
        ("local_recipient_maps".to_owned(), String::new()),
        ("alias_maps".to_owned(), String::new()),
        ("mynetworks".to_owned(), "127.0.0.0/8".to_owned()),
        ("inet_protocols".to_owned(), "ipv4".to_owned()),
        // The test environment has no DNS and needs none.
        ("disable_dns_lookups".to_owned(), "yes".to_owned()),
        ("smtpd_peername_lookup".to_owned(), "no".to_owned()),
        ("smtpd_tls_security_level".to_owned(), "none".to_owned()),
        ("smtp_tls_security_level".to_owned(), "none".to_owned()),
    ];
    if setup.log {
        lines.push(("maillog_file".to_owned(), path("log/maillog")));
        lines.push(("maillog_file_prefixes".to_owned(), path("log")));
    }
    // Postfix warns about duplicate parameters.
    lines.retain(|(name, _)| setup.main.iter().all(|(own, _)| own != name));
    lines.extend(setup.main.iter().cloned());
    lines
        .into_iter()
        .map(|(name, value)| format!("{name} = {value}\n"))
        .collect()
}

/// Returns the text of `master.cf`: Debian's default services plus those of `setup`. Chroot is off,
/// because it would need library copies in each queue directory.
fn render_master_cf(setup: &PostfixConfig) -> String {
    const DEFAULT_MASTER_CF_SERVICES: &str = "\
cleanup   unix  n  -  n  -     0  cleanup
qmgr      unix  n  -  n  300   1  qmgr
pickup    unix  n  -  n  60    1  pickup
rewrite   unix  -  -  n  -     -  trivial-rewrite
bounce    unix  -  -  n  -     0  bounce
defer     unix  -  -  n  -     0  bounce
trace     unix  -  -  n  -     0  bounce
flush     unix  n  -  n  1000? 0  flush
proxymap  unix  -  -  n  -     -  proxymap
proxywrite unix -  -  n  -     1  proxymap
smtp      unix  -  -  n  -     -  smtp
showq     unix  n  -  n  -     -  showq
error     unix  -  -  n  -     -  error
retry     unix  -  -  n  -     -  error
discard   unix  -  -  n  -     -  discard
virtual   unix  -  n  n  -     -  virtual
local     unix  -  n  n  -     -  local
anvil     unix  -  -  n  -     1  anvil
scache    unix  -  -  n  -     1  scache
tlsmgr    unix  -  -  n  1000? 1  tlsmgr
postlog   unix-dgram n - n -   1  postlogd
";
    let mut text = format!(
        "{} inet n - n - - smtpd\n{DEFAULT_MASTER_CF_SERVICES}",
        setup.listen
    );
    for service in &setup.services {
        text.push_str(service);
        text.push('\n');
    }
    text
}

fn postfix_uid_and_gid() -> Result<(u32, u32)> {
    let users = fs::read_to_string("/etc/passwd")?;
    let find = || {
        let line = users.lines().find(|line| line.starts_with("postfix:"))?;
        let mut fields = line.split(':').skip(2);
        Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
    };
    find().context("there is no user `postfix`; the package makes it")
}
