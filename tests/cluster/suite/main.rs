//! What runs on the real Kubernetes of `tests/cluster/up`. `tests/cluster/run` brings it up, runs these and takes it away.
//!
//! ```text
//! smoke.rs      the image in a bare pod
//! readme.rs     docs/install.md, word for word
//! image.rs      registry, signature, SBOM, OLM bundle, Podman; terminal.rs: a shell with their tools
//! backup.rs     a relay restored from its backup
//! manual.rs     commands of the pages on Kubernetes
//! charts.rs     both charts, both Helms
//! monitoring/   alerts and dashboard in a real Prometheus
//! scale.rs      pools grow and shrink under load
//! maintenance.rs  placement, drains and maintenance windows; volumes.rs: Helm's --wait, a volume that cannot grow
//! trouble.rs    evictions, a lost volume, a killed operator, an API server that is away
//! startup.rs    pods that cannot start, a claim that is deleted under a running node
//! ended.rs      queue pods that the kubelet ended for good
//! upgrade.rs    another image, another public certificate
//! release.rs    from the first release to this one, and back
//! ipv6.rs       dual stack, and IPv6 alone
//! authority.rs  the CA of the relay's own nodes; cert_manager.rs: certificates for clients
//! tenants.rs    who may claim what; sinks.rs: whose events a webhook gets
//! accounts.rs   who logs in, and as whom they send
//! plugin.rs     kubectl postroad: roles and the bundle; console.rs: its web console
//! proxy.rs      who may relay behind a TCP proxy
//! domains.rs    many of them
//! targets.rs    Services as their mail servers
//! signed.rs     DKIM keys, from the making to the end; dkim.rs: a name server and a verifier of others
//! imported.rs   the same with keys that somebody brings along
//! uninstall.rs  what stays when the charts go
//! drain.rs      mail that waits when they go
//! relay.rs      one installation for all of these; traffic.rs: mail that passes meanwhile; smtp.rs: one question;
//!               administrator.rs: a command of `postroad`; operator.rs: the operator's processes
//! machines.rs   further Kubernetes nodes; failure.rs: what a failed test prints
//! ```
//!
//! Each finds the relay as the charts make it, whatever the one before left, so their order does not matter.
//! `tests/cluster/run` gives a new cluster to `release.rs`, to tests whose names begin with `ipv6_only`, and to the test after a failure.

#[path = "accounts.rs"]
mod accounts;
#[path = "administrator.rs"]
mod administrator;
#[path = "authority.rs"]
mod authority;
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
#[path = "domains.rs"]
mod domains;
#[path = "drain.rs"]
mod drain;
#[path = "ended.rs"]
mod ended;
#[path = "failure.rs"]
mod failure;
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
use harness::kubernetes::Kubernetes;

/// Runs a test. On failure, prints the namespace's objects and the operator's logs.
fn with_diagnostics(namespace: &str, test: impl FnOnce(&Kubernetes) -> Result<()>) {
    let cluster = Kubernetes::find().unwrap_or_else(|error| panic!("{error:#}"));
    let error = match catch_unwind(AssertUnwindSafe(|| test(&cluster))) {
        Ok(Ok(())) => return,
        Ok(Err(error)) => format!("{error:#}"),
        Err(_) => "the test panicked; its message is above".to_owned(),
    };
    // Print the error first, because logs are truncated at the end.
    panic!("{error}\n{}", failure::report(&cluster, namespace));
}

/// Runs a test in its own namespace, which is deleted if the test passes.
fn in_namespace(name: &str, test: impl FnOnce(&Kubernetes) -> Result<()>) {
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
