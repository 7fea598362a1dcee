//! Tracks every recipient of every message: the tenant that it belongs to, and the DSNs that the
//! sender may receive. DSNs are parsed as a sender would parse them.

use std::collections::BTreeMap;

use bytes::Bytes;
use message::{DsnNotifyFlags, Ulid};
use proto::v1::{self, append_request::What};
use queue::{Command, ItemId, LogEntry, QueuedDsn, RecipientId};

use crate::duplicates::DeliveryTracker;
use crate::message::admission_for_address;

/// A message that an edge sent completely.
struct SentMessage {
    /// The full content, as a next hop receives it.
    body: Bytes,
    /// Whether the return path is non-null, so that DSNs are sent.
    has_return_path: bool,
    /// The labels, and the tenant that may see them.
    labels: Option<(v1::Labels, String)>,
    recipients: BTreeMap<RecipientId, ExpectedRecipient>,
}

struct ExpectedRecipient {
    address: String,
    notify: Option<DsnNotifyFlags>,
}

/// Number of DSNs that a sender received for a recipient, by action.
#[derive(Clone, Copy, Default, Debug)]
struct DsnCounts {
    failed: usize,
    relayed: usize,
    delayed: usize,
}

/// A parsed DSN: the original message's ID, and each recipient's address and action.
#[derive(Clone)]
struct ParsedDsn {
    original_id: Ulid,
    /// The tenant that the DSN belongs to.
    tenant: String,
    actions: Vec<(String, String)>,
}

/// Expected recipients and observed DSNs of all messages.
#[derive(Default)]
pub struct RecipientTracker {
    sent: BTreeMap<Ulid, SentMessage>,
    /// Chunks of uploads in progress, which may be abandoned.
    chunks: BTreeMap<Ulid, Vec<u8>>,
    /// DSNs that a leader composed, whether or not they were committed.
    composed: BTreeMap<Ulid, ParsedDsn>,
    dsn_counts: BTreeMap<(Ulid, String), DsnCounts>,
}

impl RecipientTracker {
    /// Records a request that an edge is about to send.
    pub fn record_append_request(&mut self, id: Ulid, what: &What) {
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
                    recipients: expected_recipients(id, &facts),
                    labels: facts.labels.map(|labels| (labels, facts.submitter_tenant)),
                };
                self.sent.insert(id, sent);
            }
            What::Abandon(_) => drop(self.chunks.remove(&id)),
            What::Reserve(_) => {}
        }
    }

    /// Returns a message's content, or `None` if the queue generated the message.
    pub fn body(&self, id: Ulid) -> Option<&Bytes> {
        self.sent.get(&id).map(|sent| &sent.body)
    }

    /// Checks that an event has its message's labels if its tenant submitted them, and else none.
    pub fn check_event_labels(&self, event: &events::Event) -> Result<(), String> {
        let Some(sent) = self.sent.get(&event.message) else {
            return Ok(());
        };
        let labels = sent.labels.as_ref();
        let visible = labels.filter(|(_, tenant)| **tenant == *event.tenant);
        let found = event.labels.as_ref().map(|labels| labels.to_wire());
        if found.as_ref() != visible.map(|(labels, _)| labels) {
            return Err(format!("an event has the wrong labels: {event:?}"));
        }
        Ok(())
    }

    /// Checks that a queue item leased to a delivery node has the tenant, class, recipients and
    /// content with which the edge sent it.
    pub fn check_leased_item(&self, handout: &v1::Handout) -> Result<(), String> {
        let item = lease::ItemId::from_wire(handout.item.as_ref());
        let (Some(item), Some(message)) = (item, &handout.message) else {
            return Err(format!("a handout names nothing: {handout:?}"));
        };
        let Some(sent) = self.sent.get(&item.message) else {
            return if message.is_report {
                Ok(())
            } else {
                Err(format!("{item} is handed out, and no edge sent it"))
            };
        };
        if handout.body != sent.body {
            return Err(format!("{item} is handed out with another body"));
        }
        for recipient in &handout.recipients {
            let number = recipient.recipient;
            let id = recipient_id(crate::attempts::to_queue_item_id(item), number);
            let known = sent.recipients.get(&id);
            let owner = admission_for_address(&recipient.address);
            let owner_matches = |owner: &policy::RecipientAdmission| {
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

    /// Records the DSNs in a proposed entry. `data` is the entry's payload, which contains them.
    pub fn record_composed_dsns(&mut self, facts: &LogEntry, data: &Bytes) {
        let reports: Vec<&QueuedDsn> = match &facts.command {
            Command::Settle(items) => items.iter().flat_map(|item| &item.reports).collect(),
            Command::ItemTimerCommand(timer) => timer.reports.iter().collect(),
            Command::Report(report) => report.reports.iter().collect(),
            _ => return,
        };
        for report in reports {
            let (from, tenant) = (report.offset as usize, &*report.facts.tenant);
            let text = data.get(from..from + report.facts.size as usize);
            let parsed = text.and_then(|text| parse_dsn(&String::from_utf8_lossy(text), tenant));
            if let Some(parsed) = parsed {
                self.composed.insert(report.facts.message, parsed);
            }
        }
    }

    /// Records a message's creation. A DSN counts as received by its sender from this point.
    pub fn record_message_created(&mut self, id: Ulid) -> Result<(), String> {
        let Some(parsed) = self.composed.get(&id).cloned() else {
            return Ok(());
        };
        for (address, action) in parsed.actions {
            let tenant = &parsed.tenant;
            if admission_for_address(&address).is_some_and(|it| *it.tenant != **tenant) {
                return Err(format!("{id} of {tenant} names another tenant's {address}"));
            }
            let counts = self
                .dsn_counts
                .entry((parsed.original_id, address.clone()))
                .or_default();
            let count = match action.as_str() {
                "failed" => &mut counts.failed,
                "relayed" => &mut counts.relayed,
                "delayed" => &mut counts.delayed,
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

    /// Checks that each recipient of a finished message was delivered to, or reported in a DSN if
    /// requested.
    pub fn check_finished_message(
        &self,
        id: Ulid,
        deliveries: &DeliveryTracker,
    ) -> Result<(), String> {
        let Some(sent) = self.sent.get(&id) else {
            return Ok(());
        };
        for (recipient, wanted) in &sent.recipients {
            let counts = self.dsn_counts.get(&(id, wanted.address.clone()));
            let counts = counts.copied().unwrap_or_default();
            let notify = wanted.notify;
            let wants = [
                notify.is_none_or(|notify| notify.failure),
                notify.is_some_and(|notify| notify.success),
                notify.is_none_or(|notify| notify.delay),
            ];
            let [failure, success, delay] =
                wants.map(|wants| usize::from(wants && sent.has_return_path));
            let fits = match deliveries.acceptance_summary(*recipient) {
                // The queue may have learned of the delivery too late, or never.
                Some(taken) if taken.in_doubt => {
                    counts.failed <= failure && counts.relayed <= success
                }
                Some(taken) => {
                    counts.failed == 0 && counts.relayed == success * usize::from(!taken.dsn_passed)
                }
                None => counts.failed == failure && counts.relayed == 0,
            };
            if !fits || counts.delayed > delay {
                let taken = deliveries.acceptance_summary(*recipient);
                return Err(format!(
                    "{} of {id} is over: delivered {taken:?}, and of what its sender wants ({notify:?}) it was told {counts:?}",
                    wanted.address
                ));
            }
        }
        Ok(())
    }
}

fn expected_recipients(
    id: Ulid,
    facts: &v1::MessageFacts,
) -> BTreeMap<RecipientId, ExpectedRecipient> {
    let mut all = BTreeMap::new();
    for (item, number) in facts.items.iter().zip(0..) {
        let item_id = ItemId {
            message: id,
            number,
        };
        for (recipient, number) in item.recipients.iter().zip(0..) {
            let dsn = recipient
                .dsn
                .as_ref()
                .map(message::RecipientDsnParams::from);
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

/// Parses the machine-readable part of a DSN (RFC 3464).
fn parse_dsn(text: &str, tenant: &str) -> Option<ParsedDsn> {
    let value =
        |line: &str, field: &str| line.strip_prefix(field).map(|rest| rest.trim().to_owned());
    let mut parsed: Option<ParsedDsn> = None;
    let mut address = None;
    for line in text.lines() {
        if let Some(id) = value(line, "X-Queue-ID:") {
            let original_id = Ulid::from_string(&id).ok()?;
            parsed = Some(ParsedDsn {
                original_id,
                tenant: tenant.to_owned(),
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
