//! Recipient checks with a target that must show a trusted certificate.

use std::sync::Arc;
use std::time::Duration;

use edge::Certificates;

use crate::world::{World, catalog};

const DOMAIN: &str = "\
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: shop}
spec: {domain: shop.example, inbound: INBOUND}
";
const CHUNK_AFTER: Duration = Duration::from_secs(120);

/// The target is a second edge, which knows only `ann`.
#[tokio::test]
async fn a_target_is_asked_only_if_tls_ca_trusts_its_certificate() {
    let dir = tempfile::tempdir().unwrap();
    crate::tls::write(dir.path(), "127.0.0.1");
    let certificates = Arc::new(Certificates::load(dir.path(), None).unwrap());
    let with_tls = |config: &mut edge::Config| config.certificates = Some(certificates);
    let target = World::with(with_tls, CHUNK_AFTER).await;
    let listed = DOMAIN.replace("INBOUND", "{recipients: {mode: List, list: [ann]}}");
    target.catalog.send_replace(catalog(&listed));
    let port = target.edge.as_ref().unwrap().addresses()[0].port();
    let inbound = format!(
        "{{targets: [{{host: 127.0.0.1, port: {port}, tls: Required}}], \
         recipients: {{mode: CallForward}}}}"
    );
    let declared = DOMAIN.replace("INBOUND", &inbound);
    for (tls_ca, code) in [(Some(dir.path().join("tls.crt")), "550 "), (None, "250 ")] {
        let adjust = |config: &mut edge::Config| {
            config.tls_ca = tls_ca;
            config.call_forward_timeout = Duration::from_secs(30);
        };
        let world = World::with(adjust, CHUNK_AFTER).await;
        world.catalog.send_replace(catalog(&declared));
        let mut client = world.client().await;
        client.command("MAIL FROM:<a@else.example>").await;
        let reply = client.command("RCPT TO:<eve@shop.example>").await;
        assert!(reply.starts_with(code), "{reply}");
    }
}
