//! Generates the simulation's mail. Each message has a unique body, recipients of several tenants
//! and varying DSN requests.

use std::collections::VecDeque;

use bytes::Bytes;
use edge::append_core::{
    MessagePlacement, OutgoingMessage, RequiredExtensions, build_message_metadata,
};
use message::trace::{ReceivedField, ReceivedProtocol};
use message::{DsnNotifyFlags, Envelope, Mailbox, RecipientDsnParams, ReversePath};
use policy::{QueuedRecipient, RecipientAdmission};
use proto::v1::append_request::What;
use queue::{DeliveryVerdict, RecipientResult};

use crate::rng::Rng;
use crate::send_options::ClientOptions;

/// Chunk sizes of a large message, in bytes: within one disk sector, or across several.
const CHUNK_SIZES_BYTES: [usize; 2] = [700, 5000];
/// Maximum recipients per message.
const RECIPIENTS_PER_MESSAGE_MAX: u64 = 5;
/// One in this many recipients has a NOTIFY parameter.
const NOTIFY_ONE_IN: u64 = 3;
/// One in this many messages has a null return path.
const NULL_PATH_ONE_IN: u64 = 12;
/// One in this many messages may include recipients at `held.example`, whose mail is put on hold.
const HELD_ONE_IN: u64 = 8;

/// Recipient domains with their tenant, class and authorized principal. Mail to the last one is
/// held.
const RECIPIENT_DOMAINS: [(&str, &str, &str, Option<&str>); 4] = [
    ("one.example", "one", "default", None),
    ("two.example", "two", "default", Some("shop")),
    ("three.example", "two", "bulk", Some("shop")),
    ("held.example", "two", "bulk", None),
];

/// Returns the tenant, class and principal under which mail to `address` is accepted.
pub fn admission_for_address(address: &str) -> Option<RecipientAdmission> {
    let (_, domain) = address.rsplit_once('@')?;
    let found = RECIPIENT_DOMAINS
        .iter()
        .position(|known| known.0 == domain)?;
    let (_, tenant, class, principal) = RECIPIENT_DOMAINS[found];
    Some(RecipientAdmission {
        tenant: tenant.into(),
        class: class.into(),
        principal: principal.map(Into::into),
        hold: (found == RECIPIENT_DOMAINS.len() - 1).then(|| "to be looked at".into()),
    })
}

/// A generated message that a simulated edge is sending to the queue.
pub struct GeneratedMessage {
    envelope: Envelope,
    admissions: Vec<RecipientAdmission>,
    trace: [u64; 3],
    header_bytes: usize,
    pub options: ClientOptions,
    /// The edge itself refuses the last recipient, as it does an unknown alias target.
    pub refuses_last_recipient: bool,
    pub outgoing: OutgoingMessage,
    /// Data still to send: the chunks, then the piece that accompanies the final dot.
    pub pieces: VecDeque<Bytes>,
}

impl GeneratedMessage {
    /// Creates message `number`, split into `chunks` chunks (0 for none). `split_parts` means that
    /// the queue stores message parts separately.
    pub fn new(
        number: u64,
        chunks: usize,
        split_parts: bool,
        unix_millis: u64,
        rng: &mut Rng,
    ) -> GeneratedMessage {
        let envelope = envelope(split_parts, rng);
        let admissions = envelope.recipients.iter();
        let admissions =
            admissions.filter_map(|recipient| admission_for_address(&recipient.to_string()));
        let trace = ReceivedField {
            helo: "client.example",
            client: [192, 0, 2, 1].into(),
            client_name: None,
            by: "edge.example",
            protocol: ReceivedProtocol::default(),
            tls: None,
            id: "",
            recipients: &envelope.recipients,
            unix_millis,
        };
        let (outgoing, mut first) = OutgoingMessage::new(trace, split_parts);
        let header = format!("Subject: {number}\r\n\r\n");
        first.extend_from_slice(header.as_bytes());
        let size = match chunks {
            0 => 16 + rng.below(256) as usize,
            _ => CHUNK_SIZES_BYTES[rng.below(2) as usize],
        };
        let mut bytes = (number..).map(|byte| byte as u8);
        first.extend(bytes.by_ref().take(size));
        let mut pieces = VecDeque::from([Bytes::from(first)]);
        pieces.extend((1..chunks).map(|_| bytes.by_ref().take(size).collect::<Bytes>()));
        if chunks > 0 {
            pieces.push_back(Bytes::new());
        }
        GeneratedMessage {
            admissions: admissions.collect(),
            envelope,
            trace: [rng.next(), rng.next(), rng.next()],
            header_bytes: header.len(),
            options: ClientOptions::default(),
            refuses_last_recipient: false,
            outgoing,
            pieces,
        }
    }

    /// Assigns the message's ID and shard.
    pub fn assign_id(&mut self, place: MessagePlacement) {
        if let Some(first) = self.pieces.front_mut() {
            let mut bytes = first.to_vec();
            self.outgoing.assign_id(place, &mut bytes);
            *first = bytes.into();
        }
    }

    /// Returns the next request: a chunk, or the append itself for the last piece.
    pub fn next_request(&mut self, place: MessagePlacement) -> What {
        let piece = self.pieces.pop_front().unwrap_or_default();
        if !self.pieces.is_empty() {
            return self.outgoing.chunk_request(place, piece);
        }
        let envelope = &self.envelope;
        let recipients = envelope.recipients.iter().zip(&self.admissions).enumerate();
        let recipients = recipients.map(|(number, (to, admission))| {
            let dsn = envelope.recipient_dsn.get(&number).cloned();
            let is_refused = self.refuses_last_recipient
                && number + 1 == envelope.recipients.len()
                && admission.hold.is_none();
            QueuedRecipient {
                failure: is_refused.then(message::Reply::unknown_recipient),
                ..QueuedRecipient::new(to.clone(), admission.clone(), dsn.unwrap_or_default())
            }
        });
        let mut facts = build_message_metadata(
            place.id,
            envelope,
            RequiredExtensions::default(),
            &recipients.collect::<Vec<_>>(),
            self.trace,
        );
        facts.header_size = (self.outgoing.trace_bytes() + self.header_bytes) as u32;
        self.options.add_to(&mut facts);
        self.outgoing.final_request(facts, piece)
    }
}

fn envelope(split_parts: bool, rng: &mut Rng) -> Envelope {
    let return_path = if rng.one_in(NULL_PATH_ONE_IN) {
        ReversePath::Null
    } else {
        ReversePath::Mailbox(parse_mailbox("sender@example.org".into()))
    };
    let mut envelope = Envelope::new(return_path);
    // State machine versions that do not store message parts separately allow only one tenant per
    // message and no DSN parameters.
    let domains = if split_parts && rng.one_in(HELD_ONE_IN) {
        RECIPIENT_DOMAINS.len() as u64
    } else {
        RECIPIENT_DOMAINS.len() as u64 - 1
    };
    let only = rng.below(domains) as usize;
    let count = if rng.one_in(2) {
        1
    } else {
        rng.in_range_inclusive(1, RECIPIENTS_PER_MESSAGE_MAX)
    };
    for number in 0..count {
        let at = if split_parts {
            rng.below(domains) as usize
        } else {
            only
        };
        let address = format!("user{number}@{}", RECIPIENT_DOMAINS[at].0);
        envelope.recipients.push(parse_mailbox(address));
        if split_parts && rng.one_in(NOTIFY_ONE_IN) {
            let dsn = RecipientDsnParams {
                notify: DsnNotifyFlags::from_bits(rng.below(8) as u8),
                original: String::new(),
            };
            envelope.recipient_dsn.insert(number as usize, dsn);
        }
    }
    envelope
}

fn parse_mailbox(address: String) -> Mailbox {
    Mailbox::parse(&address, false).expect("an address of our own")
}

/// Returns a next hop's result for a recipient.
pub fn sample_recipient_result(recipient: u32, verdict: DeliveryVerdict) -> RecipientResult {
    RecipientResult {
        recipient,
        verdict,
        code: match verdict {
            DeliveryVerdict::Delivered => 250,
            DeliveryVerdict::Deferred => 451,
            DeliveryVerdict::Failed => 550,
        },
        enhanced: "".into(),
        text: "".into(),
        remote_host: "mx.example.net".into(),
        remote_address: "".into(),
        tls: "".into(),
        connect_ms: 0,
        total_ms: 0,
        dkim_selectors: Vec::new(),
        never_reached: false,
        ambiguous: false,
        dsn_passed: false,
        smart_host: false,
        reason: None,
        suppressed: false,
        source_address: "192.0.2.25".into(),
    }
}
