//! Tests that a namespace cannot begin to use another's Secrets.

use std::fs;

use super::*;

const CLUSTER: &str = "apiVersion: postroad.dev/v1alpha1\nkind: RelayCluster\nmetadata: {name: relay}\n\
                       spec: {access: {allowedNamespaces: {from: All}, domainOwnership: Trust}}\n";
/// The ways in which a resource names the Secret `NAME`, each as its kind and its spec.
const USES: [(&str, &str); 6] = [
    (
        "RelayDomain",
        "outbound: {smartHosts: [{host: a.test, auth: {secretName: NAME}}]}",
    ),
    (
        "RelayDomain",
        "outbound: {dkim: {mode: Imported, keys: [{selector: s, secretName: NAME}]}}",
    ),
    (
        "RelayDomain",
        "inbound: {}, aliases: {files: [{secretName: NAME}]}",
    ),
    (
        "RelayDomain",
        "inbound: {}, aliases: {files: [{path: ./secrets//NAME/aliases}]}",
    ),
    ("EventSink", "url: 'https://a.test/', secretName: NAME"),
    (
        "SubmissionAccount",
        "senders: [TENANT.example], secretName: NAME",
    ),
];

fn resource(tenant: &str, name: &str, (kind, spec): (&str, &str)) -> String {
    let domain = match kind {
        "RelayDomain" => format!("domain: {name}.example, "),
        _ => String::new(),
    };
    let spec = spec.replace("TENANT", tenant);
    format!(
        "---\napiVersion: postroad.dev/v1alpha1\nkind: {kind}\n\
         metadata: {{name: {name}, namespace: {tenant}}}\nspec: {{{domain}{spec}}}\n"
    )
}

struct Directory {
    dir: tempfile::TempDir,
    reader: SecretReader,
}

impl Directory {
    /// Creates a directory with the Secrets `one` and `two`, which have a file for every use.
    fn new() -> Directory {
        let dir = tempfile::tempdir().unwrap();
        let reader = SecretReader::new(dir.path(), b"");
        let directory = Directory { dir, reader };
        directory.create("one");
        directory.create("two");
        directory
    }

    fn create(&self, secret: &str) {
        self.write(secret, "password", "pencil");
        self.write(secret, "current", "a signing secret that is long enough");
        self.write(secret, "aliases", "root: ann@a.test");
    }

    fn write(&self, secret: &str, file: &str, text: &str) {
        let dir = self.dir.path().join(SECRETS_DIR_NAME).join(secret);
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join(file), text).unwrap();
    }

    /// Loads one use of a Secret for each tenant. Returns the tenants that keep theirs, and the
    /// number of warnings.
    fn load(&mut self, (kind, spec): (&str, &str), uses: &[(&str, &str)]) -> (String, usize) {
        let mut text = CLUSTER.to_owned();
        for (tenant, secret) in uses {
            text += &resource(tenant, tenant, ("RelayDomain", "outbound: {}"));
            text += &resource(
                tenant,
                &format!("{tenant}2"),
                (kind, &spec.replace("NAME", secret)),
            );
        }
        let mut compiled = resource::compile_dir(vec![("a.yaml".into(), text)]).unwrap();
        let found = self.reader.read(&mut compiled);
        let kept = (compiled.keys.iter().map(|it| &it.namespace))
            .chain(compiled.credentials.iter().map(|it| &it.namespace))
            .chain(compiled.accounts.iter().map(|it| &it.namespace))
            .chain(compiled.sinks.iter().map(|it| &it.key.namespace))
            .chain(compiled.alias_sources.iter().map(|it| &it.key.namespace));
        let kept = Vec::from_iter(kept.map(String::as_str));
        assert!(found.faults.len() >= uses.len() - kept.len(), "{spec}");
        (kept.join(" "), found.sharing_warnings.len())
    }
}

#[test]
fn a_secret_belongs_to_its_first_user_or_to_the_listed_namespaces() {
    for way in USES {
        let mut directory = Directory::new();
        let mut check = |uses: &[(&str, &str)], kept: &str| {
            assert_eq!(directory.load(way, uses), (kept.into(), 0), "{way:?}");
        };
        check(&[("b", "one")], "b");
        check(&[("a", "one"), ("b", "one")], "b");
        check(&[("a", "one")], "");
        check(&[("a", "two"), ("b", "two")], "");
        check(&[("a", "two"), ("b", "one")], "a b");
        // Naming a Secret before it exists gives no right to it.
        check(&[("a", "later")], "a");
        directory.create("later");
        let uses = [("a", "later"), ("default", "later")];
        assert_eq!(directory.load(way, &uses).0, "default");

        directory.write("one", "namespaces", "a\nc\n");
        let uses = [("a", "one"), ("b", "one"), ("c", "one")];
        assert_eq!(directory.load(way, &uses), ("a c".into(), 0));
    }
}

#[test]
fn existing_sharing_goes_on_with_a_warning_but_does_not_spread() {
    let all = [("a", "one"), ("b", "one"), ("c", "one")];
    for way in USES {
        let mut directory = Directory::new();
        assert_eq!(directory.load(way, &all[..2]), ("a b".into(), 1));
        assert_eq!(directory.load(way, &all), ("a b".into(), 1));
        assert_eq!(directory.load(way, &all[1..]), ("b".into(), 0));
        assert_eq!(directory.load(way, &all), ("b".into(), 0));
    }
}

#[test]
fn a_tenant_cannot_take_a_tls_key_or_leave_its_secrets_by_a_path() {
    let by_path = (
        "RelayDomain",
        "inbound: {}, aliases: {files: [{path: NAME}]}",
    );
    let mut directory = Directory::new();
    directory.write("two", "tls.key", "");
    let existing = ("b", "secrets/one/../one/aliases");
    assert_eq!(directory.load(by_path, &[existing]), ("b".into(), 1));
    let absolute = directory.dir.path().join("secrets/one/aliases");
    for path in [
        existing.1,
        "secrets/../secrets/one/aliases",
        absolute.to_str().unwrap(),
    ] {
        let uses = [("a", path), existing, ("default", path)];
        assert_eq!(directory.load(by_path, &uses).0, "b default", "{path}");
    }
    assert_eq!(directory.load(USES[0], &[("a", "two")]).0, "");
}
