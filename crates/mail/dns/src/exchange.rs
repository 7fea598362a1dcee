//! Sends one query to one server over UDP, falling back to TCP on truncation (RFC 1035 section
//! 4.2).

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hickory_resolver::proto::op::{Edns, Message, Query, ResponseCode};
use rand::RngExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, timeout, timeout_at};

use crate::records::Dnssec;

/// Timeout for a query to an authoritative server.
const ZONE_TIMEOUT: Duration = Duration::from_secs(3);
/// UDP retransmission interval. A response to any transmission is accepted.
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(1500);
/// Timeout for TCP, which firewalls may drop silently. The query is then retried with EDNS.
const TCP_TIMEOUT: Duration = Duration::from_secs(2);
/// Advertised EDNS payload size in bytes, chosen to avoid fragmentation (DNS flag day 2020).
const EDNS_PAYLOAD_BYTES: u16 = 1232;
/// Receive buffer size in bytes, well above any requested payload size.
const PACKET_BYTES: usize = 4096;
/// The QR (response) and TC (truncated) bits in the third header byte.
const FLAG_RESPONSE: u8 = 0x80;
const FLAG_TRUNCATED: u8 = 0x02;

/// A DNS query with its flags.
#[derive(Clone, Debug)]
pub(crate) struct Question {
    /// Name and type.
    pub(crate) query: Query,
    /// Whether recursion is desired.
    pub(crate) recursive: bool,
    /// Whether to request the DNSSEC validation status.
    pub(crate) dnssec: Dnssec,
}

/// How a received packet relates to the query.
enum Packet {
    Answer(Message),
    /// A truncated response, which may not be parsable.
    Cut,
    /// Not a response to this query.
    Unrelated,
}

impl Question {
    /// Queries an authoritative server and returns its response, whatever the code. Retries without
    /// EDNS if the server rejects EDNS or does not respond.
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

    /// Queries `server` and returns its response, whatever the code. The error describes why there
    /// was none.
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
        // RFC 6840 section 5.7: the AD bit requests the validation status without signatures, and
        // needs no EDNS.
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

/// Sends the query over UDP. Returns `None` if the response is truncated.
async fn by_udp(server: SocketAddr, question: &Message) -> io::Result<Option<Message>> {
    let own: SocketAddr = match server {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let bytes = question.to_vec().map_err(io::Error::other)?;
    let socket = UdpSocket::bind(own).await?;
    // Connect the socket, so that packets from other sources are dropped.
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
    // A server that cannot parse the query may omit it from the response (RFC 1035 section 4.1.1,
    // format error).
    Ok(
        match answer.queries.is_empty() || answer.queries == question.queries {
            true => Packet::Answer(answer),
            false => Packet::Unrelated,
        },
    )
}
