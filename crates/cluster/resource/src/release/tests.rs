//! Checks the table of releases against the schemas, the protobuf bodies and the pool files.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use serde::Serialize;
use serde_json::json;

use super::*;
use crate::document::AdditionsBody;
use crate::encode::ResourceId;
use crate::kind::{
    DeliveryPoolSpec, EdgePoolSpec, EventSinkSpec, RelayClusterSpec, RelayDomainSpec,
    SubmissionAccountSpec,
};
use crate::{Catalog, ConfigDocumentStore, Route};

/// The interfaces of the releases before the current one, oldest first.
const RELEASED_INTERFACES: [&str; Release::ALL.len() - 1] = [
    include_str!("../../../../postroad/tests/surface/release-1.json"),
    include_str!("../../../../postroad/tests/surface/release-2.json"),
    include_str!("../../../../postroad/tests/surface/release-3.json"),
];

/// Collects the paths of a schema's fields and enum values, as the table writes them.
fn collect_paths(schema: &Value, path: &str, into: &mut BTreeSet<String>) {
    into.insert(path.to_owned());
    for word in schema["enum"].as_array().into_iter().flatten() {
        into.extend(word.as_str().map(|word| format!("{path}={word}")));
    }
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        collect_paths(field, &format!("{path}.{name}"), into);
    }
    if schema["items"].is_object() {
        collect_paths(&schema["items"], &format!("{path}[]"), into);
    }
}

fn current_paths() -> BTreeSet<String> {
    let mut paths = BTreeSet::new();
    for crd in crate::crds() {
        let schema = &json!(crd)["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
        collect_paths(
            &schema["properties"]["spec"],
            &crd.spec.names.kind,
            &mut paths,
        );
    }
    paths
}

fn full_path(field: &Field) -> String {
    let path = format!("{}.{}", field.kind, field.name);
    path.trim_end_matches('.').into()
}

#[test]
fn the_table_knows_the_release_of_every_field_and_value() {
    let released = RELEASED_INTERFACES.map(|text| {
        let interface: Value = serde_json::from_str(text).unwrap();
        let paths = interface["resources"].as_array().unwrap().iter();
        BTreeSet::from_iter(paths.map(|path| path.as_str().unwrap().replace("/v1alpha1.spec", "")))
    });
    let paths = current_paths();
    for path in &paths {
        let first = released.iter().position(|paths| paths.contains(path));
        let covers = |field: &&Field| {
            path.strip_prefix(&full_path(field))
                .is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[', '=']))
        };
        assert_eq!(
            FIELDS
                .iter()
                .find(covers)
                .map_or(Release::One, |it| it.release),
            first.map_or(Release::CURRENT, |n| Release::ALL[n]),
            "add a row for {path} to release/table.rs"
        );
    }
    for field in FIELDS.iter() {
        assert!(
            paths.contains(&full_path(field)),
            "no such field: {field:?}"
        );
    }
}

#[test]
fn a_path_finds_and_removes_fields_and_values() {
    let spec = json!({"a": [{"b": 1, "c": "X"}, {"c": "Y"}], "d": ["X", "Y"], "e": {}, "f": null});
    for (path, left) in [
        ("a[].b", Some(("a", json!([{"c": "X"}, {"c": "Y"}])))),
        ("a[].c=Y", Some(("a", json!([{"b": 1, "c": "X"}, {}])))),
        ("d[]=X", Some(("d", json!(["Y"])))),
        ("e", Some(("e", Value::Null))),
        ("e.*", None),
        ("d[]=Z", None),
        ("f.g", None),
    ] {
        let (parsed, mut found) = (FieldPath::parse(["", path]), spec.clone());
        assert_eq!(parsed.is_set_in(&spec), left.is_some(), "{path}");
        parsed.remove_from(&mut found);
        match left {
            Some((name, value)) => assert_eq!(found[name], value, "{path}"),
            None => assert_eq!(found, spec, "{path}"),
        }
    }
}

/// The tags of release 3, those of later credentials, and 100 for the additions.
const FROZEN_TAGS: &str = "
    AccountBody 1 2 3 4 5 6 7 8 9 10 11 12 100
    AdditionsBody 100
    AddressTableBody 1 2 3 4
    AliasesBody 1
    BlockListChecks 1 2 3
    CaBundleBody 1 2
    CheckedList 1 2
    ClusterBody 1 2 3 4 5 6 7 8 9 10 11 12 13 14 45 46 60 100
    CredentialBody 1 2 3
    DkimKeyBody 1 2 3 4 5 6 7 8
    DkimSigningBody 1 2
    DomainBody 1 2 3 4 5 7 8 10 100
    EventRetentionBody 1 2
    EventSinkBody 1 2 3 4 5 6 7 100
    ForwardingBody 1 2
    HeaderRuleBody 1 2 3 4
    HourlyLimitsBody 1 2
    InboundBody 1 2 3 4 5 6
    MailServerBody 1 2 3 4 5 6
    MailboxProviderBody 1 2 3 4
    NetworksBody 1
    OAuthBody 1 2 3 4
    OutboundBody 1 2 3 4 5 6 7 8 9 10 11 65
    PacingBody 1 2 3 4
    PoolAssignment 1 2 3 4 5 6
    RecipientCheckBody 1 2
    RemovedDomainBody 1 2 3 4
    ReplyRuleBody 1 2 3 4 5 6 7
    ReputationBody 1 2 3 4 5 6
    RetryScheduleBody 1 2 3 4
    SenderRulesBody 1 2 3 4
    SharedLimitsBody 1 2 3
    SmartHostBody 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16
    SuppressionBody 1 2
    TenantPacingBody 1 2 3
    TokenIssuerBody 1 2
    UnsubscribeBody 1 2
";

#[test]
fn no_protobuf_body_gains_a_tag() {
    let sources = [
        include_str!("../document/bodies.rs"),
        include_str!("../document/pacing.rs"),
        include_str!("../document/reputation.rs"),
        include_str!("../document/rewriting.rs"),
        include_str!("../block_list_checks.rs"),
        include_str!("../pool_assignment.rs"),
    ];
    let (mut tags, mut message) = (BTreeMap::<&str, BTreeSet<u32>>::new(), "");
    for line in sources.iter().flat_map(|source| source.lines()) {
        if let Some((_, name)) = line.split_once(" struct ") {
            message = name.trim_end_matches([' ', '{']);
        } else if let Some((_, tag)) = line.split_once("tag = \"") {
            let tag = tag.split('"').next().unwrap().parse().unwrap();
            tags.entry(message).or_default().insert(tag);
        }
    }
    let found = tags.iter().map(|(message, tags)| {
        let tags = Vec::from_iter(tags.iter().map(u32::to_string));
        format!("{message} {}", tags.join(" "))
    });
    assert_eq!(
        Vec::from_iter(found),
        Vec::from_iter(FROZEN_TAGS.trim().lines().map(str::trim)),
        "a new field needs only a row in release/table.rs"
    );
}

/// Returns a spec that has nothing but the objects around `path`, a path below its kind.
fn parents_of(path: &str) -> Value {
    let parents = path.rsplit('.').skip(1);
    parents.fold(json!({}), |inner, name| match name.strip_suffix("[]") {
        Some(list) => json!({list: [inner]}),
        None => json!({name: inner}),
    })
}

/// Decodes additions, and returns the spec that a node reads.
fn decode_additions(kind: DocumentKind, additions: &Value) -> Value {
    fn decode<S: Serialize + serde::de::DeserializeOwned>(kind: DocumentKind, text: &str) -> Value {
        let additions = Additions::<S>::decode(kind, text);
        json!(
            additions
                .unwrap_or_else(|error| panic!("{text}: {error}"))
                .get()
        )
    }
    let text = additions.to_string();
    match kind {
        DocumentKind::RelayCluster => decode::<RelayClusterSpec>(kind, &text),
        DocumentKind::RelayDomain => decode::<RelayDomainSpec>(kind, &text),
        DocumentKind::SubmissionAccount => decode::<SubmissionAccountSpec>(kind, &text),
        _ => decode::<EventSinkSpec>(kind, &text),
    }
}

/// The lists that hold secrets or are stored as large tables.
const NEVER_IN_JSON: [&str; 5] = [
    "RelayDomain.aliases.entries",
    "RelayDomain.inbound.recipients.list",
    "RelayDomain.outbound.senderMap",
    "SubmissionAccount.apiKeyHashes",
    "SubmissionAccount.verifiers",
];
/// The objects that only the operator reads, and that have required fields.
const OF_THE_OPERATOR: [&str; 6] = [
    "RelayCluster.access.allowedNamespaces",
    "RelayCluster.imagePullSecrets",
    "RelayCluster.maintenanceWindows",
    "RelayCluster.template",
    "RelayCluster.tracing",
    "RelayDomain.outbound.dns",
];

#[test]
fn any_object_can_get_a_field_and_an_absent_field_stays_absent() {
    let paths = current_paths();
    for kind in [
        DocumentKind::RelayCluster,
        DocumentKind::RelayDomain,
        DocumentKind::SubmissionAccount,
        DocumentKind::EventSink,
    ] {
        let skipped = |path: &str| {
            let mut all = NEVER_IN_JSON.iter().chain(&OF_THE_OPERATOR);
            let added = additions::added_fields(kind).map(full_path);
            all.any(|prefix| path.starts_with(prefix))
                || added
                    .into_iter()
                    .any(|it| path.len() > it.len() && path.starts_with(&it))
        };
        for path in paths.iter().filter(|path| !skipped(path)) {
            let Some(path) = path.strip_prefix(&format!("{kind}.")) else {
                continue;
            };
            let spec = decode_additions(kind, &parents_of(path));
            for field in additions::added_fields(kind).filter(|field| field.name == path) {
                assert!(!field.path.is_set_in(&spec), "skip {path} at its default");
            }
        }
    }
    for kind in [DocumentKind::EdgePool, DocumentKind::DeliveryPool] {
        let defaults = json!([EdgePoolSpec::default(), DeliveryPoolSpec::default()]);
        let spec = &defaults[usize::from(kind == DocumentKind::DeliveryPool)];
        assert_eq!(newest_field_in(kind, spec), None);
    }
}

#[test]
fn added_fields_are_in_places_that_reach_nodes() {
    let added = FIELDS.iter().filter(|field| field.release > Release::Three);
    for field in added.filter(|field| field.handling != Handling::Operator) {
        let path = full_path(field);
        let mut closed = NEVER_IN_JSON.iter().chain(&["DkimKey", "QueuePool"]);
        assert!(!closed.any(|prefix| path.starts_with(prefix)), "{path}");
    }
}

#[test]
fn fields_of_list_entries_reach_their_target_and_smart_host() {
    // Two older fields play the part of new ones.
    let rows = [
        (
            Release::Four,
            Handling::Nodes,
            "SmartHost.limits.connections",
        ),
        (
            Release::Four,
            Handling::Nodes,
            "RelayDomain.inbound.targets[].tls=Off",
        ),
    ];
    let fields = Vec::from_iter(rows.iter().flat_map(Field::of_row));
    let spec = json!({
        "domain": "shop.example",
        "inbound": {"targets": [{"host": "a.test"}, {"host": "b.test", "tls": "Off"}]},
        "outbound": {"smartHosts": [
            {"host": "c.test", "limits": {"connections": 0, "messagesPerHour": 9}},
            {"host": "d.test"},
        ]},
    });
    let added = additions::select(fields.iter(), &spec).unwrap();
    let expected = json!({
        "inbound": {"targets": [{}, {"tls": "Off"}]},
        "outbound": {"smartHosts": [{"limits": {"connections": 0}}, {}]},
    });
    assert_eq!(added, expected);

    let id = ResourceId {
        namespace: "shop",
        name: "shop",
        generation: 1,
    };
    let spec = serde_json::from_value(spec).unwrap();
    let source = crate::encode::ResourceSource::Files;
    let live = crate::encode::encode_relay_domain(id, &spec, source).unwrap();
    assert_eq!(additions_in_document(live.key.kind, &live.body), None);
    let additions = added.to_string();
    let body = [&live.body[..], &AdditionsBody { additions }.encode_to_vec()].concat();
    let retired = crate::retire_domain_document(live.key.clone(), 1, &body, 1).unwrap();
    for body in [body.into(), retired.document.body] {
        let mut store = ConfigDocumentStore::default();
        assert_eq!(store.apply_changes([(live.key.clone(), body)], []), []);
        let catalog = store.build_catalog(&Catalog::default());
        let route = |to| catalog.route_for_sender(to, 0, "shop", Some("shop.example"));
        let (Route::Targets(targets), Route::SmartHosts(hosts)) =
            (route("shop.example"), route("else.example"))
        else {
            panic!("the domain has both routes");
        };
        let tls = Vec::from_iter(targets.iter().map(|it| it.additions.get().unwrap().tls));
        assert_eq!(json!(tls), json!(["Opportunistic", "Off"]));
        let limits = hosts
            .iter()
            .map(|it| it.additions.get().unwrap().limits.connections);
        assert_eq!(Vec::from_iter(limits), [Some(0), None]);
    }
}

#[test]
fn a_later_release_may_add_fields_but_not_values() {
    let decode = |text| Additions::<RelayClusterSpec>::decode(DocumentKind::RelayCluster, text);
    assert!(decode(r#"{"pacing": {"later": 1}}"#).is_ok());
    assert!(decode(r#"{"logAddresses": "Later"}"#).is_err());
}
