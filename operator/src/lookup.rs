//! Reads objects whose names come from a spec.
//!
//! The client puts names into the URL without escaping them. A name like `../../other/secrets/key`
//! or `?watch=true` would make the operator send another request with its own rights.

use kube::Client;
use kube::api::Api;
use resource::RelayCluster;

/// The longest name of a Kubernetes object, in bytes.
const NAME_BYTES_MAX: usize = 253;

fn is_valid_name(text: &str) -> bool {
    let letter = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    text.len() <= NAME_BYTES_MAX
        && text.starts_with(letter)
        && text.chars().all(|c| letter(c) || c == '-' || c == '.')
}

/// Returns the object `name`, or `None` if it does not exist or `name` is not a valid object name.
pub async fn get<K>(api: &Api<K>, name: &str) -> kube::Result<Option<K>>
where
    K: Clone + serde::de::DeserializeOwned + std::fmt::Debug,
{
    if is_valid_name(name) {
        api.get_opt(name).await
    } else {
        Ok(None)
    }
}

/// Returns the RelayCluster that a `clusterRef` names, or `None` if it does not exist or the name
/// is invalid.
pub async fn get_relay_cluster(
    client: &Client,
    namespace: &str,
    name: &str,
) -> kube::Result<Option<RelayCluster>> {
    if !is_valid_name(namespace) || !is_valid_name(name) {
        return Ok(None);
    }
    let clusters: Api<RelayCluster> = Api::namespaced(client.clone(), namespace);
    clusters.get_opt(name).await
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use k8s_openapi::api::core::v1::Secret;

    use super::*;

    #[tokio::test]
    async fn a_name_cannot_change_the_request() {
        let answers_all: Router =
            Router::new().fallback(|| async { r#"{"metadata": {}, "spec": {}}"# });
        let client = Client::new(answers_all, "shop");
        let secrets = Api::<Secret>::namespaced(client.clone(), "shop");
        for (name, sent) in [
            ("eu-1.key", true),
            ("../../mail/secrets/postroad-ca", false),
            ("a/../b", false),
            ("a%2F..", false),
            ("?watch=true", false),
            ("..", false),
            ("", false),
        ] {
            assert_eq!(get(&secrets, name).await.unwrap().is_some(), sent, "{name}");
            for (namespace, name) in [("mail", name), (name, "postroad")] {
                let found = get_relay_cluster(&client, namespace, name).await.unwrap();
                assert_eq!(found.is_some(), sent, "{namespace} {name}");
            }
        }
    }
}
