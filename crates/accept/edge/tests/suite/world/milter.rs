//! A fake milter (protocol version 6) whose verdicts depend on the local parts of the sender and
//! the recipients, and on the message's subject.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// The milter's simulated health. A change also affects open connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MilterHealth {
    Healthy,
    /// The milter closes every connection.
    Dead,
    /// The milter keeps connections open but never responds.
    Frozen,
}

pub struct FakeMilter {
    pub address: SocketAddr,
    pub health: watch::Sender<MilterHealth>,
    /// For each completed or aborted message, a transcript of all commands except the body, one
    /// per line.
    pub transcripts: Arc<Mutex<Vec<String>>>,
}

impl FakeMilter {
    pub async fn start() -> FakeMilter {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let milter = FakeMilter {
            address: listener.local_addr().unwrap(),
            health: watch::Sender::new(MilterHealth::Healthy),
            transcripts: Arc::default(),
        };
        let (health, transcripts) = (milter.health.subscribe(), milter.transcripts.clone());
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(serve_milter_connection(
                    socket,
                    health.clone(),
                    transcripts.clone(),
                ));
            }
        });
        milter
    }

    /// Returns the EdgePool field that configures this milter. `more` is appended to its entry.
    pub fn edge_pool_milters_yaml(&self, more: &str) -> String {
        format!(
            "milters: [{{name: scan, address: '{}'{more}}}]",
            self.address
        )
    }

    pub fn transcripts(&self) -> Vec<String> {
        self.transcripts.lock().clone()
    }
}

async fn serve_milter_connection(
    mut socket: TcpStream,
    mut health: watch::Receiver<MilterHealth>,
    transcripts: Arc<Mutex<Vec<String>>>,
) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let (mut transcript, mut body_bytes) = (String::new(), 0);
    loop {
        let mut packet = vec![0; socket.read_u32().await? as usize];
        socket.read_exact(&mut packet).await?;
        let awake = health
            .wait_for(|health| *health != MilterHealth::Frozen)
            .await;
        if awake.map(|health| *health).ok() != Some(MilterHealth::Healthy) {
            return Ok(());
        }
        match packet[0] {
            b'B' => body_bytes += packet.len() - 1,
            _ => transcript += &(String::from_utf8_lossy(&packet).replace('\0', "|") + "\n"),
        }
        let replies: Vec<Vec<u8>> = match packet[0] {
            // Negotiate all steps and all actions.
            b'O' => vec![b"O\0\0\0\x06\0\0\x01\xff\0\0\0\0".into()],
            b'D' => Vec::new(),
            b'A' => {
                transcripts.lock().push(transcript.clone());
                Vec::new()
            }
            b'M' | b'R' if packet[1..].starts_with(b"<gone@") => {
                vec![b"y550 5.1.1 no such mailbox\0".into()]
            }
            b'M' | b'R' if packet[1..].starts_with(b"<grey@") => vec![b"t".into()],
            b'M' | b'R' if packet[1..].starts_with(b"<trap@") => vec![b"d".into()],
            b'Q' => return Ok(()),
            b'E' => {
                transcripts.lock().push(transcript.clone());
                end_of_message_replies(&transcript, body_bytes)
            }
            _ => vec![b"c".into()],
        };
        for reply in replies {
            let length = (reply.len() as u32).to_be_bytes();
            socket.write_all(&[&length[..], &reply].concat()).await?;
        }
    }
}

fn end_of_message_replies(transcript: &str, body_bytes: usize) -> Vec<Vec<u8>> {
    let subject = transcript
        .lines()
        .find_map(|line| line.strip_prefix("LSubject|"));
    let first = match subject.unwrap_or_default().trim_end_matches('|') {
        "reject" => return vec![b"y554 5.7.1 a virus\0".into()],
        "defer" => return vec![b"t".into()],
        "discard" => return vec![b"d".into()],
        "quarantine" => "qlooks odd\0".into(),
        "replace" => "bGrüße\r\n".into(),
        "unsay" => "m\0\0\0\x01Authentication-Results\0\0".into(),
        // Each further word is a packet that changes the envelope, with `/` before its parameters.
        changes if changes.starts_with("envelope ") => {
            let packet = |word: &str| (word.replace('/', "\0") + "\0").into_bytes();
            let packets = changes.split(' ').skip(1).map(packet);
            return packets.chain([b"a".into()]).collect();
        }
        _ => format!("i\0\0\0\0X-Scanned\0{body_bytes} octets\0"),
    };
    vec![first.into_bytes(), b"a".into()]
}
