//! Kubernetes Services as delivery targets, by `serviceRef` and by cluster DNS name.

use anyhow::{Result, ensure};
use harness::kubernetes::TEST_HOST_IP;
use harness::process::FakeNextHop;
use tokio::runtime::Runtime;

use crate::relay::{POD_STARTUP_TIMEOUT, Relay};
use crate::smtp;
use crate::traffic::wait_until_accepted;

/// Ways to name the Service `mx` of the relay's own namespace.
const SERVICE_TARGET_SPECS: [&str; 4] = [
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
         ports: [{{name: smtp, port: {port}}}]\nendpoints: [{{addresses: [{TEST_HOST_IP}], conditions: {{ready: true}}}}]\n"
    )
}

fn check_delivery_to_each_target(relay: &Relay<'_>, sink: &FakeNextHop) -> Result<()> {
    relay.cluster.kubectl_apply(&service_manifest(sink.port))?;
    for (number, target) in SERVICE_TARGET_SPECS.iter().enumerate() {
        relay.cluster.kubectl_apply(&format!(
            "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: service-{number}, namespace: mail}}\nspec:\n  \
             domain: service-{number}.test\n  inbound: {{targets: [{target}]}}\n"
        ))?;
    }
    for (number, target) in SERVICE_TARGET_SPECS.iter().enumerate() {
        let recipient = format!("anybody@service-{number}.test");
        wait_until_accepted(relay, &recipient)?;
        let message = format!("X-Id: {number}\r\nSubject: to a Service\r\n\r\nOne line.");
        let answer = smtp::send_message(
            relay.edge_address()?,
            "sender@origin.test",
            &recipient,
            &message,
        )?;
        ensure!(answer.starts_with("250"), "{target}: {answer}");
    }
    // The first attempt may precede the Service's DNS record; it is retried a minute later.
    relay.poll_until_ok("mail arrives by each name", POD_STARTUP_TIMEOUT, || {
        let copies = sink.received_by_message_id();
        let missing = (0..)
            .zip(SERVICE_TARGET_SPECS)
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
        let relay = Relay::install_or_reset(cluster)?;
        let runtime = Runtime::new()?;
        let sink = runtime.block_on(FakeNextHop::start_at(TEST_HOST_IP))?;
        check_delivery_to_each_target(&relay, &sink)?;
        // The next test's setup deletes the domains.
        relay
            .kubectl(&["delete", "service/mx", "endpointslice/mx"])
            .map(drop)
    });
}
