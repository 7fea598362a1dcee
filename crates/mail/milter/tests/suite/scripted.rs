//! A scripted milter that records the packets it receives, and a sample SMTP session.

use std::time::Duration;

use bytes::Bytes;
use message::{Envelope, Mailbox, ReversePath};
use milter::{Address, ChainResult, FailurePolicy, MilterConfig, SessionInfo};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

pub const SAMPLE_MESSAGE: &str = "From: a@example.com\r\nSubject:  two\r\n\tlines\r\n\r\nhello\r\n";
/// Size limit of a replacement body in bytes.
pub const BODY_BYTES_MAX: u64 = 4 << 20;

pub fn milter_packet(letter: u8, data: impl AsRef<[u8]>) -> Vec<u8> {
    let length = data.as_ref().len() as u32 + 1;
    [&length.to_be_bytes()[..], &[letter], data.as_ref()].concat()
}

/// Builds a milter packet whose data is a 32-bit number followed by `data`.
pub fn packet_with_number(letter: u8, number: u32, data: &str) -> Vec<u8> {
    milter_packet(letter, [&number.to_be_bytes(), data.as_bytes()].concat())
}

/// Builds a negotiation response that requests all actions, as rspamd does.
pub fn negotiation_packet(version: u32, options: u32, macros: &[u8]) -> Vec<u8> {
    let numbers = [version, 0x1ff, options].map(u32::to_be_bytes).concat();
    milter_packet(b'O', [&numbers, macros].concat())
}

/// An action that the scripted milter takes in response to a packet.
#[derive(Clone)]
pub enum ScriptAction {
    Send(Vec<u8>),
    Sleep(Duration),
    Close,
}

/// The behaviour of a scripted milter: actions keyed by a prefix of the received packet's text.
/// Other packets are answered with "continue", and negotiation with version 6.
#[derive(Clone, Default)]
pub struct ScriptedMilter(Vec<(&'static str, Vec<ScriptAction>)>);

impl ScriptedMilter {
    pub fn with_response(self, prefix: &'static str, packets: &[Vec<u8>]) -> ScriptedMilter {
        self.with_actions(prefix, vec![ScriptAction::Send(packets.concat())])
    }

    pub fn with_actions(mut self, prefix: &'static str, acts: Vec<ScriptAction>) -> ScriptedMilter {
        self.0.push((prefix, acts));
        self
    }

    /// Listens on loopback for one connection. The task returns the received packets.
    pub async fn start(self) -> (MilterConfig, JoinHandle<Vec<String>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let milter = milter_config_for(&listener.local_addr().unwrap().to_string());
        let serve = async move {
            self.serve_connection(listener.accept().await.unwrap().0)
                .await
        };
        (milter, tokio::spawn(serve))
    }

    /// Serves one connection. Returns each received packet as its letter and data, with `|` for
    /// NUL.
    pub async fn serve_connection(
        self,
        mut socket: impl AsyncRead + AsyncWrite + Unpin,
    ) -> Vec<String> {
        let mut received = Vec::new();
        while let Ok(length) = socket.read_u32().await {
            let mut data = vec![0; length as usize];
            socket.read_exact(&mut data).await.unwrap();
            let text = String::from_utf8_lossy(&data).replace('\0', "|");
            let own = self.0.iter().find(|(begin, _)| text.starts_with(begin));
            let acts = match (own, data[0]) {
                (Some((_, acts)), _) => acts.clone(),
                (None, b'O') => vec![ScriptAction::Send(negotiation_packet(6, 0, b""))],
                (None, b'D' | b'Q') => Vec::new(),
                (None, _) => vec![ScriptAction::Send(milter_packet(b'c', ""))],
            };
            received.push(match data[0] {
                b'O' => format!("O{:x?}", &data[1..]),
                _ => text,
            });
            for act in acts {
                match act {
                    ScriptAction::Send(bytes) if socket.write_all(&bytes).await.is_ok() => {}
                    ScriptAction::Sleep(time) => tokio::time::sleep(time).await,
                    ScriptAction::Send(_) | ScriptAction::Close => return received,
                }
            }
        }
        received
    }

    /// Filters one message through only this milter.
    pub async fn filter_message(self, content: &str) -> (ChainResult, Vec<String>) {
        let (milter, task) = self.start().await;
        let filtered = run_chain_on_message(&[milter], content).await;
        (filtered, task.await.unwrap())
    }
}

pub fn milter_config_for(address: &str) -> MilterConfig {
    MilterConfig {
        name: "one".into(),
        address: Address::new(address),
        on_failure: FailurePolicy::Defer,
        timeout: Duration::from_secs(20),
    }
}

pub fn sample_envelope() -> Envelope {
    let mut envelope = Envelope::new(ReversePath::parse("a@example.com", false).unwrap());
    let recipients = ["b@example.org", "c@example.org"];
    envelope.recipients = recipients.map(|r| Mailbox::parse(r, false).unwrap()).into();
    envelope
}

pub fn sample_session(envelope: &Envelope) -> SessionInfo<'_> {
    SessionInfo {
        hostname: "mx.example.org",
        listener: "smtp",
        queue_id: "ID",
        // Port 16706 is 0x4142, which appears as "AB" in the recorded packet text.
        client: "192.0.2.1:16706".parse().unwrap(),
        client_name: None,
        helo: "c.example",
        tls: Some(("TLSv1.3", "CIPHER")),
        login: Some(("ann", "PLAIN")),
        envelope,
    }
}

pub async fn run_chain_on_message(chain: &[MilterConfig], content: &str) -> ChainResult {
    let content = Bytes::from(content.to_owned());
    milter::run_milter_chain(
        chain,
        &sample_session(&sample_envelope()),
        content,
        BODY_BYTES_MAX,
    )
    .await
}

pub fn message_text(message: &milter::Message) -> String {
    String::from_utf8([&message.header()[..], message.body()].concat()).unwrap()
}
