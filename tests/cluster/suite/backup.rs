//! Tests that a relay that lost its namespace and its volume can be restored by following the
//! manual.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use anyhow::{Result, ensure};
use harness::kubernetes::ExternalMailServer;
use serde_json::json;

use crate::dkim::{CLOCK_ANNOTATION, Domain, NETWORK, ZONE};
use crate::readme::section;
use crate::relay::{POD_PORT, Relay, SHORT_TIMEOUT, STARTUP_TIMEOUT};
use crate::terminal::Terminal;
use crate::{operator, smtp};

const PAGE: &str = "docs/backup.md";
/// A separate namespace, so that the other tests' relay is unaffected.
const NAMESPACE: &str = "backup";

/// A shell script that creates two empty volumes and a relay with one node per pool. With
/// `deletionPolicy: Delete`, key Secrets have owner references that a restore must drop.
const INSTALL_SCRIPT: &str = r#"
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
    crate::in_namespace(NAMESPACE, |cluster| {
        let relay = Relay::ready(cluster)?;
        operator::restart_with_env(&relay, operator::TEST_CLOCK)?;
        let terminal = Terminal::open(cluster, &["jq"])?;
        let run_manual_section = |heading: &str| -> Result<String> {
            terminal.run(&section(PAGE, heading)?.replace("namespace mail", "namespace backup"))
        };
        let field = |object: &str, path: &str| cluster.field(NAMESPACE, object, path);
        let world = ExternalMailServer::start()?;
        let name = format!("saved.{ZONE}");
        let domain = Domain {
            relay: &relay,
            external_server: &world,
            resource_name: "saved",
            name: &name,
        };
        let mut server = domain.start_name_server();
        let volumes = cluster.dir.join("volumes");
        terminal.run(&format!(
            "volumes='{}' network={NETWORK}{INSTALL_SCRIPT}",
            volumes.display()
        ))?;
        let declared = json!({
            "apiVersion": "postroad.dev/v1alpha1", "kind": "RelayDomain",
            "metadata": {"name": "saved", "namespace": NAMESPACE, "annotations": {CLOCK_ANNOTATION.0: CLOCK_ANNOTATION.1}},
            "spec": {"domain": name, "outbound": {"networks": [NETWORK]}},
        });
        cluster.apply(&declared.to_string())?;
        domain.publish(&mut server, &domain.wait_for_records_in(NAMESPACE, 2)?);
        let active = || {
            cluster.until("two keys sign", STARTUP_TIMEOUT, || {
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
            CLOCK_ANNOTATION.0
        ))?;

        run_manual_section("Back up")?;
        cluster.kubectl(&["delete", "namespace", NAMESPACE, "--timeout=5m"])?;
        run_manual_section("Restore")?;

        ensure!(active()? == before, "the selectors changed");
        ensure!(field("secret/own", "{.data.password}")? == "a2VwdA==");
        terminal.run("kubectl -n backup wait --for=condition=Programmed --timeout=2m relaydomains,dkimkeys --all")?;
        // Connect to the pod directly. Through the Service, the client would have the node's
        // address, which may not relay.
        let edges = "--selector=app.kubernetes.io/component=edge";
        let path = "--output=jsonpath={.items[0].status.podIP}";
        let address = cluster.kubectl(&["-n", NAMESPACE, "get", "pods", edges, path])?;
        let edge = SocketAddr::new(address.parse()?, POD_PORT);
        let from = format!("alice@{name}");
        let message = format!("From: {from}\r\nSubject: restored\r\n\r\nOne line.");
        cluster.until("the relay accepts mail", SHORT_TIMEOUT, || {
            let answer = smtp::send(edge, &from, "anna@world.test", &message)?;
            ensure!(answer.starts_with("250"), "{answer}");
            Ok(())
        })?;
        let signers = domain.verify_last_message("anna", 1)?;
        ensure!(signers == before, "{signers:?} signed, not {before:?}");
        Ok(())
    });
}
