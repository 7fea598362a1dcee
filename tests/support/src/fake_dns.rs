//! A scripted name server on loopback, over UDP and TCP, that records its queries.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hickory_resolver::proto::op::{Message, MessageType, ResponseCode};
use hickory_resolver::proto::rr::rdata::{A, AAAA, CNAME, MX, NS, PTR, TLSA, TXT};
use hickory_resolver::proto::rr::{Name, RData, Record};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;

/// Maximum UDP response size in bytes without EDNS.
const UDP_BYTES_MAX: usize = 512;

/// The response to one query, or `None` to stay silent.
pub type ResponseOrSilence = Option<ScriptedDnsAnswer>;

/// A scripted DNS response.
#[derive(Clone, Debug)]
pub struct ScriptedDnsAnswer {
    /// The response code.
    pub response_with_code: ResponseCode,
    /// The answer section.
    pub response_with_records: Vec<Record>,
    /// Sets the RA (recursion available) bit.
    pub recursive: bool,
    /// Sets the AA (authoritative answer) bit.
    pub authoritative: bool,
    /// Sets the AD (authentic data) bit if the query requested it.
    pub secure: bool,
    /// Delay before the response is sent.
    pub delay: Duration,
}

/// Builds a response from `owner TYPE value` lines. MX records get preference 10, and TLSA records
/// the parameters 3 1 1. An empty list means no records of that type.
pub fn records(lines: &[&str]) -> ResponseOrSilence {
    let name = |text: &str| Name::from_ascii(format!("{text}.")).unwrap();
    let record = |line: &&str| {
        let mut words = line.splitn(3, ' ');
        let mut word = || words.next().unwrap();
        let (owner, kind, value) = (word(), word(), word());
        let data = match kind {
            "A" => RData::A(A(value.parse().unwrap())),
            "AAAA" => RData::AAAA(AAAA(value.parse().unwrap())),
            "CNAME" => RData::CNAME(CNAME(name(value))),
            "NS" => RData::NS(NS(name(value))),
            "TXT" => RData::TXT(TXT::new(vec![value.to_owned()])),
            "PTR" => RData::PTR(PTR(name(value))),
            "TLSA" => RData::TLSA(TLSA::new(3.into(), 1.into(), 1.into(), value.into())),
            "MX" => RData::MX(MX::new(10, name(value))),
            other => panic!("no such type here: {other}"),
        };
        Record::from_rdata(name(owner), 60, data)
    };
    recursive_response(ResponseCode::NoError, lines.iter().map(record).collect())
}

/// Builds a response without records.
pub fn code(response_with_code: ResponseCode) -> ResponseOrSilence {
    recursive_response(response_with_code, Vec::new())
}

/// Builds an immediate, unauthenticated response from a recursive server.
pub fn recursive_response(
    response_with_code: ResponseCode,
    response_with_records: Vec<Record>,
) -> ResponseOrSilence {
    Some(ScriptedDnsAnswer {
        response_with_code,
        response_with_records,
        recursive: true,
        authoritative: false,
        secure: false,
        delay: Duration::ZERO,
    })
}

type QueryHandler = Arc<dyn Fn(&str, bool) -> ResponseOrSilence + Send + Sync>;

/// A running name server. It stops when it is dropped.
pub struct FakeNameServer {
    /// The UDP and TCP address of the server.
    pub address: SocketAddr,
    queries: Arc<Mutex<Vec<String>>>,
    _tasks: JoinSet<()>,
}

impl FakeNameServer {
    /// Starts a server. `script` receives each query, such as `mx.example A`, and whether it used
    /// EDNS.
    pub async fn start(
        script: impl Fn(&str, bool) -> ResponseOrSilence + Send + Sync + 'static,
    ) -> FakeNameServer {
        FakeNameServer::new(0, true, Arc::new(script)).await
    }

    /// Starts a server on the given port.
    pub async fn start_on_port(
        port: u16,
        script: impl Fn(&str, bool) -> ResponseOrSilence + Send + Sync + 'static,
    ) -> FakeNameServer {
        FakeNameServer::new(port, true, Arc::new(script)).await
    }

    /// Starts a server that drops TCP connections, as if behind a firewall.
    pub async fn start_without_tcp(
        script: impl Fn(&str, bool) -> ResponseOrSilence + Send + Sync + 'static,
    ) -> FakeNameServer {
        FakeNameServer::new(0, false, Arc::new(script)).await
    }

    async fn new(port: u16, with_tcp: bool, script: QueryHandler) -> FakeNameServer {
        let (udp, tcp) = loop {
            let tcp = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
            if let Ok(udp) = UdpSocket::bind(tcp.local_addr().unwrap()).await {
                break (Arc::new(udp), tcp);
            }
        };
        let address = udp.local_addr().unwrap();
        let queries = Arc::new(Mutex::new(Vec::new()));
        let mut tasks = JoinSet::new();
        let (query_log, script_fn) = (queries.clone(), script.clone());
        tasks.spawn(async move {
            let mut packet = [0; 4096];
            loop {
                let (length, from) = udp.recv_from(&mut packet).await.unwrap();
                let question = Message::from_vec(&packet[..length]).unwrap();
                let (query_log, script_fn, udp) =
                    (query_log.clone(), script_fn.clone(), udp.clone());
                tokio::spawn(async move {
                    let max_bytes = question
                        .edns
                        .as_ref()
                        .map_or(UDP_BYTES_MAX, |edns| edns.max_payload().into());
                    if let Some(answer) =
                        build_response(&question, &query_log, &script_fn, max_bytes).await
                    {
                        udp.send_to(&answer, from).await.unwrap();
                    }
                });
            }
        });
        let query_log = queries.clone();
        tasks.spawn(async move {
            loop {
                let (stream, _) = tcp.accept().await.unwrap();
                if with_tcp {
                    tokio::spawn(serve_tcp_query(stream, query_log.clone(), script.clone()));
                }
            }
        });
        FakeNameServer {
            address,
            queries,
            _tasks: tasks,
        }
    }

    /// Takes the queries received since the last call, in order, annotated if they used TCP or
    /// EDNS.
    pub fn take_queries(&self) -> Vec<String> {
        std::mem::take(&mut self.queries.lock())
    }
}

async fn serve_tcp_query(
    mut stream: TcpStream,
    queries: Arc<Mutex<Vec<String>>>,
    script: QueryHandler,
) {
    let length = stream.read_u16().await.unwrap();
    let mut question = vec![0; length.into()];
    stream.read_exact(&mut question).await.unwrap();
    let question = Message::from_vec(&question).unwrap();
    if let Some(answer) = build_response(&question, &queries, &script, usize::MAX).await {
        stream
            .write_u16(answer.len().try_into().unwrap())
            .await
            .unwrap();
        stream.write_all(&answer).await.unwrap();
    }
}

async fn build_response(
    question: &Message,
    queries: &Mutex<Vec<String>>,
    script: &QueryHandler,
    max_bytes: usize,
) -> Option<Vec<u8>> {
    let query = question.queries.first().unwrap();
    let name = query.name().to_ascii().to_ascii_lowercase();
    let text = format!("{} {}", name.trim_end_matches('.'), query.query_type());
    let with_edns = question.edns.is_some();
    let transport = match (max_bytes, with_edns) {
        (usize::MAX, _) => " over TCP",
        (_, true) => " with EDNS",
        _ => "",
    };
    queries.lock().push(format!("{text}{transport}"));
    let response = script(&text, with_edns)?;
    tokio::time::sleep(response.delay).await;
    let mut answer = Message::new(
        question.metadata.id,
        MessageType::Response,
        question.metadata.op_code,
    );
    answer.metadata.response_code = response.response_with_code;
    answer.metadata.recursion_available = response.recursive;
    answer.metadata.authoritative = response.authoritative;
    answer.metadata.authentic_data = response.secure && question.metadata.authentic_data;
    answer.add_query(query.clone());
    let mut cut = answer.clone();
    answer.add_answers(response.response_with_records);
    let bytes = answer.to_vec().unwrap();
    if bytes.len() <= max_bytes {
        return Some(bytes);
    }
    cut.metadata.truncation = true;
    Some(cut.to_vec().unwrap())
}
