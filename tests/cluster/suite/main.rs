//! Tests on the real Kubernetes cluster of `tests/cluster/up`. `tests/cluster/run` creates the
//! cluster, runs the tests and deletes it.
//!
//! ```text
//! smoke.rs          the image in a bare pod
//! readme.rs         docs/getting-started/kubernetes.md, verbatim
//! image.rs          registry, signature, SBOM, OLM bundle, Podman
//! backup.rs         restoring a relay from a backup
//! manual.rs         the manual's Kubernetes commands
//! charts.rs         both charts, with Helm 3 and Helm 4
//! monitoring/       alerts and the dashboard in a real Prometheus
//! scale.rs          scaling pools under load
//! autoscaling.rs    pools that follow their load, and volumes that grow
//! maintenance.rs    placement, drains and maintenance windows
//! volumes.rs        Helm's --wait, and a volume that cannot grow
//! trouble.rs        evictions, a lost volume, a killed operator, an API server outage
//! startup.rs        pods that cannot start, and a claim deleted while its node runs
//! ended.rs          queue pods that the kubelet terminated permanently
//! upgrade.rs        replacing the image and the public certificate
//! release.rs        upgrade from the first release, and rollback
//! ipv6.rs           dual-stack and IPv6-only clusters
//! authority.rs      the internal CA
//! cert_manager.rs   SMTP server certificates
//! tenants.rs        tenant isolation
//! sinks.rs          which tenants' events a webhook receives
//! accounts.rs       logins and allowed senders
//! http.rs           sending by HTTP with tokens and API keys, and read access
//! plugin.rs         kubectl postroad: roles and the support bundle
//! console.rs        the plugin's web console
//! proxy.rs          relay permissions behind a TCP proxy
//! domains.rs        large numbers of domains
//! aliases.rs        alias files in Secrets
//! targets.rs        Services as delivery targets
//! pools.rs          delivery pools for chosen mail, and block list checks
//! signed.rs         the DKIM key lifecycle
//! external_dns.rs   records published through external-dns
//! dns_owners.rs     which namespace may publish, keep and withdraw records
//! imported.rs       DKIM with user-provided keys
//! uninstall.rs      which objects survive an uninstall
//! drain.rs          uninstalling while mail is queued
//!
//! Helpers:
//! relay.rs          the installation that all tests share
//! terminal.rs       a shell with the tools that the manual uses
//! dkim.rs           a name server and a third-party DKIM verifier
//! traffic.rs        background mail traffic
//! smtp.rs           a minimal SMTP client
//! administrator.rs  runs `postroad` commands
//! operator.rs       inspects and signals the operator's processes
//! machines.rs       adds Kubernetes nodes
//! failure.rs        diagnostics for a failed test
//! ```
//!
//! Each test starts with the relay as the charts install it, whatever the previous test left, so
//! order does not matter. `tests/cluster/run` creates a fresh cluster for `release.rs`, for tests
//! whose names begin with `ipv6_only`, and after a failure.

#[path = "accounts.rs"]
mod accounts;
#[path = "administrator.rs"]
mod administrator;
#[path = "aliases.rs"]
mod aliases;
#[path = "authority.rs"]
mod authority;
#[path = "autoscaling.rs"]
mod autoscaling;
#[path = "backup.rs"]
mod backup;
#[path = "cert_manager.rs"]
mod cert_manager;
#[path = "charts.rs"]
mod charts;
#[path = "console.rs"]
mod console;
#[path = "dkim.rs"]
mod dkim;
#[path = "dns_owners.rs"]
mod dns_owners;
#[path = "domains.rs"]
mod domains;
#[path = "drain.rs"]
mod drain;
#[path = "ended.rs"]
mod ended;
#[path = "external_dns.rs"]
mod external_dns;
#[path = "failure.rs"]
mod failure;
#[path = "http.rs"]
mod http;
#[path = "image.rs"]
mod image;
#[path = "imported.rs"]
mod imported;
#[path = "ipv6.rs"]
mod ipv6;
#[path = "machines.rs"]
mod machines;
#[path = "maintenance.rs"]
mod maintenance;
#[path = "manual.rs"]
mod manual;
#[path = "monitoring/mod.rs"]
mod monitoring;
#[path = "operator.rs"]
mod operator;
#[path = "plugin.rs"]
mod plugin;
#[path = "pools.rs"]
mod pools;
#[path = "proxy.rs"]
mod proxy;
#[path = "readme.rs"]
mod readme;
#[path = "relay.rs"]
mod relay;
#[path = "release.rs"]
mod release;
#[path = "scale.rs"]
mod scale;
#[path = "signed.rs"]
mod signed;
#[path = "sinks.rs"]
mod sinks;
#[path = "smoke.rs"]
mod smoke;
#[path = "smtp.rs"]
mod smtp;
#[path = "startup.rs"]
mod startup;
#[path = "targets.rs"]
mod targets;
#[path = "tenants.rs"]
mod tenants;
#[path = "terminal.rs"]
mod terminal;
#[path = "traffic.rs"]
mod traffic;
#[path = "trouble.rs"]
mod trouble;
#[path = "uninstall.rs"]
mod uninstall;
#[path = "upgrade.rs"]
mod upgrade;
#[path = "volumes.rs"]
mod volumes;

use std::panic::{AssertUnwindSafe, catch_unwind};

use anyhow::Result;
use harness::kubernetes::KubernetesCluster;

/// Runs a test. On failure, prints the namespace's objects and the operator's logs.
fn with_diagnostics(namespace: &str, test: impl FnOnce(&KubernetesCluster) -> Result<()>) {
    let cluster = KubernetesCluster::find_running().unwrap_or_else(|error| panic!("{error:#}"));
    let error = match catch_unwind(AssertUnwindSafe(|| test(&cluster))) {
        Ok(Ok(())) => return,
        Ok(Err(error)) => format!("{error:#}"),
        Err(_) => "the test panicked; its message is above".to_owned(),
    };
    // Print the error first, because logs are truncated at the end.
    panic!(
        "{error}\n{}",
        failure::failure_diagnostics(&cluster, namespace)
    );
}

/// Runs a test in its own namespace, which is deleted if the test passes.
fn run_in_own_namespace(name: &str, test: impl FnOnce(&KubernetesCluster) -> Result<()>) {
    with_diagnostics(name, |cluster| {
        let outcome = test(cluster);
        // After a failure, keep the pods for the diagnostics.
        if outcome.is_ok() {
            cluster.kubectl(&[
                "delete",
                "namespace",
                name,
                "--wait=false",
                "--ignore-not-found",
            ])?;
        }
        outcome
    });
}
