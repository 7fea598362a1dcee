//! Tests the automatic publishing of DNS records. The real external-dns runs outside the cluster
//! and writes to Knot with RFC 2136.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, anyhow, ensure};
use harness::child::{Process, run};
use harness::wait::hang_timeout;
use serde_json::{Value, json};
use test_support::knot::UPDATE_KEY;

use crate::dkim::{
    FAST_CLOCK_ANNOTATION, Knot, NAME_SERVER_IP, SigningTestDomain, TEST_HOST_CIDR, with_fast_clock,
};
use crate::traffic::wait_until_accepted_from;
use crate::{operator, smtp};

const DELEGATION_ZONE: &str = "keys.signed.test";
/// On this clock a day takes a second, so keys rotate by themselves every 30 seconds.
const CLOCK_DIVISOR: &str = "86400";
/// Messages that are sent while the previous ones are verified.
const BATCH_MESSAGES: usize = 20;
pub const SPF: &str = "v=spf1 ip4:172.30.0.0/16 -all";
const FOREIGN_DMARC: &str = "_dmarc TXT \"v=DMARC1; p=reject\"\n";

#[test]
#[ignore = "needs the cluster of tests/cluster/up, and builds external-dns once"]
fn external_dns_publishes_a_new_domain_and_its_rotations() {
    with_fast_clock("direct", |domain, unused_server| {
        unused_server.stop();
        let _server = start_name_server(domain, FOREIGN_DMARC);
        let built = build_external_dns(domain)?;
        let cluster = domain.relay.cluster;
        cluster.kubectl(&["delete", "--ignore-not-found", "-f", &crds(&built)])?;
        apply_domain(domain, "Direct")?;
        wait_for_condition(domain, "RecordsPublished", "False ExternalDNSMissing")?;

        let _external_dns = start_external_dns(domain, &built, domain.name)?;
        wait_for_condition(domain, "RecordsPublished", "False RecordConflict")?;
        rotate_under_load(domain, 2)?;
        let dmarc = find_records(domain, "DMARC")?.pop().context("no DMARC")?;
        ensure!(
            dmarc["observed"] == json!(["v=DMARC1; p=reject"]),
            "{dmarc}"
        );

        let spf = "v=spf1 ip4:192.0.2.25 -all";
        let relay = domain.relay;
        patch_dns(domain, &json!({"dmarc": null, "spf": spf}))?;
        wait_for_condition(domain, "RecordsPublished", "True")?;
        wait_for_condition(domain, "DNSReady", "True")?;
        relay.poll_until_ok("the SPF record has changed", hang_timeout(), || {
            let found = domain.resolve_txt(&format!("spf._postroad.{}", domain.name))?;
            ensure!(found == [spf], "{found:?}");
            Ok(())
        })?;

        let active = domain.wait_for_selectors("a key signs", |active| !active.is_empty())?;
        let selector = active.first().context("none signs")?;
        let key = format!("dkimkey/direct-{selector}");
        let revoked = r#"{"spec": {"revoked": true}}"#;
        relay.kubectl(&["patch", &key, "--type=merge", "-p", revoked])?;
        relay.poll_until_ok("the key is withdrawn", hang_timeout(), || {
            let found = domain.resolve_txt(&format!("{selector}._domainkey.{}", domain.name))?;
            ensure!(found == ["v=DKIM1; p="], "{found:?}");
            Ok(())
        })?;
        clean_up(domain, &built)
    });
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up, and builds external-dns once"]
fn external_dns_rotates_keys_behind_cnames_that_are_set_once() {
    with_fast_clock("delegated", |domain, unused_server| {
        unused_server.stop();
        let mut server = start_name_server(domain, "");
        let built = build_external_dns(domain)?;
        let _external_dns = start_external_dns(domain, &built, DELEGATION_ZONE)?;
        apply_domain(domain, "Delegated")?;
        wait_for_condition(domain, "RecordsPublished", "True")?;
        wait_for_condition(domain, "DKIMReady", "False")?;

        let mut lines = Vec::new();
        for purpose in ["DKIM", "DMARC", "SPF", "MX"] {
            for record in find_records(domain, purpose)? {
                let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
                let (name, value) = (text(&record["name"]), text(&record["values"][0]));
                lines.push(if record["type"] == "CNAME" {
                    format!("{name}. CNAME {value}.\n")
                } else {
                    format!("{name}. TXT \"{value}\"\n")
                });
            }
        }
        ensure!(lines.len() == 9, "{lines:?}");
        server.replace_zone(domain.name, &zone_text(&lines.concat()));
        wait_for_condition(domain, "DNSReady", "True")?;
        // The third rotation reuses the first selectors.
        let selectors = rotate_under_load(domain, 3)?;
        let fixed = ["pr1a", "pr1e", "pr2a", "pr2e", "pr3a", "pr3e"];
        ensure!(selectors.iter().eq(fixed), "{selectors:?}");
        clean_up(domain, &built)
    });
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up, and builds external-dns once"]
fn external_dns_keeps_the_cname_of_a_name_that_is_asked_for() {
    with_fast_clock("aliased", |domain, unused_server| {
        unused_server.stop();
        let wildcard = format!("* CNAME web\nweb A {NAME_SERVER_IP}\n");
        let _server = start_name_server(domain, &wildcard);
        let built = build_external_dns(domain)?;
        let _external_dns = start_external_dns(domain, &built, domain.name)?;
        // external-dns deletes only records that it owns, as it does this one.
        let name = format!("bounces.{}", domain.name);
        let target = format!("ns1.{DELEGATION_ZONE}");
        let record = json!({"dnsName": name, "recordType": "CNAME", "targets": [target]});
        let application = json!({
            "apiVersion": "externaldns.k8s.io/v1alpha1", "kind": "DNSEndpoint",
            "metadata": {"name": "application", "namespace": "mail"},
            "spec": {"endpoints": [record]},
        });
        let relay = domain.relay;
        relay.cluster.kubectl_apply(&application.to_string())?;
        let has_cname = || {
            let found = domain.resolve_cname(&name)?;
            ensure!(found == target, "{name} points to `{found}`");
            Ok(())
        };
        relay.poll_until_ok("the CNAME exists", hang_timeout(), has_cname)?;

        apply_domain(domain, "Direct")?;
        // The wildcard does not keep the DKIM and DMARC records from being published.
        domain.wait_for_selectors("both keys sign", |active| active.len() == 2)?;
        let dmarc = format!("_dmarc.{}", domain.name);
        wait_for_txt(domain, &dmarc, &["v=DMARC1; p=none"])?;
        has_cname()?;
        let conflict = format!("False RecordConflict {name} is a CNAME for {target}");
        wait_for_condition(domain, "RecordsPublished", &conflict)?;
        clean_up(domain, &built)
    });
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up, and builds external-dns once"]
fn external_dns_must_publish_the_spf_text_before_dns_is_ready() {
    with_fast_clock("stale", |domain, unused_server| {
        unused_server.stop();
        let _server = start_name_server(domain, "");
        let built = build_external_dns(domain)?;
        let external_dns = start_external_dns(domain, &built, domain.name)?;
        apply_domain(domain, "Direct")?;
        // Rotations would make `DNSReady` false for another reason.
        let annotation = format!("{}=600", FAST_CLOCK_ANNOTATION.0);
        let annotate = ["annotate", "--overwrite", "relaydomain/stale", &annotation];
        domain.relay.kubectl(&annotate)?;
        wait_for_condition(domain, "DNSReady", "True")?;

        drop(external_dns);
        patch_dns(domain, &json!({"spf": "v=spf1 -all"}))?;
        let alias = format!("spf._postroad.{}", domain.name);
        let stale = format!("False RecordMissing DNS record {alias} does not have the expected");
        wait_for_condition(domain, "DNSReady", &stale)?;
        let _external_dns = start_external_dns(domain, &built, domain.name)?;
        wait_for_condition(domain, "DNSReady", "True")?;
        ensure!(domain.resolve_txt(&alias)? == ["v=spf1 -all"]);
        clean_up(domain, &built)
    });
}

/// Merges `dns` into the domain's `outbound.dns`.
fn patch_dns(domain: &SigningTestDomain<'_>, dns: &Value) -> Result<()> {
    let object = format!("relaydomain/{}", domain.resource_name);
    let patch = json!({"spec": {"outbound": {"dns": dns}}}).to_string();
    let arguments = ["patch", &object, "--type=merge", "-p", &patch];
    domain.relay.kubectl(&arguments).map(drop)
}

pub fn wait_for_txt(domain: &SigningTestDomain<'_>, name: &str, expected: &[&str]) -> Result<()> {
    let what = format!("{name} has {expected:?}");
    domain.relay.poll_until_ok(&what, hang_timeout(), || {
        let found = domain.resolve_txt(name)?;
        ensure!(found == expected, "{found:?}");
        Ok(())
    })
}

fn zone_text(records: &str) -> String {
    format!("@ NS ns1\nns1 A {NAME_SERVER_IP}\n{records}")
}

/// Serves the domain's zone, with `records`, and the delegation zone.
pub fn start_name_server(domain: &SigningTestDomain<'_>, records: &str) -> Knot {
    let (own, delegation) = (zone_text(records), zone_text(""));
    let zones = [(domain.name, &*own), (DELEGATION_ZONE, &*delegation)];
    Knot::start_with_updates(NAME_SERVER_IP, 53, &zones, |program| {
        domain.external_server.command_in_netns(program)
    })
}

/// Returns the directory with the program and its CRD.
pub fn build_external_dns(domain: &SigningTestDomain<'_>) -> Result<String> {
    let built = run(&mut domain.relay.cluster.script_command("external-dns/build"))?;
    Ok(built.trim().to_owned())
}

pub fn crds(built: &str) -> String {
    format!("{built}/crds")
}

/// Installs the CRD and starts external-dns, which may write only to `zone`.
pub fn start_external_dns(
    domain: &SigningTestDomain<'_>,
    built: &str,
    zone: &str,
) -> Result<Process> {
    let cluster = domain.relay.cluster;
    cluster.kubectl(&["apply", "--server-side", "-f", &crds(built)])?;
    cluster.poll_until_ok("the CRD is served", hang_timeout(), || {
        cluster.kubectl(&["get", "dnsendpoints", "--all-namespaces"])
    })?;
    let flags = format!(
        "--source=crd --policy=sync --interval=1s --txt-owner-id=test \
         --managed-record-types=CNAME --managed-record-types=MX --managed-record-types=TXT \
         --domain-filter={zone} --provider=rfc2136 --rfc2136-zone={zone} --rfc2136-axfr \
         --rfc2136-host={NAME_SERVER_IP} --rfc2136-port=53 --rfc2136-tsig-secret-alg=hmac-sha256 \
         --rfc2136-tsig-keyname={} --rfc2136-tsig-secret={}",
        UPDATE_KEY.0, UPDATE_KEY.1
    );
    // It logs every TXT record on every pass, so show only its warnings and errors.
    let mut command = Command::new("bash");
    command.args([
        "-c",
        r#"exec "$0" "$@" 2> >(grep --line-buffered -v level=info)"#,
    ]);
    command.arg(format!("{built}/external-dns"));
    command.args(flags.split(' ')).arg("--kubeconfig");
    Process::start("external-dns", command.arg(cluster.dir.join("admin.conf")))
}

/// Restarts the operator with these grants, such as `ZONE=NAMESPACE`.
pub fn allow_zones(domain: &SigningTestDomain<'_>, grants: &str) -> Result<()> {
    operator::restart_with_env(domain.relay, &format!("POSTROAD_DNS_ZONES={grants}"))
}

/// Allows both zones, and creates the RelayDomain, which asks for every kind of record.
fn apply_domain(domain: &SigningTestDomain<'_>, mode: &str) -> Result<()> {
    let relay = domain.relay;
    allow_zones(
        domain,
        &format!("{}=mail,{DELEGATION_ZONE}=tenants-of:mail", domain.name),
    )?;
    domain.delete_old_keys()?;
    let dns = json!({"publishZones": [domain.name], "delegationZone": DELEGATION_ZONE});
    let spec = json!({"access": {"networks": [TEST_HOST_CIDR]}, "dns": dns});
    relay.patch_spec("relaycluster", &spec)?;
    let object = json!({
        "apiVersion": "postroad.dev/v1alpha1", "kind": "RelayDomain",
        "metadata": {
            "name": domain.resource_name, "namespace": "mail",
            "annotations": {FAST_CLOCK_ANNOTATION.0: CLOCK_DIVISOR},
        },
        "spec": {"domain": domain.name, "outbound": {
            "networks": [TEST_HOST_CIDR],
            "dkim": {"rotateAfterDays": 30, "retireAfterDays": 25},
            "returnPath": {"domain": format!("bounces.{}", domain.name)},
            "dns": {
                "mode": mode, "spf": SPF, "dmarc": "v=DMARC1; p=none",
                "returnPath": {"mx": "mx.test", "spf": SPF},
            },
        }},
    });
    relay.cluster.kubectl_apply(&object.to_string())?;
    wait_until_accepted_from(relay, &format!("alice@{}", domain.name), "anna@world.test")
}

fn status_field(domain: &SigningTestDomain<'_>, path: &str) -> Result<String> {
    let object = format!("relaydomain/{}", domain.resource_name);
    domain.relay.get_jsonpath(&object, path)
}

/// Waits until the condition's status and reason begin with `expected`.
fn wait_for_condition(domain: &SigningTestDomain<'_>, type_: &str, expected: &str) -> Result<()> {
    let field = |name| format!("{{.status.conditions[?(@.type=='{type_}')].{name}}}");
    let path = ["status", "reason", "message"].map(field).join(" ");
    let what = format!("{type_} is {expected}");
    domain.relay.poll_until_ok(&what, hang_timeout(), || {
        let found = status_field(domain, &path)?;
        ensure!(found.starts_with(expected), "{found}");
        Ok(())
    })
}

fn find_records(domain: &SigningTestDomain<'_>, purpose: &str) -> Result<Vec<Value>> {
    let mut records: Vec<Value> =
        serde_json::from_str(&status_field(domain, "{.status.dnsRecords}")?)?;
    records.retain(|record| record["purpose"] == purpose);
    Ok(records)
}

/// Sends mail until the keys have rotated `rotations` times, and returns the selectors that signed.
/// Every signature must be valid, and after the first fully signed batch every message needs one.
fn rotate_under_load(domain: &SigningTestDomain<'_>, rotations: u32) -> Result<BTreeSet<String>> {
    let mut current = domain.wait_for_selectors("both keys sign", |active| active.len() == 2)?;
    let mut previous = BTreeSet::new();
    // Connect to a pod, because the Service hides the address that may send for the domain.
    let pods = domain.relay.pod_names("edgepool")?;
    let edge = domain
        .relay
        .edge_pod_address(pods.first().context("no edge")?)?;
    let from = format!("alice@{}", domain.name);
    let send_batch = || -> Result<()> {
        let message = format!("From: {from}\r\nTo: anna@world.test\r\nSubject: a\r\n\r\nOne line.");
        for _ in 0..BATCH_MESSAGES {
            let answer = smtp::send_message(edge, &from, "anna@world.test", &message)?;
            ensure!(answer.starts_with("250"), "{answer}");
        }
        Ok(())
    };
    let (mut used, mut seen, mut sent, mut is_signing) = (BTreeSet::new(), 0, 0, false);
    let mut deadline = Instant::now() + hang_timeout();
    send_batch()?;
    while seen < rotations {
        ensure!(
            Instant::now() < deadline,
            "{seen} rotations, last {current:?}: {}",
            status_field(domain, "{.status}")?
        );
        sent += BATCH_MESSAGES;
        let server = domain.external_server;
        let received = server.wait_for_messages("anna", sent)?;
        let batch = std::thread::scope(|scope| {
            let sender = scope.spawn(send_batch);
            let batch = domain.verify_messages(&received[sent - BATCH_MESSAGES..]);
            sender
                .join()
                .map_err(|_| anyhow!("the sender panicked"))??;
            batch
        })?;
        let all_signed = batch.iter().all(|selectors| !selectors.is_empty());
        ensure!(all_signed || !is_signing, "unsigned mail: {batch:?}");
        is_signing = all_signed;
        for selectors in batch {
            used.extend(selectors.iter().cloned());
            // Delivery nodes switch keys one after the other, so the previous keys may reappear.
            let is_new = selectors.is_disjoint(&current) && selectors.is_disjoint(&previous);
            if selectors.len() == 2 && is_new {
                eprintln!("{selectors:?} sign after {sent} messages");
                (previous, current, seen) = (current, selectors, seen + 1);
                deadline = Instant::now() + hang_timeout();
            }
        }
    }
    // Leave no mail in the queue for later tests.
    let server = domain.external_server;
    server.wait_for_messages("anna", sent + BATCH_MESSAGES)?;
    Ok(used)
}

fn clean_up(domain: &SigningTestDomain<'_>, built: &str) -> Result<()> {
    let relay = domain.relay;
    relay.kubectl(&["delete", "relaydomain", domain.resource_name])?;
    domain.delete_old_keys()?;
    relay.cluster.kubectl(&["delete", "-f", &crds(built)])?;
    Ok(())
}
