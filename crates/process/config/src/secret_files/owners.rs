//! Decides which namespaces may use a Secret of a resource directory.
//!
//! All namespaces keep their Secrets in one directory, and a resource can write any name. So a Secret
//! belongs to the namespaces in its file `namespaces`, or else to the one that used it first. That
//! takes a memory, [`SecretOwners`]. Without one, every use counts as an existing one and is allowed.
//!
//! A `ca.crt` is public, so a reference to it is not a use.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Component, Path};

use resource::seal::CertificateBody;
use resource::{AliasFileSpec, CompiledResources, DEFAULT_NAMESPACE, DocumentKind};
use serde::{Deserialize, Serialize};

use super::SECRETS_DIR_NAME;

/// The file of a Secret that lists the namespaces that may use it.
pub(super) const NAMESPACES_FILE: &str = "namespaces";

type Namespaces = BTreeSet<String>;

/// The namespaces that each Secret and alias file belongs to, by its path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretOwners(BTreeMap<String, Namespaces>);

/// Something on disk that a resource names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Item {
    Secret(String),
    /// The path of an alias file that is not plainly inside one Secret. It could lead anywhere.
    Path(String),
}

/// The uses that are not allowed, and were removed from the resources.
#[derive(Debug, Default)]
pub(super) struct Refusals {
    pub of_accounts: Vec<String>,
    pub of_aliases: Vec<String>,
    pub of_delivery: Vec<String>,
    /// The refused smart host credentials, as `namespace/name`.
    pub credentials: Vec<String>,
    /// Existing uses that would not be allowed as new ones.
    pub warnings: Vec<String>,
}

impl Item {
    fn of_alias_file(file: &AliasFileSpec) -> Item {
        if let Some(name) = &file.secret_name {
            return Item::Secret(name.clone());
        }
        let path = file.path.clone().unwrap_or_default();
        let parts = Path::new(&path).components();
        match Vec::from_iter(parts.filter(|part| *part != Component::CurDir))[..] {
            [
                Component::Normal(top),
                Component::Normal(name),
                Component::Normal(_),
            ] if top == SECRETS_DIR_NAME => Item::Secret(name.to_string_lossy().into_owned()),
            _ => Item::Path(path.clone()),
        }
    }

    fn key(&self) -> String {
        match self {
            Item::Secret(name) => format!("{SECRETS_DIR_NAME}/{name}"),
            Item::Path(path) => format!("path {path}"),
        }
    }

    /// Returns the namespaces that the Secret's own file lists, if it has that file.
    fn listed_namespaces(&self, secrets: &Path) -> io::Result<Option<Namespaces>> {
        let Item::Secret(name) = self else {
            return Ok(None);
        };
        match std::fs::read_to_string(secrets.join(name).join(NAMESPACES_FILE)) {
            Ok(text) => Ok(Some(text.split_whitespace().map(Into::into).collect())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns whether the item may be the relay's own although no resource names it, such as the
    /// certificate of `--tls`.
    fn is_reserved(&self, secrets: &Path) -> bool {
        match self {
            Item::Secret(name) => {
                let is_named = |entry: std::fs::DirEntry| entry.file_name() == **name;
                // On a file system that ignores case, another spelling reaches the same Secret.
                let is_exact =
                    std::fs::read_dir(secrets).is_ok_and(|all| all.flatten().any(is_named));
                !is_exact
                    || secrets
                        .join(name)
                        .join(CertificateBody::KEY_FILE_NAME)
                        .exists()
            }
            Item::Path(_) => true,
        }
    }

    fn exists(&self, secrets: &Path) -> bool {
        !matches!(self, Item::Secret(name) if !secrets.join(name).exists())
    }

    fn explain_refusal(&self, namespace: &str) -> String {
        let text = match self {
            Item::Secret(name) => format!(
                "{SECRETS_DIR_NAME}/{name} does not belong to namespace {namespace}; use a Secret \
                 of that namespace, or list all namespaces that may use this one in \
                 {SECRETS_DIR_NAME}/{name}/{NAMESPACES_FILE}"
            ),
            Item::Path(path) => format!(
                "namespace {namespace} may not read the alias file {path}, because only the \
                 RelayCluster's namespace may name files outside its Secrets; move the file to \
                 {SECRETS_DIR_NAME}/NAME/aliases and use secretName"
            ),
        };
        keys::redact_keys(&text).into_owned()
    }

    fn explain_existing_use(&self, users: &Namespaces) -> String {
        let users = Vec::from_iter(users.iter().map(String::as_str)).join(", ");
        let text = match self {
            Item::Secret(name) => format!(
                "the namespaces {users} share {SECRETS_DIR_NAME}/{name}, which works only where they \
                 already did; give each its own Secret, or list them in \
                 {SECRETS_DIR_NAME}/{name}/{NAMESPACES_FILE}"
            ),
            Item::Path(path) => format!(
                "the alias file {path} of namespace {users} is outside a Secret, which works only \
                 where it already did; move it to {SECRETS_DIR_NAME}/NAME/aliases and use secretName"
            ),
        };
        keys::redact_keys(&text).into_owned()
    }
}

impl SecretOwners {
    /// Removes and returns the entries that concern none of these namespaces.
    pub fn split_off_unrelated(&mut self, declared: &BTreeSet<String>) -> SecretOwners {
        let is_unrelated = |_: &String, owners: &mut Namespaces| owners.is_disjoint(declared);
        SecretOwners(self.0.extract_if(.., is_unrelated).collect())
    }

    /// Adds the entries of `other`, which take precedence.
    pub fn extend(&mut self, other: SecretOwners) {
        self.0.extend(other.0);
    }

    /// Updates the memory, and removes from `compiled` the uses that it does not allow.
    pub(super) fn enforce(
        memory: &mut Option<SecretOwners>,
        resources: &Path,
        compiled: &mut CompiledResources,
    ) -> Refusals {
        if compiled.is_empty() {
            return Refusals::default();
        }
        let secrets = resources.join(SECRETS_DIR_NAME);
        // With one namespace there is nobody to protect, and it may just have been renamed.
        let is_shared = declared_namespaces(compiled).len() > 1;
        let allows_all = memory.is_none() || !is_shared;
        let (owners, home) = (&mut memory.get_or_insert_default().0, home_of(compiled));
        let (mut refusals, uses) = (Refusals::default(), uses_in(compiled));
        owners.retain(|key, _| uses.contains_key(key) || is_kept_unused(key, &secrets));
        for (key, (item, users)) in uses {
            let known = owners.remove(&key);
            let allowed = match item.listed_namespaces(&secrets) {
                Ok(Some(listed)) => {
                    owners.insert(key, listed);
                    continue;
                }
                Ok(None) | Err(_) if allows_all => users.clone(),
                Err(_) => known.unwrap_or_default(),
                Ok(None) => match known {
                    Some(known) if known.is_disjoint(&users) => known,
                    Some(known) => &known & &users,
                    // A name must not be taken before its Secret exists.
                    None if !item.exists(&secrets) => continue,
                    None if users.contains(&home) => Namespaces::from([home.clone()]),
                    None if users.len() == 1 && !item.is_reserved(&secrets) => users.clone(),
                    None => Namespaces::new(),
                },
            };
            let using = &allowed & &users;
            let is_foreign_path =
                matches!(item, Item::Path(_)) && using.iter().any(|it| *it != home);
            if using.len() > 1 || is_shared && is_foreign_path {
                refusals.warnings.push(item.explain_existing_use(&using));
            }
            owners.insert(key, allowed);
        }
        refusals.remove_uses(owners, &home, compiled);
        // What nobody could take stays open to a later, undisputed use.
        owners.retain(|_, allowed| !allowed.is_empty());
        refusals
    }
}

impl Refusals {
    fn remove_uses(
        &mut self,
        owners: &BTreeMap<String, Namespaces>,
        home: &str,
        compiled: &mut CompiledResources,
    ) {
        let allows = |item: Item, namespace: &str, faults: &mut Vec<String>| {
            let is_allowed = (owners.get(&item.key())).is_none_or(|all| all.contains(namespace))
                || matches!(item, Item::Path(_)) && namespace == home;
            faults.extend((!is_allowed).then(|| item.explain_refusal(namespace)));
            is_allowed
        };
        let secret = |name: &String| Item::Secret(name.clone());
        (compiled.accounts).retain(|it| {
            allows(
                secret(&it.secret_name),
                &it.namespace,
                &mut self.of_accounts,
            )
        });
        compiled.alias_sources.retain(|source| {
            let mut files = source.spec.files.iter().map(Item::of_alias_file);
            files.all(|file| allows(file, &source.key.namespace, &mut self.of_aliases))
        });
        let faults = &mut self.of_delivery;
        (compiled.keys).retain(|it| allows(secret(&it.secret_name), &it.namespace, faults));
        (compiled.sinks).retain(|it| allows(secret(&it.secret_name), &it.key.namespace, faults));
        let refused = (compiled.credentials).extract_if(.., |it| {
            !allows(secret(&it.secret_name), &it.namespace, faults)
        });
        self.credentials =
            Vec::from_iter(refused.map(|it| format!("{}/{}", it.namespace, it.secret_name)));
    }
}

/// Returns whether an item that no resource names keeps its owners. A Secret does until it is
/// deleted. If the whole directory is gone, a missing volume is more likely.
fn is_kept_unused(key: &str, secrets: &Path) -> bool {
    let Some((SECRETS_DIR_NAME, name)) = key.split_once('/') else {
        return false;
    };
    !secrets.is_dir() || !matches!(secrets.join(name).try_exists(), Ok(false))
}

/// Returns the RelayCluster's namespace, whose resources are the administrator's own.
fn home_of(compiled: &CompiledResources) -> String {
    let mut keys = compiled.documents.iter().map(|it| &it.key);
    let cluster = keys.find(|key| key.kind == DocumentKind::RelayCluster);
    cluster
        .map_or(DEFAULT_NAMESPACE, |key| &key.namespace)
        .to_owned()
}

/// Returns the namespaces that have a resource.
pub fn declared_namespaces(compiled: &CompiledResources) -> Namespaces {
    let documents = compiled.documents.iter().chain(&compiled.pool_documents);
    documents.map(|it| it.key.namespace.clone()).collect()
}

/// Returns each item that the resources name, by its key, with the namespaces that name it.
fn uses_in(compiled: &CompiledResources) -> BTreeMap<String, (Item, Namespaces)> {
    let secrets = (compiled
        .keys
        .iter()
        .map(|it| (&it.secret_name, &it.namespace)))
    .chain((compiled.credentials.iter()).map(|it| (&it.secret_name, &it.namespace)))
    .chain((compiled.accounts.iter()).map(|it| (&it.secret_name, &it.namespace)))
    .chain((compiled.sinks.iter()).map(|it| (&it.secret_name, &it.key.namespace)))
    .map(|(name, namespace)| (Item::Secret(name.clone()), namespace));
    let files = compiled.alias_sources.iter().flat_map(|source| {
        let files = source.spec.files.iter();
        files.map(|file| (Item::of_alias_file(file), &source.key.namespace))
    });
    let mut uses = BTreeMap::new();
    for (item, namespace) in secrets.chain(files) {
        let (_, users) = uses.entry(item.key()).or_insert((item, Namespaces::new()));
        users.insert(namespace.clone());
    }
    uses
}
