//! Tests an edge pool's SMTP certificates: self-signed, and from a real cert-manager that runs
//! outside the cluster.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use harness::child::{Process, run};
use harness::wait::hang_timeout;
use serde_json::json;

use crate::authority::{check_edge_cert_issuer, read_secret_certificate, run_in_dir};
use crate::readme::manual_shell_block;
use crate::relay::{POD_STARTUP_TIMEOUT, Relay};
use crate::smtp;

const MANUAL_PAGE: &str = "docs/operations/certificates.md";
const ISSUED_CERTIFICATE_SECRET_NAME: &str = "postroad-edge-issued-tls";
const EDGE_SERVICE_HOSTNAME: &str = "postroad-edge.mail.svc";
const CERTIFICATES_READY_PATH: &str = "{.status.conditions[?(@.type=='CertificatesReady')]}";
/// cert-manager manifests: a root CA, the Issuer that the manual names, and an intermediate CA for
/// the relay's node certificates.
const ISSUER_MANIFESTS: &str = "
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {name: self, namespace: mail}
spec: {selfSigned: {}}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: company, namespace: mail}
spec: {isCA: true, commonName: Company, secretName: company, issuerRef: {name: self}, privateKey: {algorithm: ECDSA}}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {name: mail-issuer, namespace: mail}
spec: {ca: {secretName: company}}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: nodes, namespace: mail}
spec: {isCA: true, commonName: Nodes, secretName: nodes, issuerRef: {name: mail-issuer}}
";

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn a_new_pool_offers_a_self_signed_certificate_until_it_is_switched_off() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let (dir, section) = (
            tempfile::tempdir()?,
            "\n## The default self-signed certificate\n",
        );
        wait_for_condition(&relay, "SelfSigned")?;
        run_in_dir(
            &relay,
            dir.path(),
            &manual_shell_block(MANUAL_PAGE, section, 0)?,
        )?;
        let trusted = dir.path().join("relay.crt");
        wait_for_valid_certificate(&relay, &trusted, EDGE_SERVICE_HOSTNAME)?;

        cluster.run_shell(&manual_shell_block(MANUAL_PAGE, section, 1)?)?;
        relay.wait_for_replicas("edgepool", 2)?;
        // Without `selfSignedCertificate`, the pool looks like one created by an older operator and
        // must not offer STARTTLS.
        relay.patch_spec("edgepool", &json!({"selfSignedCertificate": null}))?;
        relay.wait_for_replicas("edgepool", 2)?;
        let answer = smtp::open(relay.edge_address()?)?.send_command("STARTTLS")?;
        ensure!(answer.starts_with('5'), "STARTTLS: {answer}");

        relay.patch_spec("edgepool", &json!({"selfSignedCertificate": true}))?;
        wait_for_valid_certificate(&relay, &trusted, EDGE_SERVICE_HOSTNAME)?;

        // Remove the pool label so that the operator no longer owns the self-signed Secret. That
        // blocks changes to the pool, but must not block the renewal of its node certificate.
        let (own, node) = (
            "secret/postroad-edge-self-signed-tls",
            "secret/postroad-edge-node-tls",
        );
        relay.kubectl(&["label", own, "postroad.dev/pool-"])?;
        relay.kubectl(&["delete", node])?;
        relay.patch_spec("edgepool", &json!({"selfSignedCertificate": null}))?;
        relay.poll_until_ok("the node certificate is back", hang_timeout(), || {
            relay.kubectl(&["get", node]).map(drop)
        })?;
        relay.kubectl(&["label", own, "postroad.dev/pool=postroad"])?;
        relay.patch_spec("edgepool", &json!({"selfSignedCertificate": true}))?;
        relay.wait_for_replicas("edgepool", 2).map(drop)
    });
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up, and builds cert-manager once"]
fn cert_manager_installed_later_issues_smtp_certificate_and_ca() {
    crate::with_diagnostics("mail", |cluster| {
        let built = run(&mut cluster.script_command("cert-manager/build"))?;
        let (crds, program) = (
            format!("{}/crds", built.trim()),
            format!("{}/controller", built.trim()),
        );
        let relay = Relay::install_or_reset(cluster)?;
        cluster.run_shell(&manual_shell_block(
            MANUAL_PAGE,
            "\n## Certificates from cert-manager\n",
            0,
        )?)?;
        wait_for_condition(&relay, "cert-manager is not installed")?;
        let dir = tempfile::tempdir()?;
        let trusted = dir.path().join("trusted.crt");
        fs::write(
            &trusted,
            read_secret_certificate(&relay, "postroad-edge-self-signed-tls")?,
        )?;
        wait_for_valid_certificate(&relay, &trusted, "mail.example.com")?;

        cluster.kubectl(&["apply", "--server-side", "-f", &crds])?;
        relay.poll_until_ok("the issuers exist", hang_timeout(), || {
            cluster.kubectl_apply(ISSUER_MANIFESTS)
        })?;
        wait_for_condition(&relay, "has not issued")?;
        let controller = Process::start(
            "cert-manager",
            Command::new(program).env("KUBECONFIG", cluster.dir.join("admin.conf")),
        )?;
        wait_for_condition(&relay, "AsDeclared")?;
        fs::write(&trusted, read_secret_certificate(&relay, "company")?)?;
        wait_for_valid_certificate(&relay, &trusted, "mail.example.com")?;

        let pods = relay.pod_names("edgepool")?;
        relay.patch_spec(
            "relaycluster",
            &json!({"internalTLS": {"caSecretName": "nodes"}}),
        )?;
        relay.poll_until_ok("the intermediate signs", POD_STARTUP_TIMEOUT, || {
            check_edge_cert_issuer(&relay, "Nodes")
        })?;
        // Make cert-manager reissue the intermediate CA (in the same Secret) and the SMTP
        // certificate. Neither renewal may replace pods.
        relay.kubectl(&["delete", "secret", ISSUED_CERTIFICATE_SECRET_NAME])?;
        let renamed = json!({"spec": {"commonName": "Renewed"}}).to_string();
        relay.kubectl(&["patch", "certificate/nodes", "--type=merge", "-p", &renamed])?;
        relay.poll_until_ok(
            "the renewed intermediate signs",
            POD_STARTUP_TIMEOUT,
            || check_edge_cert_issuer(&relay, "Renewed"),
        )?;
        wait_for_valid_certificate(&relay, &trusted, "mail.example.com")?;
        ensure!(
            relay.pod_names("edgepool")? == pods,
            "a renewal replaced pods"
        );

        // `Relay::install_or_reset` resets the specs, which removes the cert-manager issuer and the
        // custom CA.
        let relay = Relay::install_or_reset(cluster)?;
        let left = relay.kubectl(&["get", "certificates", "-o", "name"])?;
        ensure!(!left.contains(ISSUED_CERTIFICATE_SECRET_NAME), "{left}");
        relay.poll_until_ok("a generated CA signs", POD_STARTUP_TIMEOUT, || {
            check_edge_cert_issuer(&relay, "Postroad CA")
        })?;
        drop(controller);
        cluster.kubectl(&["delete", "-f", &crds])?;
        relay
            .kubectl(&[
                "delete",
                "secret",
                "company",
                "nodes",
                ISSUED_CERTIFICATE_SECRET_NAME,
            ])
            .map(drop)
    });
}

/// Waits until the EdgePool's CertificatesReady status condition contains `text`.
fn wait_for_condition(relay: &Relay<'_>, text: &str) -> Result<()> {
    relay.poll_until_ok(text, POD_STARTUP_TIMEOUT, || {
        let condition = relay.get_jsonpath("edgepool/postroad", CERTIFICATES_READY_PATH)?;
        ensure!(condition.contains(text), "{condition}");
        Ok(())
    })
}

/// Waits until OpenSSL accepts every edge's certificate for a name.
fn wait_for_valid_certificate(relay: &Relay<'_>, trusted: &Path, name: &str) -> Result<()> {
    relay.wait_for_replicas("edgepool", 2)?;
    relay.poll_until_ok(
        "every edge shows the certificate",
        POD_STARTUP_TIMEOUT,
        || {
            for pod in relay.pod_names("edgepool")? {
                let mut openssl = Command::new("openssl");
                openssl.args(["s_client", "-starttls", "smtp", "-verify_return_error"]);
                openssl
                    .args(["-verify_hostname", name, "-CAfile"])
                    .arg(trusted);
                openssl
                    .arg("-connect")
                    .arg(relay.edge_pod_address(&pod)?.to_string());
                run(openssl.stdin(Stdio::null()))?;
            }
            Ok(())
        },
    )
}
