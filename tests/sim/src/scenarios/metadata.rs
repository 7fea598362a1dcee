//! Checks that the metadata added in state machine version 4 reaches a delivery node: the digest of
//! the separately stored message head, item owners and DSN parameters.

use std::sync::Arc;

use bytes::Bytes;
use leader::AppendKind;
use lease::sharing::{RewrittenFields, SignatureForms, SignatureScope};
use message::{Digest, HeadDigest, MessageDsn, Notify, RecipientDsn, ReturnContent, Ulid};
use proto::v1;
use proto::v1::append_request::What;
use queue::{MessageEnvelope, Owner};

use super::shard::{Shard, body, message, reply};

/// The message's first header field, used as its separately stored head.
const HEAD: &[u8] = b"Subject: figures\r\n";

fn message_with_head() -> MessageEnvelope {
    MessageEnvelope {
        head: Some(HeadDigest {
            size: HEAD.len() as u32,
            digest: Digest::compute(HEAD),
        }),
        digest: Digest::compute(&body()[HEAD.len()..]),
        ..message(1, 1)
    }
}

/// Flips a bit in the first byte.
fn corrupt(data: &[u8]) -> Bytes {
    let mut data = data.to_vec();
    data[0] ^= 1;
    data.into()
}

/// Checks that an append with a corrupt message head is rejected before it reaches the log, for
/// both inline and chunked content.
pub fn a_damaged_head_is_not_appended() {
    let message = message_with_head();
    let recipient = v1::RecipientFacts {
        address: "r0@d0.example".into(),
        ..Default::default()
    };
    let item = v1::ItemFacts {
        destination: "d0.example".into(),
        recipients: vec![recipient],
        ..Default::default()
    };
    for (chunks, data) in [(0, body()), (1, Bytes::from_static(HEAD))] {
        let facts = v1::MessageFacts {
            message: proto::ulid_bytes(message.message),
            tenant: "first".into(),
            class: "first".into(),
            items: vec![item.clone()],
            size: message.size,
            digest: Bytes::copy_from_slice(&message.digest.0),
            head: message.head.as_ref().map(Into::into),
            header_size: message.header_size,
            chunks,
            origin: Some(v1::Origin::default()),
            ..Default::default()
        };
        let append = |body: Bytes| {
            let facts = Some(facts.clone());
            AppendKind::from_wire(Some(What::Append(v1::AppendMessage { facts, body })))
        };
        assert!(
            append(corrupt(&data)).is_err(),
            "a damaged head is accepted"
        );
        append(data).expect("an intact head is refused");
    }
}

/// Checks that the digests sent with a leased item let a delivery node detect a corrupt message
/// head.
pub fn leased_item_has_a_digest_for_each_part() {
    let shard = Shard::with_leased_message(message_with_head());
    let facts = shard.handout(0).message.as_ref();
    let digest = facts.and_then(proto::body_digest).expect("valid digests");
    assert!(digest.matches(&body()), "an intact body counts as damaged");
    assert!(!digest.matches(&corrupt(&body())), "a damaged head is sent");
}

/// Checks that queue items share a DKIM signature only if they have the same message, the same
/// owner, and the same set of header fields that the next hop rewrites.
pub fn signature_is_scoped_to_message_owner_and_rewritten_fields() {
    let mut facts = message(4, 1);
    for (number, tenant) in [(1, "first"), (2, "first"), (3, "second")] {
        facts.items[number].owner = Some(Arc::new(Owner {
            tenant: tenant.into(),
            class: "first".into(),
            principal: "account".into(),
        }));
    }
    let (id, other) = (facts.message, Ulid::from_parts(1, 1));
    let shard = Shard::with_leased_message(facts);
    let scope = |id, number| SignatureScope::for_handout(id, shard.handout(number));
    let signed = scope(id, 1);
    assert_eq!(signed, scope(id, 2), "a message is signed twice");
    assert_ne!(signed, scope(id, 0), "mail without a principal is signed");
    assert_ne!(signed, scope(id, 3), "two tenants share a signature");
    assert_ne!(signed, scope(other, 1), "two messages share a signature");

    let mut forms = SignatureForms::<String>::default();
    let mut without = |field: &str| {
        let rewritten: RewrittenFields = vec![Arc::<str>::from(field)].into();
        forms.slot_excluding(&rewritten)
    };
    let [first, second, again] = [without("date"), without("message-id"), without("date")];
    assert!(Arc::ptr_eq(&first, &again), "a form is signed twice");
    assert!(!Arc::ptr_eq(&first, &second), "two forms share a signature");
}

/// The delivery node gets all four DSN parameters for the next hop, and a bounce quotes ENVID and
/// ORCPT.
pub fn dsn_parameters_are_passed_on_and_reported() {
    let of_message = MessageDsn {
        returned: Some(ReturnContent::Header),
        envid: "order-17".into(),
    };
    let of_recipient = RecipientDsn {
        notify: Some(Notify {
            failure: true,
            ..Notify::default()
        }),
        original: "rfc822;alias@d0.example".into(),
    };
    let mut facts = message(1, 1);
    facts.dsn = Some(Arc::new(of_message.clone()));
    facts.items[0].dsn = vec![(0, Arc::new(of_recipient.clone()))];
    let mut shard = Shard::with_leased_message(facts);

    let handout = shard.handout(0);
    let passed = handout
        .message
        .as_ref()
        .and_then(|facts| facts.dsn.as_ref());
    assert_eq!(
        passed.map(MessageDsn::from),
        Some(of_message),
        "RET and ENVID are not passed on"
    );
    let passed = handout.recipients[0].dsn.as_ref();
    assert_eq!(
        passed.map(RecipientDsn::from),
        Some(of_recipient),
        "NOTIFY and ORCPT are not passed on"
    );

    shard.settle_item(0, &reply(550));
    shard.advance(2);
    let text = &shard.queued_dsns[0].text;
    assert!(text.contains("order-17"), "the report lacks ENVID");
    assert!(text.contains("alias@d0.example"), "the report lacks ORCPT");
}
