//! Milter macros: named values sent before a step, using Sendmail's names.

use crate::conversation::Stage;
use crate::packet;
use crate::types::SessionInfo;

/// The steps that have macros, numbered as in a milter's macro requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MacroStage {
    Connect = 0,
    Helo = 1,
    Mail = 2,
    Rcpt = 3,
    Data = 4,
    End = 5,
    EndOfHeader = 6,
}

impl MacroStage {
    /// Returns the first protocol version that has macros at this stage.
    pub fn first_version(self) -> u32 {
        match self {
            MacroStage::EndOfHeader => 6,
            MacroStage::Data => 4,
            _ => 2,
        }
    }

    /// Returns the macros sent to a milter that requests none.
    pub fn default_macros(self) -> &'static str {
        match self {
            MacroStage::Connect => {
                "j v _ {daemon_name} {client_addr} {client_port} {client_name} {client_ptr} {client_resolve}"
            }
            MacroStage::Helo => "{tls_version} {cipher}",
            MacroStage::Mail => "{auth_authen} {auth_type} {mail_addr} {mail_host} {mail_mailer}",
            MacroStage::Rcpt => "{rcpt_addr} {rcpt_host} {rcpt_mailer}",
            MacroStage::Data | MacroStage::EndOfHeader | MacroStage::End => "i",
        }
    }
}

/// Writes a macro packet for the command `letter`, with each of `names` that has a value, without
/// duplicates.
pub(crate) fn write(
    out: &mut Vec<u8>,
    letter: u8,
    names: &str,
    session: &SessionInfo,
    stage: Stage<'_>,
) {
    let mut known: Vec<(&str, String)> = Vec::new();
    for name in names.split([' ', ',', '\t']) {
        let bare = name.strip_prefix('{').and_then(|n| n.strip_suffix('}'));
        if known.iter().all(|(other, _)| *other != name)
            && let Some(value) = macro_value(bare.unwrap_or(name), session, stage)
        {
            known.push((name, value));
        }
    }
    if known.is_empty() {
        return;
    }
    packet::write(out, b'D', |out| {
        out.push(letter);
        for (name, value) in known {
            packet::write_nul_terminated(out, name);
            packet::write_nul_terminated(out, value);
        }
    });
}

fn macro_value(name: &str, session: &SessionInfo, stage: Stage<'_>) -> Option<String> {
    let (recipient, queue_id) = match stage {
        Stage::Sender => (None, None),
        Stage::Recipient(recipient) => (Some(recipient), None),
        Stage::Content { queue_id, .. } => (None, Some(queue_id)),
    };
    let sender = session.sender.mailbox();
    let client_name = session.client_name.as_deref().unwrap_or("unknown");
    Some(match name {
        "j" => session.hostname.clone(),
        "v" => "Postroad".into(),
        "i" => queue_id?.into(),
        "_" => format!("{client_name} [{}]", session.client.ip()),
        "daemon_name" => session.listener.clone(),
        "client_addr" => session.client.ip().to_string(),
        "client_port" => session.client.port().to_string(),
        "client_name" | "client_ptr" => client_name.into(),
        "client_resolve" => session.client_name.as_ref().and(Some("OK"))?.into(),
        "tls_version" => session.tls.as_ref()?.0.clone(),
        "cipher" => session.tls.as_ref()?.1.clone(),
        "auth_authen" => session.login.as_ref()?.0.clone(),
        "auth_type" => Some(&session.login.as_ref()?.1)
            .filter(|it| !it.is_empty())?
            .clone(),
        "mail_addr" => sender.map(String::from).unwrap_or_default(),
        "mail_host" => sender?.host().to_string(),
        "mail_mailer" => "smtp".into(),
        "rcpt_addr" => recipient?.into(),
        "rcpt_host" => recipient?.host().to_string(),
        "rcpt_mailer" => recipient.and(Some("smtp"))?.into(),
        _ => return None,
    })
}
