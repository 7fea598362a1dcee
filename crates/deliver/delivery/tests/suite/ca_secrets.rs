//! Hosts that name a CA Secret, and domains whose MTA-STS policy is relaxed.

use std::sync::Arc;

use crate::support::policies::Expected::{Secured, Waits};
use crate::support::policies::TlsPolicyEnv;

#[tokio::test]
async fn missing_target_ca_secret_defers_without_connecting() {
    let mut all = TlsPolicyEnv::new().await;
    all.world.declare(
        "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {name: shop}\n\
         spec: {domain: shop.test, inbound: {targets: \
         [{host: mx.shop.test, port: PORT, tls: Required, caSecretName: company}]}}\n",
    );
    let chain = all.ca.issue("mx.shop.test");
    let host = all.host("mx.shop.test", Some(&chain)).await;
    let node = all.world.node(all.config()).await;
    let expected = Waits("4.3.5", &["default/company is missing", "caSecretName"]);
    expected.check("missing", &all.send("shop.test").await, &host);
    assert_eq!(host.count("EHLO"), 0);
    node.shut_down().await;
}

#[tokio::test]
async fn unverified_tls_does_not_need_pool_ca_secret() {
    let mut all = TlsPolicyEnv::new().await;
    let mut hosts = Vec::new();
    for domain in ["plain.test", "strict.test"] {
        let name = format!("mx.{domain}");
        all.world.mx(domain, &[(10, &name)]);
        let chain = all.ca.issue(&name);
        hosts.push(all.host(&name, Some(&chain)).await);
    }
    all.publish("strict.test", "enforce", "mx.strict.test")
        .await;
    let mut config = all.config();
    config.settings.as_mut().unwrap().ca = Some("mail/company".into());
    let node = all.world.node(config).await;
    let sent = Secured("certificate not checked");
    sent.check("plain", &all.send("plain.test").await, &hosts[0]);
    let waits = Waits("4.3.5", &["mail/company is missing"]);
    waits.check("strict", &all.send("strict.test").await, &hosts[1]);
    node.shut_down().await;
}

#[tokio::test]
async fn an_mta_sts_exception_relaxes_the_policy_of_that_domain_only() {
    let mut all = TlsPolicyEnv::new().await;
    let chain = all.ca.expired("mx.partner.test");
    let host = all.host("mx.partner.test", Some(&chain)).await;
    for domain in ["partner.test", "sub.partner.test"] {
        all.world.mx(domain, &[(10, "mx.partner.test")]);
        all.publish(domain, "enforce", "mx.partner.test").await;
    }
    let mut config = all.config();
    config.settings.as_mut().unwrap().mta_sts_exceptions =
        Arc::new([Arc::<str>::from("partner.test")]);
    let node = all.world.node(config).await;
    let waits = Waits("4.7.5", &["expired"]);
    waits.check("enforced", &all.send("sub.partner.test").await, &host);
    let sent = Secured("MTA-STS testing would fail: certificate not valid");
    sent.check("relaxed", &all.send("partner.test").await, &host);
    node.shut_down().await;
}
