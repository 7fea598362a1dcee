//! End-to-end tests of `postroad account` and of accounts stored in the queue.

#[cfg(target_os = "linux")]
mod effect;

use std::fs;
use std::path::PathBuf;
use std::process::{Output, Stdio};

use harness::child::combined_output;
use test_support::smtp_server::SmtpServer;

use crate::world::TestEnv;

/// A domain whose senders must log in with an account.
const DOMAIN: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: shop}
spec: {domain: shop.example, outbound: {dkim: {mode: Off}}}
";

/// A directory of resource files that test commands are pointed at with `-f`.
struct ResourceDir<'a> {
    env: &'a TestEnv,
    dir: PathBuf,
}

impl ResourceDir<'_> {
    fn new(env: &TestEnv) -> ResourceDir<'_> {
        let dir = env.dir.path().join("relay");
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("shop.yaml"), DOMAIN).unwrap();
        ResourceDir { env, dir }
    }

    fn run_postroad(&self, arguments: &[&str]) -> Output {
        let files = ["-f", self.dir.to_str().unwrap()];
        self.env.run_postroad(&[arguments, &files].concat())
    }

    /// Runs a command, asserts that it succeeds and returns its standard output.
    fn run_ok(&self, arguments: &[&str]) -> String {
        let output = self.run_postroad(arguments);
        assert!(
            output.status.success(),
            "{arguments:?}: {}",
            combined_output(&output)
        );
        String::from_utf8(output.stdout).unwrap()
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dir.join(name)).unwrap()
    }
}

/// Returns the value of the line that starts with `name` (such as `password`) in the client
/// settings that `postroad account` printed.
fn find_printed_setting<'a>(settings: &'a str, name: &str) -> &'a str {
    let mut lines = settings.lines().filter_map(|line| line.strip_prefix(name));
    lines
        .next()
        .unwrap_or_else(|| panic!("{name} in {settings}"))
        .trim()
}

#[test]
fn api_keys_are_made_and_revoked_as_the_manual_says() {
    let env = TestEnv::new(0);
    let files = ResourceDir::new(&env);
    let page = include_str!("../../../../docs/guides/api-keys.md");
    let commands = page
        .lines()
        .filter_map(|line| line.strip_prefix("postroad ")?.strip_suffix(" -f relay"));
    let commands: Vec<&str> = commands.collect();
    let [add, rotate, list, revoke] = commands[..] else {
        panic!("{commands:?}");
    };
    let run = |command: &str| files.run_ok(&command.split(' ').collect::<Vec<_>>());
    let printed = [run(add), run(rotate)];
    let file = files.read("account-shop.yaml");
    for name in ["API key ", "access key ID", "secret access key"] {
        let [old, new] = printed
            .each_ref()
            .map(|text| find_printed_setting(text, name));
        assert!(
            old != new && !file.contains(old) && !file.contains(new),
            "{file}"
        );
    }
    let [old, new] = printed
        .each_ref()
        .map(|text| find_printed_setting(text, "fingerprint"));
    let listed = || {
        let table = run(list);
        [old, new].map(|fingerprint| table.contains(fingerprint))
    };
    assert_eq!(listed(), [true, true]);
    run(&revoke.replace("FINGERPRINT", old));
    assert_eq!(listed(), [false, true]);
    let again = files.run_postroad(&["account", "key", "shop", "--revoke", old]);
    assert_eq!(again.status.code(), Some(1));
    run(&revoke.replace("FINGERPRINT", new));
    assert_eq!(listed(), [false, false]);
    let password = run("account password shop");
    assert!(!password.contains("previous password"), "{password}");
}

#[test]
fn an_api_key_without_an_http_listener_causes_a_warning() {
    const WARNING: &str = "API keys need an HTTP listener";
    let env = TestEnv::new(0);
    let files = ResourceDir::new(&env);
    let warns = |command: &str| {
        let arguments: Vec<_> = command.split(' ').chain(["-o", "json"]).collect();
        let output = files.run_postroad(&arguments);
        assert!(output.status.success(), "{}", combined_output(&output));
        serde_json::from_slice::<serde_json::Value>(&output.stdout).unwrap();
        let warns = String::from_utf8_lossy(&output.stderr).contains(WARNING);
        assert_eq!(files.run_ok(&["check"]).contains(WARNING), warns);
        warns
    };
    assert!(!warns("account add web --sender shop.example"));
    assert!(warns("account add shop --sender shop.example --api-key"));
    for (protocol, expected) in [("SMTP", true), ("HTTP", false)] {
        let pool = format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: EdgePool\nmetadata: {{name: edge}}\n\
             spec: {{listeners: [{{name: only, protocol: {protocol}, port: 8443}}]}}\n"
        );
        fs::write(files.dir.join("edge.yaml"), pool).unwrap();
        assert_eq!(warns("account key shop"), expected, "{protocol}");
    }
}

#[test]
fn an_account_is_made_changed_and_removed_in_its_file() {
    let env = TestEnv::new(9);
    let files = ResourceDir::new(&env);
    let add = ["account", "add", "web", "--sender", "shop.example"];
    let stdout = files.run_ok(&add);
    assert_eq!(find_printed_setting(&stdout, "username"), "web@default");
    assert_eq!(find_printed_setting(&stdout, "port"), "2525");
    let password = find_printed_setting(&stdout, "password").to_owned();
    let file = files.read("account-web.yaml");
    assert!(password.len() >= 22 && !file.contains(&password), "{file}");

    // `account add` must fail without writing anything if the account exists or its sender domain
    // is not declared.
    let again = files.run_postroad(&add);
    assert_eq!(again.status.code(), Some(1));
    assert!(
        combined_output(&again).contains("already exists"),
        "{}",
        combined_output(&again)
    );
    let foreign = files.run_postroad(&["account", "add", "other", "--sender", "other.example"]);
    assert_eq!(
        foreign.status.code(),
        Some(1),
        "{}",
        combined_output(&foreign)
    );
    assert!(!files.dir.join("account-other.yaml").exists());
    assert_eq!(files.read("account-web.yaml"), file);

    // Edit the account file by hand, and check that the following commands preserve the edit.
    let own = file.replace(
        "spec:\n",
        "spec:\n  # The old shop.\n  limits: {messagesPerHour: 100}\n",
    );
    fs::write(files.dir.join("account-web.yaml"), &own).unwrap();
    let stdout = files.run_ok(&["account", "suspend", "web"]);
    assert!(
        stdout.contains("takes effect when the relay next starts"),
        "{stdout}"
    );
    assert!(files.run_ok(&["account", "list"]).contains("suspended"));
    files.run_ok(&["account", "resume", "web"]);
    assert_eq!(files.read("account-web.yaml"), own);
    let stdout = files.run_ok(&["account", "password", "web"]);
    assert_ne!(find_printed_setting(&stdout, "password"), password);
    assert!(files.run_ok(&["account", "list"]).contains("two passwords"));
    let third = files.run_postroad(&["account", "password", "web"]);
    assert!(!third.status.success() && combined_output(&third).contains("--drop-previous"));
    files.run_ok(&["account", "password", "web", "--drop-previous"]);
    let newest = files.read("account-web.yaml");
    assert_eq!(newest.lines().count(), own.lines().count());
    assert!(
        newest.contains("# The old shop.") && newest != own,
        "{newest}"
    );

    files.run_ok(&["account", "remove", "web"]);
    assert!(!files.dir.join("account-web.yaml").exists());
    let gone = files.run_postroad(&["account", "remove", "web"]);
    assert_eq!(gone.status.code(), Some(1), "{}", combined_output(&gone));
}

#[test]
fn add_without_directory_prints_resource_and_settings() {
    let env = TestEnv::new(9);
    let add = [
        "account",
        "add",
        "web",
        "--sender",
        "ann@shop.example",
        "-n",
        "shop",
    ];
    let output = env.run_postroad(&add);
    assert!(output.status.success(), "{}", combined_output(&output));
    let resource = String::from_utf8(output.stdout).unwrap();
    let resource: serde_json::Value = serde_saphyr::from_str(&resource).unwrap();
    assert_eq!(resource["kind"], "SubmissionAccount");
    assert_eq!(resource["metadata"]["namespace"], "shop");
    let settings = String::from_utf8(output.stderr).unwrap();
    assert_eq!(find_printed_setting(&settings, "username"), "web@shop");
    let json = env.run_postroad(&[&add[..], &["-o", "json"]].concat());
    let json: serde_json::Value = serde_json::from_slice(&json.stdout).unwrap();
    assert_eq!(
        json["resource"]["spec"]["senders"],
        resource["spec"]["senders"]
    );
    let wrong = env.run_postroad(&["account", "add", "web", "--sender", "a b"]);
    assert!(!wrong.status.success() && wrong.stdout.is_empty());
}

#[test]
fn account_with_secret_works_without_leaking_password() {
    let sink = SmtpServer::start();
    let env = TestEnv::new(sink.port());
    let files = ResourceDir::new(&env);
    let account = "apiVersion: postroad.dev/v1alpha1\nkind: SubmissionAccount\nmetadata: {name: web}\n\
                   spec: {senders: [shop.example], secretName: web}\n";
    fs::write(files.dir.join("web.yaml"), account).unwrap();
    let inbound = fs::read(env.resource_dir().join("domain.yaml")).unwrap();
    fs::write(files.dir.join("inbound.yaml"), inbound).unwrap();
    fs::create_dir_all(files.dir.join("secrets/web")).unwrap();
    fs::write(
        files.dir.join("secrets/web/password"),
        "cORRECT-horse-7\r\n",
    )
    .unwrap();
    let up = env.start_without_files(&[]).unwrap();
    let applied = files.run_ok(&["apply"]);
    let got = combined_output(&env.run_postroad(&["get"]));
    assert!(
        got.contains("web@default may send as shop.example"),
        "{applied}{got}"
    );

    let server = env.smtp_address().to_string();
    let send = |password: &str| {
        let mut command =
            env.postroad_command(&["send", "--server", &server, "--user", "WEB@default"]);
        command
            .args(["--from", "ann@shop.example", "--to", "b@example.com"])
            .env("POSTROAD_PASSWORD", password);
        command.stdin(Stdio::null()).output().unwrap()
    };
    let sent = send("cORRECT-horse-7");
    assert!(
        sent.status.success(),
        "{}\n{}",
        combined_output(&sent),
        env.read_log()
    );
    assert!(sink.next_message().text().contains("with ESMTPSA"));
    let refused = send("wrong");
    assert_eq!(
        refused.status.code(),
        Some(1),
        "{}",
        combined_output(&refused)
    );
    assert!(
        combined_output(&refused).contains("535"),
        "{}",
        combined_output(&refused)
    );
    assert!(!env.read_log().contains("horse") && !got.contains("horse"));
    up.stop().unwrap();
}

#[test]
fn applied_pools_configure_listener_and_smart_host() {
    let provider = SmtpServer::start();
    let env = TestEnv::new(9);
    let files = ResourceDir::new(&env);
    let port = free_port::free_port().unwrap();
    let pools = format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: EdgePool\nmetadata: {{name: in}}\n\
         spec: {{listeners: [{{name: apps, protocol: Submission, port: {port}, auth: Required}}]}}\n---\n\
         apiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {{name: out}}\n\
         spec: {{egress: {{smartHost: {{host: 127.0.0.1, port: {}}}}}}}\n",
        provider.port()
    );
    fs::write(files.dir.join("pools.yaml"), pools).unwrap();
    let stdout = files.run_ok(&["account", "add", "web", "--sender", "shop.example"]);
    let up = env.start_without_files(&[]).unwrap();
    files.run_ok(&["apply"]);
    assert!(
        combined_output(&env.run_postroad(&["get", "edgepools"]))
            .contains("that were started without --pool")
    );

    let server = format!("127.0.0.1:{port}");
    let send = [
        "send",
        "--server",
        &server,
        "--from",
        "ann@shop.example",
        "--to",
        "b@else.test",
    ];
    let refused = combined_output(&env.run_postroad(&send));
    assert!(refused.contains("530"), "{refused}");
    let mut command = env.postroad_command(&send);
    command.args(["--user", "web@default"]).env(
        "POSTROAD_PASSWORD",
        find_printed_setting(&stdout, "password"),
    );
    let sent = command.output().unwrap();
    assert!(sent.status.success(), "{}", combined_output(&sent));
    assert!(provider.next_message().text().contains("with ESMTPSA"));
    up.stop().unwrap();
}

#[test]
fn simultaneous_changes_of_one_file_are_all_kept() {
    let env = TestEnv::new(9);
    let files = ResourceDir::new(&env);
    files.run_ok(&["account", "add", "web", "--sender", "shop.example"]);
    let names: Vec<String> = (0..8).map(|n| format!("app{n}")).collect();
    let one = files.read("account-web.yaml");
    let all: Vec<String> = names
        .iter()
        .map(|name| one.replace("\"web\"", name))
        .collect();
    fs::write(files.dir.join("all.yaml"), all.join("---\n")).unwrap();
    std::thread::scope(|scope| {
        for name in &names {
            scope.spawn(|| files.run_ok(&["account", "suspend", name]));
        }
    });
    assert_eq!(files.read("all.yaml").matches("Suspended").count(), 8);
}
