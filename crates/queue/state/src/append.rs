//! Appends messages, deduplicating by ID, and retains the IDs of finished messages for that
//! purpose.

use message::{Digest, Ulid};

use crate::apply::{Shard, next_ulid};
use crate::planted::{Mutation, planted};
use crate::{
    Append, Effect, ExpressGrant, Extent, Finished, ForgetKey, Item, ItemFacts, ItemId, ItemState,
    LeaseToken, Message, MessageFacts, MessageOutcome, Recipient, RecipientId, Report, Timestamp,
};

/// How long a finished message's ID is retained after its Append, in ms of cluster time. An edge
/// retries an ID for 120 s; the rest is margin for a stalled client.
pub const DEDUPE_MS: u64 = 30 * 60 * 1000;

/// Maximum `finished` rows swept per log entry. An entry appends one message, so this keeps up
/// easily.
const SWEEP_ROWS_MAX: usize = 16;

/// Delay before the next sweep after it reaches an unexpired row, in ms. Rows are removed in
/// batches, not at their exact expiry.
const SWEEP_PAUSE_MS: u64 = 1000;

/// Maximum lag between a message's ULID time and its Append for the ULID-ordered sweep to wait for
/// it, in ms. Older IDs (such as an upload that took hours) go through `forgets`, so that they
/// cannot block the sweep.
const SWEEP_WAIT_MS: u64 = 2 * 60 * 1000;

/// The inputs for creating a message, from a client or as a DSN.
pub(crate) struct NewMessage<'a> {
    pub(crate) facts: &'a MessageFacts,
    pub(crate) body: Vec<Extent>,
    pub(crate) expires: Timestamp,
    pub(crate) notice: Option<Timestamp>,
    pub(crate) is_report: bool,
    pub(crate) grant_to: &'a [ExpressGrant],
}

impl Shard<'_> {
    pub(crate) fn append(&mut self, append: &Append) {
        let facts = &append.facts;
        if let Some(digest) = self.known_digest(facts.message) {
            let message = facts.message;
            self.drop_upload(message);
            // The first body wins over any later one with the same ID.
            self.emit(match digest == facts.digest {
                true => Effect::AlreadyQueued { message },
                false => Effect::Conflict { message },
            });
            return;
        }
        let body = match facts.chunks {
            0 => {
                self.drop_upload(facts.message);
                self.retain_extent(Extent {
                    index: self.index,
                    offset: 0,
                    length: facts.size,
                })
            }
            chunks => match self.take_upload(facts.message, chunks, content_size(facts)) {
                Some(content) => {
                    // This entry's data is the head (the relay's prepended header fields). The
                    // content was stored before the head was known.
                    let length = facts.head.map_or(0, |head| u64::from(head.size));
                    let (index, offset) = (self.index, 0);
                    let mut body = self.retain_extent(Extent {
                        index,
                        offset,
                        length,
                    });
                    body.extend(content);
                    body
                }
                None => {
                    return self.emit(Effect::UploadGone {
                        message: facts.message,
                    });
                }
            },
        };
        self.create(NewMessage {
            facts,
            body,
            expires: append.expires,
            notice: append.notice,
            is_report: false,
            grant_to: &append.grant_to,
        });
    }

    /// Queues each DSN in `reports` as its own message. `about` is the original message.
    pub(crate) fn append_reports(&mut self, reports: &[Report], about: &Message) {
        // RFC 5321 6.1: never send a DSN about a DSN, or to the null path.
        if about.is_report || about.return_path.is_empty() {
            return;
        }
        for report in reports {
            if self.known_digest(report.facts.message).is_some() {
                continue;
            }
            let body = self.retain_extent(Extent {
                index: self.index,
                offset: report.offset,
                length: report.facts.size,
            });
            self.create(NewMessage {
                facts: &report.facts,
                body,
                expires: report.expires,
                notice: None,
                is_report: true,
                grant_to: &[],
            });
        }
    }

    /// Returns the digest of a queued or recently finished message.
    pub(crate) fn known_digest(&mut self, id: Ulid) -> Option<Digest> {
        if let Some(message) = self.rows.messages().get(&id) {
            return Some(message.digest);
        }
        self.rows
            .finished()
            .get(&id)
            .map(|finished| finished.digest)
    }

    /// Marks this extent of the log entry as referenced.
    fn retain_extent(&mut self, extent: Extent) -> Vec<Extent> {
        if extent.length == 0 {
            return Vec::new();
        }
        self.emit(Effect::BodyKept(extent));
        vec![extent]
    }

    fn create(&mut self, new: NewMessage<'_>) {
        let facts = new.facts;
        let id = facts.message;
        let message = Message {
            tenant: facts.tenant.clone(),
            class: facts.class.clone(),
            priority: facts.priority,
            return_path: if new.is_report {
                "".into()
            } else {
                facts.return_path.clone()
            },
            arrived: facts.arrived,
            appended: self.now,
            expires: new.expires,
            notice: new.notice,
            size: facts.size,
            digest: facts.digest,
            head: facts.head,
            header_size: facts.header_size,
            eight_bit: facts.eight_bit,
            smtputf8: facts.smtputf8,
            body: new.body,
            items_left: facts
                .items
                .iter()
                .filter(|item| !item.recipients.is_empty())
                .count() as u32,
            is_report: new.is_report,
            ending: MessageOutcome::Delivered,
            origin: facts.origin.clone(),
            trace_context: facts.trace_context.clone(),
            dsn: facts.dsn.clone().or_else(|| {
                // A message-level `dsn` value signals that some recipient has DSN parameters.
                let any = facts.items.iter().any(|item| !item.dsn.is_empty());
                any.then(Default::default)
            }),
            pending_dsn: None,
        };
        self.state.messages = self.state.messages.saturating_add(1);
        self.state.bytes = self.state.bytes.saturating_add(facts.size);
        self.emit(Effect::Created { message: id });
        for (number, item) in (0u32..).zip(&facts.items) {
            if !item.recipients.is_empty() {
                self.create_item(
                    ItemId {
                        message: id,
                        number,
                    },
                    item,
                    &message,
                    new.grant_to,
                );
            }
        }
        match message.items_left {
            0 => self.finish(id, &message, MessageOutcome::Delivered),
            _ => self.rows.messages().put(id, message),
        }
    }

    fn create_item(
        &mut self,
        id: ItemId,
        facts: &ItemFacts,
        message: &Message,
        grant_to: &[ExpressGrant],
    ) {
        for (number, address) in (0u32..).zip(&facts.recipients) {
            let dsn = facts.dsn.iter().find(|(of, _)| *of == number);
            self.rows.recipients().put(
                RecipientId { item: id, number },
                Recipient {
                    address: address.clone(),
                    result: None,
                    dsn: dsn.map(|(_, dsn)| dsn.clone()),
                    unreported_since: None,
                },
            );
        }
        let recipients = facts.recipients.len() as u32;
        let token = LeaseToken(self.index);
        let express = grant_to.iter().find(|grant| grant.number == id.number);
        let hold = facts.hold.as_ref();
        let hold = hold.filter(|_| !planted(Mutation::HoldIgnored));
        let grant = express.filter(|grant| hold.is_none() && self.session_exists(grant.session));
        let state = match (hold, grant) {
            (Some(reason), _) => ItemState::Held {
                reason: reason.clone(),
            },
            (None, Some(grant)) => ItemState::Leased {
                session: grant.session,
                token,
                deadline: grant.deadline,
            },
            (None, None) => ItemState::Waiting { due: self.now },
        };
        if let (Some(express), None) = (express, grant) {
            self.emit(Effect::GrantSkipped {
                item: id,
                session: express.session,
            });
        }
        let item = Item {
            destination: facts.destination.clone(),
            state,
            attempts: 0,
            unreached: 0,
            lost_attempts: 0,
            pending_action: None,
            recipients,
            recipients_left: recipients,
            notice_sent: false,
            timer: message
                .notice
                .map_or(message.expires, |notice| notice.min(message.expires)),
            reason: "".into(),
            owner: facts.owner.clone(),
            unreported: 0,
        };
        self.record_accepted((id, &item, message), &facts.recipients);
        let granted = grant.map(|grant| (grant, item.lane(message)));
        self.transition(id, None, Some(item), message);
        if let Some((grant, lane)) = granted {
            self.emit(Effect::Granted {
                item: id,
                session: grant.session,
                token,
                deadline: grant.deadline,
                lane,
            });
        }
    }

    /// Retains a finished message's ID for deduplication, unless its dedupe window has passed.
    pub(crate) fn retain_for_dedupe(
        &mut self,
        id: Ulid,
        message: &Message,
        ending: MessageOutcome,
    ) {
        let kept_ms = match planted(Mutation::ForgetEarly) {
            true => 2000,
            false => DEDUPE_MS,
        };
        let forget = message.appended.plus(kept_ms);
        if forget <= self.now {
            return;
        }
        if id < self.state.sweep_from || out_of_order(id, forget) {
            self.rows.forgets().put(
                ForgetKey {
                    at: forget,
                    message: id,
                },
                (),
            );
        }
        self.rows.finished().put(
            id,
            Finished {
                digest: message.digest,
                expires_at: forget,
                ending,
            },
        );
    }

    /// Removes a bounded number of expired `finished` rows. Both cursors only move forward, so
    /// deleted rows are never rescanned. Most rows are found in ULID order, the rest through
    /// `forgets`.
    pub(crate) fn sweep(&mut self) {
        if self.now < self.state.sweep_at {
            return;
        }
        let more = [self.sweep_finished(), self.sweep_forgets()].contains(&true);
        self.state.sweep_at = if more {
            self.now
        } else {
            self.now.plus(SWEEP_PAUSE_MS)
        };
    }

    fn sweep_finished(&mut self) -> bool {
        let rows = self
            .rows
            .finished()
            .range(Some(&self.state.sweep_from), SWEEP_ROWS_MAX);
        let full = rows.len() == SWEEP_ROWS_MAX;
        for (id, row) in rows {
            if !out_of_order(id, row.expires_at) {
                if row.expires_at > self.now {
                    return false;
                }
                self.rows.finished().delete(&id);
            }
            self.state.sweep_from = next_ulid(id);
        }
        full
    }

    fn sweep_forgets(&mut self) -> bool {
        let from = ForgetKey {
            at: self.state.forget_from,
            message: Ulid::nil(),
        };
        let rows = self.rows.forgets().range(Some(&from), SWEEP_ROWS_MAX);
        let full = rows.len() == SWEEP_ROWS_MAX;
        for (key, _) in rows {
            if key.at > self.now {
                return false;
            }
            self.rows.forgets().delete(&key);
            self.rows.finished().delete(&key.message);
            self.state.forget_from = key.at;
        }
        full
    }
}

/// Returns the size in bytes of the content sent by the client, without the relay's head.
fn content_size(facts: &MessageFacts) -> u64 {
    let head = facts.head.map_or(0, |head| head.size);
    facts.size.saturating_sub(u64::from(head))
}

/// Whether the ULID-ordered sweep skips this row.
fn out_of_order(id: Ulid, forget: Timestamp) -> bool {
    forget > Timestamp(id.timestamp_ms()).plus(DEDUPE_MS + SWEEP_WAIT_MS)
}
