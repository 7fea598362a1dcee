//! A test environment for TLS policies: a trusted CA, MTA-STS policy hosts, and a queue that stores
//! records.

use std::sync::Arc;

use delivery::DeliveryNodeConfig;
use dns::Answer;
use parking_lot::Mutex;
use proto::v1::{RecipientResult, Verdict};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::TestEnv;
use super::chains::{TestCa, TestCertChain};
use super::remote::{ScriptedHost, ServerAction};

pub const SAMPLE_MESSAGE: &str = "Subject: x\r\n\r\nbody\r\n";

pub struct TlsPolicyEnv {
    pub base: TestEnv,
    /// The CA that nodes trust.
    pub ca: TestCa,
}

/// An HTTPS server that serves a fixed response to MTA-STS policy requests.
#[derive(Clone, Default)]
pub struct FakeMtaStsServer {
    response: Arc<Mutex<String>>,
    /// The header of each request so far.
    pub requests: Arc<Mutex<Vec<String>>>,
}

/// The expected outcome for a message.
#[derive(Clone, Copy, Debug)]
pub enum ExpectedDelivery {
    /// Delivered over TLS, with a TLS description ending in this text.
    DeliveredOverTls(&'static str),
    /// Delivered in plaintext, with a result ending in this text.
    Clear(&'static str),
    /// Deferred without being offered to the host, with this enhanced code and these text
    /// fragments.
    Waits(&'static str, &'static [&'static str]),
}

impl ExpectedDelivery {
    pub fn assert_matches(self, name: &str, result: &RecipientResult, remote: &ScriptedHost) {
        let under_tls: Vec<bool> = remote
            .accepted_messages()
            .iter()
            .map(|taken| taken.tls)
            .collect();
        let is_right = match self {
            ExpectedDelivery::DeliveredOverTls(end) => {
                under_tls == [true] && result.tls.ends_with(end)
            }
            ExpectedDelivery::Clear(end) => {
                under_tls == [false] && result.tls.is_empty() && result.text.ends_with(end)
            }
            ExpectedDelivery::Waits(enhanced, parts) => {
                let contains_all = parts.iter().all(|part| result.text.contains(part));
                remote.step_count("MAIL") == 0 && result.enhanced == enhanced && contains_all
            }
        };
        let verdict = match self {
            ExpectedDelivery::Waits(..) => Verdict::Deferred,
            _ => Verdict::Delivered,
        };
        assert!(
            is_right && result.verdict() == verdict,
            "{name}: {self:?}, but {result:?} and {under_tls:?}"
        );
    }
}

pub fn mta_sts_policy_text(mode: &str, mx: &str) -> String {
    format!("version: STSv1\r\nmode: {mode}\r\nmx: {mx}\r\nmax_age: 86400\r\n")
}

/// Builds a 200 response with this body.
pub fn http_ok_response(body: &str) -> String {
    let length = body.len();
    format!(
        "HTTP/1.1 200 OK\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Length: {length}\r\n\r\n{body}"
    )
}

impl TlsPolicyEnv {
    pub async fn new() -> TlsPolicyEnv {
        let (world, ca) = (TestEnv::new().await, TestCa::new("known"));
        world.queue.enable_key_value_records();
        std::fs::write(world.dir.path().join("known.pem"), ca.pem()).unwrap();
        TlsPolicyEnv { base: world, ca }
    }

    pub fn node_config(&self) -> DeliveryNodeConfig {
        DeliveryNodeConfig {
            tls_ca: Some(self.base.dir.path().join("known.pem")),
            policy_port: self.base.free_loopback_port,
            ..self.base.node_config()
        }
    }

    /// Starts a mail server that accepts everything. It offers STARTTLS if given a chain.
    pub async fn start_host(&mut self, name: &str, chain: Option<&TestCertChain>) -> ScriptedHost {
        let address = self.base.allocate_address(name);
        ScriptedHost::start_with_tls(address, chain.map(TestCertChain::tls_acceptor), |_, _| {
            ServerAction::Normal
        })
        .await
    }

    pub fn set_sts_txt_record(&self, domain: &str, id: &str) {
        let record = format!("v=STSv1; id={id}").into_bytes();
        let name = format!("_mta-sts.{domain}");
        self.base.dns.set_txt(&name, Answer::Found(vec![record]));
    }

    /// Publishes an MTA-STS TXT record for `domain` and starts an HTTPS server for its policy.
    pub async fn publish_policy(&mut self, domain: &str, mode: &str, mx: &str) -> FakeMtaStsServer {
        let chain = self.ca.issue(&format!("mta-sts.{domain}"));
        self.set_sts_txt_record(domain, "1");
        self.start_policy_server(
            domain,
            &chain,
            &http_ok_response(&mta_sts_policy_text(mode, mx)),
        )
        .await
    }

    pub async fn start_policy_server(
        &mut self,
        domain: &str,
        chain: &TestCertChain,
        response: &str,
    ) -> FakeMtaStsServer {
        let address = self.base.allocate_address(&format!("mta-sts.{domain}"));
        let listener = TcpListener::bind(address).await.unwrap();
        let host = FakeMtaStsServer::default();
        host.set_response(response);
        let (serving, acceptor) = (host.clone(), chain.tls_acceptor());
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(serving.clone().serve_one_request(acceptor.clone(), socket));
            }
        });
        host
    }

    /// Sends one message and returns the result of its first attempt.
    pub async fn send_and_get_result(&self, domain: &str) -> RecipientResult {
        let id = self.base.queue.append(domain, &["a"], SAMPLE_MESSAGE);
        self.base.queue.wait_for_results(id, 0).await.remove(0)
    }
}

impl FakeMtaStsServer {
    pub fn set_response(&self, response: &str) {
        *self.response.lock() = response.into();
    }

    pub fn fetch_count(&self) -> usize {
        self.requests.lock().len()
    }

    async fn serve_one_request(self, acceptor: TlsAcceptor, socket: TcpStream) -> Option<()> {
        let mut stream = BufReader::new(acceptor.accept(socket).await.ok()?);
        let mut request = String::new();
        while stream.read_line(&mut request).await.ok()? > 2 {}
        self.requests.lock().push(request);
        let response = self.response.lock().clone();
        stream.write_all(response.as_bytes()).await.ok()?;
        stream.shutdown().await.ok()
    }
}
