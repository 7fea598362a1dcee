//! Tests for a listener's `allowedSources`.

use serde_json::{Value, json};

use crate::definitions::create;
use crate::logins::compile_resources;

fn pool(sources: Value) -> Value {
    let listener =
        json!({"name": "smtp", "protocol": "SMTP", "port": 25, "allowedSources": sources});
    json!({"listeners": [listener]})
}

#[test]
fn a_source_is_a_network_or_pods_and_files_take_only_networks() {
    let network = json!({"network": "10.0.0.0/8"});
    let (either, kubernetes) = ("set either network", "requires the Kubernetes operator");
    for (source, of_server, in_file) in [
        (network.clone(), "", ""),
        (
            json!({"namespace": "a", "podLabels": {"b": "c"}}),
            "",
            kubernetes,
        ),
        (json!({}), either, either),
        (json!({"podLabels": {"b": "c"}}), either, either),
        (
            json!({"network": "10.0.0.0/8", "namespace": "a"}),
            either,
            either,
        ),
        (json!({"network": "10.0.0.1"}), "", "10.0.0.1/32"),
        (json!({"network": "::/0"}), "", "admits everyone"),
    ] {
        let spec = pool(json!([network, source]));
        let compiled = compile_resources(&[("EdgePool", "mail", spec.clone())]);
        let error = compiled.err().map(|error| error.to_string());
        for (found, expected) in [
            (create("EdgePool", spec), of_server),
            (error.unwrap_or_default(), in_file),
        ] {
            let is_expected = found.contains(expected) && found.is_empty() == expected.is_empty();
            assert!(is_expected, "{source}: {found}");
        }
    }
}
