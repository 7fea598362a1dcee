//! Tests delivery through a provider, configured by `postroad init` or by environment variables
//! alone.

use std::fs;
use std::io::{Read, Write};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use harness::child::Process;
use harness::needs::has_programs;
use harness::wait::hang_timeout;
use test_support::smtp_server::SmtpServer;

use crate::private_ca::write_loopback_certificate;
use crate::world::TestEnv;

#[track_caller]
fn expect_success_stdout(output: Output) -> String {
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    String::from_utf8(output.stdout).unwrap()
}

fn find_printed_password(settings: &str) -> &str {
    let mut lines = settings.lines();
    let found = lines.find_map(|line| line.strip_prefix("password "));
    found.unwrap().trim()
}

/// Starts a second relay as the smart host provider. It forwards mail to other domains only after a
/// login. Its directory holds `ca.crt` and the `find_printed_password` file of `shop@default`.
fn start_smart_host(sink: &SmtpServer) -> (TestEnv, Process) {
    let provider = TestEnv::new(sink.port());
    let resources = format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: shop}}\n\
         spec: {{domain: shop.example, outbound: {{dkim: {{mode: Off}}}}}}\n---\n\
         apiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {{name: out}}\n\
         spec: {{egress: {{smartHost: {{host: 127.0.0.1, port: {}}}}}}}\n",
        sink.port()
    );
    provider.write_resource_file("shop", &resources);
    let mut add =
        provider.postroad_command(&["account", "add", "shop", "--sender", "shop.example", "-f"]);
    let added = add.arg(provider.resource_dir()).output().unwrap();
    let note = String::from_utf8_lossy(&added.stderr).into_owned();
    let certificate = provider.data_dir().join("tls/tls.crt");
    assert!(note.contains(certificate.to_str().unwrap()), "{note}");
    let path = |name: &str| provider.dir.path().join(name).display().to_string();
    fs::write(
        path("password"),
        find_printed_password(&expect_success_stdout(added)),
    )
    .unwrap();
    fs::write(
        path("ca.crt"),
        write_loopback_certificate(&provider.dir.path().join("tls")),
    )
    .unwrap();
    let running = provider
        .start(&["--hostname", "provider.example", "--tls", &path("tls")])
        .unwrap();
    (provider, running)
}

#[test]
fn env_vars_configure_an_authenticated_smart_host() {
    let sink = SmtpServer::start();
    let (provider, _provider) = start_smart_host(&sink);
    let secret = fs::read_to_string(provider.dir.path().join("password")).unwrap();
    let mut relay = TestEnv::new(sink.port());
    relay.env = vec![
        (
            "POSTROAD_SMART_HOST",
            provider.smtp_address().to_string().into(),
        ),
        ("POSTROAD_SMART_HOST_USERNAME", "shop@default".into()),
        ("POSTROAD_SMART_HOST_PASSWORD", secret.clone().into()),
        ("POSTROAD_ALLOWED_NETWORKS", "127.0.0.1/32".into()),
        ("POSTROAD_SENDER_DOMAINS", "a.example, shop.example".into()),
        ("POSTROAD_TLS_CA", provider.path("ca.crt").into()),
    ];
    let _relay = relay.start_without_files(&[]).unwrap();

    // Each invalid setting must exit with code 2. One that is wrongly accepted exits with code 1,
    // because the running relay holds the lock.
    for (name, value) in [
        ("POSTROAD_ALLOWED_NETWORKS", ""),
        ("POSTROAD_ALLOWED_NETWORKS", "0.0.0.0/0"),
        ("POSTROAD_SENDER_DOMAINS", "a..example"),
        ("POSTROAD_SMART_HOST", ""),
        ("POSTROAD_SMART_HOST_PROVIDER", "direct"),
        ("POSTROAD_SMART_HOST_PASSWORD", ""),
        ("POSTROAD_SMART_HOST_PASSWORD_FILE", "password"),
        ("POSTROAD_FILES", "resources"),
    ] {
        let mut up = relay.postroad_command(&["up"]);
        up.envs(relay.env.clone()).env(name, value);
        let output = up.output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{name}={value}: {error}");
        assert!(error.contains(name) && !error.contains(&secret), "{error}");
    }

    let send = |from: &str| {
        let mut send = relay.postroad_command(&["send", "--from", from, "--to", "bob@example.net"]);
        send.args(["--hostname", "client.example"]);
        send.args(["--server", &relay.smtp_address().to_string()]);
        send.output().unwrap()
    };
    assert!(!send("test@other.example").status.success());
    expect_success_stdout(send("test@shop.example"));
    let arrived = sink.next_message().text();
    assert!(arrived.contains("provider.example"), "{arrived}");
    assert!(!relay.read_log().contains(&secret));
}

#[test]
fn init_configures_dkim_and_an_authenticated_smart_host() {
    let sink = SmtpServer::start();
    let (provider, _provider) = start_smart_host(&sink);
    let path = |name: &str| provider.dir.path().join(name).display().to_string();
    let relay = TestEnv::new(sink.port());
    let init = || {
        let mut command = relay.postroad_command(&["init", "--domain", "shop.example"]);
        command.args(["--smart-host", &provider.smtp_address().to_string()]);
        command.args(["--username", "shop@default"]);
        command.args(["--password-file", &path("password")]);
        command.arg(relay.resource_dir()).output().unwrap()
    };
    assert_eq!(init().status.code(), Some(1), "the directory is not empty");
    assert_eq!(fs::read_dir(relay.resource_dir()).unwrap().count(), 1);
    fs::remove_dir_all(relay.resource_dir()).unwrap();
    let printed = expect_success_stdout(init());
    let record = "postroad._domainkey.shop.example. IN TXT \"v=DKIM1; k=rsa; p=";
    assert!(printed.contains(record), "{printed}");

    let _relay = relay.start(&["--tls-ca", &path("ca.crt")]).unwrap();
    let mut send = relay.postroad_command(&["send", "--user", "app@default"]);
    send.args(["--from", "test@shop.example", "--to", "bob@example.net"]);
    send.args(["--hostname", "client.example"]);
    send.args(["--server", &relay.smtp_address().to_string()]);
    send.env("POSTROAD_PASSWORD", find_printed_password(&printed));
    expect_success_stdout(send.output().unwrap());
    let arrived = sink.next_message().text();
    for part in ["DKIM-Signature:", "s=postroad;", "provider.example"] {
        assert!(arrived.contains(part), "{part} is missing from {arrived}");
    }
}

#[test]
fn on_a_terminal_init_asks_until_each_answer_is_valid() {
    if !has_programs(&["script", "stty", "timeout"]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let mut child = spawn_in_terminal("\"$PROGRAM\" init", dir.path());
    let mut screen = String::new();
    for (prompt, line) in [
        ("send from: ", ""),
        ("send from: ", "ann@shop.example"),
        ("send from: ", "shop"),
        ("send from: ", "Shop.Example"),
        ("[mail.shop.example]: ", "localhost"),
        ("[mail.shop.example]: ", ""),
        ("[direct]: ", "yes"),
        ("[direct]: ", "SendGrid"),
        ("[smtp.sendgrid.net]: ", ""),
        ("[apikey]: ", ""),
        ("Password for apikey: ", "not for the screen"),
        ("[app]: ", "My App"),
        ("[app]: ", "web"),
    ] {
        answer_prompt(&mut child, &mut screen, prompt, &format!("{line}\n"));
    }
    let mut terminal = child.stdout.take().unwrap();
    terminal.read_to_string(&mut screen).unwrap();
    assert!(child.wait().unwrap().success(), "{screen}");
    assert!(!screen.contains("not for the screen"), "{screen}");
    assert!(screen.contains("--user web@default"), "{screen}");
    let written = |name: &str| fs::read_to_string(dir.path().join("postroad-config").join(name));
    assert!(
        written("provider.yaml")
            .unwrap()
            .contains("smtp.sendgrid.net")
    );
    let stored = written("secrets/provider/password").unwrap();
    assert_eq!(stored.trim_end(), "not for the screen");
}

#[test]
fn ctrl_c_at_the_password_prompt_turns_echo_on_again() {
    if !has_programs(&["script", "stty", "timeout"]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    // The trap lets the shell outlive the signal and show the terminal's settings.
    let shell = "trap : INT; \"$PROGRAM\" init; stty -a";
    let mut child = spawn_in_terminal(shell, dir.path());
    let mut screen = String::new();
    for (prompt, keys) in [
        ("send from: ", "shop.example\n"),
        ("[mail.shop.example]: ", "\n"),
        ("[direct]: ", "SendGrid\n"),
        ("[smtp.sendgrid.net]: ", "\n"),
        ("[apikey]: ", "\n"),
        ("Password for apikey: ", "half\x03"),
    ] {
        answer_prompt(&mut child, &mut screen, prompt, keys);
    }
    let mut terminal = child.stdout.take().unwrap();
    terminal.read_to_string(&mut screen).unwrap();
    child.wait().unwrap();
    assert!(screen.split_whitespace().any(|it| it == "echo"), "{screen}");
    assert!(screen.contains("intr = ^C"), "{screen}");
    assert!(!dir.path().join("postroad-config").exists(), "{screen}");
}

/// Runs a shell command on a terminal provided by util-linux's `script`. `timeout` ends a stuck
/// dialog.
fn spawn_in_terminal(shell: &str, dir: &Path) -> Child {
    Command::new("timeout")
        .arg(hang_timeout().as_secs().to_string())
        .args(["script", "-qefc", shell, "/dev/null"])
        .env("PROGRAM", env!("CARGO_BIN_EXE_postroad"))
        .env("SHELL", "/bin/sh")
        .current_dir(dir)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap()
}

/// Waits for the prompt, then types the keys.
fn answer_prompt(child: &mut Child, screen: &mut String, prompt: &str, keys: &str) {
    let start = screen.len();
    while !screen[start..].ends_with(prompt) {
        let mut byte = [0];
        let count = child.stdout.as_mut().unwrap().read(&mut byte).unwrap();
        assert_eq!(count, 1, "no prompt {prompt:?} after:\n{screen}");
        screen.push(char::from(byte[0]));
    }
    let keyboard = child.stdin.as_mut().unwrap();
    keyboard.write_all(keys.as_bytes()).unwrap();
}
