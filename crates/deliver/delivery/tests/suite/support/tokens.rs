//! A scripted OAuth token endpoint on loopback.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::SelfSignedCert;

/// The endpoint's configured response and recorded requests.
pub struct TokenEndpointState {
    pub status: &'static str,
    pub body: String,
    /// Bodies of the requests so far.
    pub requests: Vec<String>,
    pub connections: usize,
}

#[derive(Clone)]
pub struct FakeTokenEndpoint {
    pub url: String,
    pub state: Arc<Mutex<TokenEndpointState>>,
}

impl FakeTokenEndpoint {
    /// Starts an endpoint with a certificate for `localhost`.
    pub async fn start(certificate: &SelfSignedCert) -> FakeTokenEndpoint {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let endpoint = FakeTokenEndpoint {
            url: format!("https://localhost:{port}/tenant/oauth2/v2.0/token"),
            state: Arc::new(Mutex::new(TokenEndpointState {
                status: "200 OK",
                body: String::new(),
                requests: Vec::new(),
                connections: 0,
            })),
        };
        let (state, acceptor) = (endpoint.state.clone(), certificate.tls_acceptor());
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                state.lock().connections += 1;
                tokio::spawn(serve_token_request(state.clone(), acceptor.clone(), socket));
            }
        });
        endpoint
    }

    /// Sets the token to return.
    pub fn set_token(&self, token: &str) {
        let body = format!(r#"{{"token_type":"Bearer","access_token":"{token}"}}"#);
        self.set_response("200 OK", &body);
    }

    pub fn set_response(&self, status: &'static str, body: &str) {
        let mut state = self.state.lock();
        (state.status, state.body) = (status, body.into());
    }

    pub fn request_bodies(&self) -> Vec<String> {
        self.state.lock().requests.clone()
    }
}

async fn serve_token_request(
    state: Arc<Mutex<TokenEndpointState>>,
    acceptor: TlsAcceptor,
    socket: TcpStream,
) -> Option<()> {
    let mut stream = BufReader::new(acceptor.accept(socket).await.ok()?);
    let mut length = 0;
    loop {
        let mut line = String::new();
        stream.read_line(&mut line).await.ok()?;
        let line = line.trim_end().to_ascii_lowercase();
        if let Some(value) = line.strip_prefix("content-length: ") {
            length = value.parse().unwrap();
        }
        if line.is_empty() {
            break;
        }
    }
    let mut form = vec![0; length];
    stream.read_exact(&mut form).await.ok()?;
    let answer = {
        let mut state = state.lock();
        state.requests.push(String::from_utf8(form).unwrap());
        let (status, body) = (state.status, &state.body);
        let length = body.len();
        format!("HTTP/1.1 {status}\r\nContent-Length: {length}\r\n\r\n{body}")
    };
    stream.write_all(answer.as_bytes()).await.ok()?;
    stream.flush().await.ok()
}
