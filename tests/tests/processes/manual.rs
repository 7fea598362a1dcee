//! Runs, verbatim, every command of the README and manual that needs no Kubernetes.
//! `tests/cluster/suite` runs the others.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use harness::child::run;
use harness::needs::{can_use, has_programs, has_root};
use harness::program::program;
use harness::wait::hang_timeout;

const NAMESPACE_FLAGS: &str = "--mount --net --pid --fork --mount-proc --kill-child";
const HTTP_GUIDE: &str = "docs/guides/http-api.md";
/// Script prelude for the sandbox, which has loopback networking only, no other processes and a
/// private `/etc`.
const SANDBOX_SCRIPT_PRELUDE: &str = r#"
set -euo pipefail
shopt -s expand_aliases
ip link set lo up
cp -a /etc etc && mount --bind etc /etc && mkdir -p /etc/postroad
# Built already: what stands behind -- is for the program.
cargo() {
    case "$*" in *"--bin provider"*) exec provider ;; esac
    while [ "$1" != -- ]; do shift; done; shift; postroad "$@"
}
until_it_answers() {
    local end=$((SECONDS + HANG_TIMEOUT))
    while ((SECONDS < end)); do if "$@" >/dev/null 2>&1; then return; fi; sleep 0.1; done
    "$@"
}
# `up` prints this when all of its roles are ready. The queue answers commands earlier.
until_up_is_ready() { until_it_answers grep '^postroad accepts' lines; }
"#;

/// Returns the shell blocks in a section of a page.
fn shell_blocks(page: &str, section: &str) -> Vec<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let text = fs::read_to_string(root.join(page)).unwrap();
    let heading = format!("\n## {section}\n");
    let (_, section) = text.split_once(&heading).expect("the section is there");
    let section = section.split("\n## ").next().unwrap_or_default();
    let blocks = section.split("```sh\n").skip(1);
    let block = |block: &str| block.split("```").next().unwrap_or_default().to_owned();
    let blocks: Vec<_> = blocks.map(block).collect();
    assert!(!blocks.is_empty(), "{page} has no commands there");
    blocks
}

/// Returns the output of a script, or `None` if the test is skipped.
fn run_in_sandbox(lines: &str) -> Option<String> {
    let programs = [
        "bash",
        "curl",
        "ip",
        "openssl",
        "postconf",
        "pytest-3",
        "smtp-sink",
        "swaks",
    ];
    let unshare = || {
        run(Command::new("unshare")
            .args(NAMESPACE_FLAGS.split(' '))
            .arg("true"))
    };
    if !(has_root() && has_programs(&programs) && can_use("namespaces", unshare())) {
        return None;
    }
    let folder = tempfile::tempdir().unwrap();
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let target = folder.path().join("target/debug");
    fs::create_dir_all(&target).unwrap();
    fs::create_dir_all(folder.path().join("docs")).unwrap();
    for (program, name) in [
        (program().unwrap(), "postroad"),
        (Path::new(env!("CARGO_BIN_EXE_provider")), "provider"),
    ] {
        std::os::unix::fs::symlink(program, target.join(name)).unwrap();
    }
    std::os::unix::fs::symlink(
        root.join("docs/examples"),
        folder.path().join("docs/examples"),
    )
    .unwrap();
    let path = format!(
        "{}:{}:/usr/sbin",
        target.display(),
        std::env::var("PATH").unwrap()
    );
    let log = folder.path().join("log");
    let output = fs::File::create(&log).unwrap();
    let status = Command::new("unshare")
        .args(NAMESPACE_FLAGS.split(' '))
        .args([
            "timeout",
            &(2 * hang_timeout()).as_secs().to_string(),
            "bash",
            "-c",
        ])
        .arg(format!("{SANDBOX_SCRIPT_PRELUDE}{lines}"))
        .current_dir(folder.path())
        .env("PATH", path)
        .env("HANG_TIMEOUT", hang_timeout().as_secs().to_string())
        .stdin(Stdio::null())
        .stdout(output.try_clone().unwrap())
        .stderr(output)
        .status()
        .unwrap();
    let log = fs::read_to_string(log).unwrap();
    assert!(status.success(), "{lines}\n{log}");
    Some(log)
}

#[test]
fn the_readme_catches_a_message() {
    let start = shell_blocks("README.md", "Run it").concat();
    let send = shell_blocks("README.md", "Send a message").remove(0);
    let log = run_in_sandbox(&format!(
        "{} >lines &\nuntil_it_answers grep ^Web lines\n{send}\n\
         until_it_answers grep ^Mail lines\ncat lines\n",
        start.trim_end()
    ));
    let Some(log) = log else { return };
    assert!(log.contains("-> bob@example.com  A test message"), "{log}");
}

#[test]
fn the_rewriting_guide_shows_the_real_output_of_check() {
    let page = "docs/guides/rewriting.md";
    let command = shell_blocks(page, "See what would happen to a message").concat();
    let log = run_in_sandbox(&command);
    let Some(log) = log else { return };
    let guide = include_str!("../../../docs/guides/rewriting.md");

    let is_shown = guide.contains(&format!("```text\n{log}```"));
    assert!(is_shown, "{log}");
}

#[test]
fn the_readme_runs_a_relay_and_sends_through_it() {
    let [send, start] = &shell_blocks("README.md", "Send a message")[..] else {
        panic!("send and up");
    };
    let retry = shell_blocks("docs/operations/queue-commands.md", "`retry`").concat();
    // Start the next hop and wait for it before sending. A delivery that starts before it listens
    // would be retried only after a minute.
    let send = format!(
        "smtp-sink -u nobody >/dev/null -c 127.0.0.1:2526 10 &\n\
         until_it_answers swaks --server 127.0.0.1:2526 --quit-after EHLO\n{send}"
    );
    let log = run_in_sandbox(&format!(
        "{} >lines &\nuntil_up_is_ready\n{send}\n{retry}\n\
         drained() {{ postroad queue summary | tee summary | grep '^0 messages'; }}\nuntil_it_answers drained\n",
        start.trim_end()
    ));
    let Some(log) = log else { return };
    assert!(
        log.contains("queued as") && log.contains("retry: 0 item(s)"),
        "{log}"
    );
}

#[test]
fn the_laptop_tutorial_delivers_a_message() {
    let page = "docs/getting-started/laptop.md";
    let start = shell_blocks(page, "Start the relay").concat();
    let send = shell_blocks(page, "Send a message").concat();
    run_in_sandbox(&format!(
        "{} >lines &\nuntil_it_answers grep ^Web lines\n{send}\n\
         until_it_answers sh -c 'postroad log | grep relayed'\n",
        start.trim_end()
    ));
}

#[test]
fn the_examples_for_pytest_and_ci_pass() {
    let page = "docs/guides/local-development.md";
    let test = first_code_block(page, "python\n");
    let job = shell_blocks(page, "Run in CI or in a container").remove(0);
    let log = run_in_sandbox(&format!(
        "cat >test_mail.py <<'PYTHON'\n{test}PYTHON\npytest-3 test_mail.py\n{job}"
    ));
    let Some(log) = log else { return };
    assert!(log.contains("1 passed"), "{log}");
}

#[test]
fn the_complete_configuration_accepts_a_message() {
    let page = "docs/guides/complete-configuration.md";
    let resources = first_code_block(page, "yaml\n");
    let [secrets, check, start, send] = [
        "Create the secrets",
        "Check the configuration",
        "Start the relay",
        "Send a message",
    ]
    .map(|section| shell_blocks(page, section).concat());
    let log = run_in_sandbox(&format!(
        "mkdir relay\ncat >relay/relay.yaml <<'YAML'\n{resources}YAML\n{secrets}{check}\
         {} >lines &\nuntil_up_is_ready\n{send}",
        start.trim_end()
    ));
    let Some(log) = log else { return };
    assert!(log.contains("queued as"), "{log}");
    assert!(!log.contains("postroad: warning"), "{log}");
}

#[test]
fn mail_sent_by_mistake_is_dropped_and_other_mail_stays() {
    let steps = shell_blocks("docs/guides/stop-mail.md", "Stop the mail").concat();
    // The example's next hop does not listen, so both messages stay in the queue.
    let log = run_in_sandbox(&format!(
        "postroad up -f docs/examples/relay >lines &\nuntil_up_is_ready\n\
         for user in shop alice; do postroad send --from $user@example.com --to bob@example.com; done\n\
         until_it_answers sh -c 'test $(postroad log --result deferred | wc -l) = 2'\n\
         {steps}echo remaining; postroad queue list\n"
    ));
    let Some(log) = log else { return };
    let (_, remaining) = log.split_once("remaining\n").unwrap_or_default();
    let has_sender = |sender| remaining.contains(sender);
    assert!(has_sender("alice@") && !has_sender("shop@"), "{log}");
}

/// Rewrites commands to pass on the password that `account add` prints, and to retry `send` until
/// the account is active.
fn with_generated_password(commands: &str) -> String {
    let lines = commands.lines().map(|line| {
        if line.contains("postroad account add ") && !line.contains("--password-stdin") {
            let command = line.split("  #").next().unwrap_or(line);
            format!(
                "{command} | tee added\n\
                 export POSTROAD_PASSWORD=$(awk '/^password/ {{ print $2 }}' added)\n"
            )
        } else if line.contains("postroad send --user ") {
            let command = line.split("  #").next().unwrap_or(line);
            format!("until_it_answers {command}\n")
        } else {
            format!("{line}\n")
        }
    });
    lines.collect()
}

#[test]
fn password_client_relays_through_oauth_only_provider() {
    let page = "docs/guides/relay-through-a-provider.md";
    let [provider, start, send] = &shell_blocks(page, "Try it")[..] else {
        panic!("three terminals");
    };
    // The provider prints the mail that it accepts.
    let log = run_in_sandbox(&format!(
        "{} >taken &\nuntil_it_answers test -s provider.crt\n{} >lines &\nuntil_up_is_ready\n{}\n\
         until_it_answers grep bob@example.net taken\ncat taken\n",
        provider.trim_end(),
        start.trim_end(),
        with_generated_password(send)
    ));
    let Some(log) = log else { return };
    assert!(log.contains("orders@example.com"), "{log}");
}

#[test]
fn a_cluster_of_processes_starts_as_the_manual_says() {
    let processes = shell_blocks("docs/operations/cluster.md", "Start a cluster").concat();
    let processes = processes.replace(
        "\npostroad status",
        "\nuntil_it_answers postroad status\npostroad status",
    );
    let log = run_in_sandbox(&processes);
    let Some(log) = log else { return };
    for node in ["127.0.0.1:7101", "127.0.0.1:7102", "127.0.0.1:7103"] {
        assert!(log.contains(node), "{log}");
    }
}

#[test]
fn the_command_of_the_systemd_unit_starts_a_relay() {
    let service =
        shell_blocks("docs/getting-started/server.md", "Create the service user").concat();
    let unit = include_str!("../../../crates/postroad/debian/postroad.service");
    let start = unit
        .lines()
        .find_map(|line| line.strip_prefix("ExecStart=/usr/bin/"))
        .expect("the unit starts a program");
    // Use a local data directory, because only `/etc` is private to the test sandbox.
    let start = start.replace("/var/lib/postroad", "data");
    assert!(start.ends_with("--data data"), "{start}");
    let settings = include_str!("../../../crates/postroad/debian/default");
    let settings = settings.replace("#POSTROAD_", "export POSTROAD_");
    run_in_sandbox(&format!(
        "cp -r docs/examples/relay/. /etc/postroad\n{service}\n({settings}\n{start}) &\n\
         until_it_answers postroad queue summary --data data\n\
         for port in 25 587; do until_it_answers swaks --server 127.0.0.1:$port --quit-after EHLO; done\n"
    ));
}

#[test]
fn keys_accounts_and_certificates_are_made_as_the_manual_says() {
    let page = "docs/guides/dkim-keys.md";
    let keys = shell_blocks(page, "Create a key").remove(0);
    let records = shell_blocks(page, "Publish the DNS record").concat();
    let seal = shell_blocks(page, "Distribute keys to delivery nodes").concat();
    let domain = first_code_block(page, "yaml\n");
    let account =
        first_code_block("docs/guides/send-from-your-application.md", "").replace("DIR", "files");
    let trust = shell_blocks("docs/guides/tls.md", "TLS to next hops").concat();
    let trust = trust.trim_end();
    let upgrade = shell_blocks("docs/operations/upgrade.md", "Raise the storage version").concat();
    let release = shell_blocks("docs/operations/uninstall.md", "Mail that expires").concat();
    // The first relay is the next hop whose certificate the second one trusts.
    run_in_sandbox(&format!(
        r#"{keys}{seal}
cat >files/shop.yaml <<'YAML'
{domain}YAML
({records}) >records
postroad check -f files | tr -d '" ' >checked
for n in 1 2; do grep -F -- "$(sed -n "$n s/.* p=//p" records)" checked; done
{account}
rm -f etc/hosts && echo '127.0.0.1 localhost mail.example' >etc/hosts
postroad up -f files --data next-hop --listen 127.0.0.1:25 --admin-listen off >next-hop.out &
until_it_answers grep '^postroad accepts' next-hop.out
set +o pipefail
{trust} >lines &
until_up_is_ready
until_it_answers sh -c 'postroad upgrade | grep latest'
{upgrade}{release}"#
    ));
}

/// Runs the examples of the HTTP guide after `setup`, which starts a relay and sets `URL` and `KEY`.
fn run_http_examples(setup: &str) {
    let [send, raw, batch, cancel, suppress] = [
        "Send a message",
        "Send a MIME message",
        "Send a batch",
        "Look up or cancel a message",
        "Manage suppressions",
    ]
    .map(|section| shell_blocks(HTTP_GUIDE, section).concat());
    let log = run_in_sandbox(&format!(
        "{setup}until_it_answers curl --fail $URL/v1/openapi.json\n\
         {send}{send}{raw}{batch}{cancel}{suppress}"
    ));
    let Some(log) = log else { return };
    for expected in [
        r#""duplicate":true"#,
        r#""field":"/messages/1/to""#,
        r#""status":"scheduled""#,
        r#""status":"cancelled""#,
        r#""suppressions":[{"address":"bob@example.org""#,
    ] {
        assert!(log.contains(expected), "{expected}\n{log}");
    }
}

#[test]
fn the_http_examples_work_with_dev() {
    let variables = shell_blocks(HTTP_GUIDE, "Try it locally").concat();
    run_http_examples(&format!(
        "postroad dev >lines &\nuntil_it_answers grep ^Web lines\n{variables}"
    ));
}

#[test]
fn the_http_examples_work_with_a_relay() {
    let pool = first_code_block(HTTP_GUIDE, "yaml\n");
    let account = shell_blocks(HTTP_GUIDE, "Set up a relay").concat();
    let domain = "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {name: shop}\n\
        spec: {domain: shop.example, outbound: {dkim: {mode: Off}}}\n";
    run_http_examples(&format!(
        "mkdir relay\ncat >relay/relay.yaml <<'YAML'\n{pool}---\n{domain}YAML\n{account}\
         postroad up -f relay >lines &\nuntil_up_is_ready\n"
    ));
}

/// Returns the first code block of a page whose opening fence is followed by `language`.
fn first_code_block(page: &str, language: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let text = fs::read_to_string(root.join(page)).unwrap();
    let block = text
        .split("```")
        .skip(1)
        .step_by(2)
        .find(|block| block.starts_with(language));
    let (_, lines) = block.unwrap().split_once('\n').unwrap();
    lines.to_owned()
}

#[test]
fn postfix_is_imported_as_the_guide_says() {
    let postfix = r"
mkdir postfix && export MAIL_CONFIG=$PWD/postfix
printf '%s\n' 'myhostname = relay.shop.example' 'mydestination =' \
    'relayhost = [smtp.provider.example]:587' > postfix/main.cf
echo 'smtp inet n - y - - smtpd' > postfix/master.cf
# postconf waits until a new file is a second old.
touch -d yesterday postfix/*
";
    let blocks = shell_blocks("docs/guides/move-from-postfix.md", "Import");
    let output = run_in_sandbox(&format!("{postfix}{}", blocks.concat()));
    let Some(output) = output else { return };
    let is_routed =
        output.contains("root@relay.shop.example") && output.contains("provider.example");
    assert!(is_routed, "{output}");
}
