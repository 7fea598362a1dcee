//! Builds a pool's spec for the nodes of each release ([`resource::POOL_FILES`]). Pure.

use resource::{DeliveryPoolSpec, EdgePoolSpec, Release};

use super::logins::UnsetAuthPolicy;
use super::{client_address, delivery};

/// Returns an EdgePool's spec for each release, oldest first.
pub fn edge_specs_by_release(
    spec: &EdgePoolSpec,
    auth: UnsetAuthPolicy,
) -> [EdgePoolSpec; Release::ALL.len()] {
    let mut spec = auth.with_login_fields(client_address::spec_for_nodes(spec));
    // Only the NetworkPolicy can tell which addresses are those of the pods.
    for listener in spec
        .listeners
        .iter_mut()
        .filter(|it| it.names_pods_as_sources())
    {
        listener.allowed_sources.clear();
    }
    Release::ALL.map(|release| resource::edge_pool_for_release(&spec, release))
}

/// Returns a DeliveryPool's spec for each release, oldest first.
pub fn delivery_specs_by_release(
    spec: &DeliveryPoolSpec,
) -> [DeliveryPoolSpec; Release::ALL.len()] {
    let spec = delivery::spec_for_nodes(spec);
    Release::ALL.map(|release| resource::delivery_pool_for_release(&spec, release))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::node_pool::tests::edge_pool;
    use crate::pool::build::pool_config_map;

    /// Returns the data of the pool's ConfigMap (file name to content) for these per-release specs.
    fn config_map_data<const N: usize>(specs: [Value; N]) -> Value {
        let name = crate::node_pool::edge::pool_identity(&edge_pool(json!({})), "mail");
        pool_config_map(&name, &json!([]), &specs.map(|spec| spec.to_string()))["data"].take()
    }

    /// Returns the names of the files that contain `word`.
    fn files_containing<'a>(files: &'a Value, word: &str) -> Vec<&'a str> {
        let all = files.as_object().expect("files").iter();
        let found = all.filter(|(_, text)| text.to_string().contains(word));
        found.map(|(name, _)| name.as_str()).collect()
    }

    #[test]
    fn each_edge_reads_only_the_fields_that_it_knows() {
        let of = |spec| {
            let specs = edge_specs_by_release(&edge_pool(spec).spec, UnsetAuthPolicy::Require);
            config_map_data(specs.map(|spec| json!(spec)))
        };
        let files = of(json!({
            "listeners": [{"name": "submission", "protocol": "Submission", "port": 587}],
            "disabledExtensions": ["DSN", "CHUNKING"], "authenticationId": "mx.example",
            "milters": [{"name": "a", "address": "a:1"}], "blockLists": [{"zone": "bl.example"}],
        }));
        assert_eq!(files_containing(&files, "DSN"), [".pool-2", "pool.yaml"]);
        assert_eq!(files_containing(&files, "Required"), [".pool-2"]);
        for word in ["CHUNKING", "authenticationId", "milters", "blockLists"] {
            assert_eq!(files_containing(&files, word), [".pool-2"], "{word}");
        }
        let plain = of(json!({"listeners": [{"name": "smtp", "protocol": "SMTP", "port": 25}]}));
        assert_eq!(files_containing(&plain, ""), ["pool.yaml"]);
    }

    #[test]
    fn edges_get_allowed_sources_only_if_all_are_networks() {
        let network = json!({"network": "10.0.0.0/8"});
        for (other, expected) in [
            (network.clone(), &[".pool-6"][..]),
            (json!({"namespace": "a"}), &[]),
        ] {
            let sources = json!([network, other]);
            let listener =
                json!({"name": "a", "protocol": "SMTP", "port": 25, "allowedSources": sources});
            let pool = edge_pool(json!({"listeners": [listener]}));
            let specs = edge_specs_by_release(&pool.spec, UnsetAuthPolicy::Require);
            let files = config_map_data(specs.map(|spec| json!(spec)));
            assert_eq!(files_containing(&files, "allowedSources"), expected);
        }
    }

    #[test]
    fn autoscaling_reaches_no_pool_file() {
        let spec = json!({"autoscaling": {"maxReplicas": 9}});
        let edge = edge_specs_by_release(&edge_pool(spec.clone()).spec, UnsetAuthPolicy::Require);
        let delivery = delivery_specs_by_release(&serde_json::from_value(spec).expect("a pool"));
        assert!(!json!([edge, delivery]).to_string().contains("autoscaling"));
    }

    #[test]
    fn older_edges_see_an_http_listener_as_one_that_requires_a_login() {
        let pool = edge_pool(json!({
            "listeners": [{"name": "api", "protocol": "HTTP", "port": 80, "tls": {"mode": "Disabled"},
                           "clearTextLoginNetworks": ["10.0.0.0/8"]}],
            "http": {"readAccess": true},
        }));
        let specs = edge_specs_by_release(&pool.spec, UnsetAuthPolicy::Offer);
        let files = config_map_data(specs.map(|spec| json!(spec)));
        for word in ["HTTP", "readAccess", "clearTextLoginNetworks"] {
            assert_eq!(files_containing(&files, word), [".pool-5"], "{word}");
        }
        assert_eq!(files_containing(&files, "Required"), [".pool-2"]);
    }

    #[test]
    fn each_delivery_node_reads_only_the_fields_that_it_knows() {
        let of = |spec| {
            let spec = serde_json::from_value(spec).expect("a pool");
            config_map_data(delivery_specs_by_release(&spec).map(|spec| json!(spec)))
        };
        let limits = json!({"connections": 9});
        let files =
            of(json!({"mtaSts": "Disabled", "dane": "TrustResolver", "poolLimits": limits}));
        assert_eq!(files_containing(&files, "poolLimits"), [".pool-2"]);
        assert_eq!(files_containing(&files, "mtaSts"), [".pool-2"]);
        assert_eq!(files_containing(&files, "dane"), [".pool-2"]);
        let filled_in = of(json!({"mtaSts": "Enabled", "dane": "Disabled"}));
        assert_eq!(files_containing(&filled_in, ""), ["pool.yaml"]);
        assert_eq!(files_containing(&filled_in, "mtaSts"), [""; 0]);
        let files = of(json!({"mtaStsExceptions": ["a.test"], "egress": {"caSecretName": "ca"}}));
        assert_eq!(files_containing(&files, ""), [".pool-5", "pool.yaml"]);
        assert_eq!(files_containing(&files, "caSecretName"), [".pool-5"]);
        let files = of(json!({"serves": {"classes": ["bulk"]}}));
        assert_eq!(files_containing(&files, "serves"), [".pool-5"]);
        assert_eq!(files_containing(&files, ".invalid"), ["pool.yaml"]);
    }
}
