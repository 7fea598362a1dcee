//! SMTP sessions with the edges of a cluster.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Result, ensure};
use harness::smtp::SmtpSession;

/// The address of a pod that has gone never answers. Callers that poll then look it up again.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects, and waits for the greeting and the answer to EHLO.
pub fn open(server: SocketAddr) -> Result<SmtpSession> {
    let mut session = SmtpSession::over(TcpStream::connect_timeout(&server, CONNECT_TIMEOUT)?)?;
    ensure!(session.greeting.starts_with("220"), "{}", session.greeting);
    session.send_command("EHLO client.test")?;
    Ok(session)
}

/// Submits a message and returns the reply to the final dot.
pub fn send_message(
    server: SocketAddr,
    sender: &str,
    recipient: &str,
    message: &str,
) -> Result<String> {
    let mut session = open(server)?;
    session.send_command(&format!("MAIL FROM:<{sender}>"))?;
    session.send_command(&format!("RCPT TO:<{recipient}>"))?;
    session.send_command("DATA")?;
    let answer = session.send_command(&format!("{message}\r\n."))?;
    session.send_command("QUIT")?;
    Ok(answer)
}

/// Returns the server's reply to `RCPT TO`.
pub fn probe_rcpt_reply(server: SocketAddr, sender: &str, recipient: &str) -> Result<String> {
    let mut session = open(server)?;
    session.send_command(&format!("MAIL FROM:<{sender}>"))?;
    let answer = session.send_command(&format!("RCPT TO:<{recipient}>"))?;
    session.send_command("QUIT")?;
    Ok(answer)
}
