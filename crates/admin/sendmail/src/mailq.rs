//! `mailq`: lists the spool directory and the queue in Postfix's format, which monitoring scripts
//! parse.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use admin_client::item;
use message::escape::single_line;
use proto::v1::{ItemFilter, ItemSummary};
use settings::Connection;
use spool::{PickupStatus, Spool, SpoolEntry, SpoolFile};
use terminal::Failure;

use crate::error::SendmailError;

/// Maximum queue items listed, which bounds time and memory. The last line counts all messages.
const ITEMS_LISTED_MAX: usize = 100_000;
const HEADING: &str = "-Queue ID-  --Size-- ----Arrival Time---- -Sender/Recipient-------";
/// The column of recipients in Postfix's output.
const RECIPIENT_INDENT: usize = 41;

/// One message of the list.
#[derive(Debug, Default)]
struct ListedMessage {
    id: String,
    /// `*` while it is being delivered, `!` if it waits for a person.
    mark: &'static str,
    bytes: u64,
    arrived_ms: u64,
    sender: String,
    /// The recipients by the reason why they wait, which may be empty.
    recipients: BTreeMap<String, Vec<String>>,
}

#[derive(Debug, Default)]
struct Listing {
    messages: Vec<ListedMessage>,
    /// Messages that are counted but not shown, and those of their bytes that are known.
    unlisted: u64,
    unlisted_bytes: u64,
}

pub async fn run(spool: Option<&Spool>, connection: &Connection) -> Result<(), SendmailError> {
    let mut listing = Listing::default();
    // Mail moves from the spool to the queue, so in this order none is missed.
    if let Some(spool) = spool {
        let found = spool.list();
        let found = found.map_err(|error| SendmailError::Spool(spool.root().into(), error))?;
        for entry in found.messages {
            listing.add_spool_entry(spool, entry);
        }
    }
    match (listing.add_queue(connection).await, spool) {
        (Ok(()), _) => {}
        (Err(failure), None) => return Err(SendmailError::Unavailable(failure)),
        (Err(failure), Some(spool)) => match spool.queue_size() {
            Some(messages) => listing.unlisted += messages,
            None => eprintln!("mailq: warning: only the spool directory is listed: {failure}"),
        },
    }
    print!("{}", listing.format());
    Ok(())
}

impl Listing {
    fn add_spool_entry(&mut self, spool: &Spool, entry: SpoolEntry) {
        let mut message = ListedMessage {
            id: entry.id.to_string(),
            bytes: entry.bytes,
            arrived_ms: entry.arrived_ms,
            ..ListedMessage::default()
        };
        match SpoolFile::open(spool, entry) {
            Ok(file) => {
                message.mark = if file.status.is_refused { "!" } else { "" };
                message.bytes = file.content_bytes;
                message.sender.clone_from(&file.envelope.sender);
                for (position, recipient) in file.pending_recipients() {
                    let group = message.recipients.entry(file.status.describe(position));
                    group.or_default().push(recipient.address.clone());
                }
            }
            Err(error) if error.kind() == ErrorKind::NotFound => return,
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                self.unlisted += 1;
                self.unlisted_bytes = self.unlisted_bytes.saturating_add(entry.bytes);
                return;
            }
            Err(error) => {
                message.mark = "!";
                message.sender = format!("uid-{}", entry.owner);
                let reason = PickupStatus::describe_unreadable(spool, entry.id, &error);
                message.recipients.insert(reason, Vec::new());
            }
        }
        self.messages.push(message);
    }

    async fn add_queue(&mut self, connection: &Connection) -> Result<(), Failure> {
        let client = admin_client::connect(connection)?;
        let (admin, all) = (client.admin_client(), ItemFilter::default());
        let (items, has_more) = admin.list_queue_items(&all, ITEMS_LISTED_MAX).await?;
        let mut messages: BTreeMap<String, ListedMessage> = BTreeMap::new();
        for found in items {
            let id = item::format_message_id(found.item.as_ref());
            messages.entry(id.clone()).or_default().add_item(id, found);
        }
        if has_more {
            let total = admin.queue_summary(1).await?.messages;
            self.unlisted += total.saturating_sub(messages.len() as u64);
        }
        self.messages.extend(messages.into_values());
        Ok(())
    }

    fn format(&self) -> String {
        let count = self.messages.len() as u64 + self.unlisted;
        if count == 0 {
            return "Mail queue is empty\n".into();
        }
        let mut text = format!("{HEADING}\n");
        for message in &self.messages {
            text += &message.format();
        }
        if self.unlisted > 0 {
            text += &format!(
                "(not listed: {}; root sees all mail while the relay runs)\n\n",
                self.unlisted
            );
        }
        let sizes = self.messages.iter().map(|message| message.bytes);
        let kib = sizes.fold(self.unlisted_bytes, u64::saturating_add) / 1024;
        let plural = if count == 1 { "" } else { "s" };
        text + &format!("-- {kib} Kbytes in {count} Request{plural}.\n")
    }
}

impl ListedMessage {
    fn add_item(&mut self, id: String, found: ItemSummary) {
        self.mark = match found.state.as_str() {
            "Held" => "!",
            "Leased" if self.mark.is_empty() => "*",
            _ => self.mark,
        };
        let group = self.recipients.entry(item::reason(&found)).or_default();
        let more = (found.recipient_count as usize).saturating_sub(found.recipients.len());
        group.extend(found.recipients);
        group.extend((more > 0).then(|| format!("and {more} more at {}", found.destination)));
        (self.id, self.bytes) = (id, found.size);
        (self.arrived_ms, self.sender) = (found.arrived_ms, found.return_path);
    }

    fn format(&self) -> String {
        let arrived = jiff::Timestamp::from_millisecond(self.arrived_ms as i64).unwrap_or_default();
        let sender = match self.sender.as_str() {
            "" => "MAILER-DAEMON",
            sender => sender,
        };
        let mut text = format!(
            "{}{:1} {:7} {}  {}\n",
            self.id,
            self.mark,
            self.bytes,
            arrived.strftime("%a %b %e %H:%M:%S"),
            single_line(sender)
        );
        for (reason, recipients) in &self.recipients {
            if !reason.is_empty() {
                text += &format!("({})\n", single_line(reason));
            }
            for recipient in recipients {
                text += &format!("{:RECIPIENT_INDENT$}{}\n", "", single_line(recipient));
            }
        }
        text + "\n"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_has_the_format_of_postfix_and_one_line_per_address() {
        let mut listing = Listing::default();
        assert_eq!(listing.format(), "Mail queue is empty\n");
        listing.messages.push(ListedMessage {
            id: "ID".into(),
            mark: "!",
            bytes: 2048,
            recipients: [("550 no".into(), vec!["a\nMail queue is empty".into()])].into(),
            ..ListedMessage::default()
        });
        let text = listing.format();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[1], "ID!    2048 Thu Jan  1 00:00:00  MAILER-DAEMON");
        assert_eq!(lines[2], "(550 no)");
        assert_eq!(lines[4..], ["", "-- 2 Kbytes in 1 Request."]);
        listing.unlisted = 2;
        assert!(listing.format().ends_with("\n-- 2 Kbytes in 3 Requests.\n"));
    }
}
