//! Tests which namespace may publish DNS records, and that they outlive it. The real external-dns
//! writes them, as in `external_dns.rs`.

use anyhow::{Result, ensure};
use harness::wait::hang_timeout;
use serde_json::{Value, json};

use crate::dkim::{SigningTestDomain, with_fast_clock};
use crate::external_dns::{
    SPF, allow_zones, build_external_dns, crds, start_external_dns, start_name_server, wait_for_txt,
};
use crate::relay::OPERATOR_NAMESPACE;

const DMARC: &str = "v=DMARC1; p=none";
/// The namespace that publishes first.
const OWNER: &str = "shop";
/// Another namespace that declares the same domain.
const OTHER: &str = "tenant";

/// Creates a namespace in which a user with the `admin` role declares a RelayCluster that lists
/// the zone, and the RelayDomain `site`.
fn declare(domain: &SigningTestDomain<'_>, namespace: &str, dmarc: &str) -> Result<()> {
    let cluster = domain.relay.cluster;
    cluster.kubectl(&["create", "namespace", namespace])?;
    let bind = [
        "create",
        "rolebinding",
        "ann",
        "--clusterrole=admin",
        "--user=ann",
    ];
    cluster.kubectl(&[&bind[..], &["-n", namespace]].concat())?;
    let object = |kind: &str, name: &str, spec: Value| {
        let metadata = json!({"name": name, "namespace": namespace});
        json!({"apiVersion": "postroad.dev/v1alpha1", "kind": kind, "metadata": metadata, "spec": spec})
    };
    let relay = json!({"deletionPolicy": "Delete", "dns": {"publishZones": [domain.name]}});
    let dkim = json!({"algorithms": ["Ed25519"], "selectorPrefix": namespace});
    let outbound = json!({"dkim": dkim, "dns": {"spf": SPF, "dmarc": dmarc}});
    let site = json!({"domain": domain.name, "outbound": outbound});
    let objects = [
        object("RelayCluster", "postroad", relay),
        object("RelayDomain", "site", site),
    ];
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string();
    cluster.poll_until_ok("the role is bound", hang_timeout(), || {
        cluster.kubectl_with_stdin(&["apply", "--as=ann", "-f", "-"], &list)
    })
}

/// Waits until the reason and message of `RecordsPublished` contain `expected`.
fn wait_for_verdict(domain: &SigningTestDomain<'_>, namespace: &str, expected: &str) -> Result<()> {
    let field = |name| format!("{{.status.conditions[?(@.type=='RecordsPublished')].{name}}}");
    let (cluster, path) = (
        domain.relay.cluster,
        ["reason", "message"].map(field).join(" "),
    );
    cluster.poll_until_ok(expected, hang_timeout(), || {
        let found = cluster.get_jsonpath(namespace, "relaydomain/site", &path)?;
        ensure!(found.contains(expected), "{found}");
        Ok(())
    })
}

/// Waits until the domain's records are in DNS, and returns each name with its text.
fn wait_until_published(domain: &SigningTestDomain<'_>) -> Result<Vec<(String, String)>> {
    wait_for_verdict(domain, OWNER, "AsDeclared")?;
    let site = SigningTestDomain {
        resource_name: "site",
        ..*domain
    };
    let mut records = site.wait_for_records_in(OWNER, 1)?;
    records.push((format!("_dmarc.{}", domain.name), DMARC.into()));
    records.push((format!("spf._postroad.{}", domain.name), SPF.into()));
    for (name, text) in &records {
        wait_for_txt(domain, name, &[text])?;
    }
    Ok(records)
}

/// Checks the records after external-dns has acted on all earlier changes. A new record named
/// `marker` shows when it has.
fn check_unchanged(
    domain: &SigningTestDomain<'_>,
    marker: &str,
    records: &[(String, String)],
) -> Result<()> {
    let name = format!("{marker}.{}", domain.name);
    let record = json!({"dnsName": name, "recordType": "TXT", "targets": [marker]});
    let object = json!({
        "apiVersion": "externaldns.k8s.io/v1alpha1", "kind": "DNSEndpoint",
        "metadata": {"name": marker, "namespace": "mail"}, "spec": {"endpoints": [record]},
    });
    domain.relay.cluster.kubectl_apply(&object.to_string())?;
    wait_for_txt(domain, &name, &[marker])?;
    for (name, text) in records {
        let found = domain.resolve_txt(name)?;
        ensure!(found == [text.as_str()], "{marker}: {name} has {found:?}");
    }
    Ok(())
}

fn list_dns_endpoints(domain: &SigningTestDomain<'_>) -> Result<String> {
    let ours = "--selector=postroad.dev/relay-domain";
    let list = [
        "get",
        "dnsendpoints",
        "-A",
        ours,
        "-o=jsonpath={.items[*].metadata.name}",
    ];
    domain.relay.cluster.kubectl(&list)
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up, and builds external-dns once"]
fn records_need_a_grant_and_outlive_their_namespace() {
    with_fast_clock("granted", |domain, unused_server| {
        unused_server.stop();
        let _server = start_name_server(domain, "");
        let built = build_external_dns(domain)?;
        let _external_dns = start_external_dns(domain, &built, domain.name)?;
        let (cluster, zone) = (domain.relay.cluster, domain.name);
        allow_zones(domain, &format!("{zone}={OWNER},{zone}=tenants-of:mail"))?;
        declare(domain, OTHER, DMARC)?;
        wait_for_verdict(
            domain,
            OTHER,
            &format!("{{name: {zone}, namespaces: [{OTHER}]}}"),
        )?;
        ensure!(list_dns_endpoints(domain)?.is_empty());

        declare(domain, OWNER, DMARC)?;
        let records = wait_until_published(domain)?;
        cluster.kubectl(&["delete", "namespace", OWNER])?;
        check_unchanged(domain, "deleted", &records)?;

        allow_zones(domain, &format!("{zone}={OWNER},{zone}={OTHER}"))?;
        wait_for_verdict(domain, OTHER, "shop.site has another RelayDomain's records")?;
        cluster.kubectl(&["delete", "namespace", OTHER, "--wait=false"])?;
        let strict = "v=DMARC1; p=reject";
        declare(domain, OWNER, strict)?;
        wait_for_verdict(domain, OWNER, "an earlier namespace of this name")?;
        check_unchanged(domain, "claimed", &records)?;

        let hand_over = [
            "annotate",
            "dnsendpoint/shop.site",
            "postroad.dev/namespace-uid-",
        ];
        cluster.kubectl(&[&hand_over[..], &["-n", OPERATOR_NAMESPACE]].concat())?;
        let dmarc = format!("_dmarc.{zone}");
        wait_for_txt(domain, &dmarc, &[strict])?;
        for object in ["relaycluster/postroad", "relaydomain/site"] {
            cluster.kubectl(&["delete", "-n", OWNER, "--cascade=foreground", object])?;
        }
        check_unchanged(domain, "removed", &[(dmarc.clone(), strict.into())])?;

        let selector = "postroad.dev/relay-domain-namespace=shop,postroad.dev/relay-domain=site";
        cluster.kubectl(&["delete", "dnsendpoints", "-A", "--selector", selector])?;
        cluster.poll_until_ok("DMARC is withdrawn", hang_timeout(), || {
            ensure!(domain.resolve_cname(&dmarc).is_err());
            Ok(())
        })?;
        cluster.kubectl(&["delete", "-f", &crds(&built)]).map(drop)
    });
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up, and builds external-dns once"]
fn an_upgrade_without_grants_withdraws_no_record() {
    with_fast_clock("upgraded", |domain, unused_server| {
        unused_server.stop();
        let _server = start_name_server(domain, "");
        let built = build_external_dns(domain)?;
        let _external_dns = start_external_dns(domain, &built, domain.name)?;
        let (cluster, zone) = (domain.relay.cluster, domain.name);
        allow_zones(domain, &format!("{zone}={OWNER}"))?;
        declare(domain, OWNER, DMARC)?;
        let records = wait_until_published(domain)?;

        // Leave the objects as release 3 does.
        allow_zones(domain, &format!("unused.test={OWNER}"))?;
        wait_for_verdict(domain, OWNER, "ZoneNotAllowed")?;
        let spec = cluster.get_jsonpath(OPERATOR_NAMESPACE, "dnsendpoint/shop.site", "{.spec}")?;
        let labels = json!({
            "app.kubernetes.io/managed-by": "postroad-operator",
            "postroad.dev/cluster": "postroad", "postroad.dev/relay-domain": "site",
        });
        let original = json!({
            "apiVersion": "externaldns.k8s.io/v1alpha1", "kind": "DNSEndpoint",
            "metadata": {"name": "postroad-site", "namespace": OWNER, "labels": labels},
            "spec": serde_json::from_str::<Value>(&spec)?,
        });
        cluster.kubectl_apply(&original.to_string())?;
        let newer = ["dnsendpoint/shop.site", "configmap/postroad-dns-copied"];
        cluster.kubectl(&[&["delete", "-n", OPERATOR_NAMESPACE], &newer[..]].concat())?;
        check_unchanged(domain, "before", &records)?;

        crate::operator::reset_env(domain.relay)?;
        cluster.poll_until_ok("the records are copied", hang_timeout(), || {
            cluster.kubectl(&[&["get", "-n", OPERATOR_NAMESPACE], &newer[..]].concat())
        })?;
        check_unchanged(domain, "after", &records)?;
        let events = [
            "get",
            "events",
            "-A",
            "--field-selector=reason=ZoneNotAllowed",
        ];
        let events = cluster.kubectl(&events)?;
        ensure!(events.contains("to dns.zones of its chart"), "{events}");

        allow_zones(domain, &format!("{zone}={OWNER}"))?;
        let (strict, dmarc) = ("v=DMARC1; p=reject", format!("_dmarc.{zone}"));
        let patch = json!({"spec": {"outbound": {"dns": {"dmarc": strict}}}}).to_string();
        cluster.kubectl(&[
            "patch",
            "-n",
            OWNER,
            "relaydomain/site",
            "--type=merge",
            "-p",
            &patch,
        ])?;
        wait_for_txt(domain, &dmarc, &[strict])?;
        cluster.kubectl(&["delete", "namespace", OWNER])?;
        let mut records = records;
        records[1].1 = strict.into();
        check_unchanged(domain, "deleted", &records)?;
        cluster.kubectl(&["delete", "-f", &crds(&built)]).map(drop)
    });
}
