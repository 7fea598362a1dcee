//! Tests the client against scripted queue nodes: redirects, broken streams, timeouts and 10,000
//! concurrent appends.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use proto::v1::{
    AppendOutcome, ItemRef, Keepalive, LeaseHello, LeaseRequest, SettleOutcome as Wire,
    SettleRequest, lease_event, lease_request,
};
use proto::{Ulid, ulid_bytes};
use rpc::{AppendResult, CallError, Role, SettleOutcome};
use test_support::{DEADLINE, eventually};

use crate::support::{
    ScriptedResponse, TestCa, bind_loopback, sample_append_operation, single_shard_topology,
    start_fake_node, start_fake_node_on_listener, unused_address,
};

const RESPOND_CREATED: ScriptedResponse = ScriptedResponse::Append(AppendOutcome::Created);

fn message_id(n: u128) -> Ulid {
    Ulid::from_parts(1_700_000_000_000, n)
}

#[tokio::test]
async fn a_redirect_is_followed() {
    let pki = TestCa::new("mail");
    let leader = start_fake_node(
        pki.node_tls(Role::Queue, "2"),
        |_| single_shard_topology("", 1, &[]),
        |_, _| RESPOND_CREATED,
    )
    .await;
    let hint = leader.address.clone();
    // The first node advertises itself as leader, but redirects requests.
    let first = start_fake_node(
        pki.node_tls(Role::Queue, "1"),
        |me| single_shard_topology(me, 1, &[me]),
        move |_, _| ScriptedResponse::Redirect(hint.clone()),
    )
    .await;
    let client = pki.queue_client(Role::Edge, &[&first.address], DEADLINE);
    let view = client.wait_for_topology(DEADLINE).await.unwrap();
    assert_eq!(view.shard_leader_address(0), Some(first.address.as_str()));

    let body = Bytes::from_static(b"Subject: hello\r\n\r\n");
    assert_eq!(
        client
            .append(0, sample_append_operation(message_id(1), &body))
            .await,
        AppendResult::Created
    );
    assert_eq!(
        (
            first.request_count_for(message_id(1)),
            leader.request_count_for(message_id(1))
        ),
        (1, 1)
    );
}

#[tokio::test]
async fn a_stream_broken_after_the_write_is_retried_with_the_same_id() {
    let pki = TestCa::new("mail");
    let node = start_fake_node(
        pki.node_tls(Role::Queue, "1"),
        |me| single_shard_topology(me, 1, &[me]),
        |_, nth| match nth {
            0 => ScriptedResponse::AbortStream,
            1 => ScriptedResponse::Append(AppendOutcome::Busy),
            _ => ScriptedResponse::Append(AppendOutcome::AlreadyQueued),
        },
    )
    .await;
    let client = pki.queue_client(Role::Edge, &[&node.address], DEADLINE);
    client.wait_for_topology(DEADLINE).await.unwrap();
    let outcome = client
        .append(
            0,
            sample_append_operation(message_id(7), &Bytes::from_static(b"x")),
        )
        .await;
    assert_eq!(outcome, AppendResult::AlreadyQueued);
    assert_eq!(node.request_count_for(message_id(7)), 3);
}

#[tokio::test]
async fn final_outcomes_are_not_retried() {
    use AppendOutcome::*;
    let pki = TestCa::new("mail");
    let script = |id: Ulid, _| {
        ScriptedResponse::Append(
            [Full, Conflict, Stale, UploadGone, ChunkStored, Invalid][id.random() as usize],
        )
    };
    let node = start_fake_node(
        pki.node_tls(Role::Queue, "1"),
        |me| single_shard_topology(me, 1, &[me]),
        script,
    )
    .await;
    let client = pki.queue_client(Role::Edge, &[&node.address], DEADLINE);
    let expected = [
        AppendResult::Full,
        AppendResult::Conflict,
        AppendResult::Stale,
        AppendResult::UploadGone,
        AppendResult::ChunkStored,
        AppendResult::Invalid(String::new()),
    ];
    for (n, expected) in (0..).zip(expected) {
        assert_eq!(
            client
                .append(0, sample_append_operation(message_id(n), &Bytes::new()))
                .await,
            expected
        );
        assert_eq!(node.request_count_for(message_id(n)), 1);
    }
}

#[tokio::test]
async fn timeout_reports_whether_the_outcome_is_unknown() {
    let pki = TestCa::new("mail");
    let short = Duration::from_millis(700);
    // Behavior by message ID: 1 is never answered, 2 is created, and 3 breaks the stream once and
    // then always gets `NotLeader`.
    let node = start_fake_node(
        pki.node_tls(Role::Queue, "1"),
        |me| single_shard_topology(me, 1, &[me]),
        |id, nth| match (id.random(), nth) {
            (1, _) => ScriptedResponse::Nothing,
            (2, _) => RESPOND_CREATED,
            (_, 0) => ScriptedResponse::AbortStream,
            _ => ScriptedResponse::Redirect(String::new()),
        },
    )
    .await;
    let client = pki.queue_client(Role::Edge, &[&node.address], DEADLINE);
    client.wait_for_topology(DEADLINE).await.unwrap();
    let ask = |n, timeout| {
        client.append_within(
            0,
            sample_append_operation(message_id(n), &Bytes::new()),
            timeout,
        )
    };
    // On an open stream, a request is written at once.
    assert_eq!(ask(2, DEADLINE).await, AppendResult::Created);
    assert_eq!(
        ask(1, short).await,
        AppendResult::TimedOut { unknown: true }
    );
    assert_eq!(
        ask(3, short).await,
        AppendResult::TimedOut { unknown: true }
    );

    let unconnected_client =
        TestCa::new("mail").queue_client(Role::Edge, &[&unused_address().await], short);
    let outcome = unconnected_client
        .append(0, sample_append_operation(message_id(4), &Bytes::new()))
        .await;
    assert_eq!(outcome, AppendResult::TimedOut { unknown: false });
    eventually("a connection error", || {
        unconnected_client
            .current_topology()
            .connection_error()
            .map(drop)
    })
    .await;
    let error = unconnected_client
        .wait_for_topology(Duration::ZERO)
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("cannot connect to 127.0.0.1"),
        "{error}"
    );
}

#[tokio::test]
async fn pending_request_moves_to_new_leader() {
    let pki = TestCa::new("mail");
    let new = start_fake_node(
        pki.node_tls(Role::Queue, "2"),
        |_| single_shard_topology("", 1, &[]),
        |_, _| RESPOND_CREATED,
    )
    .await;
    let old = start_fake_node(
        pki.node_tls(Role::Queue, "1"),
        |me| single_shard_topology(me, 1, &[me]),
        |_, _| ScriptedResponse::Nothing,
    )
    .await;
    let client = pki.queue_client(Role::Edge, &[&old.address], DEADLINE);
    client.wait_for_topology(DEADLINE).await.unwrap();
    let body = Bytes::new();
    let mut append =
        std::pin::pin!(client.append(0, sample_append_operation(message_id(1), &body)));
    loop {
        tokio::select! {
            outcome = &mut append => panic!("nobody answered, and yet {outcome:?}"),
            () = tokio::time::sleep(Duration::from_millis(5)) => {}
        }
        if old.request_count_for(message_id(1)) == 1 {
            break;
        }
    }
    old.topology.send_replace(single_shard_topology(
        &new.address,
        2,
        &[&old.address, &new.address],
    ));
    assert_eq!(append.await, AppendResult::Created);
    assert_eq!(new.request_count_for(message_id(1)), 1);
}

#[tokio::test]
async fn topology_comes_from_the_next_node_when_the_first_is_down() {
    let pki = TestCa::new("mail");
    let node = start_fake_node(
        pki.node_tls(Role::Queue, "1"),
        |me| single_shard_topology(me, 1, &[me]),
        |_, _| RESPOND_CREATED,
    )
    .await;
    let client = pki.queue_client(
        Role::Edge,
        &[
            &unused_address().await,
            &node.address,
            &unused_address().await,
        ],
        DEADLINE,
    );
    let view = client.wait_for_topology(DEADLINE).await.unwrap();
    assert_eq!(view.shard_leader_address(0), Some(node.address.as_str()));
    assert!(view.cluster_time_ms(std::time::Instant::now()) >= Some(1_700_000_000_000));
}

#[tokio::test]
async fn settle_retries_until_there_is_an_outcome() {
    let pki = TestCa::new("mail");
    let node = start_fake_node(
        pki.node_tls(Role::Queue, "1"),
        |me| single_shard_topology(me, 1, &[me]),
        |_, nth| match nth {
            0 => ScriptedResponse::AbortStream,
            1 => ScriptedResponse::Redirect(String::new()),
            2 => ScriptedResponse::Settle(Wire::Busy),
            3 => ScriptedResponse::Settle(Wire::Unknown),
            _ => ScriptedResponse::Settle(Wire::Fenced),
        },
    )
    .await;
    // Use a 1 ms append deadline to show that it does not apply to settle (delivery result)
    // requests.
    let client = pki.queue_client(Role::Delivery, &[&node.address], Duration::from_millis(1));
    client.wait_for_topology(DEADLINE).await.unwrap();
    let item = Some(ItemRef {
        message: ulid_bytes(message_id(1)),
        number: 0,
    });
    let request = SettleRequest {
        item,
        token: 3,
        ..SettleRequest::default()
    };
    assert_eq!(client.settle(request).await, SettleOutcome::Fenced);
    assert_eq!(node.request_count_for(message_id(1)), 5);
}

#[tokio::test]
async fn fetch_returns_body_from_leader_or_gone_error() {
    let pki = TestCa::new("mail");
    let leader = start_fake_node(
        pki.node_tls(Role::Queue, "2"),
        |_| single_shard_topology("", 1, &[]),
        |id, _| match id.random() {
            1 => RESPOND_CREATED,
            _ => ScriptedResponse::Nothing,
        },
    )
    .await;
    let hint = leader.address.clone();
    let first = start_fake_node(
        pki.node_tls(Role::Queue, "1"),
        |me| single_shard_topology(me, 1, &[me]),
        move |_, _| ScriptedResponse::Redirect(hint.clone()),
    )
    .await;
    let client = pki.queue_client(Role::Delivery, &[&first.address], DEADLINE);
    client.wait_for_topology(DEADLINE).await.unwrap();
    assert_eq!(
        client
            .fetch_body_range(0, message_id(1), 0, 1 << 20)
            .await
            .unwrap()
            .len(),
        1 << 20
    );
    assert!(matches!(
        client.fetch_body_range(0, message_id(2), 0, 10).await,
        Err(CallError::Gone)
    ));
}

#[tokio::test]
async fn lease_stream_is_bidirectional() {
    let pki = TestCa::new("mail");
    let node = start_fake_node(
        pki.node_tls(Role::Queue, "1"),
        |me| single_shard_topology(me, 1, &[me]),
        |_, _| ScriptedResponse::Nothing,
    )
    .await;
    let client = pki.queue_client(Role::Delivery, &[&node.address], DEADLINE);
    let (ask, events) = client
        .open_lease_stream(&node.address, LeaseHello::default())
        .await
        .unwrap();
    for sequence in 0..100 {
        let what = lease_request::What::Keepalive(Keepalive {
            shard: 0,
            session: 5,
            sequence,
        });
        ask.send(LeaseRequest { what: Some(what) }).await.unwrap();
    }
    drop(ask);
    let received: Vec<_> = events.collect().await;
    let sequences: Vec<u64> = received
        .into_iter()
        .map(|event| match event.unwrap().what {
            Some(lease_event::What::KeptAlive(kept)) => kept.sequence,
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(sequences, (0..100).collect::<Vec<_>>());
}

#[tokio::test]
async fn ten_thousand_appends_are_answered_out_of_order() {
    let pki = TestCa::new("mail");
    let (listener, address) = bind_loopback().await;
    // Outcomes vary by message, so that a mismatched response is detected.
    let outcome = |id: Ulid| match id.random() % 3 {
        0 => AppendOutcome::Created,
        1 => AppendOutcome::AlreadyQueued,
        _ => AppendOutcome::Full,
    };
    let script = move |id: Ulid, _| ScriptedResponse::Late(outcome(id));
    let node = start_fake_node_on_listener(
        listener,
        address,
        pki.node_tls(Role::Queue, "1"),
        |me| single_shard_topology(me, 1, &[me]),
        script,
    );
    let client = pki.queue_client(Role::Edge, &[&node.address], DEADLINE);
    client.wait_for_topology(DEADLINE).await.unwrap();
    let body = Bytes::from(vec![b'x'; 1024]);
    let appends = (0..10_000u128).map(|n| {
        let (client, body) = (&client, &body);
        async move {
            (
                n,
                client
                    .append(0, sample_append_operation(message_id(n), body))
                    .await,
            )
        }
    });
    let results: Vec<_> = futures::stream::iter(appends)
        .buffer_unordered(2_000)
        .collect()
        .await;
    assert_eq!(results.len(), 10_000);
    for (n, result) in results {
        let expected = [
            AppendResult::Created,
            AppendResult::AlreadyQueued,
            AppendResult::Full,
        ];
        assert_eq!(result, expected[(n % 3) as usize], "message {n}");
    }
}

#[tokio::test]
async fn cancelled_append_does_not_break_the_stream() {
    let pki = TestCa::new("mail");
    let node = start_fake_node(
        pki.node_tls(Role::Queue, "1"),
        |me| single_shard_topology(me, 1, &[me]),
        |id, _| match id.random() {
            1 => ScriptedResponse::Nothing,
            _ => RESPOND_CREATED,
        },
    )
    .await;
    let client = pki.queue_client(Role::Edge, &[&node.address], DEADLINE);
    client.wait_for_topology(DEADLINE).await.unwrap();
    let dropped = client.append(0, sample_append_operation(message_id(1), &Bytes::new()));
    assert!(
        tokio::time::timeout(Duration::from_millis(50), dropped)
            .await
            .is_err()
    );
    assert_eq!(
        client
            .append(0, sample_append_operation(message_id(2), &Bytes::new()))
            .await,
        AppendResult::Created
    );
}
