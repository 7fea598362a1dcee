//! Keeps the gateway reachable for a long-running command. Reopens the port-forward when it ends,
//! and replaces the token when the gateway rejects it.

use std::convert::Infallible;
use std::time::Duration;

use rpc::client::GatewayConnection;
use rpc::{CallError, QueueClient};
use terminal::Failure;
use tokio::time::sleep;

use super::cluster::KubectlCluster;
use super::token;
use super::tunnel::Tunnel;

/// Delay between attempts to reopen the port-forward. Each makes a few API server requests.
const TUNNEL_REOPEN_DELAY: Duration = Duration::from_secs(3);
/// Interval between token checks, and so roughly how long an expired token stays in use.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Delay after a token renewal. Limits how often a user with revoked permissions is asked to log
/// in.
const DELAY_AFTER_TOKEN_RENEWAL: Duration = Duration::from_secs(60);

pub struct TunnelAndTokenRenewer<'a> {
    pub cluster: &'a KubectlCluster,
    pub gateway: &'a GatewayConnection,
    pub client: &'a QueueClient,
    /// Whether the first token was the user's own. A renewal never switches to a ServiceAccount,
    /// which may have more permissions.
    pub is_own_token: bool,
}

impl TunnelAndTokenRenewer<'_> {
    /// Runs `work` while renewing the tunnel and token, then closes the tunnel.
    pub async fn run_with_renewal(
        &self,
        tunnel: Tunnel,
        work: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        let mut tunnel = Some(tunnel);
        let outcome = tokio::select! {
            // Poll `work` first: Ctrl-C also ends kubectl, which should not cause a warning.
            biased;
            outcome = work => outcome,
            never = self.keep_tunnel_open(&mut tunnel) => match never {},
            never = self.keep_token_valid() => match never {},
        };
        if let Some(tunnel) = tunnel {
            tunnel.close().await;
        }
        outcome
    }

    async fn keep_tunnel_open(&self, tunnel: &mut Option<Tunnel>) -> Infallible {
        loop {
            if let Some(open) = tunnel.as_mut() {
                let error = open.wait_until_ended().await;
                // Stop using the old port: another process could bind it and would then receive the
                // token.
                self.gateway
                    .set_port(GatewayConnection::CLOSED_PORT_SENTINEL);
                *tunnel = None;
                eprintln!(
                    "postroad: lost the port-forward to the operator ({error}); reconnecting"
                );
            }
            sleep(TUNNEL_REOPEN_DELAY).await;
            match self.open_tunnel().await {
                Ok(open) => {
                    self.gateway.set_port(open.port);
                    *tunnel = Some(open);
                    eprintln!("postroad: reopened the port-forward to the operator");
                }
                Err(error) => eprintln!("postroad: cannot reopen the port-forward yet: {error}"),
            }
        }
    }

    /// Looks up the operator again, because the previous pod may be gone, and opens a tunnel.
    async fn open_tunnel(&self) -> Result<Tunnel, Failure> {
        Tunnel::open(self.cluster, &self.cluster.find_operator_pod().await?).await
    }

    async fn keep_token_valid(&self) -> Infallible {
        loop {
            sleep(TOKEN_CHECK_INTERVAL).await;
            let refusal = self
                .client
                .admin_client()
                .probe_read_access(GatewayConnection::ANY_NODE_ADDRESS)
                .await;
            if matches!(
                refusal,
                Some(CallError::Declined { .. } | CallError::Forbidden { .. })
            ) {
                if let Err(error) = self.renew_token().await {
                    eprintln!(
                        "postroad: cannot renew the token for the operator's gateway: {error}"
                    );
                }
                sleep(DELAY_AFTER_TOKEN_RENEWAL).await;
            }
        }
    }

    async fn renew_token(&self) -> Result<(), Failure> {
        // This request also makes kubectl refresh an OIDC token in the kubeconfig.
        let operator = self.cluster.find_operator_pod().await?;
        let token = if self.is_own_token {
            let reread = KubectlCluster::new(self.cluster.kube.clone()).await?;
            let token = token::user_token(&reread).await?;
            token.ok_or_else(|| {
                Failure::failed(
                    "the kubeconfig no longer contains a login token; \
             log in to the Kubernetes cluster again",
                )
            })?
        } else {
            token::create(self.cluster, &operator).await?
        };
        self.gateway.set_token(&token).map_err(Failure::failed)
    }
}
