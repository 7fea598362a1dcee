//! Tests of command round trips, request validation and entries that must halt a replica.

use std::sync::Arc;

use message::{
    Destination, Digest, DsnNotifyFlags, MessageDsnParams, PrependedHeaderDigest,
    RecipientDsnParams, ReturnContent, Ulid,
};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use queue::*;

use super::*;

fn text() -> impl Strategy<Value = Arc<str>> {
    "[a-zA-Z0-9 äöü.@-]{0,40}".prop_map(Arc::from)
}

fn ulid() -> impl Strategy<Value = Ulid> {
    any::<u128>().prop_map(|n| Ulid::from_bytes(n.to_be_bytes()))
}

fn item() -> impl Strategy<Value = ItemId> {
    (ulid(), any::<u32>()).prop_map(|(message, number)| ItemId { message, number })
}

fn time() -> impl Strategy<Value = Timestamp> {
    (1..u64::MAX).prop_map(Timestamp)
}

fn origin() -> impl Strategy<Value = MessageOrigin> {
    vec("[a-z0-9<>@.]{0,20}", 10).prop_map(|mut t| {
        let mut next = || t.pop().unwrap_or_default();
        MessageOrigin {
            message_id: next(),
            tag: next(),
            meta: next(),
            client_address: next(),
            helo: next(),
            principal: next(),
            listener: next(),
            tls_version: next(),
            tls_cipher: next(),
            edge: next(),
        }
    })
}

fn message() -> impl Strategy<Value = MessageEnvelope> {
    let items = vec((text(), vec(text(), 0..4)), 0..3);
    let ids = (ulid(), any::<[u8; 16]>(), -9..=9_i8, any::<[bool; 2]>());
    (
        ids,
        [text(), text(), text(), text()],
        items,
        any::<(u64, u32, u32)>(),
        origin(),
        time(),
    )
        .prop_map(
            |(
                (message, digest, priority, flags),
                [tenant, class, return_path, trace_context],
                items,
                numbers,
                origin,
                arrived,
            )| {
                // Derive the optional fields from the generated values, so that every combination
                // of present and absent occurs.
                let owner = MailOwner {
                    tenant: tenant.clone(),
                    class: class.clone(),
                    principal: trace_context.clone(),
                };
                let wishes = Arc::new(RecipientDsnParams {
                    notify: DsnNotifyFlags::from_bits(digest[0] % 9),
                    original: return_path.to_string(),
                });
                let item = |(to, recipients): (Arc<str>, Vec<_>)| ItemEnvelope {
                    hold: Some(to.clone()).filter(|to| to.len() > 3),
                    destination: Destination::from_canonical(&to),
                    owner: (recipients.len() % 2 == 1).then(|| Arc::new(owner.clone())),
                    dsn: (recipients.len() > 2)
                        .then(|| (1, wishes.clone()))
                        .into_iter()
                        .collect(),
                    return_path: (recipients.len() == 2).then(|| to.clone()),
                    original_recipients: (recipients.len() > 2)
                        .then(|| (2, "alias@example.org".into()))
                        .into_iter()
                        .collect(),
                    recipients,
                    failure: None,
                    is_archive: false,
                };
                let labels = events::EventLabels::new(["tag"], [("key", "value")], "Subject");
                let annotations = Arc::new(queue::Annotations {
                    submitter_tenant: tenant.clone(),
                    labels: Some(Arc::new(labels)),
                    original_sender: return_path.clone(),
                });
                let options = queue::SendOptions {
                    annotations: (digest[2] < 64).then_some(annotations),
                    idempotency: (digest[3] < 64).then_some(queue::Idempotency {
                        key: queue::IdempotencyKey([digest[4]; 32]),
                        request_digest: [digest[5]; 32],
                    }),
                    not_before: (digest[6] < 64).then_some(Timestamp(7)),
                };
                MessageEnvelope {
                    message,
                    tenant,
                    class,
                    priority,
                    return_path,
                    items: items.into_iter().map(item).collect(),
                    size: numbers.0,
                    digest: Digest(digest),
                    header_size: numbers.1,
                    eight_bit: flags[0],
                    smtputf8: flags[1],
                    chunks: numbers.2,
                    origin: Arc::new(origin),
                    trace_context,
                    arrived,
                    head: flags[0].then_some(PrependedHeaderDigest {
                        size: numbers.1,
                        digest: Digest(digest),
                    }),
                    dsn: flags[1].then(|| {
                        Arc::new(MessageDsnParams {
                            returned: [
                                None,
                                Some(ReturnContent::Whole),
                                Some(ReturnContent::Header),
                            ][usize::from(digest[1] % 3)],
                            envid: "id".into(),
                        })
                    }),
                    options,
                }
            },
        )
}

fn append() -> impl Strategy<Value = AppendCommand> {
    let grant = (any::<(u32, u64)>(), time()).prop_map(|((number, session), deadline)| {
        AppendTimeLeaseGrant {
            number,
            session: LeaseSessionId(session),
            deadline,
        }
    });
    (message(), time(), option::of(time()), vec(grant, 0..3)).prop_map(
        |(facts, expires, notice, grant_to)| AppendCommand {
            due: facts.options.not_before.map(|at| at.plus_ms(1)),
            facts,
            expires,
            delay_notice_at: notice,
            express_grants: grant_to,
        },
    )
}

fn result() -> impl Strategy<Value = RecipientResult> {
    let verdict = prop_oneof![
        Just(DeliveryVerdict::Delivered),
        Just(DeliveryVerdict::Deferred),
        Just(DeliveryVerdict::Failed)
    ];
    let numbers = (any::<(u32, u32, u32)>(), 0..1000_u16, any::<[bool; 2]>());
    (
        verdict,
        numbers,
        [text(), text(), text(), text(), text()],
        vec(text(), 0..3),
    )
        .prop_map(
            |(
                verdict,
                (n, code, flags),
                [enhanced, text, remote_host, remote_address, tls],
                dkim_selectors,
            )| {
                RecipientResult {
                    recipient: n.0,
                    verdict,
                    code,
                    enhanced,
                    text,
                    remote_host,
                    remote_address,
                    tls,
                    connect_ms: n.1,
                    total_ms: n.2,
                    dkim_selectors,
                    never_reached: flags[0],
                    ambiguous: flags[1],
                    dsn_passed: flags[0] != flags[1],
                    smart_host: n.1 > n.2,
                    reason: events::Reason::from_number(n.0 % 10),
                    suppressed: n.0 > n.1,
                    source_address: if flags[0] { "192.0.2.25" } else { "" }.into(),
                }
            },
        )
}

fn reports() -> impl Strategy<Value = Vec<QueuedDsn>> {
    let report = (message(), any::<u64>(), time()).prop_map(|(facts, offset, expires)| QueuedDsn {
        facts,
        offset,
        expires,
    });
    vec(report, 0..2)
}

fn arb_settle_item() -> impl Strategy<Value = ItemDeliveryReport> {
    let flags = any::<[bool; 2]>();
    (
        item(),
        any::<[u64; 2]>(),
        flags,
        vec(result(), 0..3),
        option::of(time()),
        reports(),
    )
        .prop_map(
            |(item, [token, session], [release, give_up], results, retry, reports)| {
                ItemDeliveryReport {
                    item,
                    token: LeaseToken(token),
                    session: LeaseSessionId(session),
                    release,
                    results,
                    retry_at: retry,
                    give_up,
                    reports,
                    forward: None,
                }
            },
        )
}

fn arb_grant_batches() -> impl Strategy<Value = Vec<LeaseGrantBatch>> {
    let batch = (any::<u64>(), vec((item(), time()), 0..3));
    vec(
        batch.prop_map(|(session, items)| LeaseGrantBatch {
            session: LeaseSessionId(session),
            items,
        }),
        0..3,
    )
}

fn command() -> impl Strategy<Value = Command> {
    let action = prop_oneof![
        Just(AdminAction::Hold),
        Just(AdminAction::Release),
        Just(AdminAction::Retry),
        Just(AdminAction::Drop)
    ];
    let open = (
        text(),
        any::<[u8; 16]>(),
        text(),
        vec(item(), 0..3),
        vec(item(), 0..3),
        time(),
    )
        .prop_map(
            |(node, incarnation, boot_id, past_dot, handed_back, retry)| OpenSession {
                node,
                sequence: u64::from(incarnation[0]),
                incarnation,
                boot_id,
                final_dot_sent: past_dot,
                handed_back,
                retry_at: retry,
            },
        );
    let window = (
        vec(any::<u64>(), 0..3),
        arb_grant_batches(),
        arb_grant_batches(),
    )
        .prop_map(|(keepalives, grants, extends)| LeaseBatch {
            keepalives: keepalives.into_iter().map(LeaseSessionId).collect(),
            grants,
            extends,
        });
    prop_oneof![
        append().prop_map(|it| Command::Append(Box::new(it))),
        (ulid(), any::<u32>(), any::<u32>()).prop_map(|(message, seq, size)| Command::BodyChunk {
            message,
            seq,
            size
        }),
        vec(ulid(), 0..3).prop_map(|messages| Command::ExpireUpload { messages }),
        open.prop_map(Command::OpenSession),
        window.prop_map(Command::LeaseBatch),
        (any::<u64>(), time()).prop_map(|(session, retry)| Command::ExpireSession {
            session: LeaseSessionId(session),
            retry
        }),
        vec(arb_settle_item(), 0..3).prop_map(Command::Settle),
        (item(), any::<bool>(), reports()).prop_map(|(item, expire, reports)| {
            Command::ItemTimerCommand(ItemTimerCommand {
                item,
                expire,
                reports,
            })
        }),
        (
            ulid(),
            any::<bool>(),
            vec((any::<u32>(), vec(any::<u32>(), 0..3)), 0..3),
            reports()
        )
            .prop_map(|(message, delayed, items, reports)| {
                let item = |(number, recipients)| DsnItemRecipients { number, recipients };
                let items = items.into_iter().map(item).collect();
                Command::Report(MessageDsnCommand {
                    message,
                    delayed,
                    items,
                    reports,
                })
            }),
        (action, vec(item(), 0..3), text(), text()).prop_map(|(action, items, actor, reason)| {
            Command::Admin(AdminItemsCommand {
                action,
                items,
                actor,
                reason,
                wall_time: None,
            })
        }),
        (text(), text()).prop_map(|(actor, text)| Command::Note { actor, text }),
        (1_u32..=STATE_MACHINE_VERSION).prop_map(|version| Command::SetVersion { version }),
        (vec(any::<u8>(), 0..20), any::<u32>()).prop_map(|(from, rows)| Command::VerifyDigest {
            from: from.into(),
            rows,
        }),
    ]
}

proptest! {
    #[test]
    fn entries_round_trip(time in any::<u64>(), command in command()) {
        let facts = LogEntry { time: Timestamp(time), command };
        prop_assert_eq!(decode(&encode(&facts), STATE_MACHINE_VERSION).unwrap(), facts);
    }

    #[test]
    fn mail_entries_are_recognized_by_tag(time in any::<u64>(), command in command()) {
        let mail = matches!(command, Command::Append(_) | Command::BodyChunk { .. });
        let context = encode(&LogEntry { time: Timestamp(time), command });
        prop_assert_eq!(carries_mail(&context), mail);
    }

    #[test]
    fn clock_offset_round_trips_without_changing_entry(
        offset in any::<i64>(), command in command(),
    ) {
        let facts = LogEntry { time: Timestamp(1), command };
        let context = encode_with_offset(&facts, offset);
        prop_assert_eq!(carries_mail(&context), carries_mail(&encode(&facts)));
        let decoded = decode_with_offset(&context, STATE_MACHINE_VERSION).unwrap();
        prop_assert_eq!(decoded, (facts, offset));
    }

    #[test]
    fn decoding_random_bytes_never_panics(bytes in vec(any::<u8>(), 0..200)) {
        let _ = decode(&bytes, STATE_MACHINE_VERSION);
        let _ = carries_mail(&bytes);
    }
}

fn sample_wire_append(body: &'static [u8]) -> v1::AppendMessage {
    let facts = v1::MessageFacts {
        message: Bytes::from_static(&[7; 16]),
        tenant: "default".into(),
        class: "default".into(),
        return_path: "a@example.org".into(),
        items: vec![v1::ItemFacts {
            destination: "example.net".into(),
            recipients: vec![v1::RecipientFacts {
                address: "b@example.net".into(),
                ..Default::default()
            }],
            ..Default::default()
        }],
        size: body.len() as u64,
        digest: Bytes::copy_from_slice(&Digest::compute(body).0),
        header_size: 2,
        origin: Some(v1::Origin::default()),
        ..Default::default()
    };
    v1::AppendMessage {
        facts: Some(facts),
        body: Bytes::from_static(body),
        is_reserved: false,
    }
}

fn validation_error_after(change: impl FnOnce(&mut v1::MessageFacts)) -> String {
    let mut append = sample_wire_append(b"\r\nhello\r\n");
    change(append.facts.as_mut().unwrap());
    envelope_from_append(append).unwrap_err().to_string()
}

#[test]
fn validation_accepts_valid_and_names_invalid_field() {
    let (facts, body) = envelope_from_append(sample_wire_append(b"\r\nhello\r\n")).unwrap();
    assert_eq!(facts.items[0].destination.as_str(), "example.net");
    assert_eq!(&body[..], b"\r\nhello\r\n");

    assert!(
        validation_error_after(|f| f.tenant.clear()).starts_with("tenant: value must not be empty")
    );
    assert!(
        validation_error_after(|f| f.class = "x".repeat(64))
            .starts_with("class: value is too long (64 bytes")
    );
    for priority in [10, -10, i32::MAX, i32::MIN] {
        assert!(validation_error_after(|f| f.priority = priority).starts_with("priority"));
    }
    assert!(validation_error_after(|f| f.items.clear()).starts_with("items"));
    assert!(
        validation_error_after(|f| f.items[0].destination = "a\0b".into())
            .starts_with("destination: value contains a NUL")
    );
    assert!(
        validation_error_after(|f| f.items[0].recipients.clear())
            .starts_with("recipients: queue item has 0 recipients")
    );
    assert!(
        validation_error_after(|f| f.items[0].recipients = vec![Default::default(); 101])
            .starts_with("recipients: queue item has 101 recipients")
    );
    assert!(
        validation_error_after(|f| f.origin.as_mut().unwrap().meta = "m".repeat(513))
            .starts_with("meta")
    );
    assert!(
        validation_error_after(|f| f.origin.as_mut().unwrap().message_id = "m".repeat(251))
            .starts_with("message_id")
    );
    assert!(
        validation_error_after(|f| f.size += 1).starts_with("size: size mismatch: expected 10")
    );
    assert!(
        validation_error_after(|f| f.digest = Bytes::from_static(&[0; 16]))
            .starts_with("digest: body digest mismatch")
    );
    assert!(
        validation_error_after(|f| f.message = Bytes::from_static(&[0; 15]))
            .starts_with("message: expected 16 bytes, got 15")
    );
    assert!(validation_error_after(|f| f.chunks = 1).starts_with("body: internal error"));
}

#[test]
fn validation_checks_send_options() {
    let key = |first_byte: u8, length: usize| {
        Some(v1::Idempotency {
            key: vec![first_byte; length].into(),
            request_digest: vec![0; 32].into(),
        })
    };
    let labels = |tags: &[&str], subject: &str| {
        Some(v1::Labels {
            tags: tags.iter().map(ToString::to_string).collect(),
            subject: subject.into(),
            ..Default::default()
        })
    };
    let days_ahead =
        |days: u64| message::Ulid::from_bytes([7; 16]).timestamp_ms() + days * 86_400_000;
    let mut valid = sample_wire_append(b"\r\n");
    let facts = valid.facts.as_mut().unwrap();
    (facts.idempotency, facts.labels) = (key(7, 32), labels(&["a", "b"], "Hello"));
    facts.not_before_ms = days_ahead(30);
    let mut only_a_key = valid.clone();
    only_a_key.facts.as_mut().unwrap().items.clear();
    assert!(envelope_from_append(only_a_key).is_ok());
    assert_eq!(envelope_from_append(valid).unwrap().0.min_version(), 6);

    for (error, start) in [
        (
            validation_error_after(|f| f.idempotency = key(7, 31)),
            "idempotency.key: expected 32",
        ),
        (
            validation_error_after(|f| f.idempotency = key(8, 32)),
            "idempotency.key: the message ID",
        ),
        (
            validation_error_after(|f| f.not_before_ms = days_ahead(32)),
            "not_before_ms",
        ),
        (
            validation_error_after(|f| f.labels = labels(&[""], "")),
            "labels: a tag must be",
        ),
        (
            validation_error_after(|f| f.labels = labels(&["a\nb"], "")),
            "labels: tags and metadata",
        ),
        (
            validation_error_after(|f| f.labels = labels(&["a", "a"], "")),
            "labels: a tag or",
        ),
        (
            validation_error_after(|f| f.labels = labels(&[], "a\nb")),
            "labels.subject",
        ),
        (
            validation_error_after(|f| f.original_sender = "a\nb".into()),
            "original_sender",
        ),
        (
            validation_error_after(|f| f.items[0].return_path = Some("\r".into())),
            "items.return_path",
        ),
    ] {
        assert!(error.starts_with(start), "{error}");
    }
}

#[test]
fn validation_rejects_oversized_context() {
    let many = |f: &mut v1::MessageFacts| f.items = vec![f.items[0].clone(); 8000];
    assert!(validation_error_after(many).contains("too many recipients"));
}

#[test]
fn unknown_version_or_command_is_an_error() {
    let newer = v1::LogEntry {
        version: STATE_MACHINE_VERSION + 1,
        ..Default::default()
    };
    let error = decode(&newer.encode_to_vec(), STATE_MACHINE_VERSION).unwrap_err();
    let named = format!("storage format version {}", STATE_MACHINE_VERSION + 1);
    assert!(error.to_string().contains(&named), "{error}");
    let unknown = v1::LogEntry {
        version: STATE_MACHINE_VERSION,
        ..Default::default()
    };
    assert!(matches!(
        decode(&unknown.encode_to_vec(), STATE_MACHINE_VERSION),
        Err(WireError::UnknownCommand)
    ));
    let control = v1::log_entry::Command::AnnounceNode(Default::default());
    let control = v1::LogEntry {
        command: Some(control),
        ..unknown
    };
    assert!(matches!(
        decode(&control.encode_to_vec(), STATE_MACHINE_VERSION),
        Err(WireError::WrongGroup { .. })
    ));
}

#[test]
fn head_does_not_count_toward_chunk_size_limit() {
    const PREPENDED_HEADER: &[u8] = b"Received: by relay.example\r\n";
    let accepted = |chunks: u32, content: u64| {
        let mut append = sample_wire_append(PREPENDED_HEADER);
        let facts = append.facts.as_mut().unwrap();
        facts.header_size = PREPENDED_HEADER.len() as u32;
        facts.head = Some(v1::HeadDigest {
            size: facts.header_size,
            digest: facts.digest.clone(),
        });
        facts.chunks = chunks;
        facts.size += content;
        envelope_from_append(append).is_ok()
    };
    for chunks in [1, 2, super::validate::BODY_CHUNKS_MAX] {
        let room = u64::from(chunks) * BODY_PART_MAX;
        assert!(accepted(chunks, room - 1) && accepted(chunks, room));
        assert!(!accepted(chunks, room + 1));
    }
}
