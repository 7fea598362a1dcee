//! Every recipient of every message, as its edge sent it: whose mail it is, and what its sender may hear. Reports are read as their senders
//! would read them.

use std::collections::BTreeMap;

use bytes::Bytes;
use mail::{Notify, Ulid};
use proto::v1::{self, append_request::What};
use queue::{Command, ItemId, LogEntry, RecipientId, Report};

use crate::duplicates::Deliveries;
use crate::message::admission;

/// A message that an edge sent whole.
struct SentMessage {
    /// All octets, in the order in which a next hop gets them.
    body: Bytes,
    /// Somebody hears of it.
    has_return_path: bool,
    recipients: BTreeMap<RecipientId, ExpectedRecipient>,
}

struct ExpectedRecipient {
    address: String,
    notify: Option<Notify>,
}

/// How often a sender heard of a recipient.
#[derive(Clone, Copy, Default, Debug)]
struct DsnCounts {
    failed: usize,
    relayed: usize,
    delayed: usize,
}

/// What a report says: about which message, and of each recipient its address and what happened.
#[derive(Clone)]
struct ParsedReport {
    original_id: Ulid,
    actions: Vec<(String, String)>,
}

/// All of them.
#[derive(Default)]
pub struct Recipients {
    sent: BTreeMap<Ulid, SentMessage>,
    /// Chunks on their way, of messages that may come to nothing.
    chunks: BTreeMap<Ulid, Vec<u8>>,
    /// Reports that a leader composed, whether or not they came to be.
    composed: BTreeMap<Ulid, ParsedReport>,
    dsn_counts: BTreeMap<(Ulid, String), DsnCounts>,
}

impl Recipients {
    /// An edge begins to send this.
    pub fn send(&mut self, id: Ulid, what: &What) {
        match what {
            What::Chunk(chunk) => {
                let chunks = self.chunks.entry(id).or_default();
                chunks.extend_from_slice(&chunk.data);
            }
            What::Append(append) => {
                let mut body = append.body.to_vec();
                body.extend(self.chunks.remove(&id).unwrap_or_default());
                let facts = append.facts.clone().unwrap_or_default();
                let sent = SentMessage {
                    body: body.into(),
                    has_return_path: !facts.return_path.is_empty(),
                    recipients: wanted(id, &facts),
                };
                self.sent.insert(id, sent);
            }
            What::Abandon(_) => drop(self.chunks.remove(&id)),
        }
    }

    /// The octets of a message; `None`: the queue wrote it itself.
    pub fn body(&self, id: Ulid) -> Option<&Bytes> {
        self.sent.get(&id).map(|sent| &sent.body)
    }

    /// A delivery node is given the mail of its owner, with the recipients of that owner, and all octets.
    pub fn check_handout(&self, handout: &v1::Handout) -> Result<(), String> {
        let item = lease::ItemId::from_wire(handout.item.as_ref());
        let (Some(item), Some(message)) = (item, &handout.message) else {
            return Err(format!("a handout names nothing: {handout:?}"));
        };
        let Some(sent) = self.sent.get(&item.message) else {
            return match message.is_report {
                true => Ok(()),
                false => Err(format!("{item} is handed out, and no edge sent it")),
            };
        };
        if handout.body != sent.body {
            return Err(format!("{item} is handed out with another body"));
        }
        for recipient in &handout.recipients {
            let number = recipient.recipient;
            let id = recipient_id(crate::attempts::id(item), number);
            let known = sent.recipients.get(&id);
            let owner = admission(&recipient.address);
            let owner_matches = |owner: &policy::Admission| {
                let principal = owner.principal.is_some();
                (&*owner.tenant, &*owner.class, principal)
                    == (
                        message.tenant.as_str(),
                        message.class.as_str(),
                        message.has_principal,
                    )
            };
            if known.is_none_or(|known| known.address != recipient.address)
                || !owner.as_ref().is_some_and(owner_matches)
            {
                return Err(format!(
                    "{} of {item} is handed out as mail of tenant {}, class {}, and is that of {owner:?}",
                    recipient.address, message.tenant, message.class
                ));
            }
        }
        Ok(())
    }

    /// A leader wants this written. `data`: that of the entry, which holds the reports.
    pub fn compose(&mut self, facts: &LogEntry, data: &Bytes) {
        let reports: Vec<&Report> = match &facts.command {
            Command::Settle(items) => items.iter().flat_map(|item| &item.reports).collect(),
            Command::ItemTimer(timer) => timer.reports.iter().collect(),
            Command::Report(report) => report.reports.iter().collect(),
            _ => return,
        };
        for report in reports {
            let from = report.offset as usize;
            let text = data.get(from..from + report.facts.size as usize);
            let parsed = text.and_then(|text| parse_dsn(&String::from_utf8_lossy(text)));
            if let Some(parsed) = parsed {
                self.composed.insert(report.facts.message, parsed);
            }
        }
    }

    /// A message began to exist. If it is a report, its sender hears what it says, sooner or later.
    pub fn created(&mut self, id: Ulid) -> Result<(), String> {
        let Some(parsed) = self.composed.get(&id).cloned() else {
            return Ok(());
        };
        for (address, action) in parsed.actions {
            let heard = self
                .dsn_counts
                .entry((parsed.original_id, address.clone()))
                .or_default();
            let count = match action.as_str() {
                "failed" => &mut heard.failed,
                "relayed" => &mut heard.relayed,
                "delayed" => &mut heard.delayed,
                _ => return Err(format!("{id} says that {address} is {action}")),
            };
            *count += 1;
            if *count > 1 {
                let original_id = parsed.original_id;
                return Err(format!(
                    "the sender of {original_id} hears twice that {address} is {action}"
                ));
            }
        }
        Ok(())
    }

    /// A message is over: each of its recipients has it, or its sender heard of it, if it wants to.
    pub fn finished(&self, id: Ulid, deliveries: &Deliveries) -> Result<(), String> {
        let Some(sent) = self.sent.get(&id) else {
            return Ok(());
        };
        for (recipient, wanted) in &sent.recipients {
            let heard = self.dsn_counts.get(&(id, wanted.address.clone()));
            let heard = heard.copied().unwrap_or_default();
            let notify = wanted.notify;
            let wants = [
                notify.is_none_or(|notify| notify.failure),
                notify.is_some_and(|notify| notify.success),
                notify.is_none_or(|notify| notify.delay),
            ];
            let [failure, success, delay] =
                wants.map(|wants| usize::from(wants && sent.has_return_path));
            let fits = match deliveries.taken(*recipient) {
                // The queue may not know of it, or know it too late.
                Some(taken) if taken.in_doubt => {
                    heard.failed <= failure && heard.relayed <= success
                }
                Some(taken) => {
                    heard.failed == 0 && heard.relayed == success * usize::from(!taken.dsn_passed)
                }
                None => heard.failed == failure && heard.relayed == 0,
            };
            if !fits || heard.delayed > delay {
                let taken = deliveries.taken(*recipient);
                return Err(format!(
                    "{} of {id} is over: delivered {taken:?}, and of what its sender wants ({notify:?}) it was told {heard:?}",
                    wanted.address
                ));
            }
        }
        Ok(())
    }
}

fn wanted(id: Ulid, facts: &v1::MessageFacts) -> BTreeMap<RecipientId, ExpectedRecipient> {
    let mut all = BTreeMap::new();
    for (item, number) in facts.items.iter().zip(0..) {
        let item_id = ItemId {
            message: id,
            number,
        };
        for (recipient, number) in item.recipients.iter().zip(0..) {
            let dsn = recipient.dsn.as_ref().map(mail::RecipientDsn::from);
            let wanted = ExpectedRecipient {
                address: recipient.address.clone(),
                notify: dsn.and_then(|dsn| dsn.notify),
            };
            all.insert(recipient_id(item_id, number), wanted);
        }
    }
    all
}

pub fn recipient_id(item: ItemId, number: u32) -> RecipientId {
    RecipientId { item, number }
}

/// The part of a report that is for programs (RFC 3464).
fn parse_dsn(text: &str) -> Option<ParsedReport> {
    let value =
        |line: &str, field: &str| line.strip_prefix(field).map(|rest| rest.trim().to_owned());
    let mut parsed: Option<ParsedReport> = None;
    let mut address = None;
    for line in text.lines() {
        if let Some(id) = value(line, "X-Queue-ID:") {
            let original_id = Ulid::from_string(&id).ok()?;
            parsed = Some(ParsedReport {
                original_id,
                actions: Vec::new(),
            });
        } else if let Some(of) = value(line, "Final-Recipient: rfc822;") {
            address = Some(of);
        } else if let (Some(action), Some(parsed)) = (value(line, "Action:"), &mut parsed) {
            parsed.actions.push((address.take()?, action));
        }
    }
    parsed
}
