//! A fake milter (protocol version 6) whose verdict depends on the message's subject.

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
    /// For each completed message, a transcript of all commands except the body, one per line.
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
            // Negotiate all steps, and permission to add and change fields, replace the body and
            // quarantine.
            b'O' => vec![b"O\0\0\0\x06\0\0\0\x33\0\0\0\0".into()],
            b'D' | b'A' => Vec::new(),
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
        _ => format!("i\0\0\0\0X-Scanned\0{body_bytes} octets\0"),
    };
    vec![first.into_bytes(), b"a".into()]
}
