//! The clients: each way of handing a message to the relay.

mod api;
mod compose;
mod sendmail;
mod ses;
pub mod smtp;

use anyhow::Result;

use crate::plan::{Mail, Way};
use crate::relay::Relay;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Verdict {
    Accepted,
    Refused,
    Deferred,
    /// The message may have been queued.
    Unknown,
}

/// The relay's answer to one message.
#[derive(Clone, Debug)]
pub struct Answer {
    pub verdict: Verdict,
    /// The recipients that were not refused individually.
    pub recipients: Vec<String>,
    pub id: Option<String>,
    pub text: String,
}

impl Answer {
    fn new(mail: &Mail, verdict: Verdict, text: &str) -> Answer {
        let id = queue_ids(text)
            .next()
            .filter(|_| verdict == Verdict::Accepted);
        Answer {
            verdict,
            recipients: mail.meant(),
            id: id.map(str::to_owned),
            text: text.trim().to_owned(),
        }
    }
}

/// Returns the words that look like queue IDs.
pub fn queue_ids(text: &str) -> impl Iterator<Item = &str> {
    text.split(|it: char| !it.is_ascii_alphanumeric())
        .filter(|word| word.len() == 26 && word.starts_with("01"))
}

/// Makes one request, and returns an answer for each message.
pub fn submit(relay: &Relay, mails: &[Mail]) -> Result<Vec<Answer>> {
    let mail = &mails[0];
    Ok(match mail.way {
        Way::Smtp => vec![smtp::submit(relay, mail)?],
        Way::Sendmail => vec![sendmail::submit(relay, mail)?],
        Way::Fields(api) | Way::Batch(api) | Way::Raw(api) => api::submit(relay, api, mails)?,
    })
}
