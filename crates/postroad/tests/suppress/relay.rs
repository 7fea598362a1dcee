//! A relay for example.com whose outbound mail goes to `[127.0.0.1]`, and the mail server behind
//! it.

use harness::child::Process;
use harness::wait::wait_until;
use serde_json::Value;
use test_support::smtp_server::{ServerAction, SmtpServer, reply_with};

use crate::world::TestEnv;

pub const SENDER_ADDRESS: &str = "app@example.com";

/// A message's comma-separated recipients, and its content on one line.
type RecipientsAndContent = (String, String);

pub struct SuppressionTestRelay {
    pub place: TestEnv,
    /// It accepts every recipient except `gone@`.
    server: SmtpServer,
}

impl SuppressionTestRelay {
    pub fn new() -> SuppressionTestRelay {
        let server = SmtpServer::builder()
            .extensions(&[])
            .script(|step| match step.name {
                "RCPT" if step.address().starts_with("gone@") => {
                    reply_with("550 5.1.1 no such user")
                }
                _ => ServerAction::Normal,
            })
            .start();
        let env = TestEnv::new(server.port());
        let inbound = std::fs::read_to_string(env.resource_dir().join("domain.yaml")).unwrap();
        let both = "outbound: {networks: [127.0.0.0/8], dkim: {mode: Off}}, inbound:";
        env.write_resource_file("domain", &inbound.replace("inbound:", both));
        SuppressionTestRelay { place: env, server }
    }

    /// Starts the relay and waits until every shard accepts suppressions. A new cluster must first
    /// upgrade its storage format.
    pub fn start_and_wait_until_ready(&self) -> Process {
        let up = self.start_process();
        let rows: Vec<String> = (0..40).map(|n| format!("{n}@else.example")).collect();
        let file = self.write_csv(&rows.join("\n"));
        wait_until(|| {
            self.place
                .run_postroad(&["suppress", "import", &file, "--tenant", "probe"])
                .status
                .success()
        });
        up
    }

    pub fn start_process(&self) -> Process {
        self.place
            .start(&["--smtp-port", &self.server.port().to_string()])
            .unwrap()
    }

    /// Writes `text` to `list.csv` in the test directory and returns the file's path.
    pub fn write_csv(&self, text: &str) -> String {
        let path = self.place.dir.path().join("list.csv");
        std::fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    }

    /// Runs a command, asserts that it succeeds and returns its standard output.
    pub fn run_command(&self, command: &str) -> String {
        self.place.run(&Vec::from_iter(command.split(' '))).unwrap()
    }

    pub fn list_suppressions(&self, flags: &str) -> Vec<Value> {
        let found: Value =
            serde_json::from_str(&self.run_command(&format!("suppress list -o json {flags}")))
                .unwrap();
        found["entries"].as_array().unwrap().clone()
    }

    pub fn send_message(&self, from: &str, to: &str) {
        let server = self.place.smtp_address();
        self.run_command(&format!(
            "send --hostname client.example --server {server} --from {from} --to {to}"
        ));
    }

    pub fn next_delivered_message(&self) -> RecipientsAndContent {
        let message = self.server.next_message();
        let text = message.text();
        let lines = Vec::from_iter(text.lines().map(str::trim));
        (message.to.join(","), lines.join(" "))
    }

    /// Returns the next message, which must be a bounce to the sender.
    pub fn next_bounce(&self) -> String {
        let (to, content) = self.next_delivered_message();
        assert_eq!(to, SENDER_ADDRESS, "{content}");
        content
    }
}
