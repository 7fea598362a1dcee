//! One question to one server: over UDP, and over TCP when the answer is too long for it (RFC 1035 section 4.2).

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hickory_resolver::proto::op::{Edns, Message, Query, ResponseCode};
use rand::RngExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, timeout, timeout_at};

use crate::records::Dnssec;

/// How long a server of a zone is waited for.
const ZONE_TIMEOUT: Duration = Duration::from_secs(3);
/// UDP loses packets: the question is sent again after this long, and the answer to either counts.
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(1500);
/// A firewall that bars TCP says nothing; the same question then goes with EDNS.
const TCP_TIMEOUT: Duration = Duration::from_secs(2);
/// Octets of an answer over UDP that EDNS makes room for: what passes every path in one piece (DNS flag day 2020).
const EDNS_PAYLOAD_BYTES: u16 = 1232;
/// Octets of a packet that is read; none is asked for that comes near.
const PACKET_BYTES: usize = 4096;
/// Bits of the third octet of a header: this is an answer; it was cut.
const FLAG_RESPONSE: u8 = 0x80;
const FLAG_TRUNCATED: u8 = 0x02;

/// What is asked.
#[derive(Clone, Debug)]
pub(crate) struct Question {
    /// Name and type.
    pub(crate) query: Query,
    /// The server shall find out; else it is asked for what it has itself.
    pub(crate) recursive: bool,
    /// Whether the server shall say that it validated the answer.
    pub(crate) dnssec: Dnssec,
}

/// What a packet is to a question.
enum Packet {
    Answer(Message),
    /// An answer that did not fit; what is left of it may not even be readable.
    Cut,
    /// Not sent by whom was asked, or to another question.
    Unrelated,
}

impl Question {
    /// What a server of a zone says, whatever it is; the text says why it said nothing. It is asked with EDNS, and without where
    /// it does not know that, or keeps silent.
    pub(crate) async fn ask_authoritative(&self, server: SocketAddr) -> Result<Message, String> {
        let knows_no_edns = |answer: &Message| {
            let code = answer.metadata.response_code;
            matches!(
                code,
                ResponseCode::FormErr | ResponseCode::NotImp | ResponseCode::BADVERS
            )
        };
        match self.ask(server, true, ZONE_TIMEOUT).await {
            Ok(answer) if !knows_no_edns(&answer) => Ok(answer),
            _ => self.ask(server, false, ZONE_TIMEOUT).await,
        }
    }

    /// What the server says, whatever it is; the text says why it said nothing.
    pub(crate) async fn ask(
        &self,
        server: SocketAddr,
        edns: bool,
        limit: Duration,
    ) -> Result<Message, String> {
        match timeout(limit, self.exchange(server, edns)).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
                Err("refuses the connection: no name server listens there".into())
            }
            Ok(Err(error)) => Err(match error.raw_os_error() {
                Some(_) => format!("cannot be asked: {error}"),
                None => error.to_string(),
            }),
            Err(_) => Err(format!("gives no answer for {} s", limit.as_secs_f32())),
        }
    }

    async fn exchange(&self, server: SocketAddr, edns: bool) -> io::Result<Message> {
        let question = self.message(edns);
        if let Some(answer) = by_udp(server, &question).await? {
            return Ok(answer);
        }
        let long = timeout(TCP_TIMEOUT, by_tcp(server, &question)).await;
        match long.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(answer) => Ok(answer),
            Err(error) => {
                let with_edns = match edns {
                    true => None,
                    false => by_udp(server, &self.message(true)).await?,
                };
                let text = || format!("has an answer too long for UDP, and over TCP: {error}");
                with_edns.ok_or_else(|| io::Error::other(text()))
            }
        }
    }

    fn message(&self, edns: bool) -> Message {
        let mut message = Message::query();
        message.metadata.id = rand::rng().random();
        message.metadata.recursion_desired = self.recursive;
        // RFC 6840 section 5.7: this asks for the verdict without the signatures, and needs no EDNS.
        message.metadata.authentic_data = self.dnssec == Dnssec::Asked;
        message.add_query(self.query.clone());
        if edns {
            let mut edns = Edns::new();
            edns.set_max_payload(EDNS_PAYLOAD_BYTES);
            message.set_edns(edns);
        }
        message
    }
}

/// `None`: the answer is too long.
async fn by_udp(server: SocketAddr, question: &Message) -> io::Result<Option<Message>> {
    let own: SocketAddr = match server {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let bytes = question.to_vec().map_err(io::Error::other)?;
    let socket = UdpSocket::bind(own).await?;
    // Connected: nobody else's packets come in.
    socket.connect(server).await?;
    let mut packet = vec![0; PACKET_BYTES];
    loop {
        socket.send(&bytes).await?;
        let again = Instant::now() + RETRANSMIT_INTERVAL;
        while let Ok(length) = timeout_at(again, socket.recv(&mut packet)).await {
            match read(&packet[..length?], question)? {
                Packet::Answer(answer) => return Ok(Some(answer)),
                Packet::Cut => return Ok(None),
                Packet::Unrelated => {}
            }
        }
    }
}

async fn by_tcp(server: SocketAddr, question: &Message) -> io::Result<Message> {
    let bytes = question.to_vec().map_err(io::Error::other)?;
    let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    let mut stream = TcpStream::connect(server).await?;
    stream
        .write_all(&[&length.to_be_bytes()[..], &bytes].concat())
        .await?;
    let length = usize::from(stream.read_u16().await?);
    let mut answer = vec![0; length];
    stream.read_exact(&mut answer).await?;
    match read(&answer, question)? {
        Packet::Answer(answer) => Ok(answer),
        Packet::Cut => Err(io::Error::other("the answer was cut")),
        Packet::Unrelated => Err(io::Error::other("the answer is to another question")),
    }
}

fn read(bytes: &[u8], question: &Message) -> io::Result<Packet> {
    let [high, low, flags, ..] = bytes else {
        return Ok(Packet::Unrelated);
    };
    if u16::from_be_bytes([*high, *low]) != question.metadata.id || flags & FLAG_RESPONSE == 0 {
        return Ok(Packet::Unrelated);
    }
    if flags & FLAG_TRUNCATED != 0 {
        return Ok(Packet::Cut);
    }
    let answer = Message::from_vec(bytes).map_err(|error| {
        io::Error::other(format!("gives an answer that cannot be read ({error})"))
    })?;
    // A server that cannot read the question may leave it out (RFC 1035 section 4.1.1, format error).
    Ok(
        match answer.queries.is_empty() || answer.queries == question.queries {
            true => Packet::Answer(answer),
            false => Packet::Unrelated,
        },
    )
}
