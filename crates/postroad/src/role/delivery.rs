//! A delivery node, alone or as a part of `up`.

use std::net::{IpAddr, SocketAddr};

use config::{CatalogReceiver, ConfigReceivers, process_hostnames};
use data_dir::permissions;
use dns::Resolver;
use futures::future::{FutureExt, OptionFuture, TryFutureExt, try_join};
use rpc::QueueClient;
use settings::NameServers;
use terminal::Failure;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{ReadinessProbe, Role, load_certificate, new_queue_client, node_name, run_single_role};
use crate::telemetry;

/// Runs `postroad delivery`.
pub async fn run_delivery(settings: settings::Delivery) -> Result<(), Failure> {
    let metrics = telemetry::start_metrics(&[delivery::COUNTERS])?;
    let name = node_name(settings.node.name.as_deref());
    let tls = load_certificate(&settings.node.pki, rpc::Role::Delivery)?;
    let stop = CancellationToken::new();
    let queue = new_queue_client(&settings.node, tls, &name)?;
    let files = settings.node.files.as_deref();
    let (pool, role) = (settings.node.pool.as_deref(), rpc::Role::Delivery);
    permissions::prepare_data_dir(&settings.data, &permissions::DELIVERY_DATA_DIR)?;
    let data = Some(&*settings.data);
    let mut config_receivers =
        config::watch_config(files, pool, &queue, settings.seal, data, role, &stop).await?;
    if let Some(name) = settings.delivery_pool {
        config_receivers.catalog = super::follow_delivery_pool(config_receivers.catalog, name);
    }
    let hostname = process_hostnames(settings.mail.hostname.as_deref())?;
    let mut config = delivery::DeliveryNodeConfig::new(name, hostname, settings.data);
    config.own_addresses = settings.own_addresses;
    config.own_names = settings.own_names;
    config.log_addresses = settings.logs.log_addresses;
    config.smtp_port = settings.resolver.smtp_port.unwrap_or(config.smtp_port);
    config.tls_ca = settings.resolver.tls_ca.clone();
    config.federated_token_file = settings.resolver.federated_token_file.clone();
    config.ipv4_only = settings.resolver.ipv4_only;
    config.smart_host_any_certificate = settings.smart_host_any_certificate;
    let resolver = build_resolver(&settings.resolver.name_servers, &config_receivers.catalog)?;
    let role = build_delivery_role(config, queue, resolver, config_receivers);
    run_single_role(role, settings.admin, metrics).await
}

/// Builds the delivery role.
pub fn build_delivery_role(
    mut config: delivery::DeliveryNodeConfig,
    queue: QueueClient,
    resolver: Resolver,
    config_receivers: ConfigReceivers,
) -> Role {
    let ConfigReceivers {
        catalog: declared,
        keys,
        credentials,
    } = config_receivers;
    config.proxies = net::http::ProxyConfig::from_env();
    // One webhook service per process is enough, and a second would overwrite its gauges.
    let webhooks = config
        .further_pool
        .is_none()
        .then(|| webhook::WebhookService {
            node: config.name.clone(),
            queue: queue.clone(),
            resolver: resolver.clone(),
            proxies: config.proxies.clone(),
            tls_ca: config.tls_ca.clone(),
            catalog: declared.clone(),
        });
    let (ready_tx, ready) = watch::channel(false);
    let probe = ReadinessProbe::from_flag(
        "delivery",
        ready,
        "not connected to every queue shard, so some mail cannot be fetched for delivery",
    )
    .with_catalog(declared.clone());
    let stop = CancellationToken::new();
    let shutdown = stop.clone();
    let task = Box::pin(async move {
        let delivering = delivery::run(
            config,
            queue,
            declared,
            resolver,
            keys,
            credentials,
            ready_tx,
            shutdown,
        );
        delivering.await.map_err(Failure::failed)
    });
    let sending = OptionFuture::from(webhooks.map(|service| service.run(stop.clone()))).map(Ok);
    let task = Box::pin(try_join(task, sending).map_ok(drop));
    Role { probe, stop, task }
}

/// Creates a resolver with the name servers from the flags, else the resources, else the system.
/// Follows changes in the resources.
pub fn build_resolver(
    flags: &NameServers,
    declared: &CatalogReceiver,
) -> Result<Resolver, Failure> {
    if !flags.resolver.is_empty() {
        return Resolver::with_name_servers(&flags.resolver).map_err(Failure::failed);
    }
    let servers = |declared: &mut CatalogReceiver| {
        let catalog = declared.borrow_and_update();
        let servers = catalog
            .as_ref()
            .map(|catalog| catalog.dns_servers().to_vec());
        servers.unwrap_or_default()
    };
    let mut declared = declared.clone();
    let mut used = servers(&mut declared);
    let resolver = Resolver::from_system_config();
    resolver.use_name_servers(&used);
    let follows = resolver.clone();
    tokio::spawn(async move {
        while declared.changed().await.is_ok() {
            let now = servers(&mut declared);
            if now == used {
                continue;
            }
            follows.use_name_servers(&now);
            tracing::info!(servers = ?now, "the configured DNS servers changed");
            used = now;
        }
    });
    Ok(resolver)
}

/// Returns the listen addresses at which outgoing mail would loop back. Excludes wildcard
/// addresses, and loopback, where other mail servers may also listen.
pub fn mail_loop_addresses(listen: &[SocketAddr]) -> Vec<IpAddr> {
    let mut own: Vec<IpAddr> = listen
        .iter()
        .map(|address| address.ip())
        .filter(|ip| !ip.is_unspecified() && !ip.is_loopback())
        .collect();
    own.dedup();
    own
}
