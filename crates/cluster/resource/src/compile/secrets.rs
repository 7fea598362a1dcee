//! The Secrets that the next hops of a directory need. The caller reads their files.

use std::sync::Arc;

use super::Compiler;
use crate::ca_bundle::CaBundle;
use crate::kind::SmartHostSpec;
use crate::parse::Document;
use crate::target::qualified_name;

/// The login of a smart host, in the files of the directory `secrets/<secret_name>`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CredentialFile {
    /// Namespace of the resource that references the credential.
    pub namespace: String,
    /// The directory under `secrets/` that holds the credential.
    pub secret_name: String,
}

/// A CA bundle in the file `secrets/<secret_name>/ca.crt`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CaFile {
    /// Namespace of the resource that names it.
    pub namespace: String,
    /// The directory under `secrets/` that holds the bundle.
    pub secret_name: String,
    /// The caller fills this in, because the compiler reads no files.
    pub bundle: Option<CaBundle>,
}

impl CaFile {
    /// Returns the bundle's name and content as a catalog entry.
    pub(super) fn entry(&self) -> (Arc<str>, Option<CaBundle>) {
        let name = qualified_name(&self.namespace, &self.secret_name);
        (name, self.bundle.clone())
    }
}

impl Compiler<'_> {
    /// Records the CA bundles that a resource references.
    pub(super) fn ca_files<'s>(
        &mut self,
        document: &Document,
        names: impl Iterator<Item = &'s str>,
    ) {
        self.compiled.ca_files.extend(names.map(|name| CaFile {
            namespace: document.tenant.clone(),
            secret_name: name.to_owned(),
            bundle: None,
        }));
    }

    /// Records the smart host credentials whose files must be read.
    pub(super) fn credentials<'s>(
        &mut self,
        document: &Document,
        smart_hosts: impl Iterator<Item = &'s SmartHostSpec>,
    ) {
        let logins = smart_hosts.filter_map(|host| host.auth.as_ref());
        let logins = logins.filter(|auth| !auth.uses_workload_identity());
        let files = logins.map(|auth| CredentialFile {
            namespace: document.tenant.clone(),
            secret_name: auth.secret().to_owned(),
        });
        for file in files {
            let first = self.logins.entry(file.secret_name.clone());
            let first = first.or_insert_with(|| file.namespace.clone());
            if *first != file.namespace {
                let text = format!(
                    "namespace {} logs in with secrets/{} too, for files have no namespace; choose another name if this is another account",
                    first, file.secret_name
                );
                self.compiled
                    .warnings
                    .push(document.place.problem("spec", text));
            }
            self.compiled.credentials.extend([file]);
        }
    }
}
