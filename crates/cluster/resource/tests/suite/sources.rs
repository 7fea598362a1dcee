//! Tests for a DeliveryPool's `egress.sources`.

use resource::{DeliveryPoolSpec, FeatureLevelRequirement, Release, delivery_pool_for_release};
use serde_json::{Value, json};

use crate::definitions::create;
use crate::logins::compile_resources;

fn pool_with_every_kind_of_source() -> Value {
    let socks =
        json!({"protocol": "SOCKS5", "host": "gw.example", "port": 1080, "secretName": "gw"});
    json!({"egress": {"sources": [
        {"address": "::ffff:192.0.2.1", "hostname": "Out1.Example.org."},
        {"address": "192.0.2.2", "bindAddress": "10.0.0.2"},
        {"address": "192.0.2.3", "gateway": socks},
        {"address": "2001:DB8:0::4", "gateway": {"protocol": "PROXY", "host": "fd00::1", "port": 25}},
    ]}})
}

#[test]
fn sources_are_normalized_and_their_secrets_are_read() {
    let spec = pool_with_every_kind_of_source();
    assert_eq!(create("DeliveryPool", spec.clone()), "");
    let compiled = compile_resources(&[("DeliveryPool", "mail", spec)]).unwrap();
    let catalog = compiled.to_catalog();
    let sources = catalog.source_addresses().unwrap().iter();
    assert_eq!(
        Vec::from_iter(sources.map(ToString::to_string)),
        [
            "192.0.2.1 (out1.example.org)",
            "192.0.2.2 bound to 10.0.0.2",
            "192.0.2.3 through the SOCKS5 gateway gw.example:1080",
            "2001:db8::4 through the PROXY gateway [fd00::1]:25",
        ]
    );
    let files = compiled.credentials.iter().map(|file| &*file.secret_name);
    assert_eq!(Vec::from_iter(files), ["gw"]);
    assert_eq!(
        Vec::from_iter(catalog.smart_host_credential_names()),
        ["mail/gw"]
    );
}

#[test]
fn older_nodes_get_no_sources_and_no_route() {
    let spec: DeliveryPoolSpec = serde_json::from_value(pool_with_every_kind_of_source()).unwrap();
    let needs = FeatureLevelRequirement::for_pool(&spec).unwrap();
    assert_eq!((&*needs.field, needs.feature_level), ("egress.sources", 6));
    let older = delivery_pool_for_release(&spec, Release::Two);
    assert_eq!(json!(older)["egress"].get("sources"), None);
    assert!(older.egress.smart_host.unwrap().host.ends_with(".invalid"));
}

#[test]
fn invalid_sources_are_refused() {
    let one = |source: Value| json!({"sources": [source]});
    let gateway = |protocol: &str, port: u16| json!({"protocol": protocol, "host": "gw.example", "port": port, "secretName": "gw"});
    let many = Vec::from_iter((1..=33).map(|n| json!({"address": format!("192.0.2.{n}")})));
    let twice = [
        json!({"address": "192.0.2.1"}),
        json!({"address": "::ffff:192.0.2.1"}),
    ];
    for (egress, error) in [
        (one(json!({"address": "192.0.2.0/24"})), "of one host"),
        (one(json!({"address": "0.0.0.0"})), "of one host"),
        (
            one(json!({"address": "192.0.2.1", "hostname": "a b"})),
            "sources[0].hostname",
        ),
        (
            one(json!({"address": "192.0.2.1", "bindAddress": "fd00::1"})),
            "same IP version",
        ),
        (
            one(json!({"address": "192.0.2.1", "gateway": gateway("PROXY", 25)})),
            "has no login",
        ),
        (
            one(json!({"address": "192.0.2.1", "gateway": gateway("SOCKS5", 0)})),
            "gateway.port",
        ),
        (
            one(
                json!({"address": "192.0.2.1", "bindAddress": "10.0.0.1", "gateway": gateway("SOCKS5", 1)}),
            ),
            "cannot be combined",
        ),
        (json!({"sources": twice}), "listed twice"),
        (json!({"sources": many}), "maximum 32"),
        (
            json!({"ipFamily": "IPv4", "sources": [{"address": "2001:db8::1"}]}),
            "ipFamily: IPv4",
        ),
    ] {
        let spec = json!({"egress": egress});
        let text = compile_resources(&[("DeliveryPool", "mail", spec)])
            .unwrap_err()
            .to_string();
        assert!(text.contains(error), "{error}: {text}");
    }
}
