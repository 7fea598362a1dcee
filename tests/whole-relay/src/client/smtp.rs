//! An SMTP client that connects from a chosen address and reports each recipient's reply.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};

use anyhow::{Result, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use harness::wait::hang_timeout;
use socket2::{Domain, Socket, Type};

use super::{Answer, Verdict, compose};
use crate::plan::{Client, Mail};
use crate::relay::{ACCOUNT_PASSWORD, Relay};

/// Connects from a loopback address to a port of the relay.
pub fn connect(from: &str, port: u16) -> Result<TcpStream> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.bind(&SocketAddr::new(from.parse()?, 0).into())?;
    socket.connect(&SocketAddr::from(([127, 0, 0, 1], port)).into())?;
    socket.set_read_timeout(Some(hang_timeout()))?;
    socket.set_tcp_nodelay(true)?;
    Ok(socket.into())
}

struct Session(BufReader<TcpStream>);

impl Session {
    fn read_reply(&mut self) -> Result<String> {
        let mut reply = String::new();
        loop {
            let start = reply.len();
            ensure!(
                self.0.read_line(&mut reply)? > 0,
                "the relay closed the SMTP connection"
            );
            if reply.as_bytes().get(start + 3) != Some(&b'-') {
                return Ok(reply);
            }
        }
    }

    fn ask(&mut self, command: &str) -> Result<String> {
        self.0
            .get_mut()
            .write_all(format!("{command}\r\n").as_bytes())?;
        self.read_reply()
    }
}

/// Returns the relay's greeting.
pub fn greeting(port: u16) -> Result<String> {
    Session(BufReader::new(connect("127.0.0.1", port)?)).read_reply()
}

fn verdict(reply: &str) -> Verdict {
    match reply.chars().next() {
        Some('2' | '3') => Verdict::Accepted,
        Some('4') => Verdict::Deferred,
        _ => Verdict::Refused,
    }
}

pub fn submit(relay: &Relay, mail: &Mail) -> Result<Answer> {
    let logs_in = matches!(mail.client, Client::Account { .. });
    let port = if logs_in {
        relay.login_port
    } else {
        relay.smtp_port
    };
    let mut session = Session(BufReader::new(connect(mail.client.ip(), port)?));
    let answer = |reply: &str| Answer::new(mail, verdict(reply), reply);
    let mut commands = vec!["EHLO client.test".to_owned()];
    if let Client::Account { tenant, name } = mail.client {
        let response = BASE64_STANDARD.encode(format!("\0{name}@{tenant}\0{ACCOUNT_PASSWORD}"));
        commands.push(format!("AUTH PLAIN {response}"));
    }
    let is_ascii = mail.recipients.iter().all(|it| it.written.is_ascii());
    commands.push(format!(
        "MAIL FROM:<{}>{}",
        mail.sender,
        if is_ascii { "" } else { " SMTPUTF8" }
    ));
    let mut reply = session.read_reply()?;
    for command in commands {
        if verdict(&reply) == Verdict::Accepted {
            reply = session.ask(&command)?;
        }
    }
    if verdict(&reply) != Verdict::Accepted {
        return Ok(answer(&reply));
    }
    let notify = mail
        .notify
        .map(|it| format!(" NOTIFY={it}"))
        .unwrap_or_default();
    let (mut recipients, mut refusals) = (Vec::new(), String::new());
    for recipient in &mail.recipients {
        reply = session.ask(&format!("RCPT TO:<{}>{notify}", recipient.written))?;
        match verdict(&reply) {
            Verdict::Accepted => recipients.extend(recipient.meant.clone()),
            _ if reply.starts_with("421") => return Ok(answer(&reply)),
            _ => refusals.push_str(&format!("; {}: {}", recipient.written, reply.trim())),
        }
    }
    if !recipients.is_empty() {
        reply = session.ask("DATA")?;
    }
    if !reply.starts_with("354") {
        return Ok(answer(&reply));
    }
    let content = compose::mime(relay, mail).replace("\r\n.", "\r\n..");
    let mut answer = Answer {
        recipients,
        ..answer(&session.ask(&format!("{content}."))?)
    };
    answer.text.push_str(&refusals);
    if answer.verdict == Verdict::Deferred {
        // The edge also defers a message when it has given up waiting for the queue.
        answer.verdict = Verdict::Unknown;
    }
    Ok(answer)
}
