//! Tests for next hops that advertise CHUNKING, whether or not it works.

use proto::v1::Verdict;

use crate::support::TestEnv;
use crate::support::remote::{Action, Remote, say};

const BODY: &str = "Subject: x\r\n\r\n.\r\n..body\r\n";

/// Starts `a.test`, which advertises CHUNKING and performs `at_bdat` on each BDAT.
async fn chunking_host(world: &mut TestEnv, at_bdat: Action) -> Remote {
    let script = move |verb: &str, _| match verb {
        "EHLO" => say("250-remote.test\r\n250-PIPELINING\r\n250-CHUNKING\r\n250 8BITMIME"),
        "BDAT" => at_bdat.clone(),
        _ => Action::Normal,
    };
    world.domain("a.test", script).await
}

#[tokio::test]
async fn content_goes_with_bdat_where_that_is_announced() {
    let mut world = TestEnv::new().await;
    let remote = chunking_host(&mut world, Action::Normal).await;
    let node = world.node(world.config()).await;
    let large = format!("{BODY}{}", ".123456789\r\n".repeat(200_000));
    for body in [BODY.to_owned(), large] {
        let id = world.queue.append("a.test", &["a"], body.clone());
        assert_eq!(
            world.queue.results(id, 0).await[0].verdict(),
            Verdict::Delivered
        );
        assert!(remote.taken().last().unwrap().body == body.as_bytes());
    }
    assert_eq!(remote.count("DATA"), 0);
    node.shut_down().await;
}

#[tokio::test]
async fn rejected_bdat_falls_back_to_data_in_same_attempt() {
    let mut world = TestEnv::new().await;
    let remote = chunking_host(&mut world, say("502 5.5.1 unknown command")).await;
    let node = world.node(world.config()).await;
    for _ in 0..2 {
        let id = world.queue.append("a.test", &["a"], BODY);
        let results = world.queue.results(id, 0).await;
        assert_eq!(results[0].verdict(), Verdict::Delivered, "{results:?}");
    }
    assert_eq!(
        (
            remote.count("BDAT"),
            remote.count("DATA"),
            remote.taken().len()
        ),
        (1, 2, 2)
    );
    node.shut_down().await;
}

#[tokio::test]
async fn bdat_timeout_falls_back_to_data_on_next_attempt() {
    let mut world = TestEnv::new().await;
    let remote = chunking_host(&mut world, Action::Hang).await;
    let node = world.node(world.config()).await;
    let id = world.queue.append("a.test", &["a"], BODY);
    let results = world.queue.results(id, 0).await;
    assert!(results[0].ambiguous, "{results:?}");
    world.queue.retry_deferred(id, &results);
    assert_eq!(
        world.queue.results(id, 1).await[0].verdict(),
        Verdict::Delivered
    );
    assert_eq!((remote.count("BDAT"), remote.count("DATA")), (1, 1));
    node.shut_down().await;
}

#[tokio::test]
async fn a_refusal_of_the_message_is_final_with_bdat_too() {
    let mut world = TestEnv::new().await;
    let remote = chunking_host(&mut world, say("554 5.6.0 malformed content")).await;
    let node = world.node(world.config()).await;
    let id = world.queue.append("a.test", &["a"], BODY);
    assert_eq!(
        world.queue.results(id, 0).await[0].verdict(),
        Verdict::Failed
    );
    assert_eq!(remote.count("DATA"), 0);
    node.shut_down().await;
}
