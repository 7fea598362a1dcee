//! Composes the notice that tells the postmaster about a bounce that could not be delivered.
//!
//! It quotes nothing of the failed message and no text of a next hop, which could repeat a part of
//! that message. The postmaster may work for another tenant than the sender.

use std::fmt::Write;

use message::dsn::ComposedDsn;
use message::time::format_rfc5322_date;
use message::{Mailbox, Ulid};
use queue::RecipientResult;

/// The input for composing a notice.
pub(crate) struct PostmasterNotice<'a> {
    pub id: Ulid,
    /// The domain that the notice is sent from.
    pub domain: &'a str,
    pub postmaster: &'a Mailbox,
    pub now_ms: u64,
    /// The queue ID of the message that failed.
    pub original: &'a str,
    /// The sender of that message, whom the bounce was for.
    pub sender: &'a Mailbox,
    /// The queue ID of the bounce.
    pub bounce: Ulid,
    /// The bounce's last result, if it had an attempt.
    pub result: Option<&'a RecipientResult>,
}

impl PostmasterNotice<'_> {
    /// Builds the message. It is ASCII, so that every next hop takes it.
    pub(crate) fn compose(&self) -> ComposedDsn {
        let (domain, original, bounce) = (self.domain, self.original, self.bounce);
        let message_id = format!("<{}@{domain}>", self.id);
        let mut text = format!(
            "From: Mail Delivery System <postmaster@{domain}>\r\nTo: <{}>\r\n\
             Subject: A bounce could not be delivered\r\nDate: {}\r\n\
             Message-ID: {message_id}\r\nAuto-Submitted: auto-generated\r\n\
             MIME-Version: 1.0\r\nContent-Type: text/plain; charset=us-ascii\r\n\r\n",
            escape(&self.postmaster.to_string()),
            format_rfc5322_date(self.now_ms),
        );
        let header_size = text.len();
        let result = match self
            .result
            .filter(|it| it.code > 0 || !it.enhanced.is_empty())
        {
            Some(it) if it.code > 0 => format!("{} {}", it.code, escape(&it.enhanced)),
            Some(it) => escape(&it.enhanced),
            None => "expired".into(),
        };
        // Writing to a `String` cannot fail.
        let _ = write!(
            text,
            "This is the mail system at {domain}.\r\n\r\n\
             A message could not be delivered, and neither could its bounce. Unless its\r\n\
             address is an alias with other targets, the sender does not know this.\r\n\r\n\
             Sender:  <{}>\r\nMessage: {original}\r\nBounce:  {bounce} ({result})\r\n\r\n\
             `postroad trace` shows the recipients and replies for each ID. To prevent\r\n\
             this, give the sender's address a mailbox or an alias.\r\n\r\n\
             These notices are limited in number. To list all undelivered bounces, run\r\n\
             `postroad log --class bounce --result bounced,expired`.\r\n",
            escape(&self.sender.to_string()),
        );
        ComposedDsn {
            bytes: text.into_bytes(),
            header_size,
            message_id,
            smtputf8: false,
        }
    }
}

/// Writes other characters than printable ASCII as in RFC 6533 section 3.
fn escape(text: &str) -> String {
    let one = |c: char| match c {
        ' '..='~' => c.to_string(),
        _ => format!("\\x{{{:02X}}}", u32::from(c)),
    };
    text.chars().map(one).collect()
}
