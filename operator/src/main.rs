//! The `postroad-operator` program. It turns Kubernetes resources into nodes, certificates and
//! configuration.
//!
//! ```text
//! settings/         the command line and the environment, with what each namespace may use
//! lease.rs          leader election
//! controllers.rs    sets up the controllers and their watches
//! watch_mapping.rs  maps changes of related objects to reconciles
//! context.rs        state shared by all controllers
//! cluster.rs        RelayCluster: CA, sealing key, image
//! hostname.rs       checks the relay's public hostname
//! pool/             pods, certificates and spec rejections, shared by all pools
//! node_pool/        EdgePool and DeliveryPool: Deployments that drain
//! queue_pool/       QueuePool: operator-managed pods and volumes, one change at a time
//! image.rs          pull policy and architectures of the node image
//! crds.rs          checks which CRDs the API server has
//! index/            a shared cache of watched resources and Secret versions
//! config/           validates RelayDomains and SubmissionAccounts, and distributes them to nodes
//! domain.rs         RelayDomain: ownership verification
//! account.rs        SubmissionAccounts and EventSinks whose cluster does not exist
//! dkim_key/         the lifecycle of DKIM keys, and publishing DNS records
//! network.rs        NetworkPolicies for pools
//! internal_ca/      creates and rotates the CA of a RelayCluster
//! pki.rs            stores certificates in Secrets
//! names.rs          names, labels and annotations
//! template.rs       user-defined pod settings
//! ssa.rs            server-side apply
//! deletion.rs       deletes objects that may already be gone
//! conditions.rs     status conditions
//! error.rs          reconcile errors and retry backoff
//! gitops.rs         keeps Argo CD and Flux from pruning objects without an owner
//! lookup.rs         reads objects whose names come from a spec
//! rbac.rs           the operator's RBAC permissions
//! relays.rs         starts the gateway for kubectl and looks up queues for it
//! fail_point.rs     fail points for tests
//! http.rs           serves health checks and metrics
//! telemetry.rs      logs and metrics; describe.rs has the metric descriptions
//! ```

use std::process::ExitCode;

use anyhow::Context as _;
use clap::{CommandFactory, FromArgMatches};
use kube::runtime::events::{Recorder, Reporter};
use kube::{Client, Resource};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

mod account;
mod cluster;
mod conditions;
mod config;
mod context;
mod controllers;
mod crds;
mod deletion;
mod describe;
mod dkim_key;
mod domain;
#[cfg(test)]
mod domain_tests;
mod error;
mod fail_point;
mod gitops;
mod hostname;
mod http;
mod image;
mod index;
mod internal_ca;
mod lease;
mod lookup;
mod names;
mod network;
mod node_pool;
mod pki;
mod pool;
mod queue_pool;
#[cfg(test)]
mod rbac;
#[cfg(test)]
mod rbac_tests;
mod relays;
mod settings;
mod ssa;
mod telemetry;
mod template;
mod watch_mapping;

use context::ControllerContext;
use error::Error;
use settings::{Cli, Command, Run};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[tokio::main]
async fn main() -> ExitCode {
    let matches = Cli::command()
        .version(env!("POSTROAD_VERSION"))
        .get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let outcome = match cli.command {
        Command::Run(settings) => run(*settings).await,
        Command::Crds => print_crds(),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Errors quote invalid input, which may contain a key.
            eprintln!(
                "postroad-operator: {}",
                keys::redact_keys(&format!("{error:#}"))
            );
            ExitCode::FAILURE
        }
    }
}

/// Prints all CustomResourceDefinitions as a YAML stream of JSON documents.
fn print_crds() -> anyhow::Result<()> {
    for crd in resource::crds() {
        println!("---\n{}", serde_json::to_string_pretty(&crd)?);
    }
    Ok(())
}

async fn run(settings: Run) -> anyhow::Result<()> {
    telemetry::init_logging(settings.log_format);
    // The dependency tree may contain two crypto providers, so rustls needs an explicit choice.
    if rustls::crypto::aws_lc_rs::default_provider()
        .install_default()
        .is_err()
    {
        tracing::warn!("the TLS library was already initialized; no action is needed");
    }
    let metrics = telemetry::start_metrics().context("failed to initialize metrics")?;
    http::serve(settings.admin_listen, metrics).await?;
    let client = Client::try_default().await.context(
        "failed to create a Kubernetes client; run the operator in a pod or set KUBECONFIG",
    )?;
    relays::serve_gateway(&client, &settings).await?;

    let stop = CancellationToken::new();
    stop_on_signals(stop.clone())?;
    // The identity must be unique, even across container restarts in the same pod.
    let me = format!("{}_{}", settings.pod, uuid::Uuid::new_v4());
    let watched = settings.watch_namespace.as_deref();
    let election = lease::LeaderElection::new(client.clone(), &settings.namespace, watched, me);
    let (leading, mut leads) = watch::channel(false);
    // Release the Lease only after all controllers have stopped.
    let controllers_stopped = CancellationToken::new();
    let election = tokio::spawn(election.run(leading, controllers_stopped.clone()));

    let reporter = Reporter {
        controller: "postroad-operator".into(),
        instance: Some(settings.pod.clone()),
    };
    let recorder = Recorder::new(client.clone(), reporter);
    let work = async {
        let won = tokio::select! {
            () = stop.cancelled() => false,
            won = lease::wait_for_leadership(&mut leads) => won,
        };
        if !won {
            // If the election ended before it was won, its task reports the cause.
            return Ok(());
        }
        let with = |index| ControllerContext::new(client.clone(), &settings, recorder, index);
        let namespace = settings.watch_namespace.clone();
        controllers::run(client.clone(), with, namespace, stop.clone()).await
    };
    tokio::select! {
        outcome = work => outcome?,
        // On losing the Lease, stop immediately without finishing running work.
        lost = wait_for_election_end(election.abort_handle(), controllers_stopped.clone()) => lost,
    }
    controllers_stopped.cancel();
    election
        .await
        .context("internal error: the operator's leader election task panicked")??;
    Ok(())
}

/// Waits until the leader election task has exited or the token is cancelled, which signals that
/// the controllers have stopped.
async fn wait_for_election_end(
    election: tokio::task::AbortHandle,
    controllers_stopped: CancellationToken,
) {
    while !election.is_finished() && !controllers_stopped.is_cancelled() {
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    }
}

/// Returns the namespace and name of an object read from the API server.
pub fn namespace_and_name<K: Resource>(object: &K) -> Result<(&str, &str), Error> {
    let meta = object.meta();
    match (meta.namespace.as_deref(), meta.name.as_deref()) {
        (Some(namespace), Some(name)) => Ok((namespace, name)),
        _ => Err(Error::Internal(
            "Kubernetes object has no namespace or name".into(),
        )),
    }
}

/// Starts a graceful shutdown on SIGTERM or SIGINT.
fn stop_on_signals(stop: CancellationToken) -> anyhow::Result<()> {
    let mut terminate =
        signal(SignalKind::terminate()).context("failed to install the SIGTERM handler")?;
    let mut interrupt =
        signal(SignalKind::interrupt()).context("failed to install the SIGINT handler")?;
    tokio::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        tracing::info!("received a termination signal; shutting down");
        stop.cancel();
    });
    Ok(())
}
