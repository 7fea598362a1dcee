//! What release 3 added: API keys, unsubscribe links, scheduled mail, the spool directory, and
//! backups with keys from the queue.

use std::fs;
use std::net::TcpStream;

use free_port::free_port;
use harness::child::Process;
use harness::needs::has_programs;
use harness::wait::wait_until;
use serde_json::{Value, json};
use test_support::smtp_server::SmtpServer;

use super::unpack_fixture;
use crate::http_api::call;
use crate::world::TestEnv;

/// When the scheduled message is due, in Unix milliseconds: 2027-01-26T13:29:17Z.
const SEND_TIME_MS: u64 = 1_800_970_157_000;

/// The unpacked fixture, whose resource directory is still to be filled.
struct Release {
    env: TestEnv,
    hop: SmtpServer,
    http_port: u16,
    facts: Value,
}

impl Release {
    fn unpack() -> Release {
        let env = TestEnv::new(0);
        unpack_fixture(3, "version-6", &env);
        fs::remove_dir_all(env.resource_dir()).unwrap();
        let facts = fs::read(env.dir.path().join("facts.json")).unwrap();
        Release {
            hop: SmtpServer::start(),
            http_port: free_port().unwrap(),
            facts: serde_json::from_slice(&facts).unwrap(),
            env,
        }
    }

    /// Starts the relay, with free ports in place of those in its resources.
    fn start(&self, arguments: &[&str]) -> Process {
        let text = fs::read_to_string(self.env.resource_dir().join("relay.yaml")).unwrap();
        let text = text
            .replace("23901", &self.env.smtp_address().port().to_string())
            .replace("23902", &self.hop.port().to_string())
            .replace("23903", &self.http_port.to_string());
        self.env.write_resource_file("relay", &text);
        let relay = self.env.start(arguments).unwrap();
        wait_until(|| TcpStream::connect(("127.0.0.1", self.http_port)).is_ok());
        relay
    }

    fn fact(&self, name: &str) -> &str {
        self.facts[name].as_str().unwrap()
    }

    fn run(&self, arguments: &[&str]) -> String {
        self.env.run(arguments).unwrap()
    }

    /// Returns the status and body of the response to a request that is retried while the relay
    /// starts.
    fn request(&self, target: &str, headers: &str, body: &str) -> (u16, Value) {
        let (address, mut response) = (format!("127.0.0.1:{}", self.http_port), None);
        wait_until(|| response.insert(call(&address, target, headers, body)).0 != 503);
        response.unwrap()
    }

    fn call_api(&self, target: &str, body: &str) -> (u16, Value) {
        let headers = format!(
            "Authorization: Bearer {}\r\nContent-Type: application/json\r\n",
            self.fact("api_key")
        );
        self.request(target, &headers, body)
    }

    /// Skips other mail, because the scheduled message arrives once its date has passed.
    fn message_with(&self, text: &str) -> String {
        let mut messages = std::iter::repeat_with(|| self.hop.next_message());
        let found = messages.find(|message| message.text().contains(text));
        found.unwrap().text()
    }

    fn assert_keys_and_suppression_work(&self) {
        let listed = self.run(&["suppress", "export"]);
        let ann = listed.lines().find(|it| it.contains("ann@else.example"));
        assert!(ann.is_some_and(|line| line.contains("news")), "{listed}");

        let message = json!({
            "from": "shop@shop.example", "to": ["cy@else.example"], "subject": "by key",
            "text": "Hello",
        });
        let (status, body) = self.call_api("POST /v1/messages", &message.to_string());
        assert_eq!(status, 202, "{body}");
        assert!(self.message_with("Subject: by key").contains("s=s1;"));

        let target = format!("POST {}", self.fact("link_of_bob"));
        let form = "Content-Type: application/x-www-form-urlencoded\r\n";
        let (status, body) = self.request(&target, form, "List-Unsubscribe=One-Click");
        assert_eq!(status, 200, "{body}");
        wait_until(|| self.run(&["suppress", "export"]).contains("bob@"));
    }
}

#[test]
fn keys_scheduled_mail_and_spool_of_release_3_still_work() {
    if !has_programs(&["tar", "gzip"]) {
        return;
    }
    let release = Release::unpack();
    let dir = release.env.dir.path();
    fs::rename(dir.join("conf"), release.env.resource_dir()).unwrap();
    let _relay = release.start(&["--spool", dir.join("spool").to_str().unwrap()]);
    release.message_with("Subject: from the spool");
    let trace = ["trace", "--to", "ops@else.example"];
    wait_until(|| {
        String::from_utf8_lossy(&release.env.run_postroad(&trace).stdout).contains("relayed")
    });
    release.assert_keys_and_suppression_work();

    let target = format!("GET /v1/messages/{}", release.fact("scheduled"));
    let mut message = Value::Null;
    wait_until(|| {
        message = release.call_api(&target, "").1;
        let is_due = util::clock::unix_ms() >= SEND_TIME_MS;
        message["recipients"][0]["status"] == if is_due { "relayed" } else { "scheduled" }
    });
    assert_eq!(message["tags"], json!(["kept"]));
    assert_eq!(message["metadata"], json!({"order": "17"}));
}

#[test]
fn a_backup_of_release_3_restores() {
    if !has_programs(&["tar", "gzip"]) {
        return;
    }
    let release = Release::unpack();
    fs::remove_dir_all(release.env.data_dir()).unwrap();
    let backup = release.env.dir.path().join("backup.tar.gz");
    let (backup, files) = (backup.to_str().unwrap(), release.env.resource_dir());
    release.run(&["restore", backup, "-f", files.to_str().unwrap()]);
    let _relay = release.start(&[]);
    let import = ["restore", backup, "--suppressions"];
    wait_until(|| release.env.run_postroad(&import).status.success());
    release.assert_keys_and_suppression_work();
}
