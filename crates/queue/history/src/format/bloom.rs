//! A Bloom filter for each block, over everything that a `Filter` can ask for except time.

use std::collections::HashSet;

use events::{Filter, Kind};
use foldhash::fast::RandomState;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::row::{CLASS, DOMAIN, LOCAL_PART, MESSAGE_ID, Row, SENDER, TENANT, split_address};

/// Bloom filter bits per distinct key. With `PROBES` hash probes, the false positive rate is about
/// 1 in 700 blocks.
const KEY_BITS: usize = 14;
/// Number of Bloom filter bits set for each key.
const PROBES: u64 = 7;
/// Length in bytes of the string prefix that is hashed. Addresses and Message-IDs are rarely
/// longer.
const KEY_PREFIX_BYTES: usize = 128;

/// The event field a key is derived from. The discriminants seed the persisted hashes.
#[derive(Clone, Copy)]
enum Field {
    Kind = 1,
    Message = 2,
    MessageId = 3,
    Recipient = 4,
    RecipientDomain = 5,
    Sender = 6,
    SenderDomain = 7,
    Tenant = 8,
    Class = 9,
}

/// Strips at least what `Filter::matches` ignores around a text: angle brackets and white space.
fn trim(text: &[u8]) -> &[u8] {
    let counts = |byte: &u8| *byte > b' ' && !matches!(byte, b'<' | b'>');
    let text = &text[text.iter().position(counts).unwrap_or(text.len())..];
    &text[..text.iter().rposition(counts).map_or(0, |at| at + 1)]
}

fn hash(text: &[u8], seed: u64) -> u64 {
    let text = trim(text);
    let mut buffer = [0; KEY_PREFIX_BYTES];
    let lower = &mut buffer[..text.len().min(KEY_PREFIX_BYTES)];
    lower.copy_from_slice(&text[..lower.len()]);
    lower.make_ascii_lowercase();
    xxh3_64_with_seed(lower, seed)
}

impl Field {
    #[inline]
    fn key(self, row: &Row<'_>) -> u64 {
        let seed = self as u64;
        match self {
            Self::Kind => xxh3_64_with_seed(&[row.kind as u8], seed),
            Self::Message => xxh3_64_with_seed(&row.message, seed),
            Self::MessageId => hash(row.texts[MESSAGE_ID], seed),
            Self::Recipient => hash(row.texts[LOCAL_PART], hash(row.texts[DOMAIN], seed)),
            Self::RecipientDomain => hash(row.texts[DOMAIN], seed),
            Self::Sender => hash(row.texts[SENDER], seed),
            Self::SenderDomain => hash(split_address(row.texts[SENDER]).1, seed),
            Self::Tenant => hash(row.texts[TENANT], seed),
            Self::Class => hash(row.texts[CLASS], seed),
        }
    }
}

/// Returns the (byte index, bit mask) pairs of a key in a filter of the given length.
fn probes(key: u64, filter_len: usize) -> impl Iterator<Item = (usize, u8)> {
    (0..PROBES).map(move |probe| {
        let hash = key.wrapping_add(probe.wrapping_mul(key.rotate_left(32)));
        let bit = ((u128::from(hash) * (8 * filter_len) as u128) >> 64) as usize;
        (bit / 8, 1 << (bit % 8))
    })
}

/// Builds the Bloom filter for a block's events.
pub fn build(rows: &[Row<'_>]) -> Vec<u8> {
    use Field::*;
    let mut keys = HashSet::with_capacity_and_hasher(2 * rows.len(), RandomState::default());
    // The same sender, tenant and class recur often, and checking this set is cheaper than hashing
    // their keys again.
    let mut origins = HashSet::with_hasher(RandomState::default());
    for row in rows {
        keys.insert(Kind.key(row));
        keys.insert(Message.key(row));
        keys.insert(MessageId.key(row));
        if keys.insert(Recipient.key(row)) {
            keys.insert(RecipientDomain.key(row));
        }
        if origins.insert((row.texts[SENDER], row.texts[TENANT], row.texts[CLASS])) {
            keys.extend([Sender, SenderDomain, Tenant, Class].map(|field| field.key(row)));
        }
    }
    let mut filter = vec![0; (keys.len() * KEY_BITS).div_ceil(8)];
    for key in keys {
        probes(key, filter.len()).for_each(|(at, bit)| filter[at] |= bit);
    }
    filter
}

/// The Bloom filter keys derived from an event `Filter`, one list per field. A matching event has
/// at least one key from every list. The keys only preselect candidates; `Filter::matches` makes
/// the final decision.
#[derive(Default)]
pub struct BloomKeys(Vec<(Field, Vec<u64>)>);

impl BloomKeys {
    pub fn from_filter(filter: &Filter) -> Self {
        let text_key = |field: Field, text: &str| {
            let mut row = Row::default();
            row.texts.fill(text.as_bytes());
            (row.texts[LOCAL_PART], row.texts[DOMAIN]) = split_address(row.texts[SENDER]);
            field.key(&row)
        };
        let text = |field, text: &Option<String>| {
            (
                field,
                text.iter().map(|text| text_key(field, text)).collect(),
            )
        };
        let address = |whole, domain, address: &Option<String>| {
            let is_domain = address
                .as_ref()
                .is_some_and(|text| trim(text.as_bytes()).starts_with(b"@"));
            text(if is_domain { domain } else { whole }, address)
        };
        let message = |id: &message::Ulid| {
            Field::Message.key(&Row {
                message: id.to_bytes(),
                ..Row::default()
            })
        };
        let kind = |kind: &Kind| {
            Field::Kind.key(&Row {
                kind: *kind,
                ..Row::default()
            })
        };
        let mut lists: Vec<(Field, Vec<u64>)> = vec![
            (Field::Message, filter.message.iter().map(message).collect()),
            (Field::Kind, filter.kinds.iter().map(kind).collect()),
            text(Field::MessageId, &filter.message_id),
            address(Field::Recipient, Field::RecipientDomain, &filter.recipient),
            address(Field::Sender, Field::SenderDomain, &filter.sender),
            text(Field::Tenant, &filter.tenant),
            (
                Field::Class,
                filter
                    .classes
                    .iter()
                    .map(|class| text_key(Field::Class, class))
                    .collect(),
            ),
        ];
        lists.retain(|(_, keys)| !keys.is_empty());
        Self(lists)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn may_be_in(&self, filter: &[u8]) -> bool {
        let has = |key: &u64| probes(*key, filter.len()).all(|(at, bit)| filter[at] & bit != 0);
        !filter.is_empty() && self.0.iter().all(|(_, keys)| keys.iter().any(has))
    }

    pub fn may_match(&self, row: &Row<'_>) -> bool {
        self.0
            .iter()
            .all(|(field, keys)| keys.contains(&field.key(row)))
    }
}
