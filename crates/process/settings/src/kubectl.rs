//! Flags of the kubectl plugin.

use std::path::PathBuf;

use clap::Args;

/// Selects a relay on Kubernetes and the credentials to use. When run as `kubectl-postroad`, every
/// command has these flags.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub struct Kube {
    /// Namespace of the relay [default: the namespace of the kubeconfig context]
    #[arg(short, long, value_name = "NAME")]
    pub namespace: Option<String>,
    /// Name of the RelayCluster [default: the only one in the namespace]
    #[arg(long, value_name = "NAME")]
    pub relay: Option<String>,
    /// Access only the mail of the tenant NAMESPACE. Requires RBAC permissions on the RelayDomains
    /// in that namespace. --service-account then refers to a ServiceAccount in that namespace
    #[arg(long, value_name = "NAMESPACE")]
    pub as_tenant: Option<String>,
    /// Name of the kubeconfig context to use [default: the current context]
    #[arg(long, value_name = "NAME")]
    pub context: Option<String>,
    /// Path to the kubeconfig file [default: same as kubectl]
    #[arg(long, value_name = "FILE")]
    pub kubeconfig: Option<String>,
    /// Bearer token for the API server and the operator [default: the token in the kubeconfig]
    #[arg(long, value_name = "TOKEN")]
    pub token: Option<String>,
    /// Access the queue as this ServiceAccount in the relay's namespace, using a token from
    /// `kubectl create token`
    #[arg(long, value_name = "NAME")]
    pub service_account: Option<String>,
    /// Namespace of the operator [default: postroad-system]
    #[arg(long, env = "POSTROAD_OPERATOR_NAMESPACE", value_name = "NAME")]
    pub operator_namespace: Option<String>,
}

/// `kubectl postroad bundle`.
#[derive(Debug, Args)]
pub struct Bundle {
    #[command(flatten)]
    pub kube: Kube,
    /// Archive file to create; must not already exist
    #[arg(long, default_value = "postroad-bundle.tar.gz", value_name = "FILE")]
    pub out: PathBuf,
    /// Number of lines to include from the end of each log
    #[arg(long, default_value_t = 10_000, value_name = "N")]
    pub tail: u32,
}
