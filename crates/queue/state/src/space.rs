//! What queued mail costs, and which tenant's share of the disk pays for it.
//!
//! Each item pays for its rows. A message's body is stored once, so its first remaining item pays
//! for that. The charges follow from the rows and are not stored, so they apply to the mail of every
//! release and can change without a new version of the state machine.

use std::sync::Arc;

use message::Ulid;

use crate::{Item, ItemId, ItemState, Message, MessageEnvelope, Rows};

/// Bytes charged for a message's row and for its envelope in the log, which is their typical size.
const MESSAGE_ROW_BYTES: u64 = 1024;
/// Bytes charged for an item's row with its index rows, and for each recipient's row with a reply.
const ITEM_OR_RECIPIENT_ROW_BYTES: u64 = 256;
/// Bytes charged for each row of annotations: half of the most that it can hold.
const ANNOTATION_ROW_BYTES: u64 = 1024;
/// Bytes charged for an idempotency key with its index row.
pub const IDEMPOTENCY_KEY_BYTES: u64 = 160;

/// The [`crate::MessageOrigin::tag`] of a report about outbound mail. Reports are never refused, so they
/// count against the share of the mail that causes them.
pub const OUTBOUND_REPORT_TAG: &str = "outbound";

/// One of a tenant's shares of the disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Share {
    /// Mail that the tenant's accounts and networks submit.
    Outbound,
    /// The part of [`Share::Outbound`] that is scheduled or held.
    OutboundDormant,
    /// Mail to the tenant's domains, which anybody may send.
    Inbound,
    /// The part of [`Share::Inbound`] that is scheduled or held.
    InboundDormant,
}

impl Share {
    /// All shares, in the order of their discriminants.
    pub const ALL: [Share; 4] = [
        Share::Outbound,
        Share::OutboundDormant,
        Share::Inbound,
        Share::InboundDormant,
    ];

    /// Returns the narrowest share of such mail.
    pub fn new(is_outbound: bool, is_dormant: bool) -> Share {
        match (is_outbound, is_dormant) {
            (true, false) => Share::Outbound,
            (true, true) => Share::OutboundDormant,
            (false, false) => Share::Inbound,
            (false, true) => Share::InboundDormant,
        }
    }

    /// Returns the share that this one is a part of, or else this one.
    pub fn whole(self) -> Share {
        match self {
            Share::Outbound | Share::OutboundDormant => Share::Outbound,
            Share::Inbound | Share::InboundDormant => Share::Inbound,
        }
    }

    /// Whether the share is for mail that is scheduled or held.
    pub fn is_dormant(self) -> bool {
        self != self.whole()
    }

    /// Whether mail in `other` counts against this share.
    pub fn includes(self, other: Share) -> bool {
        self == other || self == other.whole()
    }

    /// Returns the name in metrics and in `postroad queue summary`.
    pub fn name(self) -> &'static str {
        match self {
            Share::Outbound => "outbound",
            Share::OutboundDormant => "outbound_scheduled_or_held",
            Share::Inbound => "inbound",
            Share::InboundDormant => "inbound_held",
        }
    }
}

/// An amount of disk space in one share of a tenant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Charge {
    /// The tenant that pays.
    pub tenant: Arc<str>,
    /// The narrowest share that pays.
    pub share: Share,
    /// The amount in bytes.
    pub bytes: u64,
}

/// Returns the bytes charged for this many messages, items and recipients, without the bodies.
pub fn row_bytes(messages: u64, items: u64, recipients: u64) -> u64 {
    messages * MESSAGE_ROW_BYTES + (items + recipients) * ITEM_OR_RECIPIENT_ROW_BYTES
}

impl Item {
    /// Returns the tenant and the share that pay for the item. The sender pays for a copy in another
    /// tenant's archive until its send time, because the sender chose that time.
    pub(crate) fn payer<'a>(&'a self, message: &'a Message) -> (&'a Arc<str>, Share) {
        let is_dormant = match self.state {
            ItemState::Held { .. } => true,
            ItemState::Waiting { .. } => {
                message.schedule.is_some() && self.attempts == 0 && self.unreached_attempts == 0
            }
            ItemState::Leased { .. } | ItemState::Settled => false,
        };
        let is_scheduled = is_dormant && matches!(self.state, ItemState::Waiting { .. });
        if is_scheduled && *self.tenant(message) != message.tenant {
            return (&message.tenant, Share::OutboundDormant);
        }
        let (tenant, is_outbound) = if message.is_dsn {
            (&message.tenant, message.origin.tag == OUTBOUND_REPORT_TAG)
        } else {
            (self.tenant(message), !self.principal(message).is_empty())
        };
        (tenant, Share::new(is_outbound, is_dormant))
    }

    /// Returns what the item costs. `is_first` says that no item of its message has a lower number.
    pub(crate) fn charge(&self, message: &Message, is_first: bool) -> Charge {
        let charge = self.charge_for_message(message);
        let for_message = if is_first { charge.bytes } else { 0 };
        Charge {
            bytes: for_message.saturating_add(row_bytes(0, 1, self.recipients.into())),
            ..charge
        }
    }

    /// Returns what the item pays for its message while it is the first.
    pub(crate) fn charge_for_message(&self, message: &Message) -> Charge {
        let (tenant, share) = self.payer(message);
        let rows = row_bytes(1, 0, 0) + u64::from(message.annotation_parts) * ANNOTATION_ROW_BYTES;
        Charge {
            tenant: tenant.clone(),
            share,
            bytes: message.size.saturating_add(rows),
        }
    }
}

impl MessageEnvelope {
    /// Returns the bytes charged for the message's rows and its idempotency key.
    pub fn row_bytes(&self) -> u64 {
        let recipients: usize = self.items.iter().map(|it| it.recipients.len()).sum();
        let messages = u64::from(!self.items.is_empty());
        row_bytes(messages, self.items.len() as u64, recipients as u64)
            + u64::from(self.options.annotations.is_some()) * ANNOTATION_ROW_BYTES
            + u64::from(self.options.idempotency.is_some()) * IDEMPOTENCY_KEY_BYTES
    }

    /// Returns the tenant and the share that will pay for each item.
    pub fn payers(&self) -> impl Iterator<Item = (&Arc<str>, Share)> {
        self.items.iter().map(|item| {
            let (tenant, principal) = match &item.owner {
                Some(owner) => (&owner.tenant, &*owner.principal),
                None => (&self.tenant, &*self.origin.principal),
            };
            let is_scheduled = item.hold.is_none() && self.options.not_before.is_some();
            if is_scheduled && *tenant != self.tenant {
                return (&self.tenant, Share::OutboundDormant);
            }
            let is_dormant = item.hold.is_some() || self.options.not_before.is_some();
            (tenant, Share::new(!principal.is_empty(), is_dormant))
        })
    }

    /// Returns the tenant whose outbound share pays for the idempotency key.
    pub fn key_payer(&self) -> &Arc<str> {
        let submitter = self.options.annotations.as_ref();
        let submitter = submitter.map(|it| &it.submitter_tenant);
        submitter
            .filter(|it| !it.is_empty())
            .unwrap_or(&self.tenant)
    }
}

/// Returns the charges of whole messages, starting at `from`, until about `items_max` items are
/// covered. Also returns the message to continue with, if there is one.
pub fn read_charges(
    rows: &mut impl Rows,
    from: Ulid,
    items_max: usize,
) -> (Vec<Charge>, Option<Ulid>) {
    let messages = rows.messages().range(Some(&from), items_max + 1);
    let (mut covered, mut item_count) = (0, 0);
    while covered < messages.len().min(items_max) && item_count < items_max {
        item_count += messages[covered].1.items_left as usize;
        covered += 1;
    }
    let first = ItemId {
        message: from,
        number: 0,
    };
    let items = rows.items().range(Some(&first), item_count);
    let mut charges = Vec::with_capacity(items.len());
    let by_message = items.chunk_by(|(a, _), (b, _)| a.message == b.message);
    for (items, (id, message)) in by_message.zip(&messages) {
        debug_assert_eq!(items[0].0.message, *id, "every message has an item");
        let items = items.iter().enumerate();
        charges.extend(items.map(|(position, (_, item))| item.charge(message, position == 0)));
    }
    (charges, messages.get(covered).map(|(id, _)| *id))
}
