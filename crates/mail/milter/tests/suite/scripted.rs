//! A scripted milter that records the packets it receives, and a sample SMTP session.

use std::time::Duration;

use bytes::Bytes;
use message::{Mailbox, ReversePath};
use milter::{
    Address, ChainResult, FailurePolicy, IdleConnections, MilterChain, MilterConfig, SessionInfo,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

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

    /// Listens on loopback. The channel gives the packets of each connection when it has ended.
    pub async fn start(self) -> (MilterConfig, UnboundedReceiver<Vec<String>>) {
        ScriptedMilter::start_sequence(vec![self]).await
    }

    /// Like `start`, with one script for each connection. The last also serves all further ones.
    pub async fn start_sequence(
        scripts: Vec<ScriptedMilter>,
    ) -> (MilterConfig, UnboundedReceiver<Vec<String>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let milter = milter_config_for(&listener.local_addr().unwrap().to_string());
        let (sender, connections) = unbounded_channel();
        let last = std::iter::repeat(scripts.last().unwrap().clone());
        tokio::spawn(async move {
            for script in scripts.into_iter().chain(last) {
                let (socket, sender) = (listener.accept().await.unwrap().0, sender.clone());
                tokio::spawn(async move { sender.send(script.serve_connection(socket).await) });
            }
        });
        (milter, connections)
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
                (None, b'A' | b'D' | b'Q') => Vec::new(),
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
        let (milter, mut connections) = self.start().await;
        let filtered = run_chain_on_message(&[milter], content).await;
        (filtered, connections.recv().await.unwrap())
    }
}

pub fn milter_config_for(address: &str) -> MilterConfig {
    MilterConfig {
        name: "one".into(),
        address: Address::new(address),
        on_failure: FailurePolicy::Defer,
        timeout: Duration::from_secs(120),
    }
}

pub fn mailbox(text: &str) -> Mailbox {
    Mailbox::parse(text, true).unwrap()
}

pub fn sample_recipients() -> [Mailbox; 2] {
    ["b@example.org", "c@example.org"].map(mailbox)
}

pub fn sample_session() -> SessionInfo {
    SessionInfo {
        hostname: "mx.example.org".into(),
        listener: "smtp".into(),
        // Port 16706 is 0x4142, which appears as "AB" in the recorded packet text.
        client: "192.0.2.1:16706".parse().unwrap(),
        client_name: None,
        helo: "c.example".into(),
        tls: Some(("TLSv1.3".into(), "CIPHER".into())),
        login: Some(("ann".into(), "PLAIN".into())),
        sender: ReversePath::Mailbox(mailbox("a@example.com")),
        eight_bit: false,
        smtputf8: false,
    }
}

pub fn new_chain(milters: &[MilterConfig]) -> MilterChain {
    MilterChain::new(milters.into(), sample_session(), IdleConnections::default())
}

pub async fn send_content(chain: MilterChain, accepted: &[Mailbox], content: &str) -> ChainResult {
    let content = Bytes::from(content.to_owned());
    chain
        .check_content("ID", accepted, content, BODY_BYTES_MAX)
        .await
}

/// Runs a whole transaction. A refusal of the message at any stage shows in the result.
pub async fn run_chain_on_message(milters: &[MilterConfig], content: &str) -> ChainResult {
    let (mut chain, mut accepted) = (new_chain(milters), Vec::new());
    if chain.check_sender().await.is_ok() {
        for recipient in sample_recipients() {
            if chain.check_recipient(&recipient).await.is_ok() {
                accepted.push(recipient);
            }
        }
    }
    send_content(chain, &accepted, content).await
}

/// Returns the command letters of the received packets, excluding macros.
pub fn command_letters(received: &[String]) -> String {
    let letters = received.iter().filter_map(|packet| packet.chars().next());
    letters.filter(|letter| *letter != 'D').collect()
}

pub fn message_text(message: &milter::Message) -> String {
    String::from_utf8([&message.header()[..], message.body()].concat()).unwrap()
}
