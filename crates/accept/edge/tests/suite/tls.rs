//! Tests for STARTTLS and implicit TLS with a real TLS client.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use edge::Certificates;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs;
use rustls::{DigitallySignedStruct, HandshakeKind, SignatureScheme, SupportedProtocolVersion};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use test_support::{DEADLINE, NEVER, benchmark};
use tokio::io::BufReader;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::world::{EdgeFixture, SmtpTestClient};

/// Maximum time until changed certificate files take effect.
const CERTIFICATE_RELOAD_TIMEOUT: Duration = Duration::from_secs(5);

/// Accepts any certificate, so that tests can check which one was served.
#[derive(Debug)]
struct AcceptAnyCertificate;

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, cert, dss, &algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, dss, &algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}

pub type TlsClient = SmtpTestClient<TlsStream<TcpStream>>;

/// Performs a client handshake with `name` as SNI.
pub async fn tls_handshake(socket: TcpStream, name: &str) -> TlsClient {
    handshake_with(&connector(rustls::DEFAULT_VERSIONS), socket, name).await
}

/// Returns a TLS client with an empty session cache.
fn connector(versions: &[&'static SupportedProtocolVersion]) -> TlsConnector {
    let config =
        rustls::ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_protocol_versions(versions)
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate))
            .with_no_client_auth();
    TlsConnector::from(Arc::new(config))
}

async fn handshake_with(connector: &TlsConnector, socket: TcpStream, name: &str) -> TlsClient {
    let name = ServerName::try_from(name.to_owned()).unwrap();
    let handshake = connector.connect(name, socket).await;
    SmtpTestClient(BufReader::new(handshake.unwrap()))
}

fn peer_certificate(client: &TlsClient) -> CertificateDer<'static> {
    let connection = client.0.get_ref().get_ref().1;
    connection.peer_certificates().unwrap()[0]
        .clone()
        .into_owned()
}

/// Atomically replaces each of the certificate and key files for `name`, and returns the
/// certificate.
pub fn write_certificate(dir: &Path, name: &str) -> CertificateDer<'static> {
    let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
    std::fs::create_dir_all(dir).unwrap();
    for (file, text) in [
        ("tls.crt", made.cert.pem()),
        ("tls.key", made.signing_key.serialize_pem()),
    ] {
        std::fs::write(dir.join("new"), text).unwrap();
        std::fs::rename(dir.join("new"), dir.join(file)).unwrap();
    }
    made.cert.der().clone()
}

/// Starts an edge with the certificates in `dir`. Returns it and the address of its implicit TLS
/// listener.
async fn start_edge_with_certificates(
    dir: &Path,
    handshake: Duration,
) -> (EdgeFixture, SocketAddr) {
    let certificates = Arc::new(Certificates::load(dir, None).unwrap());
    let adjust = |config: &mut edge::Config| {
        config.certificates = Some(certificates);
        config.listen_tls = vec!["127.0.0.1:0".parse().unwrap()];
        config.handshake_timeout = handshake;
    };
    let world = EdgeFixture::with_config(adjust, Duration::from_secs(120)).await;
    let implicit = world.edge.as_ref().unwrap().listen_addresses()[1];
    (world, implicit)
}

async fn connect_implicit_tls(address: SocketAddr, name: &str) -> TlsClient {
    let mut client = tls_handshake(TcpStream::connect(address).await.unwrap(), name).await;
    assert!(client.read_reply().await.starts_with("220 "));
    assert!(
        client
            .send_command("EHLO [127.0.0.1]")
            .await
            .starts_with("250")
    );
    client
}

#[tokio::test]
async fn starttls_is_recorded_in_trace_and_origin() {
    let dir = tempfile::tempdir().unwrap();
    write_certificate(dir.path(), "mx.test");
    let (world, _) = start_edge_with_certificates(dir.path(), NEVER).await;
    let mut plain = world.connect_and_ehlo().await;
    assert_eq!(
        plain.send_command("STARTTLS").await,
        "220 2.0.0 ready to start TLS"
    );
    let mut client = tls_handshake(plain.0.into_inner(), "mx.test").await;
    assert!(
        client
            .send_command("EHLO [127.0.0.1]")
            .await
            .starts_with("250")
    );
    let reply = client
        .send_mail(
            "a@client.example",
            &["b@else.example"],
            b"x: y\r\n\r\nz\r\n",
        )
        .await;
    assert!(reply.starts_with("250 "), "{reply}");

    let (facts, body) = world.store.messages().remove(0);
    let trace = String::from_utf8_lossy(&body).into_owned();
    assert!(trace.contains("\r\n\t(TLSv1.3 TLS_"), "{trace}");
    assert!(trace.contains("by mx.test with ESMTPS id "), "{trace}");
    let origin = facts.origin.unwrap();
    assert_eq!(origin.tls_version, "TLSv1.3");
    assert!(
        origin.tls_cipher.starts_with("TLS_"),
        "{}",
        origin.tls_cipher
    );
}

/// CVE-2011-0411: plaintext commands pipelined after STARTTLS must not run after the handshake.
#[tokio::test]
async fn plaintext_commands_pipelined_after_starttls_are_discarded() {
    let dir = tempfile::tempdir().unwrap();
    write_certificate(dir.path(), "mx.test");
    let (world, _) = start_edge_with_certificates(dir.path(), NEVER).await;
    let mut plain = world.connect_and_ehlo().await;
    plain
        .send(b"STARTTLS\r\nEHLO evil.test\r\nMAIL FROM:<a@client.example>\r\n")
        .await;
    assert!(plain.read_reply().await.starts_with("220 "));
    let mut client = tls_handshake(plain.0.into_inner(), "mx.test").await;
    let reply = client.send_command("RCPT TO:<b@else.example>").await;
    assert_eq!(reply, "503 5.5.1 bad sequence of commands");
    assert!(
        client
            .send_command("NOOP")
            .await
            .starts_with("250 2.0.0 ok")
    );
}

#[tokio::test]
async fn certificate_reload_affects_only_new_handshakes() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b) = (dir.path().join("a"), dir.path().join("b"));
    let (first, other) = (
        write_certificate(&a, "a.test"),
        write_certificate(&b, "b.test"),
    );
    let (world, address) = start_edge_with_certificates(dir.path(), NEVER).await;
    let mut open = connect_implicit_tls(address, "a.test").await;
    assert_eq!(peer_certificate(&open), first);
    assert_eq!(
        peer_certificate(&connect_implicit_tls(address, "b.test").await),
        other
    );
    open.begin_data("a@client.example", &["b@else.example"])
        .await;

    let second = write_certificate(&a, "a.test");
    let written = Instant::now();
    while peer_certificate(&connect_implicit_tls(address, "a.test").await) != second {
        assert!(
            written.elapsed() < DEADLINE,
            "the certificate is not in use"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    benchmark("the reload", written.elapsed(), CERTIFICATE_RELOAD_TIMEOUT);
    open.send(b"x: y\r\n\r\nz\r\n.\r\n").await;
    assert!(open.read_reply().await.starts_with("250 2.0.0 queued"));
    assert!(open.send_command("QUIT").await.starts_with("221 "));

    // Replacing the key with one that does not match leaves the current certificate in use.
    std::fs::copy(b.join("tls.key"), a.join("tls.key")).unwrap();
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(
        peer_certificate(&connect_implicit_tls(address, "a.test").await),
        second
    );
    assert_eq!(world.store.messages().len(), 1);
}

/// Connects with implicit TLS, and returns whether the client resumed a session.
async fn resumes(connector: &TlsConnector, address: SocketAddr) -> bool {
    let socket = TcpStream::connect(address).await.unwrap();
    let mut client = handshake_with(connector, socket, "mx.test").await;
    // New tickets arrive before the greeting.
    assert!(client.read_reply().await.starts_with("220 "));
    client.0.get_ref().get_ref().1.handshake_kind() == Some(HandshakeKind::Resumed)
}

#[tokio::test]
async fn tls13_sessions_resume_on_every_edge_with_the_same_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let start = || start_edge_with_certificates(dir.path(), NEVER);
    write_certificate(dir.path(), "mx.test");
    let ((_first, first), (_second, second)) = (start().await, start().await);

    // A TLS 1.2 session never leaves the node, because its secret decrypts recorded traffic.
    let old = connector(&[&rustls::version::TLS12]);
    assert!(!resumes(&old, first).await);
    assert!(resumes(&old, first).await);
    assert!(!resumes(&old, second).await);

    let client = connector(rustls::DEFAULT_VERSIONS);
    assert!(!resumes(&client, first).await);
    assert!(resumes(&client, second).await);
    assert!(resumes(&client, first).await);

    write_certificate(dir.path(), "mx.test");
    let (_renewed, renewed) = start().await;
    assert!(!resumes(&client, renewed).await);
    assert!(resumes(&client, renewed).await);
}

#[tokio::test]
async fn message_of_several_chunks_arrives_unchanged_over_tls() {
    let dir = tempfile::tempdir().unwrap();
    write_certificate(dir.path(), "mx.test");
    let (world, address) = start_edge_with_certificates(dir.path(), NEVER).await;
    let body: String = (0..2500).map(|n| format!("{n:0900}\r\n")).collect();
    let content = format!("Subject: x\r\n\r\n{body}");
    let reply = connect_implicit_tls(address, "mx.test")
        .await
        .send_mail("a@client.example", &["b@else.example"], content.as_bytes())
        .await;
    assert!(reply.starts_with("250 "), "{reply}");
    let (facts, stored) = world.store.messages().remove(0);
    assert_eq!(facts.chunks, 3);
    assert!(stored.ends_with(body.as_bytes()));
}

#[tokio::test]
async fn starttls_is_offered_once_a_certificate_appears() {
    let dir = tempfile::tempdir().unwrap();
    let certificates = Arc::new(Certificates::load_or_wait(dir.path(), Some("late")).unwrap());
    let adjust = |config: &mut edge::Config| config.certificates = Some(certificates);
    let world = EdgeFixture::with_config(adjust, Duration::from_secs(120)).await;
    let starttls = async || {
        world
            .connect_and_ehlo()
            .await
            .send_command("STARTTLS")
            .await
    };
    assert!(starttls().await.starts_with("502 "));
    write_certificate(&dir.path().join("late"), "mx.test");
    let written = Instant::now();
    while !starttls().await.starts_with("220 ") {
        assert!(
            written.elapsed() < DEADLINE,
            "the certificate is not in use"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    benchmark("the reload", written.elapsed(), CERTIFICATE_RELOAD_TIMEOUT);
}

#[tokio::test]
async fn stalled_handshake_times_out() {
    let dir = tempfile::tempdir().unwrap();
    write_certificate(dir.path(), "mx.test");
    let (world, address) =
        start_edge_with_certificates(dir.path(), Duration::from_millis(300)).await;
    let silent: SmtpTestClient = SmtpTestClient::connect(address).await;
    let mut plain = world.connect_and_ehlo().await;
    assert!(plain.send_command("STARTTLS").await.starts_with("220 "));
    assert_eq!(plain.read_to_end().await, "");
    assert_eq!(silent.read_to_end().await, "");
}

#[tokio::test]
async fn required_starttls_rejects_plaintext_mail() {
    let dir = tempfile::tempdir().unwrap();
    write_certificate(dir.path(), "mx.test");
    let certificates = Arc::new(Certificates::load(dir.path(), None).unwrap());
    let adjust = |config: &mut edge::Config| {
        config.certificates = Some(certificates);
        config.starttls = edge::StartTlsPolicy::Required;
    };
    let world = EdgeFixture::with_config(adjust, Duration::from_secs(120)).await;
    let mut client = world.connect_and_ehlo().await;
    let reply = client.send_command("MAIL FROM:<a@client.example>").await;
    assert_eq!(reply, "530 5.7.0 must issue a STARTTLS command first");
}

#[tokio::test]
async fn disabled_starttls_is_not_offered_despite_certificate() {
    let dir = tempfile::tempdir().unwrap();
    write_certificate(dir.path(), "mx.test");
    let certificates = Arc::new(Certificates::load(dir.path(), None).unwrap());
    let adjust = |config: &mut edge::Config| {
        config.certificates = Some(certificates);
        config.starttls = edge::StartTlsPolicy::Never;
    };
    let world = EdgeFixture::with_config(adjust, Duration::from_secs(120)).await;
    let mut client = world.connect_and_ehlo().await;
    let offered = client.send_command("EHLO client.example").await;
    assert!(!offered.contains("STARTTLS"), "{offered}");
    let reply = client.send_command("STARTTLS").await;
    assert!(reply.starts_with("502 "), "{reply}");
}
