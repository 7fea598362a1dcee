//! Tests chunked messages whose leading header fields (the head) are stored separately from the
//! rest of the content.

use super::*;

/// For a chunked message, the append request carries only the leading header fields. Sending those
/// as the whole body would fail the digest check and delay the mail.
#[test]
fn a_body_that_came_in_chunks_is_read_from_the_log() {
    let mut harness = LeaderHarness::new();
    harness.open_session(1);
    let message = Ulid::from_parts(START_WALL_MS, 1 << 8);
    let (head, content) = (b"Received: x\r\n", b"Subject: y\r\n\r\n");
    harness.send_append(AppendOperation::Chunk {
        message,
        seq: 0,
        data: Bytes::from_static(content),
    });
    harness.apply_proposals();
    let facts = MessageEnvelope {
        size: (head.len() + content.len()) as u64,
        chunks: 1,
        head: Some(message::PrependedHeaderDigest {
            size: head.len() as u32,
            digest: message::Digest::compute(head),
        }),
        ..sample_envelope(message, content)
    };
    harness.send_append(AppendOperation::Message {
        facts: Box::new(facts),
        body: Bytes::from_static(head),
    });
    harness.apply_proposals();
    harness.run_and_apply();
    let out: Vec<_> = harness.out.events.iter().map(|(_, out)| out).collect();
    assert!(
        matches!(out[..], [OutgoingLeaseMessage::Read { .. }]),
        "{out:?}"
    );
}
