//! Describes the recipient restrictions of a test relay: `spec.delivery` of the RelayCluster.

use prost::Message;
use resource::document::ClusterBody;
use resource::{CompiledResources, DocumentKind};
use serde_json::{Value, json};

/// The RelayCluster's settings, which are empty if none is declared.
pub fn cluster_settings(compiled: &CompiledResources) -> ClusterBody {
    let mut documents = compiled.documents.iter();
    let cluster = documents.find(|one| one.key.kind == DocumentKind::RelayCluster);
    let body = cluster.and_then(|one| ClusterBody::decode(&*one.body).ok());
    body.unwrap_or_default()
}

/// Returns the RelayCluster's `delivery.redirectTo` address, if it is set.
pub fn redirect_address(cluster: &ClusterBody) -> Option<&str> {
    Some(cluster.redirect_to.as_str()).filter(|to| !to.is_empty())
}

/// Returns the RelayCluster's `delivery.catch` inbox address as JSON, or null if it is not set.
pub fn catch_inbox_json(cluster: &ClusterBody) -> Value {
    let inbox = cluster.catch.as_ref();
    inbox.map_or(
        Value::Null,
        |inbox| json!({ "host": inbox.host, "port": inbox.port }),
    )
}

/// Describes the restrictions as text. Returns `None` if delivery is unrestricted.
pub fn describe_restrictions(cluster: &ClusterBody) -> Option<String> {
    let only = format!(
        "mail is delivered only to {} (delivery.onlyTo); all other mail",
        cluster.only_to.join(", ")
    );
    if let Some(inbox) = &cluster.catch {
        let is_all = cluster.declared_only_to().is_empty();
        let which = if is_all { "all mail" } else { only.as_str() };
        let (host, port) = (&inbox.host, inbox.port);
        return Some(format!(
            "{which} goes to the inbox at {host} port {port} (delivery.catch)"
        ));
    }
    match (cluster.only_to.is_empty(), redirect_address(cluster)) {
        (true, None) => None,
        (true, Some(to)) => Some(format!(
            "all mail is redirected to {to} (delivery.redirectTo)"
        )),
        (false, None) => Some(format!("{only} bounces")),
        (false, Some(to)) => Some(format!(
            "{only} is redirected to {to} (delivery.redirectTo)"
        )),
    }
}

#[cfg(test)]
mod tests {
    use crate::check::summary;

    #[test]
    fn check_shows_effective_recipients() {
        let compile = |delivery: &str| {
            let text = format!(
                "apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {{name: c}}\nspec: {{delivery: {{{delivery}}}}}\n"
            );
            resource::compile_dir(vec![("c.yaml".into(), text)]).unwrap()
        };
        let both = "onlyTo: [a.example], redirectTo: qa@b.example";
        for (delivery, expected) in [
            ("", "mail to other domains goes to"),
            (
                "onlyTo: [a.example]",
                "only to a.example (delivery.onlyTo); all other mail bounces",
            ),
            (
                "redirectTo: qa@b.example",
                "all mail is redirected to qa@b.example",
            ),
            (
                "catch: {host: i.example}",
                "all mail goes to the inbox at i.example port 2526",
            ),
            (
                both,
                "a.example (delivery.onlyTo); all other mail is redirected to qa@b.example",
            ),
        ] {
            let lines = summary::summary_lines(&compile(delivery), &[]);
            assert!(lines[1].contains(expected), "{lines:?}");
        }
        let json = summary::summary_json(&compile(both), &[], &[]);
        assert_eq!(json["only_to"][0], "a.example");
        assert_eq!(json["redirect_to"], "qa@b.example");
    }
}
