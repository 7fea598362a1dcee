//! Tests that a relay that lost its namespace and its volume can be restored by following the
//! manual.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use anyhow::{Result, ensure};
use harness::kubernetes::ExternalMailServer;
use harness::wait::hang_timeout;
use serde_json::json;

use crate::dkim::{FAST_CLOCK_ANNOTATION, SigningTestDomain, TEST_DNS_ZONE, TEST_HOST_CIDR};
use crate::readme::section;
use crate::relay::{EDGE_POD_PORT, POD_STARTUP_TIMEOUT, Relay};
use crate::terminal::TempDirShell;
use crate::{operator, smtp};

const MANUAL_PAGE: &str = "docs/operations/backup.md";
/// The backup test's own Kubernetes namespace, so that the relay shared by the other tests is
/// unaffected.
const BACKUP_TEST_NAMESPACE: &str = "backup";

/// A shell script that creates two empty volumes and a relay with one node per pool. With
/// `deletionPolicy: Delete`, key Secrets have owner references that a restore must drop.
const RELAY_INSTALL_SCRIPT: &str = r#"
for _ in 1 2; do
    volume=$(mktemp -d "$volumes/backup.XXXXXX")
    chown 65532:65532 "$volume"
    kubectl create -f - <<YAML
apiVersion: v1
kind: PersistentVolume
metadata: {generateName: backup-}
spec: {storageClassName: backup, capacity: {storage: 2Gi}, accessModes: [ReadWriteOnce], hostPath: {path: "$volume"}}
YAML
done
helm install relay charts/postroad-cluster --namespace backup --create-namespace --values - <<YAML
cluster: {deletionPolicy: Delete, access: {networks: [$network]}}
edge: {spec: {replicas: 1, clientAddress: Connection}}
queue: {spec: {replicas: 1, replicationFactor: 1, storage: {size: 2Gi, storageClassName: backup}}}
delivery: {spec: {replicas: 1}}
YAML
kubectl --namespace backup create secret generic own --from-literal=password=kept
"#;

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn a_restored_relay_signs_with_the_keys_that_were_published_before() {
    crate::run_in_own_namespace(BACKUP_TEST_NAMESPACE, |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        operator::restart_with_env(&relay, operator::ENABLE_TEST_CLOCK_ENV)?;
        let terminal = TempDirShell::open(cluster, &["jq"])?;
        let run_manual_section = |heading: &str| -> Result<String> {
            terminal
                .run(&section(MANUAL_PAGE, heading)?.replace("namespace mail", "namespace backup"))
        };
        let field =
            |object: &str, path: &str| cluster.get_jsonpath(BACKUP_TEST_NAMESPACE, object, path);
        let world = ExternalMailServer::start()?;
        let name = format!("saved.{TEST_DNS_ZONE}");
        let domain = SigningTestDomain {
            relay: &relay,
            external_server: &world,
            resource_name: "saved",
            name: &name,
        };
        let mut server = domain.start_name_server();
        let volumes = cluster.dir.join("volumes");
        terminal.run(&format!(
            "volumes='{}' network={TEST_HOST_CIDR}{RELAY_INSTALL_SCRIPT}",
            volumes.display()
        ))?;
        let declared = json!({
            "apiVersion": "postroad.dev/v1alpha1", "kind": "RelayDomain",
            "metadata": {"name": "saved", "namespace": BACKUP_TEST_NAMESPACE, "annotations": {FAST_CLOCK_ANNOTATION.0: FAST_CLOCK_ANNOTATION.1}},
            "spec": {"domain": name, "outbound": {"networks": [TEST_HOST_CIDR]}},
        });
        cluster.kubectl_apply(&declared.to_string())?;
        domain.publish_txt_records(
            &mut server,
            &domain.wait_for_records_in(BACKUP_TEST_NAMESPACE, 2)?,
        );
        let active = || {
            cluster.poll_until_ok("two keys sign", POD_STARTUP_TIMEOUT, || {
                let text = field("relaydomain/saved", "{.status.activeSelectors[*]}")?;
                let selectors: BTreeSet<String> =
                    text.split_whitespace().map(str::to_owned).collect();
                ensure!(selectors.len() == 2, "{selectors:?}");
                Ok(selectors)
            })
        };
        let before = active()?;
        // Remove the test clock annotation. On the real clock, a key whose lifecycle restarted
        // would wait an hour before signing, so the test would notice.
        terminal.run(&format!(
            "kubectl -n backup annotate relaydomain/saved {}-",
            FAST_CLOCK_ANNOTATION.0
        ))?;

        run_manual_section("Back up on Kubernetes")?;
        cluster.kubectl(&["delete", "namespace", BACKUP_TEST_NAMESPACE, "--timeout=5m"])?;
        run_manual_section("Restore on Kubernetes")?;

        ensure!(active()? == before, "the selectors changed");
        ensure!(field("secret/own", "{.data.password}")? == "a2VwdA==");
        terminal.run("kubectl -n backup wait --for=condition=Programmed --timeout=5m relaydomains,dkimkeys --all")?;
        // Connect to the pod directly. Through the Service, the client would have the node's
        // address, which may not relay.
        let edges = "--selector=app.kubernetes.io/component=edge";
        let path = "--output=jsonpath={.items[0].status.podIP}";
        let address =
            cluster.kubectl(&["-n", BACKUP_TEST_NAMESPACE, "get", "pods", edges, path])?;
        let edge = SocketAddr::new(address.parse()?, EDGE_POD_PORT);
        let from = format!("alice@{name}");
        let message = format!("From: {from}\r\nSubject: restored\r\n\r\nOne line.");
        cluster.poll_until_ok("the relay accepts mail", hang_timeout(), || {
            let answer = smtp::send_message(edge, &from, "anna@world.test", &message)?;
            ensure!(answer.starts_with("250"), "{answer}");
            Ok(())
        })?;
        let signers = domain.verify_last_message("anna", 1)?;
        ensure!(signers == before, "{signers:?} signed, not {before:?}");
        Ok(())
    });
}
