//! Tests the operator's kubectl gateway in front of real queue nodes. Permissions come from a fixed
//! list here; the Kubernetes suite tests them with a real API server.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gateway::{AccessReviewer, QueueLocator, RbacVerb, RelayTarget, Status, User};
use harness::net::free_address;
use harness::queue::{InProcessQueueCluster, QueueClusterOptions, append_message};
use harness::wait::hang_timeout;
use parking_lot::Mutex;
use proto::v1::{AdminAction, ItemFilter};
use rpc::client::GatewayConnection;
use rpc::pki::CertificateAndKey;
use rpc::{AppendResult, CallError, QueueClient};

pub(super) struct FakeKubernetes {
    /// The verbs that alice is allowed on the relay `mail/postroad`.
    verbs: Mutex<Vec<RbacVerb>>,
    nodes: Vec<String>,
    ca: CertificateAndKey,
}

impl FakeKubernetes {
    /// Creates a fake cluster for a queue that was started in `dir`.
    pub(super) fn new(
        dir: &Path,
        queue: &InProcessQueueCluster,
    ) -> anyhow::Result<Arc<FakeKubernetes>> {
        Ok(Arc::new(FakeKubernetes {
            verbs: Mutex::new(vec![RbacVerb::Get]),
            nodes: queue.endpoints(),
            ca: CertificateAndKey {
                certificate: fs::read_to_string(dir.join("ca/ca.crt"))?,
                key: fs::read_to_string(dir.join("ca/ca.key"))?,
            },
        }))
    }
}

#[gateway::async_trait]
impl AccessReviewer for FakeKubernetes {
    async fn authenticate(&self, token: &str) -> Result<Option<User>, Status> {
        Ok(token.strip_prefix("token-of-").map(|name| User {
            username: Some(name.into()),
            ..User::default()
        }))
    }

    async fn allows(
        &self,
        user: &User,
        verb: RbacVerb,
        relay: &RelayTarget,
    ) -> Result<bool, Status> {
        if relay.tenant.is_some() {
            return Ok(user.username == relay.tenant);
        }
        let bound = user.username.as_deref() == Some("alice") && relay.namespace == "mail";
        Ok(bound && self.verbs.lock().contains(&verb))
    }
}

#[gateway::async_trait]
impl QueueLocator for FakeKubernetes {
    async fn find_queue(&self, _: &RelayTarget) -> Result<gateway::QueueEndpoints, Status> {
        let nodes = self.nodes.clone();
        Ok(gateway::QueueEndpoints {
            service: nodes[0].clone(),
            has_node: Box::new(move |address| nodes.iter().any(|node| node == address)),
            ca: self.ca.clone(),
        })
    }
}

#[track_caller]
fn assert_forbidden<T: std::fmt::Debug>(outcome: Result<T, CallError>, reason: &str) {
    let named = matches!(&outcome, Err(CallError::Forbidden { text }) if text.contains(reason));
    assert!(named, "{outcome:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_enforces_roles_and_their_revocation() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let options = QueueClusterOptions {
        replicas: 3,
        ..QueueClusterOptions::default()
    };
    let mut queue = InProcessQueueCluster::start(dir.path(), options).await?;
    let edge = queue.client_for_role("edge")?;
    edge.wait_for_topology(hang_timeout()).await?;
    let (id, outcome) = append_message(
        &edge,
        "bob@example.net",
        &Bytes::from_static(b"Subject: a\r\n\r\nb\r\n"),
    )
    .await;
    assert!(matches!(
        outcome,
        AppendResult::Created | AppendResult::AlreadyQueued
    ));

    let cluster = FakeKubernetes::new(dir.path(), &queue)?;
    let config = gateway::Config {
        reviewer: cluster.clone(),
        directory: cluster.clone(),
        state_dir: dir.path().join("gateway"),
        cache_ttl: Duration::from_millis(500),
    };
    let port = gateway::serve(0, config).await?;
    let client = |relay: &str, token: &str| {
        QueueClient::via_gateway(GatewayConnection::new(port, relay, token).unwrap())
    };

    let alice = client("mail/postroad", "token-of-alice");
    let (admin, all) = (alice.admin_client(), ItemFilter::default());
    for (node, address) in (1_u64..).zip(&cluster.nodes) {
        assert_eq!(admin.node_status(address).await?.node, node);
    }
    // Alice's cached authorization must not apply to another token or relay.
    for (relay, token, reason) in [
        ("mail/postroad", "token-of-bob", "\"bob\" cannot get"),
        ("shop/postroad", "token-of-alice", "\"alice\" cannot get"),
    ] {
        assert_forbidden(
            client(relay, token).admin_client().list_members().await,
            reason,
        );
    }
    let expired = client("mail/postroad", "expired")
        .admin_client()
        .list_members()
        .await;
    assert!(
        matches!(&expired, Err(CallError::Declined { text }) if text.contains("rejected your token")),
        "{expired:?}"
    );
    assert_forbidden(
        admin.node_status(&free_address()?).await,
        "not a queue node",
    );
    alice.config_client().writers_and_nodes().await?;
    assert_forbidden(
        alice.config_client().status().await,
        "is not supported through",
    );
    assert_forbidden(admin.remove_node(3).await, "cannot update");

    let (items, _) = admin.list_queue_items(&all, 10).await?;
    let items = vec![items[0].item.clone().unwrap()];
    let hold = || admin.apply_action(AdminAction::Hold, items.clone(), "somebody else", "");
    assert_forbidden(hold().await, "cannot update");
    cluster.verbs.lock().push(RbacVerb::Update);
    hold().await?;
    assert_eq!(
        admin.list_queue_items(&all, 10).await?.0[0].reason,
        "held by alice"
    );

    // Neither `get` nor `update` allows reading the message.
    let read = async || -> Result<Option<Bytes>, CallError> {
        let reader = alice.open_message_reader(id, String::new()).await?;
        reader.expect("the message is held").next_chunk().await
    };
    assert_forbidden(read().await, "cannot read-content relayclusters");
    cluster.verbs.lock().push(RbacVerb::ReadContent);
    assert_eq!(read().await?.unwrap(), &b"Subject: a\r\n\r\nb\r\n"[..]);

    // The fake grants each user all rights in the namespace with that user's name. The only queued
    // message belongs to the tenant `default`.
    let as_tenant = |user: &str, tenant: &str| {
        let mut gateway =
            GatewayConnection::new(port, "mail/postroad", &format!("token-of-{user}")).unwrap();
        gateway.restrict_to_tenant(tenant).unwrap();
        QueueClient::via_gateway(gateway).admin_client()
    };
    assert_eq!(
        as_tenant("default", "default").queue_summary(0).await?.held,
        1
    );
    assert_eq!(as_tenant("shop", "shop").queue_summary(0).await?.held, 0);
    assert_forbidden(
        as_tenant("shop", "shop").list_members().await,
        "of tenant shop",
    );
    assert_forbidden(
        as_tenant("shop", "default").list_members().await,
        "cannot get relaydomains",
    );
    assert_forbidden(
        client("mail/postroad", "token-of-shop")
            .admin_client()
            .list_members()
            .await,
        "cannot get relayclusters",
    );

    // Revoke all permissions. The client's topology streams are already open, so the gateway itself
    // must end them.
    cluster.verbs.lock().clear();
    let ended = async {
        while !alice
            .current_topology()
            .connection_error()
            .is_some_and(|error| error.contains("cannot get"))
        {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(hang_timeout(), ended).await?;
    assert_forbidden(admin.list_members().await, "cannot get");
    for node in 1..=3 {
        queue.stop_node(node).await??;
    }
    Ok(())
}
