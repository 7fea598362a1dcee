//! Tests for call-forward recipient checks against a server that must present a trusted TLS
//! certificate.

use std::sync::Arc;
use std::time::Duration;

use edge::Certificates;

use crate::world::{EdgeFixture, catalog};

const RELAY_DOMAIN_YAML_TEMPLATE: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: shop}
spec: {domain: shop.example, inbound: INBOUND}
";
const QUEUE_APPEND_DEADLINE: Duration = Duration::from_secs(120);

/// A second edge acts as the call-forward target and accepts only `ann`. An unknown recipient is
/// rejected only if that target's certificate is trusted.
#[tokio::test]
async fn call_forward_requires_certificate_trusted_by_tls_ca() {
    let dir = tempfile::tempdir().unwrap();
    crate::tls::write_certificate(dir.path(), "127.0.0.1");
    let certificates = Arc::new(Certificates::load(dir.path(), None).unwrap());
    let with_tls = |config: &mut edge::Config| config.certificates = Some(certificates);
    let target = EdgeFixture::with_config(with_tls, QUEUE_APPEND_DEADLINE).await;
    let listed =
        RELAY_DOMAIN_YAML_TEMPLATE.replace("INBOUND", "{recipients: {mode: List, list: [ann]}}");
    target.catalog.send_replace(catalog(&listed));
    let port = target.edge.as_ref().unwrap().listen_addresses()[0].port();
    let inbound = format!(
        "{{targets: [{{host: 127.0.0.1, port: {port}, tls: Required}}], \
         recipients: {{mode: CallForward}}}}"
    );
    let declared = RELAY_DOMAIN_YAML_TEMPLATE.replace("INBOUND", &inbound);
    for (tls_ca, code) in [(Some(dir.path().join("tls.crt")), "550 "), (None, "250 ")] {
        let adjust = |config: &mut edge::Config| config.tls_ca = tls_ca;
        let world = EdgeFixture::with_config(adjust, QUEUE_APPEND_DEADLINE).await;
        world.catalog.send_replace(catalog(&declared));
        let mut client = world.connect_and_ehlo().await;
        client.send_command("MAIL FROM:<a@else.example>").await;
        let reply = client.send_command("RCPT TO:<eve@shop.example>").await;
        assert!(reply.starts_with(code), "{reply}");
    }
}
