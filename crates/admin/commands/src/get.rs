//! `postroad get`: lists the config documents stored in the queue.

use std::collections::BTreeMap;

use admin_client::connect;
use admin_client::documents::read_document_bodies;
use bytes::Bytes;
use proto::v1::{ConfigAudience, ConfigListed};
use resource::{domain_of_table_part, find_kind_by_name};
use rpc::client::ConfigView;
use serde_json::{Value, json};
use settings::{Get, Output};
use terminal::Failure;
use terminal::out::print_json;
use terminal::table::{sanitize_for_terminal, table};

use crate::config::{short_hash, warn_about_local_config};
use crate::summary::document::{ENCRYPTED_SUMMARY, SignedDomains, summarize_document};

/// The kinds of config documents that the queue stores.
const DOCUMENT_KINDS: [&str; 9] = [
    "RelayDomain",
    "RelayCluster",
    "SubmissionAccount",
    "DkimKey",
    "EdgePool",
    "DeliveryPool",
    CREDENTIAL_KIND,
    "EventSink",
    CA_BUNDLE_KIND,
];
/// The document kind for smart host credentials. It is derived from a Secret, not from a resource
/// of this name.
const CREDENTIAL_KIND: &str = "Credential";
/// The config document kind for CA certificates trusted for next hops. The document is derived from
/// a Secret, not from a resource of this name.
const CA_BUNDLE_KIND: &str = "CaBundle";

/// Resolves a user-supplied kind name to its canonical document kind.
fn resolve_kind(text: &str) -> Result<&'static str, Failure> {
    let singular = text.strip_suffix(['s', 'S']).unwrap_or(text);
    for kind in [CREDENTIAL_KIND, CA_BUNDLE_KIND] {
        if singular.eq_ignore_ascii_case(kind) {
            return Ok(kind);
        }
    }
    let found = find_kind_by_name(text).ok_or_else(|| {
        Failure::usage(format!(
            "unknown resource kind `{}`; valid kinds are {}",
            sanitize_for_terminal(text),
            DOCUMENT_KINDS.join(", ")
        ))
    })?;
    if !DOCUMENT_KINDS.contains(&found) {
        eprintln!(
            "postroad: {found} resources are not stored in the queue: queue nodes are configured by their command-line flags or by the operator"
        );
    }
    Ok(found)
}

/// Lists documents, or shows one.
///
/// # Errors
/// Exit code 1 if no document has that name, 2 for an unknown kind, 3 if the queue is unreachable.
pub async fn run(settings: Get) -> Result<(), Failure> {
    let kind = settings.kind.as_deref().map(resolve_kind).transpose()?;
    let client = connect(&settings.connection)?;
    let view = client.config_client().status().await?;
    if view.documents.is_empty() {
        explain_empty_config(&view);
    } else {
        warn_about_local_config(&view);
    }
    let wanted = |key: &str| {
        let mut parts = key.splitn(3, '/');
        let (has, namespace, name) = (parts.next(), parts.next(), parts.next());
        let is = |want: &Option<String>, has: Option<&str>| {
            want.as_deref()
                .is_none_or(|want| has.is_some_and(|has| has.eq_ignore_ascii_case(want)))
        };
        let full = namespace
            .zip(name)
            .map(|(space, name)| format!("{space}/{name}"));
        (kind.is_none() || has == kind)
            && (is(&settings.name, name) || is(&settings.name, full.as_deref()))
    };
    let found: Vec<&ConfigListed> = view
        .documents
        .iter()
        .filter(|one| wanted(&one.key) && domain_of_table_part(&one.key).is_none())
        .collect();
    if found.is_empty() && settings.name.is_some() {
        return Err(Failure::Failed(format!(
            "{} {} not found; run `postroad get` to list all resources",
            kind.unwrap_or("document"),
            settings.name.as_deref().unwrap_or_default(),
        )));
    }
    let bodies = if found.is_empty() {
        BTreeMap::new()
    } else {
        read_document_bodies(&client).await?
    };
    let all = view.documents.iter().map(|one| one.key.as_str());
    let signed = SignedDomains::from_documents(all, &bodies);
    let shown = found.iter().map(|one| {
        let body = bodies.get(&one.key);
        let summarize = |body: &Bytes| summarize_document(&one.key, body, &signed);
        (*one, body.map_or(Value::Null, summarize))
    });
    match settings.output {
        Output::Json => {
            let all: Vec<Value> = shown.map(|(one, body)| to_json(one, &body)).collect();
            print_json(&json!({ "revision": view.revision, "documents": all }));
        }
        Output::Table => {
            let rows: Vec<Vec<String>> = shown
                .map(|(one, body)| document_table_row(one, &body))
                .collect();
            let heading = [
                "DOCUMENT",
                "WRITER",
                "GENERATION",
                "REVISION",
                "SHA-256",
                "SUMMARY",
            ];
            print!("{}", table(&heading, &rows));
        }
    }
    Ok(())
}

/// Explains an empty listing: either nodes read their own directories, or nothing is configured.
fn explain_empty_config(view: &ConfigView) {
    let mut files: Vec<&str> = view.nodes.iter().map(|node| node.files.as_str()).collect();
    files.retain(|files| !files.is_empty());
    files.sort_unstable();
    files.dedup();
    let instead = if files.is_empty() {
        "add resources with `postroad apply -f DIR`".to_owned()
    } else {
        format!(
            "nodes read their configuration from {} (-f); run `postroad check -f DIR` for a \
             summary",
            sanitize_for_terminal(&files.join(", "))
        )
    };
    eprintln!("postroad: no configuration is stored in the queue; {instead}");
}

fn document_table_row(one: &ConfigListed, body: &Value) -> Vec<String> {
    let summary = match body {
        Value::Null => ENCRYPTED_SUMMARY.to_owned(),
        body => sanitize_for_terminal(body["says"].as_str().unwrap_or_default()),
    };
    vec![
        sanitize_for_terminal(&one.key),
        sanitize_for_terminal(&one.writer),
        one.generation.to_string(),
        one.revision.to_string(),
        short_hash(&one.sha256),
        summary,
    ]
}

fn to_json(one: &ConfigListed, body: &Value) -> Value {
    let audience = match one.audience() {
        ConfigAudience::Unspecified => "unknown",
        ConfigAudience::All => "all",
        ConfigAudience::Edge => "edge",
        ConfigAudience::Delivery => "delivery",
        ConfigAudience::Queue => "queue",
    };
    let sha256 = data_encoding::HEXLOWER.encode(&one.sha256);
    json!({ "key": one.key, "writer": one.writer, "generation": one.generation, "revision": one.revision,
            "audience": audience, "sha256": sha256, "octets": one.size, "body": body["body"] })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kind_ignores_case_and_plural_and_error_lists_valid_kinds() {
        for text in ["RelayDomain", "relaydomain", "relaydomains", "RDOM"] {
            assert_eq!(resolve_kind(text), Ok("RelayDomain"), "{text}");
        }
        let unknown = resolve_kind("NOSUCHKIND").unwrap_err();
        assert_eq!(
            unknown,
            Failure::Usage(
                "unknown resource kind `NOSUCHKIND`; valid kinds are RelayDomain, RelayCluster, SubmissionAccount, DkimKey, EdgePool, DeliveryPool, Credential, EventSink, CaBundle"
                    .into()
            )
        );
        assert_eq!(resolve_kind("credentials"), Ok("Credential"));
        assert_eq!(resolve_kind("cabundles"), Ok("CaBundle"));
        assert_eq!(
            resolve_kind("edgepools"),
            Ok("EdgePool"),
            "of which there are none"
        );
    }
}
