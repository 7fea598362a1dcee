//! Checks that the metadata added in state machine version 4 reaches a delivery node: the digest of
//! the message head (its first bytes, which are stored separately), each queue item's tenant, class
//! and principal, and DSN parameters.

use std::sync::Arc;

use bytes::Bytes;
use leader::AppendOperation;
use lease::signature_sharing::{RewrittenFields, SharedSignatureCache, SignatureScope};
use message::{
    Digest, DsnNotifyFlags, MessageDsnParams, PrependedHeaderDigest, RecipientDsnParams,
    ReturnContent, Ulid,
};
use proto::v1;
use proto::v1::append_request::What;
use queue::{MailOwner, MessageEnvelope};

use super::shard::{ShardFixture, result_for_reply_code, sample_envelope, sample_message_bytes};

/// The test message's first header field. It serves as the message head: the leading bytes that the
/// queue stores and checksums separately.
const MESSAGE_HEAD: &[u8] = b"Subject: figures\r\n";

fn message_with_head() -> MessageEnvelope {
    MessageEnvelope {
        head: Some(PrependedHeaderDigest {
            size: MESSAGE_HEAD.len() as u32,
            digest: Digest::compute(MESSAGE_HEAD),
        }),
        digest: Digest::compute(&sample_message_bytes()[MESSAGE_HEAD.len()..]),
        ..sample_envelope(1, 1)
    }
}

/// Flips a bit in the first byte.
fn with_first_bit_flipped(data: &[u8]) -> Bytes {
    let mut data = data.to_vec();
    data[0] ^= 1;
    data.into()
}

/// Checks that an append is rejected before it reaches the log if its message head (the leading
/// bytes, which have their own digest) is corrupt, for both inline and chunked content.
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
    for (chunks, data) in [
        (0, sample_message_bytes()),
        (1, Bytes::from_static(MESSAGE_HEAD)),
    ] {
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
            AppendOperation::from_wire(Some(What::Append(v1::AppendMessage {
                facts,
                body,
                is_reserved: false,
            })))
        };
        assert!(
            append(with_first_bit_flipped(&data)).is_err(),
            "a damaged head is accepted"
        );
        append(data).expect("an intact head is refused");
    }
}

/// Checks that the digests sent with a leased queue item let a delivery node detect corruption in
/// the message head (the leading bytes, which have their own digest).
pub fn leased_item_has_a_digest_for_each_part() {
    let shard = ShardFixture::with_leased_message(message_with_head());
    let facts = shard.first_handout_for_item(0).message.as_ref();
    let digest = facts.and_then(proto::body_digest).expect("valid digests");
    assert!(
        digest.matches(&sample_message_bytes()),
        "an intact body counts as damaged"
    );
    assert!(
        !digest.matches(&with_first_bit_flipped(&sample_message_bytes())),
        "a damaged head is sent"
    );
}

/// Checks that queue items share a DKIM signature only if they have the same message, the same
/// tenant and authenticated principal, and the same set of header fields that the next hop
/// rewrites.
pub fn signature_is_scoped_to_message_owner_and_rewritten_fields() {
    let mut facts = sample_envelope(4, 1);
    for (number, tenant) in [(1, "first"), (2, "first"), (3, "second")] {
        facts.items[number].owner = Some(Arc::new(MailOwner {
            tenant: tenant.into(),
            class: "first".into(),
            principal: "account".into(),
        }));
    }
    let (id, other) = (facts.message, Ulid::from_parts(1, 1));
    let shard = ShardFixture::with_leased_message(facts);
    let scope = |id, number| SignatureScope::for_handout(id, shard.first_handout_for_item(number));
    let signed = scope(id, 1);
    assert_eq!(signed, scope(id, 2), "a message is signed twice");
    assert_ne!(signed, scope(id, 0), "mail without a principal is signed");
    assert_ne!(signed, scope(id, 3), "two tenants share a signature");
    assert_ne!(signed, scope(other, 1), "two messages share a signature");

    let mut forms = SharedSignatureCache::<String>::default();
    let mut without = |field: &str| {
        let rewritten: RewrittenFields = vec![Arc::<str>::from(field)].into();
        forms.entry_excluding_fields(&rewritten)
    };
    let [first, second, again] = [without("date"), without("message-id"), without("date")];
    assert!(Arc::ptr_eq(&first, &again), "a form is signed twice");
    assert!(!Arc::ptr_eq(&first, &second), "two forms share a signature");
}

/// The delivery node gets all four DSN parameters for the next hop, and a bounce quotes ENVID and
/// ORCPT.
pub fn dsn_parameters_are_passed_on_and_reported() {
    let of_message = MessageDsnParams {
        returned: Some(ReturnContent::Header),
        envid: "order-17".into(),
    };
    let of_recipient = RecipientDsnParams {
        notify: Some(DsnNotifyFlags {
            failure: true,
            ..DsnNotifyFlags::default()
        }),
        original: "rfc822;alias@d0.example".into(),
    };
    let mut facts = sample_envelope(1, 1);
    facts.dsn = Some(Arc::new(of_message.clone()));
    facts.items[0].dsn = vec![(0, Arc::new(of_recipient.clone()))];
    let mut shard = ShardFixture::with_leased_message(facts);

    let handout = shard.first_handout_for_item(0);
    let passed = handout
        .message
        .as_ref()
        .and_then(|facts| facts.dsn.as_ref());
    assert_eq!(
        passed.map(MessageDsnParams::from),
        Some(of_message),
        "RET and ENVID are not passed on"
    );
    let passed = handout.recipients[0].dsn.as_ref();
    assert_eq!(
        passed.map(RecipientDsnParams::from),
        Some(of_recipient),
        "NOTIFY and ORCPT are not passed on"
    );

    shard.settle_item(0, &result_for_reply_code(550));
    shard.advance_seconds(2);
    let text = &shard.queued_dsns[0].text;
    assert!(text.contains("order-17"), "the report lacks ENVID");
    assert!(text.contains("alias@d0.example"), "the report lacks ORCPT");
}
