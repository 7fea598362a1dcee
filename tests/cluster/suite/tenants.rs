//! Tenant isolation. A claim on another tenant's domain, or on a network that the cluster does not
//! allow, is rejected and never reaches a node.

use anyhow::{Result, ensure};
use harness::kubernetes::ExternalMailServer;
use harness::wait::hang_timeout;
use serde_json::json;

use crate::administrator;
use crate::dkim::{SigningTestDomain, TEST_DNS_ZONE};
use crate::relay::Relay;
use crate::smtp;
use crate::traffic::{create_relay_domain, wait_until_accepted};

/// An inbound spec whose target does not listen, so mail would stay queued.
const UNREACHABLE_INBOUND_SPEC: &str = "{targets: [{host: 172.30.255.1, port: 9}]}";

fn apply_domain(
    relay: &Relay<'_>,
    namespace: &str,
    name: &str,
    domain: &str,
    more: &str,
) -> Result<()> {
    relay.cluster.kubectl_apply(&format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: {name}, namespace: {namespace}}}\nspec:\n  \
         clusterRef: {{name: postroad, namespace: mail}}\n  domain: {domain}\n{more}"
    ))
}

/// Waits until the RelayDomain is rejected with `reason`, both in its status and in an event.
fn wait_until_domain_rejected(
    relay: &Relay<'_>,
    namespace: &str,
    name: &str,
    reason: &str,
) -> Result<()> {
    let (object, cluster) = (format!("relaydomain/{name}"), relay.cluster);
    let condition = ".status.conditions[?(@.type=='Accepted')]";
    relay.poll_until_ok(
        &format!("{name} is refused: {reason}"),
        hang_timeout(),
        || {
            let path = format!("{{{condition}.status}} {{{condition}.reason}}");
            let seen = cluster.get_jsonpath(namespace, &object, &path)?;
            ensure!(seen == format!("False {reason}"), "{seen}");
            Ok(())
        },
    )?;
    let text = cluster.get_jsonpath(namespace, &object, &format!("{{{condition}.message}}"))?;
    eprintln!("{name}: {text}");
    relay.poll_until_ok("an event says it", hang_timeout(), || {
        let events = cluster.kubectl(&["--namespace", namespace, "get", "events"])?;
        ensure!(events.contains(&text), "{events}");
        Ok(())
    })
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn a_tenant_who_claims_what_is_not_his_is_told_so_and_nothing_of_it_reaches_a_node() {
    crate::run_in_own_namespace("tenant", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        cluster.kubectl_apply("apiVersion: v1\nkind: Namespace\nmetadata: {name: tenant}\n")?;
        create_relay_domain(&relay, "taken", 9)?;

        let inbound = format!("  inbound: {UNREACHABLE_INBOUND_SPEC}\n");
        apply_domain(&relay, "tenant", "stranger", "stranger.test", &inbound)?;
        wait_until_domain_rejected(&relay, "tenant", "stranger", "NamespaceNotAllowed")?;

        let open = json!({
            "allowedNamespaces": {"from": "All"}, "domainOwnership": "Trust", "networks": ["10.0.0.0/8"],
        });
        relay.patch_spec("relaycluster", &json!({"access": open}))?;
        // Now that all namespaces are allowed, the rejected domain must be accepted without being
        // modified.
        wait_until_accepted(&relay, "anybody@stranger.test")?;
        apply_domain(&relay, "tenant", "thief", "taken.test", &inbound)?;
        wait_until_domain_rejected(&relay, "tenant", "thief", "DomainConflict")?;
        let wide = "  outbound: {networks: [172.30.0.0/16]}\n";
        apply_domain(&relay, "tenant", "wide", "wide.test", wide)?;
        wait_until_domain_rejected(&relay, "tenant", "wide", "NetworkNotAllowed")?;

        // The test host is in the requested network, but no edge may let it send from the domain.
        for pod in relay.pod_names("edgepool")? {
            let edge = relay.edge_pod_address(&pod)?;
            let answer = smtp::probe_rcpt_reply(edge, "boss@wide.test", "victim@elsewhere.test")?;
            ensure!(answer.starts_with("550"), "{pod}: {answer}");
        }
        let documents = administrator::run_admin_command(&relay, &["get", "RelayDomain"])?;
        let has = |name: &str| documents.contains(name);
        ensure!(has("taken") && has("stranger"), "{documents}");
        ensure!(!has("thief") && !has("wide"), "reaches nodes: {documents}");

        // Delete the older RelayDomain for `taken.test`. The tenant's conflicting RelayDomain must
        // then be accepted.
        relay.kubectl(&["delete", "relaydomain", "taken"])?;
        relay.poll_until_ok("the second claim counts", hang_timeout(), || {
            let condition = ".status.conditions[?(@.type=='Accepted')]";
            let seen = cluster.get_jsonpath(
                "tenant",
                "relaydomain/thief",
                &format!("{{{condition}.status}}"),
            )?;
            ensure!(seen == "True", "{seen}");
            Ok(())
        })?;
        relay.patch_spec("relaycluster", &json!({"access": null}))?;
        wait_until_domain_rejected(&relay, "tenant", "thief", "NamespaceNotAllowed")?;
        relay.poll_until_ok("no edge takes mail to it any more", hang_timeout(), || {
            for pod in relay.pod_names("edgepool")? {
                let edge = relay.edge_pod_address(&pod)?;
                let answer = smtp::probe_rcpt_reply(edge, "a@origin.test", "anybody@taken.test")?;
                ensure!(answer.starts_with("550"), "{pod}: {answer}");
            }
            Ok(())
        })
    });
}

/// Other namespaces are allowed but not trusted, so a domain is accepted only after DNS
/// verification.
#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn tenant_domain_is_accepted_after_dns_verification() {
    crate::run_in_own_namespace("owner", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        cluster.kubectl_apply("apiVersion: v1\nkind: Namespace\nmetadata: {name: owner}\n")?;
        let world = ExternalMailServer::start()?;
        let domain = SigningTestDomain {
            relay: &relay,
            external_server: &world,
            resource_name: "owned",
            name: TEST_DNS_ZONE,
        };
        let mut server = domain.start_name_server();
        let admitted = json!({"allowedNamespaces": {"from": "All"}});
        relay.patch_spec("relaycluster", &json!({"access": admitted}))?;
        apply_domain(
            &relay,
            "owner",
            "owned",
            TEST_DNS_ZONE,
            &format!("  inbound: {UNREACHABLE_INBOUND_SPEC}\n"),
        )?;
        wait_until_domain_rejected(&relay, "owner", "owned", "OwnershipNotVerified")?;
        let documents = administrator::run_admin_command(&relay, &["get", "RelayDomain"])?;
        ensure!(!documents.contains("owned"), "reaches nodes: {documents}");

        let status = |path: &str| cluster.get_jsonpath("owner", "relaydomain/owned", path);
        let record =
            relay.poll_until_ok("the status says what to publish", hang_timeout(), || {
                let record = status("{.status.ownershipRecord}")?;
                ensure!(record.starts_with("postroad-challenge="), "{record}");
                Ok(record)
            })?;
        domain.publish_txt_records(
            &mut server,
            &[(format!("_postroad-challenge.{TEST_DNS_ZONE}"), record)],
        );
        relay.poll_until_ok("the claim counts", hang_timeout(), || {
            let seen = status("{.status.conditions[?(@.type=='Accepted')].status}")?;
            ensure!(seen == "True", "{seen}");
            Ok(())
        })?;
        wait_until_accepted(&relay, &format!("anybody@{TEST_DNS_ZONE}"))?;

        // Remove the challenge record. The domain's mail keeps flowing.
        domain.publish_txt_records(&mut server, &[]);
        relay.patch_spec("relaycluster", &json!({"access": null}))?;
        wait_until_domain_rejected(&relay, "owner", "owned", "NamespaceNotAllowed")
    });
}
