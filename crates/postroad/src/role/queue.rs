//! A queue node, alone or as a part of `up`.

use std::num::NonZeroU64;

use config::process_hostnames;
use data_dir::permissions;
use reputation::monitor;
use rpc::Identity;
use rpc::client::ClientConfig;
use settings::Disk;
use terminal::Failure;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::{ReadinessProbe, Role, bounces, load_certificate, run_single_role};
use crate::queue_config::{ProcessSettings, QueueConfigSource};
use crate::telemetry;

/// Runs `postroad queue`.
pub async fn run_queue(settings: settings::QueueNode) -> Result<(), Failure> {
    let metrics = telemetry::start_metrics(&[queue_node::COUNTERS])?;
    let config_source = match &settings.files {
        Some(dir) => {
            let data = settings.data.as_deref();
            let files = config::watch_files(dir, data, &CancellationToken::new()).await?;
            QueueConfigSource::OwnFiles(files)
        }
        None => QueueConfigSource::Queue,
    };
    let config = queue_config(&settings)?;
    permissions::prepare_data_dir(&config.dir, &permissions::QUEUE_DATA_DIR)?;
    if let QueueConfigSource::OwnFiles(files) = &config_source {
        files.keep_secret_owners_in(&config.dir);
    }
    let process = ProcessSettings {
        name: process_hostnames(settings.mail.hostname.as_deref())?,
        log_addresses: settings.logs.log_addresses,
    };
    let (role, catalog) = start_queue_role(config, process, config_source);
    tokio::spawn(super::watch_block_lists(catalog, None));
    run_single_role(role, settings.admin, metrics).await
}

/// Builds the queue role and starts the node immediately. `config_source` is the source of its
/// config. Also returns that config.
pub fn start_queue_role(
    mut config: queue_node::Config,
    process: ProcessSettings,
    config_source: QueueConfigSource,
) -> (Role, config::CatalogReceiver) {
    let (ready_tx, ready) = watch::channel(false);
    let config_senders = config_source.initialize_node_config(process, &mut config);
    let client = ClientConfig {
        endpoints: vec![config.advertise_client.clone()],
        tls: config.tls.clone(),
        name: config.node.to_string(),
    };
    let probe = ReadinessProbe::from_flag(
        format!("queue {}", config.node),
        ready.clone(),
        "this queue node does not know the leader of at least one shard",
    );
    let stop = CancellationToken::new();
    let (sender, bounced) = mpsc::channel(bounces::PENDING_BOUNCES_MAX);
    config.history.bounces = Some(sender);
    let suppressing =
        bounces::record_bounces(client.clone(), bounced, config_senders.suppression());
    tokio::spawn(stop.clone().run_until_cancelled_owned(suppressing));
    let catalog = config_senders.suppression();
    let address = config.advertise_client.clone();
    let watching = monitor::run(client.clone(), address, config_senders.suppression());
    tokio::spawn(stop.clone().run_until_cancelled_owned(watching));
    let following = config_source.forward_updates(client, ready, config_senders, stop.clone());
    tokio::spawn(stop.clone().run_until_cancelled_owned(following));
    let running = tokio::spawn(queue_node::run(config, stop.clone(), ready_tx));
    let task = Box::pin(async move {
        match running.await {
            Ok(outcome) => outcome.map_err(Failure::failed),
            Err(error) => Err(Failure::failed(error)),
        }
    });
    (Role { probe, stop, task }, catalog)
}

fn queue_config(settings: &settings::QueueNode) -> Result<queue_node::Config, Failure> {
    // Clap has already checked that these flags are present.
    let absent = || Failure::usage("--cluster-id, --node-id, --pki and --data are required");
    let node = settings.node_id.ok_or_else(absent)?;
    let initial = settings.initial_peer_addresses();
    let tls = load_certificate(
        settings.pki.as_deref().ok_or_else(absent)?,
        rpc::Role::Queue,
    )?;
    let identity: Identity = tls.identity();
    if identity.name != node.to_string() {
        return Err(Failure::usage(format!(
            "the certificate in --pki was issued for node {}, but --node-id is {node}",
            identity.name
        )));
    }
    let advertise_peer = settings
        .advertise
        .clone()
        .or_else(|| initial.get(&u64::from(node)).cloned())
        .ok_or_else(|| {
            Failure::usage(format!(
                "--advertise is required because node {node} is not listed in --initial-cluster"
            ))
        })?;
    let advertise_client = settings.advertise_client.clone().unwrap_or_else(|| {
        let host = advertise_peer
            .rsplit_once(':')
            .map_or(advertise_peer.as_str(), |(host, _)| host);
        format!("{host}:{}", settings.listen.port())
    });
    let default_factor = if initial.len() == 1 { 1 } else { 3 };
    Ok(queue_node::Config {
        dir: settings.data.clone().ok_or_else(absent)?,
        node: node.into(),
        cluster_id: settings.cluster_id.ok_or_else(absent)?,
        listen_peer: settings.listen_peer,
        listen_client: settings.listen,
        advertise_peer,
        advertise_client,
        local: Default::default(),
        initial_cluster: initial,
        initial_state: match settings.initial_cluster_state {
            settings::InitialClusterState::New => queue_node::BootstrapMode::New,
            settings::InitialClusterState::Existing => queue_node::BootstrapMode::Existing,
        },
        shards: settings.shards,
        replication_factor: settings.replication_factor.unwrap_or(default_factor),
        tls,
        disk_bytes: disk_limit_bytes(&settings.disk),
        disk_bytes_per_second: disk_bytes_per_second(&settings.disk),
        segment_bytes: segment_bytes(&settings.disk, wal::LogConfig::DEFAULT_SEGMENT_BYTES),
        history: queue_node::HistoryChannels::default(),
        retention: log_retention(&settings.disk),
        retry: watch::channel(queue::retry::RetryPolicy::default()).1,
        report_settings: watch::channel(None).1,
        zone: settings.zone.clone(),
        machine: settings.machine.as_deref().unwrap_or("").trim().to_owned(),
        state_machine: replica::wire::log::STATE_MACHINE_VERSION,
        upgrade_after: queue_node::DEFAULT_UPGRADE_DELAY,
    })
}

/// Returns the disk limit from the flag. `None` means the whole file system.
pub fn disk_limit_bytes(disk: &Disk) -> Option<u64> {
    disk.disk_bytes.map(|bytes| bytes.0)
}

/// Returns the disk throughput limit from the flag, or `None` if the flag is unset or 0.
pub fn disk_bytes_per_second(disk: &Disk) -> Option<NonZeroU64> {
    disk.disk_bytes_per_second
        .and_then(|bytes| NonZeroU64::new(bytes.0))
}

/// Returns the segment size from the flag, or `default`.
pub fn segment_bytes(disk: &Disk, default: u64) -> u64 {
    disk.segment_bytes.map_or(default, |bytes| bytes.0)
}

/// Returns the log retention settings from the flags.
pub fn log_retention(disk: &Disk) -> queue_node::LogRetention {
    let defaults = queue_node::LogRetention::default();
    queue_node::LogRetention {
        log_bytes: disk.retain_log_bytes.map(|bytes| bytes.0),
        silence: disk
            .retain_log_seconds
            .map_or(defaults.silence, std::time::Duration::from_secs),
    }
}
