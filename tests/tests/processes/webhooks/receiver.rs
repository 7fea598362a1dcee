//! A scripted webhook receiver on loopback.

use std::collections::{BTreeMap, HashSet};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::Value;

#[derive(Clone)]
pub struct WebhookRequest {
    pub headers: BTreeMap<String, String>,
    pub body: String,
}

/// The requests that a receiver accepted.
#[derive(Clone, Default)]
pub struct ReceivedWebhookRequests(Arc<Mutex<Vec<WebhookRequest>>>);

impl ReceivedWebhookRequests {
    /// Stores the request and returns status 200.
    pub fn accept(&self, request: WebhookRequest) -> u16 {
        self.0.lock().push(request);
        200
    }

    pub fn take_requests(&self) -> Vec<WebhookRequest> {
        std::mem::take(&mut *self.0.lock())
    }

    /// Returns the received events in order of first arrival, without duplicates or test events.
    pub fn unique_events(&self) -> Vec<Value> {
        let requests = self.0.lock().clone();
        let events = requests
            .iter()
            .flat_map(|request| serde_json::from_str::<Vec<Value>>(&request.body).unwrap());
        let mut seen = HashSet::new();
        events
            .filter(|event| event["kind"] != "test" && seen.insert(event["id"].to_string()))
            .collect()
    }
}

/// Starts a webhook receiver that runs until the process exits. `answer` returns the HTTP status
/// for each request.
pub fn start_webhook_receiver(
    port: u16,
    tls: Option<Arc<ServerConfig>>,
    answer: impl Fn(WebhookRequest) -> u16 + Clone + Send + 'static,
) {
    let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
    std::thread::spawn(move || {
        for socket in listener.incoming().map_while(Result::ok) {
            let (tls, answer) = (tls.clone(), answer.clone());
            std::thread::spawn(move || match tls {
                Some(tls) => serve_connection(
                    StreamOwned::new(ServerConnection::new(tls).unwrap(), socket),
                    answer,
                ),
                None => serve_connection(socket, answer),
            });
        }
    });
}

fn serve_connection(
    stream: impl Read + Write,
    answer: impl Fn(WebhookRequest) -> u16,
) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    loop {
        let mut headers = BTreeMap::new();
        for line in (&mut stream).lines().skip(1) {
            match line?.split_once(": ") {
                Some((name, value)) => headers.insert(name.to_lowercase(), value.to_owned()),
                None => break,
            };
        }
        let Some(length) = headers.get("content-length") else {
            return Ok(());
        };
        let mut body = vec![0; length.parse().unwrap()];
        stream.read_exact(&mut body)?;
        let body = String::from_utf8(body).unwrap();
        let status = answer(WebhookRequest { headers, body });
        let response = format!("HTTP/1.1 {status} Scripted\r\ncontent-length: 5\r\n\r\nnoted");
        stream.get_mut().write_all(response.as_bytes())?;
        stream.get_mut().flush()?;
    }
}
