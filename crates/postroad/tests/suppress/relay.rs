//! A relay for example.com whose outbound mail goes to `[127.0.0.1]`, and the mail server behind
//! it.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;

use harness::child::Process;
use harness::wait::{hang_timeout, wait_until};
use serde_json::Value;

use crate::world::TestEnv;

pub const SENDER_ADDRESS: &str = "app@example.com";

/// A message's comma-separated recipients, and its content on one line.
type RecipientsAndContent = (String, String);

pub struct SuppressionTestRelay {
    pub place: TestEnv,
    port: u16,
    received: mpsc::Receiver<RecipientsAndContent>,
}

impl SuppressionTestRelay {
    pub fn new() -> SuppressionTestRelay {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let (sender, received) = mpsc::channel();
        std::thread::spawn(move || {
            for socket in listener.incoming().map_while(Result::ok) {
                let sender = sender.clone();
                std::thread::spawn(move || serve_smtp_session(&socket, &sender));
            }
        });
        let env = TestEnv::new(port);
        let inbound = std::fs::read_to_string(env.resource_dir().join("domain.yaml")).unwrap();
        let both = "outbound: {networks: [127.0.0.0/8], dkim: {mode: Off}}, inbound:";
        env.write_resource_file("domain", &inbound.replace("inbound:", both));
        SuppressionTestRelay {
            place: env,
            port,
            received,
        }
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
            .start(&["--smtp-port", &self.port.to_string()])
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
        self.received
            .recv_timeout(hang_timeout())
            .expect("a message arrives")
    }

    /// Returns the next message, which must be a bounce to the sender.
    pub fn next_bounce(&self) -> String {
        let (to, content) = self.next_delivered_message();
        assert_eq!(to, SENDER_ADDRESS, "{content}");
        content
    }
}

/// Serves one SMTP session, accepting every recipient except `gone@`.
fn serve_smtp_session(
    mut socket: &TcpStream,
    sender: &mpsc::Sender<RecipientsAndContent>,
) -> Option<()> {
    let mut lines = BufReader::new(socket).lines().map_while(Result::ok);
    let mut write_line = |text: &str| socket.write_all(format!("{text}\r\n").as_bytes()).ok();
    let mut recipients = Vec::new();
    write_line("220 next.example")?;
    loop {
        let line = lines.next()?;
        match line.get(..4)? {
            "MAIL" => recipients.clear(),
            "RCPT" if line.contains("<gone@") => {
                write_line("550 5.1.1 no such user")?;
                continue;
            }
            "RCPT" => recipients.push(line.split(['<', '>']).nth(1)?.to_owned()),
            "DATA" => {
                write_line("354 go on")?;
                let content = lines.by_ref().take_while(|line| line != ".");
                let content: Vec<String> = content.map(|line| line.trim().to_owned()).collect();
                sender
                    .send((recipients.join(","), content.join(" ")))
                    .ok()?;
            }
            "QUIT" => return write_line("221 bye"),
            _ => {}
        }
        write_line("250 ok")?;
    }
}
