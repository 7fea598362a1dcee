//! Kubernetes Services as delivery targets, by `serviceRef` and by cluster DNS name.

use anyhow::{Result, ensure};
use harness::kubernetes::HOST;
use harness::process::Sink;
use tokio::runtime::Runtime;

use crate::relay::{Relay, STARTUP_TIMEOUT};
use crate::smtp;
use crate::traffic::wait_until_accepted;

/// Ways to name the Service `mx` of the relay's own namespace.
const TARGETS: [&str; 4] = [
    "{serviceRef: {name: mx}}",
    "{host: mx}",
    "{host: mx.mail}",
    "{host: mx.mail.svc.cluster.local.}",
];

/// Returns the manifest of a Service whose endpoint is `port` on the test host.
fn service_manifest(port: u16) -> String {
    format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: mx, namespace: mail}}\nspec: {{ports: [{{name: smtp, port: 25}}]}}\n---\n\
         apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
         metadata: {{name: mx, namespace: mail, labels: {{kubernetes.io/service-name: mx}}}}\naddressType: IPv4\n\
         ports: [{{name: smtp, port: {port}}}]\nendpoints: [{{addresses: [{HOST}], conditions: {{ready: true}}}}]\n"
    )
}

fn check_delivery_to_each_target(relay: &Relay<'_>, sink: &Sink) -> Result<()> {
    relay.cluster.apply(&service_manifest(sink.port))?;
    for (number, target) in TARGETS.iter().enumerate() {
        relay.cluster.apply(&format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: service-{number}, namespace: mail}}\nspec:\n  \
             domain: service-{number}.test\n  inbound: {{targets: [{target}]}}\n"
        ))?;
    }
    for (number, target) in TARGETS.iter().enumerate() {
        let recipient = format!("anybody@service-{number}.test");
        wait_until_accepted(relay, &recipient)?;
        let message = format!("X-Id: {number}\r\nSubject: to a Service\r\n\r\nOne line.");
        let answer = smtp::send(
            relay.edge_address()?,
            "sender@origin.test",
            &recipient,
            &message,
        )?;
        ensure!(answer.starts_with("250"), "{target}: {answer}");
    }
    // The first attempt may precede the Service's DNS record; it is retried a minute later.
    relay.until("mail arrives by each name", STARTUP_TIMEOUT, || {
        let copies = sink.copies();
        let missing = (0..)
            .zip(TARGETS)
            .filter(|(id, _)| !copies.contains_key(id));
        let missing: Vec<&str> = missing.map(|(_, target)| target).collect();
        ensure!(missing.is_empty(), "nothing came to {missing:?}");
        Ok(())
    })
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn a_service_is_a_target_by_reference_and_by_each_of_its_names() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::ready(cluster)?;
        let runtime = Runtime::new()?;
        let sink = runtime.block_on(Sink::start_at(HOST))?;
        check_delivery_to_each_target(&relay, &sink)?;
        // The next test's setup deletes the domains.
        relay
            .kubectl(&["delete", "service/mx", "endpointslice/mx"])
            .map(drop)
    });
}
