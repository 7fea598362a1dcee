//! Tests against real milters, each started with its own configuration that needs no network
//! access. They need Debian's packages `rspamd`, `opendkim`, `clamav-daemon`, `clamav-milter`,
//! `openssl` and `python3-dkim`:
//!
//! `cargo test -p milter --test milter_suite -- --ignored`

use std::fs;
use std::net::UdpSocket;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use milter::{MilterConfig, Verdict};
use rustix::process::{Pid, Signal, kill_process_group};
use tempfile::TempDir;
use tokio::net::UnixStream;

use crate::scripted::{message_text, milter_config_for, run_chain_on_message};

const SAMPLE_HEADER: &str = "From: a@example.com\r\nTo:b@example.org\r\nSubject:  two\r\n\tlines \r\n\
                      Date: Thu, 1 Jan 2026 00:00:00 +0000\r\nMessage-ID: <1@example.com>\r\n\r\n";

/// A temporary directory and the processes running in it. `DIR` in a file or command line is
/// replaced by its path.
struct MilterProcessSandbox {
    folder: TempDir,
    children: Vec<Child>,
}

impl MilterProcessSandbox {
    fn new() -> MilterProcessSandbox {
        MilterProcessSandbox {
            folder: tempfile::tempdir().unwrap(),
            children: Vec::new(),
        }
    }

    fn substitute_dir(&self, text: &str) -> String {
        text.replace("DIR", self.folder.path().to_str().unwrap())
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.folder.path().join(name), self.substitute_dir(text)).unwrap();
    }

    fn build_command(&self, line: &str) -> Command {
        let mut words = line.split(' ').map(|word| self.substitute_dir(word));
        let mut command = Command::new(words.next().unwrap());
        command.args(words).stdin(Stdio::null());
        command
    }

    fn run_command(&self, line: &str) -> String {
        let output = self.build_command(line).output().expect(line);
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Starts a program, and waits until it listens on the socket of this name.
    async fn start_daemon(&mut self, line: &str, socket: &str) -> MilterConfig {
        // Use a new process group, so that the workers are killed too.
        let child = self
            .build_command(line)
            .process_group(0)
            .spawn()
            .expect(line);
        self.children.push(child);
        let path = self.folder.path().join(socket);
        let began = Instant::now();
        while UnixStream::connect(&path).await.is_err() {
            let ended = self.children.last_mut().unwrap().try_wait().unwrap();
            assert!(
                ended.is_none() && began.elapsed().as_secs() < 60,
                "{line} does not listen"
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        milter_config_for(&format!("unix:{}", path.display()))
    }
}

impl Drop for MilterProcessSandbox {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = kill_process_group(Pid::from_child(child), Signal::KILL);
            let _ = child.wait();
        }
    }
}

#[tokio::test]
#[ignore = "needs rspamd"]
async fn rspamd_marks_rewrites_and_rejects() {
    let mut sandbox = MilterProcessSandbox::new();
    // rspamd requires a name server, but sends no queries without modules.
    let names = UdpSocket::bind("127.0.0.1:0").unwrap();
    let names = names.local_addr().unwrap();
    sandbox.write(
        "rspamd.conf",
        &format!(
            r#"options {{ filters = ""; enable_test_patterns = true; disable_hyperscan = true; pidfile = "DIR/pid"; tempdir = "DIR";
                         url_tld = "DIR/suffixes"; hs_cache_dir = "DIR"; dns {{ nameserver = ["{names}"]; }} }}
            logging {{ type = "console"; level = "error"; }}
            actions {{ reject = 15; add_header = 6; rewrite_subject = 8; subject = "SPAM %s"; }}
            lua = "DIR/rule.lua";
            worker "rspamd_proxy" {{ bind_socket = "DIR/milter"; milter = yes; count = 1; upstream "local" {{ default = yes; self_scan = yes; }} }}
            "#
        ),
    );
    sandbox.write(
        "rule.lua",
        "rspamd_config:register_symbol({name = 'SEEN', type = 'postfilter', callback = function(task)
           local seen = {task:get_user(), tostring(task:get_ip()), task:get_helo(), task:get_queue_id(),
                         task:get_from('smtp')[1].addr, #task:get_recipients('smtp')}
           task:set_milter_reply({add_headers = {['X-Seen'] = table.concat(seen, ' ')}, remove_headers = {['X-Forged'] = 0}})
         end})",
    );
    sandbox.write("suffixes", "com\norg\n");
    let line = "rspamd --no-fork --insecure -c DIR/rspamd.conf";
    let chain = [sandbox.start_daemon(line, "milter").await];

    let body = "a line\r\n".repeat(30_000);
    let content = format!("X-Forged: 1\r\nX-Forged: 2\r\n{SAMPLE_HEADER}{body}");
    let filtered = run_chain_on_message(&chain, &content).await;
    assert_eq!(filtered.verdict, Verdict::Accept, "{:?}", filtered.runs);
    let header = String::from_utf8_lossy(filtered.message.header());
    let seen = "X-Seen: ann 192.0.2.1 c.example ID a@example.com 2\r\n";
    assert!(header.contains(seen), "{header}");
    assert_eq!(header.replace(seen, ""), SAMPLE_HEADER);
    assert!(filtered.message.body() == body.as_bytes());

    // The first letter of the test pattern chooses the action.
    let spam = |letter| {
        format!(
            "{SAMPLE_HEADER}{letter}JS*C4JDBQADN1.NSBN3*2IDNEN*GTUBE-STANDARD-ANTI-UBE-TEST-EMAIL*C.34X\r\n"
        )
    };
    let marked = message_text(&run_chain_on_message(&chain, &spam('Y')).await.message);
    assert!(marked.contains("\r\nX-Spam: Yes\r\n"), "{marked}");
    let rewritten = message_text(&run_chain_on_message(&chain, &spam('Z')).await.message);
    assert!(
        rewritten.contains("\r\nSubject: SPAM ") && rewritten.matches("Subject:").count() == 1,
        "{rewritten}"
    );
    let rejected = run_chain_on_message(&chain, &spam('X')).await;
    assert_eq!(
        rejected.runs[0].metric_label(),
        "reject",
        "{:?}",
        rejected.runs
    );
}

/// Checks that a signature made by OpenDKIM verifies. It uses simple canonicalization (RFC 6376
/// section 3.4.1), so it fails if the milter received any byte differently from the message.
#[tokio::test]
#[ignore = "needs opendkim, openssl and dkimpy"]
async fn opendkim_signature_verifies() {
    let mut sandbox = MilterProcessSandbox::new();
    sandbox.run_command("openssl genrsa -out DIR/key 2048");
    let public = sandbox.run_command("openssl rsa -in DIR/key -pubout");
    let public: String = public.lines().filter(|l| !l.starts_with('-')).collect();
    fs::write(
        sandbox.folder.path().join("record"),
        format!("v=DKIM1; p={public}"),
    )
    .unwrap();
    sandbox.write(
        "sign.conf",
        "Mode s\nDomain example.com\nSelector s\nKeyFile DIR/key\nRequireSafeKeys no\nCanonicalization simple/simple\nSocket local:DIR/milter\n",
    );
    // Verify with dkimpy, because `opendkim -t` changes the whitespace after colons when it reads a
    // message.
    sandbox.write("verify.py", "import dkim\nprint(dkim.verify(open('DIR/signed', 'rb').read(), dnsfunc=lambda name, timeout=0: open('DIR/record', 'rb').read()))\n");
    let chain = [sandbox
        .start_daemon("opendkim -f -x DIR/sign.conf", "milter")
        .await];

    let content = format!("{SAMPLE_HEADER}{}", ".a line \r\n".repeat(30_000));
    let filtered = run_chain_on_message(&chain, &content).await;
    let signed = message_text(&filtered.message);
    assert!(
        signed.starts_with("DKIM-Signature: v=1;"),
        "{:?}",
        filtered.runs
    );
    assert!(signed.ends_with(&content));
    fs::write(sandbox.folder.path().join("signed"), signed).unwrap();
    assert_eq!(sandbox.run_command("python3 DIR/verify.py"), "True\n");
}

#[tokio::test]
#[ignore = "needs clamd and clamav-milter"]
async fn clamav_marks_clean_mail_and_quarantines_the_rest() {
    let mut sandbox = MilterProcessSandbox::new();
    let pattern: String = "harmless pattern"
        .bytes()
        .map(|b| format!("{b:02x}"))
        .collect();
    sandbox.write("own.ndb", &format!("Pattern:0:*:{pattern}\n"));
    sandbox.write(
        "clamd.conf",
        "Foreground yes\nDatabaseDirectory DIR\nTemporaryDirectory DIR\nLocalSocket DIR/clamd\n",
    );
    sandbox.write(
        "milter.conf",
        "Foreground yes\nMilterSocket DIR/milter\nClamdSocket unix:DIR/clamd\nTemporaryDirectory DIR\nOnInfected Quarantine\nAddHeader Replace\n",
    );
    sandbox
        .start_daemon("clamd -c DIR/clamd.conf", "clamd")
        .await;
    let chain = [sandbox
        .start_daemon("clamav-milter -c DIR/milter.conf", "milter")
        .await];

    // Retry until the message is accepted, because clamav-milter defers mail until it has connected
    // to clamd.
    let content = format!("X-Virus-Status: forged\r\n{SAMPLE_HEADER}hello\r\n");
    let mut clean = run_chain_on_message(&chain, &content).await;
    for _ in 0..100 {
        if clean.verdict == Verdict::Accept {
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
        clean = run_chain_on_message(&chain, &content).await;
    }
    let marked = message_text(&clean.message);
    assert!(
        marked.contains("X-Virus-Status: Clean\r\n") && !marked.contains("forged"),
        "{clean:?}"
    );
    let found =
        run_chain_on_message(&chain, &format!("{SAMPLE_HEADER}a harmless pattern\r\n")).await;
    assert!(matches!(found.verdict, Verdict::Hold(_)), "{found:?}");
}
