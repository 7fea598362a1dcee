//! Tests bodies whose head is stored separately from their content.

use super::*;

/// The Append's data is only the head. Sending it as the body would fail the digest check and delay
/// the mail.
#[test]
fn a_body_that_came_in_chunks_is_read_from_the_log() {
    let mut world = LeaderHarness::new();
    world.open(1);
    let message = Ulid::from_parts(WALL, 1 << 8);
    let (head, content) = (b"Received: x\r\n", b"Subject: y\r\n\r\n");
    world.send_append(AppendKind::Chunk {
        message,
        seq: 0,
        data: Bytes::from_static(content),
    });
    world.apply();
    let facts = MessageFacts {
        size: (head.len() + content.len()) as u64,
        chunks: 1,
        head: Some(message::HeadDigest {
            size: head.len() as u32,
            digest: message::Digest::compute(head),
        }),
        ..facts(message, content)
    };
    world.send_append(AppendKind::Message {
        facts: Box::new(facts),
        body: Bytes::from_static(head),
    });
    world.apply();
    world.run();
    let out: Vec<_> = world.out.events.iter().map(|(_, out)| out).collect();
    assert!(matches!(out[..], [Outgoing::Read { .. }]), "{out:?}");
}
