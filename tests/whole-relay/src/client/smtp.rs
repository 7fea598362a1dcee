//! Submits mail by SMTP from its client's address, and reports each recipient's reply.

use anyhow::Result;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use harness::net::connect_from;
use harness::smtp::SmtpSession;

use super::{Answer, Verdict, compose};
use crate::plan::{Client, Mail};
use crate::relay::{ACCOUNT_PASSWORD, Relay};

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
    let mut session = SmtpSession::over(connect_from(mail.client.ip(), port)?)?;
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
    let mut reply = session.send_until_refused(&commands)?;
    if verdict(&reply) != Verdict::Accepted {
        return Ok(answer(&reply));
    }
    let notify = mail
        .notify
        .map(|it| format!(" NOTIFY={it}"))
        .unwrap_or_default();
    let (mut recipients, mut refusals) = (Vec::new(), String::new());
    for recipient in &mail.recipients {
        reply = session.send_command(&format!("RCPT TO:<{}>{notify}", recipient.written))?;
        match verdict(&reply) {
            Verdict::Accepted => recipients.extend(recipient.meant.clone()),
            _ if reply.starts_with("421") => return Ok(answer(&reply)),
            _ => refusals.push_str(&format!("; {}: {}", recipient.written, reply.trim())),
        }
    }
    if !recipients.is_empty() {
        reply = session.send_command("DATA")?;
    }
    if !reply.starts_with("354") {
        return Ok(answer(&reply));
    }
    let content = compose::mime(relay, mail).replace("\r\n.", "\r\n..");
    let mut answer = Answer {
        recipients,
        ..answer(&session.send_command(&format!("{content}."))?)
    };
    answer.text.push_str(&refusals);
    if answer.verdict == Verdict::Deferred {
        // The edge also defers a message when it has given up waiting for the queue.
        answer.verdict = Verdict::Unknown;
    }
    Ok(answer)
}
