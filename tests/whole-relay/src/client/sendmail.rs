//! Runs `postroad sendmail`, which writes to the spool directory.

use std::fs::{self, File};

use anyhow::Result;

use super::{Answer, Verdict, compose};
use crate::plan::Mail;
use crate::relay::Relay;

pub fn submit(relay: &Relay, mail: &Mail) -> Result<Answer> {
    let input = relay.path("message.eml");
    fs::write(&input, compose::mime(relay, mail).replace("\r\n", "\n"))?;
    let sender = if mail.sender.is_empty() {
        "<>"
    } else {
        &mail.sender
    };
    let mut command = relay.postroad_command(&["sendmail", "-i", "-v", "-f", sender]);
    if let Some(notify) = mail.notify {
        command.args(["-N", notify]);
    }
    if mail.has_no_envelope {
        command.arg("-t");
    } else {
        command
            .arg("--")
            .args(mail.recipients.iter().map(|it| &it.written));
    }
    let output = command.stdin(File::open(input)?).output()?;
    let verdict = match output.status.code() {
        Some(0) => Verdict::Accepted,
        Some(75) => Verdict::Deferred,
        _ => Verdict::Refused,
    };
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    Ok(Answer::new(
        mail,
        verdict,
        &format!("{}: {text}", output.status),
    ))
}
