//! Edits accounts in a resource directory. A change is written only if nodes can load the result,
//! the account has the intended value, and all other resources are unchanged.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use config::SecretReader;
use prost::Message;
use resource::document::AccountBody;
use resource::{
    CompiledResources, Document, DocumentKey, DocumentKind, declares_account, declares_nothing,
};
use terminal::Failure;

use super::api_key::missing_http_listener_warning;
use super::yaml_edit::YamlEdit;

/// The YAML document separator.
const YAML_DOCUMENT_SEPARATOR: &str = "---";
/// Mask for the permission bits that a new file copies from its directory or from the file it
/// replaces, so that the same users can read it.
const COPIED_PERMISSIONS_MASK: u32 = 0o666;
/// How long to wait for other commands that are changing the directory. Each takes under a second.
const DIRECTORY_LOCK_TIMEOUT: Duration = Duration::from_secs(60);
const LOCK_RETRY_PAUSE: Duration = Duration::from_millis(20);

/// A loaded and compiled resource directory.
pub struct AccountFileDirectory {
    path: PathBuf,
    /// The name and text of each resource file in the directory.
    texts: Vec<(String, String)>,
    compiled: CompiledResources,
    _lock: Option<File>,
}

fn decode_account(document: &Document) -> Option<AccountBody> {
    Some(
        AccountBody::decode(&*document.body)
            .ok()?
            .with_all_credentials(),
    )
}

fn other_bodies<'a>(
    documents: &'a [Document],
    key: &'a DocumentKey,
) -> impl Iterator<Item = (&'a DocumentKey, &'a [u8])> {
    let others = documents.iter().filter(move |one| one.key != *key);
    others.map(|one| (&one.key, &*one.body))
}

impl AccountFileDirectory {
    /// Reads and compiles the directory.
    ///
    /// # Errors
    /// The directory is unreadable or invalid.
    pub fn read(path: &Path) -> Result<AccountFileDirectory, Failure> {
        let (texts, notes) = config::read_resource_texts(path).map_err(Failure::failed)?;
        let (compiled, faults) = compile_resource_files(path, texts.clone())?;
        for fault in notes.into_iter().chain(faults) {
            eprintln!("postroad: warning: {fault}");
        }
        Ok(AccountFileDirectory {
            path: path.into(),
            texts,
            compiled,
            _lock: None,
        })
    }

    /// Locks and reads the directory for a change. Other commands wait until the result is dropped,
    /// to prevent lost updates.
    ///
    /// # Errors
    /// The directory is unreadable or invalid, or another process holds the lock for too long.
    pub fn lock(path: &Path) -> Result<AccountFileDirectory, Failure> {
        // Ignore errors: `read` reports a directory that cannot be opened, and some file systems
        // have no locks.
        let lock = File::open(path).ok().filter(|_| path.is_dir());
        let until = Instant::now() + DIRECTORY_LOCK_TIMEOUT;
        while let Some(Err(TryLockError::WouldBlock)) = lock.as_ref().map(File::try_lock) {
            if Instant::now() >= until {
                return Err(Failure::Failed(format!(
                    "nothing was changed: {} is still locked by another process after {} s; try again when that process has finished",
                    path.display(),
                    DIRECTORY_LOCK_TIMEOUT.as_secs()
                )));
            }
            std::thread::sleep(LOCK_RETRY_PAUSE);
        }
        Ok(AccountFileDirectory {
            _lock: lock,
            ..AccountFileDirectory::read(path)?
        })
    }

    /// Returns all accounts with their settings.
    pub fn accounts(&self) -> impl Iterator<Item = (&DocumentKey, AccountBody)> {
        let documents = self.compiled.documents.iter();
        let accounts = documents.filter(|one| one.key.kind == DocumentKind::SubmissionAccount);
        accounts.filter_map(|one| Some((&one.key, decode_account(one)?)))
    }

    /// Returns the account with this key.
    ///
    /// # Errors
    /// The account does not exist.
    pub fn account(&self, key: &DocumentKey) -> Result<AccountBody, Failure> {
        let found = self.accounts().find(|(one, _)| *one == key);
        found.map(|(_, body)| body).ok_or_else(|| {
            Failure::Failed(format!(
                "{} contains no account {} in namespace {}; list the accounts with `postroad \
                 account list -f DIR`",
                self.path.display(),
                key.name,
                key.namespace
            ))
        })
    }

    /// Returns the name of the Secret that holds the account's password, unless the account has an
    /// inline verifier.
    pub fn password_secret_name(&self, key: &DocumentKey) -> Option<&str> {
        let mut accounts = self.compiled.accounts.iter();
        let is_account = |one: &&resource::AccountPasswordFile| {
            (one.namespace.as_str(), one.name.as_str()) == (&*key.namespace, &*key.name)
        };
        accounts
            .find(is_account)
            .map(|one| one.secret_name.as_str())
    }

    /// Prints a warning if no listener accepts API keys.
    pub fn warn_without_http_listener(&self) {
        if let Some(warning) = missing_http_listener_warning(&self.compiled) {
            eprintln!("postroad: warning: {warning}");
        }
    }

    /// Creates a new file in the directory.
    ///
    /// # Errors
    /// The file exists, would make the directory invalid, or cannot be written.
    pub fn add_file(&self, name: &str, text: &str) -> Result<PathBuf, Failure> {
        let mut texts = self.texts.clone();
        texts.push((name.into(), text.into()));
        compile_resource_files(&self.path, texts)?;
        let file = self.path.join(name);
        let mut options = File::options();
        options.write(true).create_new(true).mode(0o600);
        let written = options.open(&file).and_then(|mut open| {
            open.write_all(text.as_bytes())?;
            copy_ownership_and_mode(&open, &fs::metadata(&self.path)?)?;
            open.sync_all()
        });
        match written {
            Ok(()) => Ok(file),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                let file = file.display();
                Err(Failure::Failed(format!(
                    "{file} already exists and was not overwritten; choose another account name, or remove the file"
                )))
            }
            Err(error) => Err(write_failure(&file, &error)),
        }
    }

    /// Applies `change` to an account's YAML and checks that the result equals `wanted` (`None` for
    /// removal). Returns the changed file's path.
    ///
    /// # Errors
    /// The YAML layout is unsupported, or the file cannot be written.
    pub fn edit_account(
        &self,
        key: &DocumentKey,
        change: &YamlEdit<'_>,
        wanted: Option<&AccountBody>,
    ) -> Result<PathBuf, Failure> {
        // Only the contents count: the first or last API key also changes the required level.
        let is_expected = |documents: &[Document]| {
            let account = documents.iter().find(|one| one.key == *key);
            account.and_then(decode_account).as_ref() == wanted
                && other_bodies(documents, key).eq(other_bodies(&self.compiled.documents, key))
        };
        for (n, (name, text)) in self.texts.iter().enumerate() {
            if let Some(changed) = edit_account_yaml(text, key, change) {
                let mut texts = self.texts.clone();
                texts[n].1.clone_from(&changed);
                if compile_resource_files(&self.path, texts)
                    .is_ok_and(|(new, _)| is_expected(&new.documents))
                {
                    let file = self.path.join(name);
                    return match replace_or_delete_file(&file, &changed) {
                        Ok(()) => Ok(file),
                        Err(error) => Err(write_failure(&file, &error)),
                    };
                }
            }
        }
        Err(Failure::Failed(format!(
            "cannot update account {} in {}: unsupported YAML layout; edit the account's file manually",
            key.name,
            self.path.display()
        )))
    }
}

/// Compiles the files, including accounts with password files. Also returns any problems with the
/// password files.
fn compile_resource_files(
    path: &Path,
    texts: Vec<(String, String)>,
) -> Result<(CompiledResources, Vec<String>), Failure> {
    let mut compiled = config::compile_texts(path, texts).map_err(Failure::failed)?;
    // The password verifiers are only compared within this process, so any constant salt works.
    let found = SecretReader::new(path, b"").read(&mut compiled);
    Ok((compiled, found.faults))
}

/// Applies `change` to the YAML document that declares the account. Returns `None` if there is no
/// such document or the change does not apply.
fn edit_account_yaml(text: &str, key: &DocumentKey, change: &YamlEdit<'_>) -> Option<String> {
    let mut documents = vec![String::new()];
    for line in text.split_inclusive('\n') {
        if line.starts_with(YAML_DOCUMENT_SEPARATOR) {
            documents.push(String::new());
        }
        if let Some(last) = documents.last_mut() {
            last.push_str(line);
        }
    }
    let mut all = documents.iter_mut();
    let document = all.find(|one| declares_account(one, &key.namespace, &key.name))?;
    *document = change(document)?;
    Some(documents.concat())
}

/// Replaces a file atomically. Deletes the file if it no longer declares anything, because nodes
/// treat an empty file as an accident.
fn replace_or_delete_file(file: &Path, text: &str) -> io::Result<()> {
    // Change a symlink's target, not the link.
    let (link, file) = (file, file.canonicalize()?);
    if declares_nothing(text) {
        // Remove the symlink too, because nodes reject a resource directory with a dangling link.
        if link.is_symlink() {
            fs::remove_file(link)?;
        }
        return fs::remove_file(file);
    }
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let new = file.with_file_name(format!(".{name}.new"));
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(0o600);
    let mut open = options.open(&new)?;
    open.write_all(text.as_bytes())?;
    copy_ownership_and_mode(&open, &fs::metadata(&file)?)?;
    open.sync_all()?;
    fs::rename(new, file)
}

/// Copies permissions and ownership from `template`. This command is often run as root, while nodes
/// run as another user.
fn copy_ownership_and_mode(file: &File, template: &fs::Metadata) -> io::Result<()> {
    file.set_permissions(fs::Permissions::from_mode(
        template.mode() & COPIED_PERMISSIONS_MASK,
    ))?;
    // Only root may change the owner. Other users usually are the owner already.
    let _ = fchown(file, Some(template.uid()), Some(template.gid()));
    Ok(())
}

fn write_failure(file: &Path, error: &io::Error) -> Failure {
    Failure::Failed(format!("cannot write {}: {error}", file.display()))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const DOMAIN: &str = "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {name: app19}\n\
                          spec: {domain: shop.example, outbound: {}}\n";

    fn account(number: usize) -> String {
        format!(
            "---\napiVersion: postroad.dev/v1alpha1\nkind: SubmissionAccount\nmetadata: {{name: app{number}}}\n\
             spec:\n  senders: [shop.example]\n  secretName: app\n"
        )
    }

    fn remove(dir: &Path, name: &str, change: &YamlEdit<'_>) {
        let key = DocumentKey::new(DocumentKind::SubmissionAccount, "default", name);
        let directory = AccountFileDirectory::lock(dir).unwrap();
        directory.edit_account(&key, change, None).unwrap();
    }

    /// An edit must be tried on the matching YAML document only, because each attempt compiles the
    /// whole directory.
    #[test]
    fn edit_is_tried_on_matching_document_only() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("all.yaml");
        let text = |count| DOMAIN.to_owned() + &(0..count).map(account).collect::<String>();
        fs::write(&file, text(20)).unwrap();
        let tries = Cell::new(0);
        remove(dir.path(), "app19", &|_| {
            tries.set(tries.get() + 1);
            Some(String::new())
        });
        assert_eq!(tries.get(), 1);
        assert_eq!(fs::read_to_string(file).unwrap(), text(19));
    }

    #[test]
    fn removing_a_linked_account_leaves_no_dangling_link() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("app.available");
        fs::write(dir.path().join("shop.yaml"), DOMAIN).unwrap();
        fs::write(&target, account(1)).unwrap();
        std::os::unix::fs::symlink(target, dir.path().join("app.yaml")).unwrap();
        remove(dir.path(), "app1", &|_| Some(String::new()));
        assert_eq!(
            AccountFileDirectory::read(dir.path())
                .unwrap()
                .accounts()
                .count(),
            0
        );
    }
}
