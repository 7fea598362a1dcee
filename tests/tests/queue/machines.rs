//! The queue knows on which machine each node runs.

use std::time::Duration;

use harness::queue::{Options, Queue};
use rpc::QueueClient;

async fn wait_for_machines(admin: &QueueClient, expected: [&str; 3]) {
    let mut listed: Vec<String> = Vec::new();
    for _ in 0..150 {
        if let Ok(members) = admin.admin().members().await {
            listed = members.nodes.into_iter().map(|node| node.machine).collect();
        }
        if listed == expected {
            return;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    panic!("the machines are {listed:?}, expected {expected:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_restarts_on_another_machine_is_listed_there() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options {
        replicas: 3,
        machine: "a".into(),
        ..Options::default()
    };
    let mut queue = Queue::start(dir.path(), options).await.unwrap();
    let admin = queue.client("admin").unwrap();
    wait_for_machines(&admin, ["a", "a", "a"]).await;
    queue.stop_node(2).await.unwrap().unwrap();

    queue.options.machine = "b".repeat(254);
    queue.start_node(2).unwrap();
    let refusal = queue
        .wait_for_exit(2)
        .await
        .unwrap()
        .unwrap_err()
        .to_string();
    assert!(refusal.contains("--machine has 254 octets"), "{refusal}");

    queue.options.machine = "b".into();
    queue.start_node(2).unwrap();
    wait_for_machines(&admin, ["a", "b", "a"]).await;
}
