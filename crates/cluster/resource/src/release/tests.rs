use std::collections::BTreeSet;

use super::*;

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
