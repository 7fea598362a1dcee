//! Tests that key encoding preserves order and that rows round-trip.

use std::sync::Arc;

use message::{
    Destination, Digest, DsnNotifyFlags, MessageDsnParams, PrependedHeaderDigest,
    RecipientDsnParams, ReturnContent, Ulid,
};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use queue::*;

use crate::state::codec::{self, ByteReader, Row};
use crate::state::key::{self, Key};

fn text() -> impl Strategy<Value = Arc<str>> {
    // Use short strings and few letters, so that one is often a prefix of another. `\u{1}` sorts
    // right after the NUL terminator.
    "[ab\u{1}é]{0,4}".prop_map(Arc::from)
}

fn ulid() -> impl Strategy<Value = Ulid> {
    prop_oneof![0..3_u128, any::<u128>()].prop_map(|n| Ulid::from_bytes(n.to_be_bytes()))
}

fn number() -> impl Strategy<Value = u64> {
    prop_oneof![0..3_u64, any::<u64>()]
}

fn item() -> impl Strategy<Value = ItemId> {
    (ulid(), any::<u32>()).prop_map(|(message, number)| ItemId { message, number })
}

fn due() -> impl Strategy<Value = DueIndexKey> {
    (number(), text(), text(), any::<i8>(), number(), item()).prop_map(
        |(minute, class, to, rank, due, item)| DueIndexKey {
            minute,
            class,
            destination: Destination::from_canonical(&to),
            rank,
            due: Timestamp(due),
            item,
        },
    )
}

fn check_key_encoding<K: Key + std::fmt::Debug>(a: K, b: K) -> Result<(), TestCaseError> {
    let (x, y) = (
        key::encode_with_prefix(7, &a),
        key::encode_with_prefix(7, &b),
    );
    prop_assert_eq!(x.cmp(&y), a.cmp(&b));
    prop_assert_eq!(key::parse::<K>(&x), Some(a));
    Ok(())
}

fn check_round_trip<R: Row + PartialEq + std::fmt::Debug>(row: R) -> Result<(), TestCaseError> {
    let bytes = codec::encode(&row);
    prop_assert_eq!(codec::decode::<R>(&bytes), Some(row));
    prop_assert!(codec::decode::<R>(&bytes[..bytes.len() - 1]).is_none());
    Ok(())
}

fn result() -> impl Strategy<Value = RecipientResult> {
    let verdict = prop_oneof![
        Just(DeliveryVerdict::Delivered),
        Just(DeliveryVerdict::Deferred),
        Just(DeliveryVerdict::Failed)
    ];
    (
        verdict,
        any::<(u32, u16, u32, u32, bool, bool)>(),
        vec(text(), 5),
        vec(text(), 0..3),
    )
        .prop_map(|(verdict, n, t, dkim_selectors)| RecipientResult {
            recipient: n.0,
            verdict,
            code: n.1,
            enhanced: t[0].clone(),
            text: t[1].clone(),
            remote_host: t[2].clone(),
            remote_address: t[3].clone(),
            tls: t[4].clone(),
            connect_ms: n.2,
            total_ms: n.3,
            dkim_selectors,
            never_reached: n.4,
            ambiguous: n.5,
            dsn_passed: n.4 != n.5,
            smart_host: false,
            reason: None,
            suppressed: false,
            source_address: if n.5 { t[3].clone() } else { "".into() },
        })
}

fn state() -> impl Strategy<Value = ItemState> {
    prop_oneof![
        number().prop_map(|due| ItemState::Waiting {
            due: Timestamp(due)
        }),
        any::<[u64; 3]>().prop_map(|[session, token, deadline]| ItemState::Leased {
            session: LeaseSessionId(session),
            token: LeaseToken(token),
            deadline: Timestamp(deadline)
        }),
        text().prop_map(|reason| ItemState::Held { reason }),
        Just(ItemState::Settled),
    ]
}

fn arb_item_row() -> impl Strategy<Value = Item> {
    let mark = prop_oneof![
        Just(PendingAdminAction::Drop),
        text().prop_map(|reason| PendingAdminAction::Hold { reason })
    ];
    (
        state(),
        option::of(mark),
        any::<([u32; 5], bool, u64)>(),
        text(),
        text(),
        option::of(vec(text(), 3)),
        0..2_u32,
    )
        .prop_map(
            |(state, mark, (n, notice_sent, timer), to, reason, owner, unreported)| Item {
                destination: Destination::from_canonical(&to),
                state,
                attempts: n[0],
                unreached_attempts: n[1],
                lost_attempts: n[2],
                pending_action: mark,
                recipients: n[3],
                recipients_left: n[4],
                notice_sent,
                timer: Timestamp(timer),
                reason,
                owner: owner.map(|t| {
                    Arc::new(MailOwner {
                        tenant: t[0].clone(),
                        class: t[1].clone(),
                        principal: t[2].clone(),
                    })
                }),
                unreported,
                return_path: notice_sent.then(|| to.clone()),
                held_since: (n[0] % 3 == 0).then_some(Timestamp(timer)),
                held_ms: u64::from(n[1] % 2 * n[2]),
                is_archive: n[3] % 3 == 0,
            },
        )
}

fn ending() -> impl Strategy<Value = MessageOutcome> {
    prop_oneof![
        Just(MessageOutcome::Delivered),
        Just(MessageOutcome::Failed),
        Just(MessageOutcome::Dropped)
    ]
}

fn arb_extents() -> impl Strategy<Value = Vec<BodyExtent>> {
    let extent = any::<[u64; 3]>().prop_map(|[index, offset, length]| BodyExtent {
        index,
        offset,
        length,
    });
    vec(extent, 0..4)
}

fn message() -> impl Strategy<Value = Message> {
    let numbers = any::<([u64; 4], u32, u32, i8, [bool; 3], [u8; 16])>();
    (
        vec(text(), 14),
        numbers,
        option::of(number()),
        arb_extents(),
        ending(),
        any::<[bool; 3]>(),
    )
        .prop_map(|(t, n, notice, body, ending, later)| {
            let word = |n: usize| t[n].to_string();
            Message {
                tenant: t[0].clone(),
                class: t[1].clone(),
                priority: n.3,
                return_path: t[2].clone(),
                arrived: Timestamp(n.0[0]),
                appended: Timestamp(n.0[1]),
                expires: Timestamp(n.0[2]),
                delay_notice_at: notice.map(Timestamp),
                size: n.0[3],
                digest: Digest(n.5),
                header_size: n.1,
                eight_bit: n.4[0],
                smtputf8: n.4[1],
                body,
                items_left: n.2,
                is_dsn: n.4[2],
                outcome: ending,
                origin: Arc::new(MessageOrigin {
                    message_id: word(3),
                    tag: word(4),
                    meta: word(5),
                    client_address: word(6),
                    helo: word(7),
                    principal: word(8),
                    listener: word(9),
                    tls_version: word(10),
                    tls_cipher: word(11),
                    edge: word(12),
                }),
                trace_context: t[13].clone(),
                head: later[0].then_some(PrependedHeaderDigest {
                    size: n.1,
                    digest: Digest(n.5),
                }),
                dsn: later[1].then(|| {
                    Arc::new(MessageDsnParams {
                        returned: n.4[0].then_some(ReturnContent::Whole),
                        envid: word(3),
                    })
                }),
                pending_dsn: later[2].then_some(PendingDsn {
                    recipients: n.1,
                    items: n.2,
                    due: Timestamp(n.0[0]),
                }),
                schedule: n.4[1].then_some(queue::Schedule {
                    send_at: Timestamp(n.0[1]),
                    due: Timestamp(n.0[2]),
                }),
                annotation_parts: n.1 % 2,
            }
        })
}

proptest! {
    #[test]
    fn keys_sort_on_disk_as_in_memory(a in due(), b in due(), n in any::<[u32; 2]>()) {
        check_key_encoding(a.item, b.item)?;
        check_key_encoding(a.item.message, b.item.message)?;
        check_key_encoding(a.destination.clone(), b.destination.clone())?;
        check_key_encoding(
            (LeaseSessionId(a.minute), a.item),
            (LeaseSessionId(b.minute), b.item),
        )?;
        check_key_encoding(LeaseSessionId(a.minute), LeaseSessionId(b.minute))?;
        check_key_encoding(a.minute, b.minute)?;
        check_key_encoding(
            TimerKey {
                at: a.due,
                item: a.item,
            },
            TimerKey {
                at: b.due,
                item: b.item,
            },
        )?;
        check_key_encoding(
            DedupeExpiryKey {
                at: a.due,
                message: a.item.message,
            },
            DedupeExpiryKey {
                at: b.due,
                message: b.item.message,
            },
        )?;
        check_key_encoding(
            RecipientId {
                item: a.item,
                number: n[0],
            },
            RecipientId {
                item: b.item,
                number: n[1],
            },
        )?;
        check_key_encoding((a.item.message, n[0]), (b.item.message, n[1]))?;
        let keys = n.map(|n| queue::IdempotencyKey([n as u8; 32]));
        check_key_encoding((a.due, keys[0]), (b.due, keys[1]))?;
        check_key_encoding(a, b)?;
    }

    #[test]
    fn due_keys_of_one_minute_and_class_differ_in_the_rest(a in due(), b in due()) {
        check_key_encoding(
            a.clone(),
            DueIndexKey {
                minute: a.minute,
                class: a.class.clone(),
                ..b.clone()
            },
        )?;
        check_key_encoding(
            a.clone(),
            DueIndexKey {
                minute: a.minute,
                class: a.class.clone(),
                destination: a.destination.clone(),
                ..b
            },
        )?;
    }

    #[test]
    fn rows_round_trip(
        message in message(), item in arb_item_row(), address in text(),
        result in option::of(result()), chunks in arb_extents(),
        n in any::<[u64; 3]>(), small in any::<([u8; 16], u128)>(), ending in ending(),
    ) {
        let at = Timestamp(n[2]);
        check_round_trip(message)?;
        check_round_trip(item)?;
        check_round_trip(LeaseSession {
            node: address.clone(),
            incarnation: small.0,
            sequence: 3,
            boot_id: "b".into(),
            opened: at,
        })?;
        let dsn = small.0[0].is_multiple_of(2).then(|| {
            let notify = DsnNotifyFlags::from_bits(small.0[1] % 9);
            Arc::new(RecipientDsnParams {
                notify,
                original: address.to_string(),
            })
        });
        let unreported = small.0[2].is_multiple_of(2).then_some(at);
        let original_address = small.0[3].is_multiple_of(2).then(|| address.clone());
        check_round_trip(queue::AnnotationPart((*address).into()))?;
        check_round_trip(Recipient {
            address,
            result,
            dsn,
            unreported_since: unreported,
            original_address,
        })?;
        check_round_trip(LeasedItemRow {
            token: LeaseToken(n[0]),
            deadline: at,
        })?;
        check_round_trip(DestinationItemCounts {
            waiting: n[0],
            leased: n[1],
            held: n[2],
        })?;
        check_round_trip(DedupeRecord {
            digest: Digest(small.0),
            expires_at: at,
            outcome: ending,
        })?;
        check_round_trip(ChunkedUpload {
            chunks,
            bytes: n[0],
            last_chunk_at: at,
        })?;
        let (time, sweep_from) = (Timestamp(n[0]), Ulid::from_bytes(small.1.to_be_bytes()));
        check_round_trip(ShardState {
            time,
            bytes: n[1],
            held: n[2],
            dedupe_cleanup_from: sweep_from,
            dedupe_cleanup_at: at,
            ..ShardState::default()
        })?;
        check_round_trip(ShardState {
            next_key_expiry: Some(at),
            ..ShardState::default()
        })?;
        check_round_trip(queue::IdempotencyRecord {
            message: sweep_from,
            request_digest: [small.0[4]; 32],
            expires: at,
        })?;
        check_round_trip(())?;
    }

    #[test]
    fn damaged_rows_are_refused_without_panic(bytes in vec(any::<u8>(), 0..80)) {
        let _ = codec::decode::<Message>(&bytes);
        let _ = codec::decode::<Item>(&bytes);
        let _ = DueIndexKey::read(&mut ByteReader(&bytes));
    }
}
