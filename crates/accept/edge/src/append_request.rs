//! Converts a message's envelope, origin and options to the metadata of an append request.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use message::header::HeaderSummary;
use message::labels::Labels;
use message::{Destination, Envelope, Mailbox, Reply, ReversePath, Ulid};
use policy::{QueuedRecipient, RecipientAdmission};
use proto::limits::SUBJECT_BYTES_MAX;
use proto::v1::{
    Idempotency, ItemFacts, ItemFailure, MessageFacts, MetadataEntry, Origin, Owner, RecipientFacts,
};
use resource::reputation::HOLD_REASON_BYTES_MAX;
use smtp::server::CommitRequest;

use crate::append::ClientInfo;
use crate::request_key::KeyRole;

/// Maximum recipients per queue item (one message to one destination). Every next hop must accept
/// this many in one transaction (RFC 5321 section 4.5.3.1.8).
const ITEM_RECIPIENTS_MAX: usize = 100;
/// Maximum size of a message's metadata in bytes. A queue log entry has room for 256 KiB of
/// metadata, and the shard leader needs part of that for its own fields.
const METADATA_BYTES_MAX: usize = 240 << 10;
/// Bytes reserved for metadata other than recipients: return path, origin, names and subject, each
/// bounded by RFC 5321 or the schema, and the first [`LABEL_BYTES_FIXED`] of the labels.
const METADATA_BYTES_FIXED: usize = 8 << 10;
/// Encoded bytes of tags and metadata that always fit. In SMTP they arrive after the recipients,
/// which may have used up their part.
const LABEL_BYTES_FIXED: usize = 4 << 10;
/// Encoding overhead in bytes per recipient or item: two tags with lengths of up to three bytes.
const PROTOBUF_FIELD_OVERHEAD_BYTES: usize = 8;
/// Bytes reserved for the return path of a forwarded item, which is computed only after the
/// filters. It holds the SRS form of a typical sender.
const FORWARDED_RETURN_PATH_BYTES: usize = 96;
/// Maximum bytes in the text of a failure, as for a next hop's reply.
const FAILURE_TEXT_BYTES_MAX: usize = 512;

/// Number of bytes of a hold reason that always fit, because the size estimate for each recipient
/// has this much to spare.
const HOLD_REASON_BYTES_MIN: usize = 4;

const _: () = assert!(METADATA_BYTES_FIXED < METADATA_BYTES_MAX);

/// Bytes that a transaction's recipients and labels take in the queue log entry that will store the
/// message.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RecipientMetadataBudget {
    recipient_bytes: usize,
    label_bytes: usize,
}

impl RecipientMetadataBudget {
    /// Reserves space for recipients, or returns false if they do not all fit. Assumes that they
    /// share no queue item with earlier ones, so the estimate is never too small.
    pub fn try_reserve(&mut self, recipients: &[&QueuedRecipient]) -> bool {
        let mut item_sizes: HashMap<ItemKey<'_>, usize> = HashMap::new();
        let mut size = 0;
        for recipient in recipients {
            size += estimate_recipient_bytes(recipient);
            let starts_item = recipients.len() == 1 || {
                let count = item_sizes.entry(ItemKey::new(recipient)).or_default();
                *count += 1;
                *count % ITEM_RECIPIENTS_MAX == 1
            };
            if starts_item {
                size += estimate_item_bytes(recipient);
            }
        }
        let fits = size <= self.free_bytes();
        if fits {
            self.recipient_bytes += size;
        }
        fits
    }

    /// Reserves space for `recipients` in place of all earlier ones. If they do not fit, returns
    /// false and changes nothing.
    pub fn try_replace(&mut self, recipients: &[QueuedRecipient]) -> bool {
        let mut budget = RecipientMetadataBudget {
            recipient_bytes: 0,
            ..*self
        };
        let fits = budget.try_reserve(&recipients.iter().collect::<Vec<_>>());
        if fits {
            *self = budget;
        }
        fits
    }

    /// Reserves space for tags and metadata, or returns false if they do not fit.
    pub fn try_reserve_labels(&mut self, labels: &Labels) -> bool {
        let texts = labels.tags().len() + 2 * labels.metadata().len();
        let size = labels.bytes() + texts * PROTOBUF_FIELD_OVERHEAD_BYTES;
        let size = size.saturating_sub(LABEL_BYTES_FIXED);
        let fits = size <= self.free_bytes();
        if fits {
            self.label_bytes += size;
        }
        fits
    }

    fn free_bytes(&self) -> usize {
        METADATA_BYTES_MAX - METADATA_BYTES_FIXED - self.recipient_bytes - self.label_bytes
    }

    /// Truncates a hold reason so that one copy per recipient fits in the remaining space.
    pub fn truncate_hold_reason<'a>(&self, reason: &'a str, recipients: usize) -> &'a str {
        let max_len = (self.free_bytes() / recipients.max(1))
            .clamp(HOLD_REASON_BYTES_MIN, HOLD_REASON_BYTES_MAX);
        &reason[..reason.floor_char_boundary(max_len)]
    }
}

fn estimate_recipient_bytes(recipient: &QueuedRecipient) -> usize {
    let original = recipient.original.as_ref().map_or(0, Mailbox::byte_len);
    let addresses = recipient.mailbox.byte_len() + original + recipient.dsn.original.len();
    addresses + 3 * PROTOBUF_FIELD_OVERHEAD_BYTES
}

/// Estimates the size in bytes of the queue item for `recipient`, excluding its recipient list.
fn estimate_item_bytes(recipient: &QueuedRecipient) -> usize {
    let admission = &recipient.admission;
    let principal = admission.principal.as_ref().map_or(0, |name| name.len());
    let owner = admission.tenant.len() + admission.class.len() + principal;
    let hold = admission.hold.as_ref().map_or(0, |reason| reason.len());
    let return_path = match &recipient.return_path {
        Some(path) => path.mailbox().map_or(0, Mailbox::byte_len),
        None if recipient.forwarded_by.is_some() => FORWARDED_RETURN_PATH_BYTES,
        None => 0,
    };
    let failure = recipient.failure.as_ref().map_or(0, |reply| {
        reply.text.len().min(FAILURE_TEXT_BYTES_MAX) + 4 * PROTOBUF_FIELD_OVERHEAD_BYTES
    });
    let texts = recipient.mailbox.byte_len() + owner + hold + return_path + failure;
    texts + 5 * PROTOBUF_FIELD_OVERHEAD_BYTES
}

/// What the recipients of one queue item have in common.
#[derive(PartialEq, Eq, Hash)]
struct ItemKey<'a> {
    destination: Destination,
    admission: &'a RecipientAdmission,
    return_path: Option<&'a ReversePath>,
    /// The domain that forwards the item and adds its ARC seal.
    original_domain: Option<Destination>,
    /// The code and text of the failure.
    failure: Option<(u16, &'a str)>,
    is_archive: bool,
}

impl<'a> ItemKey<'a> {
    fn new(recipient: &'a QueuedRecipient) -> ItemKey<'a> {
        ItemKey {
            destination: recipient.mailbox.destination(),
            admission: &recipient.admission,
            return_path: recipient.return_path.as_ref(),
            original_domain: recipient.original.as_ref().map(Mailbox::destination),
            failure: (recipient.failure.as_ref()).map(|reply| (reply.code, &*reply.text)),
            is_archive: recipient.is_archive,
        }
    }
}

/// The checked send options of a message.
#[derive(Debug)]
pub(crate) struct StoredOptions {
    /// The submitter's tenant, which alone may see the labels and the subject.
    pub tenant: Arc<str>,
    pub labels: Labels,
    pub records_subject: bool,
    pub key: Option<StoredKey>,
    pub send_at_ms: Option<u64>,
}

/// An idempotency key, as the queue stores it.
#[derive(Debug)]
pub(crate) struct StoredKey {
    /// The hash of the key and its owner.
    pub hash: [u8; 32],
    /// `None` if the digest is that of the HTTP request, which is known only at its end.
    pub request_digest: Option<[u8; 32]>,
    /// The application did not ask for the key.
    pub is_implicit: bool,
    /// The hash of the HTTP request's key, unless an earlier message of the request has secured it.
    pub request_key: Option<([u8; 32], KeyRole)>,
}

impl StoredOptions {
    /// Adds the options to the metadata of a message with this header.
    pub fn add_to(&self, facts: &mut MessageFacts, header: &HeaderSummary, digest: [u8; 32]) {
        facts.not_before_ms = self.send_at_ms.unwrap_or_default();
        facts.idempotency = self.key.as_ref().map(|key| Idempotency {
            key: Bytes::copy_from_slice(&key.hash),
            request_digest: Bytes::copy_from_slice(&key.request_digest.unwrap_or(digest)),
        });
        let subject = header.subject.as_deref().filter(|_| self.records_subject);
        let subject = subject.map(recorded_subject).unwrap_or_default();
        if self.labels.is_empty() && subject.is_empty() {
            return;
        }
        let entry = |(key, value): (&String, &String)| MetadataEntry {
            key: key.clone(),
            value: value.clone(),
        };
        facts.labels = Some(proto::v1::Labels {
            tags: self.labels.tags().to_vec(),
            metadata: self.labels.metadata().iter().map(entry).collect(),
            subject,
        });
        if *self.tenant != *facts.tenant {
            facts.submitter_tenant = self.tenant.as_ref().into();
        }
    }
}

/// Returns the text of a Subject field as events show it: decoded, on one line, and cut to
/// [`SUBJECT_BYTES_MAX`].
fn recorded_subject(value: &str) -> String {
    let text = message::mime::decode_header_text(value.as_bytes());
    let mut text = text.replace(char::is_control, " ");
    text.truncate(text.floor_char_boundary(SUBJECT_BYTES_MAX));
    text
}

/// The SMTP extensions that a message requires of the next hop. The client's declaration is not
/// enough to tell: many clients declare 8BITMIME and SMTPUTF8 for plain ASCII, which any host
/// accepts (RFC 6152 section 3, RFC 6531 section 3.2).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequiredExtensions {
    /// 8BITMIME: the message contains non-ASCII bytes.
    eight_bit: bool,
    /// SMTPUTF8: the header contains non-ASCII bytes. Addresses are checked separately for each
    /// queue item.
    smtputf8: bool,
}

impl RequiredExtensions {
    /// Determines the required extensions. `trace_ascii` is true if the relay's trace field is pure
    /// ASCII.
    pub fn from_commit(commit: &CommitRequest, trace_ascii: bool) -> RequiredExtensions {
        RequiredExtensions {
            eight_bit: commit.eight_bit || !trace_ascii,
            // If the client did not declare SMTPUTF8, treat a non-ASCII header as plain 8-bit data.
            smtputf8: commit.envelope.smtputf8 && (commit.header.eight_bit || !trace_ascii),
        }
    }
}

/// Builds the metadata that the queue stores for a message, except for body size and digest.
/// `recipients` replaces those of `envelope`; the tenant and class of the first also apply to the
/// message as a whole. `trace` is random data for a new trace id.
pub fn build_message_metadata(
    id: Ulid,
    envelope: &Envelope,
    needs: RequiredExtensions,
    recipients: &[QueuedRecipient],
    trace: [u64; 3],
) -> MessageFacts {
    let admission = recipients.first().map(|first| first.admission.clone());
    let admission = admission.unwrap_or_default();
    MessageFacts {
        message: proto::ulid_bytes(id),
        tenant: admission.tenant.as_ref().into(),
        class: admission.class.as_ref().into(),
        return_path: match &envelope.return_path {
            ReversePath::Null => String::new(),
            ReversePath::Mailbox(mailbox) => String::from(mailbox),
        },
        items: group_recipients_into_items(recipients),
        eight_bit: needs.eight_bit,
        smtputf8: needs.smtputf8,
        origin: Some(Origin {
            principal: admission.principal.as_deref().unwrap_or_default().into(),
            ..Origin::default()
        }),
        trace_context: format_traceparent(trace),
        dsn: (!envelope.dsn.is_empty()).then(|| (&envelope.dsn).into()),
        ..MessageFacts::default()
    }
}

/// Adds the client's details to the partly filled origin `base`.
pub(crate) fn origin_with_client_details(
    base: Origin,
    client: &ClientInfo,
    header: &HeaderSummary,
    node: &str,
) -> Origin {
    let tls = client.tls.as_ref();
    Origin {
        message_id: header.message_id.clone().unwrap_or_default(),
        client_address: client.address.to_string(),
        helo: client.helo.clone(),
        listener: client.listener.as_ref().into(),
        edge: node.into(),
        tls_version: tls.map_or_else(String::new, |tls| tls.version.into()),
        tls_cipher: tls.map_or_else(String::new, |tls| tls.cipher.clone()),
        ..base
    }
}

/// Groups recipients into queue items, one per [`ItemKey`]. Items are in order of first appearance
/// and have at most 100 recipients each.
fn group_recipients_into_items(recipients: &[QueuedRecipient]) -> Vec<ItemFacts> {
    let mut items: Vec<ItemFacts> = Vec::new();
    let mut open: HashMap<ItemKey<'_>, usize> = HashMap::new();
    for recipient in recipients {
        let original = recipient.original.as_ref();
        let fact = RecipientFacts {
            address: String::from(&recipient.mailbox),
            dsn: (!recipient.dsn.is_empty()).then(|| (&recipient.dsn).into()),
            original_address: original.map(String::from).unwrap_or_default(),
        };
        let (key, first) = (ItemKey::new(recipient), &recipients[0].admission);
        match open.get(&key) {
            Some(&n) if items[n].recipients.len() < ITEM_RECIPIENTS_MAX => {
                items[n].recipients.push(fact)
            }
            _ => {
                items.push(ItemFacts {
                    destination: key.destination.as_str().into(),
                    recipients: vec![fact],
                    owner: (key.admission != first)
                        .then(|| owner_from_admission(key.admission))
                        .filter(|own| *own != owner_from_admission(first)),
                    hold: key.admission.hold.as_deref().unwrap_or_default().into(),
                    return_path: key.return_path.map(ToString::to_string),
                    failure: recipient.failure.as_ref().map(failure_from_reply),
                    is_archive: key.is_archive,
                });
                open.insert(key, items.len() - 1);
            }
        }
    }
    items
}

fn failure_from_reply(reply: &Reply) -> ItemFailure {
    let mut text = reply.text.replace(char::is_control, " ");
    text.truncate(text.floor_char_boundary(FAILURE_TEXT_BYTES_MAX));
    ItemFailure {
        code: reply.code.into(),
        enhanced: reply.enhanced.map(|it| it.to_string()).unwrap_or_default(),
        text,
    }
}

fn owner_from_admission(admission: &RecipientAdmission) -> Owner {
    Owner {
        tenant: admission.tenant.as_ref().into(),
        class: admission.class.as_ref().into(),
        principal: admission.principal.as_deref().unwrap_or_default().into(),
    }
}

/// Formats a W3C `traceparent` for a new, unsampled trace.
fn format_traceparent([high, low, span]: [u64; 3]) -> String {
    // The all-zero ids mean "invalid" (Trace Context section 3.2.2).
    format!("00-{high:016x}{:016x}-{:016x}-00", low.max(1), span.max(1))
}

#[cfg(test)]
mod tests {
    use message::RecipientDsnParams;

    use super::*;

    fn recipient(address: &str, tenant: &str) -> QueuedRecipient {
        let admission = RecipientAdmission {
            tenant: tenant.into(),
            ..RecipientAdmission::default()
        };
        let mailbox = Mailbox::parse(address, false).unwrap();
        QueuedRecipient::new(mailbox, admission, RecipientDsnParams::default())
    }

    #[test]
    fn required_extensions_depend_on_content() {
        let needs = |declared: (bool, bool), content: bool, header: bool, trace_ascii: bool| {
            let mut envelope = Envelope::new(ReversePath::Null);
            (envelope.eight_bit, envelope.smtputf8) = declared;
            let commit = CommitRequest {
                envelope: envelope.into(),
                size: 0,
                eight_bit: content,
                header: HeaderSummary {
                    eight_bit: header,
                    ..HeaderSummary::default()
                },
            };
            let needs = RequiredExtensions::from_commit(&commit, trace_ascii);
            (needs.eight_bit, needs.smtputf8)
        };
        let (nothing, all) = ((false, false), (true, true));
        assert_eq!(needs(all, false, false, true), (false, false), "all ASCII");
        assert_eq!(needs(all, true, false, true), (true, false), "in the body");
        assert_eq!(needs(all, true, true, true), (true, true), "in the header");
        assert_eq!(
            needs(all, false, false, false),
            (true, true),
            "in our field"
        );
        assert_eq!(
            needs(nothing, true, true, true),
            (true, false),
            "undeclared"
        );
    }

    #[test]
    fn recipients_are_grouped_by_destination_in_items_of_100() {
        let addresses =
            (0..150).flat_map(|n| [format!("u{n}@a.example"), format!("u{n}@[192.0.2.1]")]);
        let recipients: Vec<_> = addresses.map(|to| recipient(&to, "a")).collect();
        let items = group_recipients_into_items(&recipients);
        let shape: Vec<(&str, usize)> = items
            .iter()
            .map(|i| (i.destination.as_str(), i.recipients.len()))
            .collect();
        assert_eq!(
            shape,
            [
                ("a.example", 100),
                ("[192.0.2.1]", 100),
                ("a.example", 50),
                ("[192.0.2.1]", 50)
            ]
        );
        assert_eq!(items[2].recipients[0].address, "u100@a.example");
        assert!(items.iter().all(|item| item.owner.is_none()));
    }

    #[test]
    fn items_are_split_by_return_path_and_original_domain() {
        let forwarded = |to: &str, original: &str, sender: &str| QueuedRecipient {
            original: Mailbox::parse(original, false).ok(),
            return_path: ReversePath::parse(sender, false).ok(),
            ..recipient(to, "a")
        };
        let items = group_recipients_into_items(&[
            forwarded("a@x.example", "one@a.example", "s@a.example"),
            forwarded("b@x.example", "two@a.example", "s@a.example"),
            forwarded("c@x.example", "one@b.example", "s@a.example"),
            forwarded("d@x.example", "one@a.example", ""),
            recipient("e@x.example", "a"),
        ]);
        let found = items.iter();
        let found = found.map(|item| (item.recipients.len(), item.return_path.as_deref()));
        let rewritten = Some("s@a.example");
        let expected = [(2, rewritten), (1, rewritten), (1, Some("")), (1, None)];
        assert_eq!(found.collect::<Vec<_>>(), expected);
        assert_eq!(items[0].recipients[1].original_address, "two@a.example");
    }

    #[test]
    fn item_has_owner_only_if_it_differs_from_message() {
        let items = group_recipients_into_items(&[
            recipient("a@a.example", "x"),
            recipient("b@b.example", "y"),
            recipient("c@a.example", "y"),
            recipient("d@b.example", "y"),
        ]);
        let tenant = |item: &ItemFacts| item.owner.as_ref().map(|owner| owner.tenant.clone());
        let found: Vec<_> = items
            .iter()
            .map(|i| (i.recipients.len(), tenant(i)))
            .collect();
        let other = Some("y".to_owned());
        assert_eq!(found, [(1, None), (2, other.clone()), (1, other)]);
    }

    #[test]
    fn recipient_estimate_is_at_least_encoded_size() {
        use prost::Message;
        let long = |n: usize| format!("{n:064}@{}.example", ["x"; 90].join("."));
        // Each recipient alone in its item, and batches that share an item.
        for batch_size in [1, 30] {
            let mut room = RecipientMetadataBudget::default();
            let largest = |n: usize| {
                let mut largest = recipient(&long(n), &format!("{:063}", n / batch_size));
                largest.admission.class = "c".repeat(63).into();
                largest.admission.principal = Some("p".repeat(255).into());
                largest.dsn = RecipientDsnParams {
                    notify: message::DsnNotifyFlags::parse("SUCCESS,FAILURE,DELAY"),
                    original: format!("rfc822;{}", "x".repeat(480)),
                };
                largest.original = Some(largest.mailbox.clone());
                largest.return_path = ReversePath::parse(&long(0), false).ok();
                largest
            };
            let mut taken: Vec<QueuedRecipient> = Vec::new();
            loop {
                let batch: Vec<_> = (taken.len()..).take(batch_size).map(largest).collect();
                if !room.try_reserve(&batch.iter().collect::<Vec<_>>()) {
                    break;
                }
                taken.extend(batch);
            }
            assert!(taken.len() > 100, "{}", taken.len());
            let reason = "r".repeat(300);
            let reason = room.truncate_hold_reason(&reason, taken.len());
            for recipient in &mut taken {
                recipient.admission.hold = Some(reason.into());
            }
            let (envelope, needs) = (Envelope::new(ReversePath::Null), Default::default());
            let facts = build_message_metadata(Ulid(1), &envelope, needs, &taken, [0; 3]);
            assert!(facts.encoded_len() <= METADATA_BYTES_MAX - METADATA_BYTES_FIXED + 100);
        }
    }
}
