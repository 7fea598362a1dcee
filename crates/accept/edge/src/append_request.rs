//! Converts a message's envelope, origin and options to the metadata of an append request.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use message::header::HeaderSummary;
use message::labels::Labels;
use message::{Envelope, Mailbox, RecipientDsnParams, ReversePath, Ulid};
use policy::RecipientAdmission;
use proto::limits::SUBJECT_BYTES_MAX;
use proto::v1::{
    Idempotency, ItemFacts, MessageFacts, MetadataEntry, Origin, Owner, RecipientFacts,
};
use smtp::server::CommitRequest;

use crate::append::ClientInfo;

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

/// Maximum length in bytes of a hold reason that the queue accepts.
const HOLD_REASON_BYTES_MAX: usize = 200;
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
    /// Reserves space for a recipient, or returns false if it does not fit. Counts each recipient
    /// as a separate queue item, so the estimate is never too small.
    pub fn try_reserve(
        &mut self,
        recipient: &Mailbox,
        admission: &RecipientAdmission,
        dsn: &RecipientDsnParams,
    ) -> bool {
        let address = recipient.byte_len();
        let principal = admission.principal.as_ref().map_or(0, |name| name.len());
        let owner = admission.tenant.len() + admission.class.len() + principal;
        let hold = admission.hold.as_ref().map_or(0, |reason| reason.len());
        let size =
            2 * address + owner + hold + dsn.original.len() + 8 * PROTOBUF_FIELD_OVERHEAD_BYTES;
        let fits = size <= self.free_bytes();
        if fits {
            self.recipient_bytes += size;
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

    /// Frees the space of all recipients, so that they can be reserved again.
    pub fn release_recipients(&mut self) {
        self.recipient_bytes = 0;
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
/// `admissions` has the policy decision (tenant, class, hold) for each recipient; the first also
/// applies to the message as a whole. `trace` is random data for a new trace id.
pub fn build_message_metadata(
    id: Ulid,
    envelope: &Envelope,
    needs: RequiredExtensions,
    admissions: &[RecipientAdmission],
    trace: [u64; 3],
) -> MessageFacts {
    let admission = admissions.first().cloned().unwrap_or_default();
    MessageFacts {
        message: proto::ulid_bytes(id),
        tenant: admission.tenant.as_ref().into(),
        class: admission.class.as_ref().into(),
        return_path: match &envelope.return_path {
            ReversePath::Null => String::new(),
            ReversePath::Mailbox(mailbox) => String::from(mailbox),
        },
        items: group_recipients_into_items(envelope, admissions),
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

/// Groups recipients into queue items, one per destination and policy decision (tenant, class,
/// principal and hold). Items are in order of first appearance and have at most 100 recipients
/// each.
fn group_recipients_into_items(
    envelope: &Envelope,
    admissions: &[RecipientAdmission],
) -> Vec<ItemFacts> {
    let mut items: Vec<ItemFacts> = Vec::new();
    let mut open: HashMap<(message::Destination, Option<&RecipientAdmission>), usize> =
        HashMap::new();
    for (number, recipient) in envelope.recipients.iter().enumerate() {
        let destination = recipient.destination();
        let own = admissions.get(number).filter(|own| **own != admissions[0]);
        let fact = RecipientFacts {
            address: String::from(recipient),
            dsn: envelope.recipient_dsn.get(&number).map(Into::into),
            original_address: String::new(),
        };
        let place = (destination, own);
        let hold = admissions.get(number).and_then(|own| own.hold.as_deref());
        let hold = hold.unwrap_or_default();
        match open.get(&place) {
            Some(&n) if items[n].recipients.len() < ITEM_RECIPIENTS_MAX => {
                items[n].recipients.push(fact)
            }
            _ => {
                items.push(ItemFacts {
                    destination: place.0.as_str().into(),
                    recipients: vec![fact],
                    owner: own
                        .map(owner_from_admission)
                        .filter(|own| *own != owner_from_admission(&admissions[0])),
                    hold: hold.into(),
                    return_path: None,
                });
                open.insert(place, items.len() - 1);
            }
        }
    }
    items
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
    use super::*;

    fn parse_mailboxes(addresses: impl IntoIterator<Item = String>) -> Vec<Mailbox> {
        addresses
            .into_iter()
            .map(|text| Mailbox::parse(&text, false).unwrap())
            .collect()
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
        let mut envelope = Envelope::new(ReversePath::Null);
        envelope.recipients = parse_mailboxes(addresses);
        let admissions = vec![admission_for_tenant("a"); envelope.recipients.len()];
        let items = group_recipients_into_items(&envelope, &admissions);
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

    fn admission_for_tenant(tenant: &str) -> RecipientAdmission {
        RecipientAdmission {
            tenant: tenant.into(),
            class: "c".into(),
            principal: None,
            hold: None,
        }
    }

    #[test]
    fn item_has_owner_only_if_it_differs_from_message() {
        let mut envelope = Envelope::new(ReversePath::Null);
        let addresses = ["a@a.example", "b@b.example", "c@a.example", "d@b.example"];
        envelope.recipients = parse_mailboxes(addresses.map(String::from));
        let admissions = ["x", "y", "y", "y"].map(admission_for_tenant);
        let items = group_recipients_into_items(&envelope, &admissions);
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
        let mut room = RecipientMetadataBudget::default();
        let long = |n: usize| format!("{n:064}@{}.example", ["x"; 90].join("."));
        let mut taken = Vec::new();
        let mut envelope = Envelope::new(ReversePath::Null);
        let dsn = RecipientDsnParams {
            notify: message::DsnNotifyFlags::parse("SUCCESS,FAILURE,DELAY"),
            original: format!("rfc822;{}", "x".repeat(480)),
        };
        let admission = |n: usize| RecipientAdmission {
            tenant: format!("{n:063}").into(),
            class: "c".repeat(63).into(),
            principal: Some("p".repeat(255).into()),
            hold: None,
        };
        let mut admissions = Vec::new();
        while room.try_reserve(
            &Mailbox::parse(&long(taken.len()), false).unwrap(),
            &admission(taken.len()),
            &dsn,
        ) {
            admissions.push(admission(taken.len()));
            envelope.recipient_dsn.insert(taken.len(), dsn.clone());
            taken.push(long(taken.len()));
        }
        assert!(taken.len() > 150, "{}", taken.len());
        let reason = "r".repeat(300);
        for admission in &mut admissions {
            admission.hold = Some(room.truncate_hold_reason(&reason, taken.len()).into());
        }
        envelope.recipients = parse_mailboxes(taken);
        let facts = build_message_metadata(
            Ulid(1),
            &envelope,
            RequiredExtensions::default(),
            &admissions,
            [0; 3],
        );
        assert!(facts.encoded_len() <= METADATA_BYTES_MAX - METADATA_BYTES_FIXED + 100);
    }
}
