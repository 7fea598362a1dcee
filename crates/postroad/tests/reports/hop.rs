//! A configurable mock SMTP server that records what it receives.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use harness::wait::hang_timeout;

/// Configures the replies of the mock SMTP server.
#[derive(Clone, Copy, Default)]
pub struct MockNextHopConfig {
    /// Whether the mock server advertises 8BITMIME in its EHLO reply.
    pub offers_8bitmime: bool,
    /// If set, the mock server rejects every recipient with this SMTP reply line.
    pub reject_with: Option<&'static str>,
}

/// One delivery attempt, as recorded by the mock server.
#[derive(Debug, Default)]
pub struct RecordedDeliveryAttempt {
    /// The name that the client sent in EHLO.
    pub ehlo_name: String,
    /// The full MAIL command.
    pub mail: String,
    /// The last RCPT command that was accepted.
    pub rcpt: String,
    /// The message content. Empty if the recipient was rejected.
    pub content: String,
}

pub struct MockNextHop {
    pub port: u16,
    recorded: Receiver<RecordedDeliveryAttempt>,
}

impl MockNextHop {
    pub fn start(behaviour: MockNextHopConfig) -> MockNextHop {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let (sender, recorded) = channel();
        std::thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let sender = sender.clone();
                // Serve each connection on its own thread, so that a disconnect does not stop the
                // server.
                std::thread::spawn(move || serve_session(socket, behaviour, &sender));
            }
        });
        MockNextHop { port, recorded }
    }

    pub fn next_attempt(&self) -> RecordedDeliveryAttempt {
        let recorded = self.recorded.recv_timeout(hang_timeout());
        recorded.expect("the relay comes with a message")
    }

    pub fn is_silent_for(&self, time: Duration) -> bool {
        self.recorded.recv_timeout(time).is_err()
    }
}

fn serve_session(
    socket: TcpStream,
    behaviour: MockNextHopConfig,
    sender: &Sender<RecordedDeliveryAttempt>,
) -> Option<()> {
    let mut out = socket.try_clone().ok()?;
    let mut lines = BufReader::new(socket);
    let mut write_line = |text: &str| out.write_all(format!("{text}\r\n").as_bytes()).ok();
    let mut recorded = RecordedDeliveryAttempt::default();
    write_line("220 next.example")?;
    loop {
        let line = read_crlf_line(&mut lines)?;
        match line.split(' ').next()? {
            "EHLO" => {
                recorded.ehlo_name = line[5..].to_owned();
                write_line("250-next.example")?;
                if behaviour.offers_8bitmime {
                    write_line("250-8BITMIME")?;
                }
                write_line("250 PIPELINING")?;
            }
            "MAIL" => {
                recorded.mail = line;
                write_line("250 ok")?;
            }
            "RCPT" => match behaviour.reject_with {
                Some(text) => {
                    let hello = recorded.ehlo_name.clone();
                    sender.send(std::mem::take(&mut recorded)).ok()?;
                    recorded.ehlo_name = hello;
                    write_line(text)?;
                }
                None => {
                    recorded.rcpt = line;
                    write_line("250 ok")?;
                }
            },
            "DATA" if behaviour.reject_with.is_some() => write_line("503 no recipient")?,
            "DATA" => {
                write_line("354 go on")?;
                loop {
                    let line = self::read_crlf_line(&mut lines)?;
                    if line == "." {
                        break;
                    }
                    recorded.content += line.strip_prefix('.').unwrap_or(&line);
                    recorded.content += "\r\n";
                }
                let hello = recorded.ehlo_name.clone();
                sender.send(std::mem::take(&mut recorded)).ok()?;
                recorded.ehlo_name = hello;
                write_line("250 taken")?;
            }
            "QUIT" => return write_line("221 bye"),
            _ => write_line("250 ok")?,
        }
    }
}

/// Reads the next line without its CRLF. Returns `None` if there is no complete line.
pub fn read_crlf_line(lines: &mut impl BufRead) -> Option<String> {
    let mut line = Vec::new();
    lines.read_until(b'\n', &mut line).ok()?;
    let text = String::from_utf8_lossy(&line);
    text.strip_suffix("\r\n").map(str::to_owned)
}
