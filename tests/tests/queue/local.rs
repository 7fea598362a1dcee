//! Clients in the same process as their queue node, as in `postroad up`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use harness::deliver::lease_and_settle_all_items;
use harness::queue::{InProcessQueueCluster, QueueClusterOptions, append_message};
use harness::wait::hang_timeout;
use parking_lot::Mutex;
use proto::v1;
use rpc::Role;
use rpc::client::{
    AppendResult, InProcessNodeRegistry, InProcessQueueNode, OpenStreamResult, QueueClient,
    RpcMessageStream,
};
use tokio::time::timeout;

/// Forwards calls to the node and records which were made.
struct StreamRecordingNode {
    node: Arc<dyn InProcessQueueNode>,
    opened: Mutex<Vec<&'static str>>,
}

impl InProcessQueueNode for StreamRecordingNode {
    fn open_append_stream(
        &self,
        role: Role,
        to: RpcMessageStream<v1::AppendFrame>,
    ) -> OpenStreamResult<v1::AppendAnswers> {
        self.opened.lock().push("append");
        self.node.open_append_stream(role, to)
    }

    fn open_lease_stream(
        &self,
        role: Role,
        to: RpcMessageStream<v1::LeaseFrame>,
    ) -> OpenStreamResult<v1::LeaseEvents> {
        self.opened.lock().push("lease");
        self.node.open_lease_stream(role, to)
    }

    fn open_settle_stream(
        &self,
        role: Role,
        to: RpcMessageStream<v1::SettleFrame>,
    ) -> OpenStreamResult<v1::SettleAnswers> {
        self.opened.lock().push("settle");
        self.node.open_settle_stream(role, to)
    }

    fn fetch(
        &self,
        role: Role,
        request: v1::FetchRequest,
    ) -> BoxFuture<'_, Result<v1::FetchResponse, tonic::Status>> {
        self.opened.lock().push("fetch");
        self.node.fetch(role, request)
    }
}

async fn append_sample_message(edge: &QueueClient) -> proto::Ulid {
    edge.wait_for_topology(hang_timeout()).await.unwrap();
    let body = Bytes::from_static(b"Subject: local\r\n\r\ntext\r\n");
    let (id, result) = append_message(edge, "someone@example.test", &body).await;
    assert_eq!(result, AppendResult::Created);
    id
}

#[tokio::test(flavor = "multi_thread")]
async fn mail_uses_in_process_streams() {
    let dir = tempfile::tempdir().unwrap();
    let queue = InProcessQueueCluster::start(dir.path(), QueueClusterOptions::default())
        .await
        .unwrap();
    let address = &queue.endpoints()[0];
    let watched = Arc::new(StreamRecordingNode {
        node: queue.local.get(address).unwrap(),
        opened: Mutex::default(),
    });
    let nodes = InProcessNodeRegistry::default();
    let _registered = nodes.register(address, watched.clone());
    let id = append_sample_message(&queue.in_process_client("edge", &nodes).unwrap()).await;
    let delivery = queue.in_process_client("delivery", &nodes).unwrap();
    delivery.wait_for_topology(hang_timeout()).await.unwrap();
    let shard = delivery.current_topology().shard_of_message(id);
    // A message is acknowledged when it is committed, but found only when it is applied.
    let fetch = async {
        loop {
            match delivery.fetch_body_range(shard, id, 9, 5).await {
                Err(rpc::CallError::Gone) => tokio::time::sleep(Duration::from_millis(10)).await,
                result => break result.unwrap(),
            }
        }
    };
    assert_eq!(timeout(hang_timeout(), fetch).await.unwrap(), "local");
    lease_and_settle_all_items(&delivery, 4, 1).await.unwrap();
    let mut opened = watched.opened.lock().clone();
    opened.dedup();
    assert_eq!(opened[..4], ["append", "fetch", "lease", "settle"]);
    let summary = queue
        .client_for_role("admin")
        .unwrap()
        .admin_client()
        .queue_summary(1)
        .await;
    assert_eq!(summary.unwrap().messages, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn in_process_streams_enforce_role_permissions() {
    let dir = tempfile::tempdir().unwrap();
    let queue = InProcessQueueCluster::start(dir.path(), QueueClusterOptions::default())
        .await
        .unwrap();
    let node = queue.local.get(&queue.endpoints()[0]).unwrap();
    let refusals = [
        node.open_append_stream(Role::Delivery, stream::empty().boxed())
            .err(),
        node.open_lease_stream(Role::Edge, stream::empty().boxed())
            .err(),
        node.open_settle_stream(Role::Edge, stream::empty().boxed())
            .err(),
        node.fetch(Role::Edge, v1::FetchRequest::default())
            .await
            .err(),
    ];
    let codes = refusals.map(|refusal| refusal.map(|status| status.code()));
    assert_eq!(codes, [Some(tonic::Code::PermissionDenied); 4]);
}

/// Checks that in-process streams end when their node stops, and that clients reconnect after a
/// restart. An open stream would keep the store in use and leave its client waiting.
#[tokio::test(flavor = "multi_thread")]
async fn streams_end_with_their_node_and_clients_find_it_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut queue = InProcessQueueCluster::start(dir.path(), QueueClusterOptions::default())
        .await
        .unwrap();
    let address = queue.endpoints().remove(0);
    let edge = queue.in_process_client("edge", &queue.local).unwrap();
    append_sample_message(&edge).await;
    let node = queue.local.get(&address).unwrap();
    let silent = stream::pending().boxed();
    let mut answers = node.open_settle_stream(Role::Delivery, silent).unwrap();
    drop(node);

    queue.stop_node(1).await.unwrap().unwrap();
    assert!(queue.local.get(&address).is_none());
    assert!(
        timeout(hang_timeout(), answers.next())
            .await
            .unwrap()
            .is_none()
    );
    queue.start_node(1).unwrap();
    queue.wait_until_ready(1).await.unwrap();
    append_sample_message(&edge).await;
}
