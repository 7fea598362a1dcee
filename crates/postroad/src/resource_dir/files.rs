//! Finds and reads the resource files of a directory.

use std::fs;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use keys::FileStamp;

use super::DirError;
use crate::input::{self, ReadError};

/// Extensions of resource files, matched case-insensitively.
const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
/// Name prefixes of the auxiliary files created by macOS, Emacs and office programs.
const AUXILIARY_PREFIXES: [&str; 4] = ["._", ".#", ".~", "~$"];
/// Extensions that editors append to a resource file's name, or substitute, without being asked.
const EDITOR_EXTENSIONS: [&str; 8] = ["txt", "text", "rtf", "doc", "docx", "odt", "htm", "html"];
/// Extensions of backups, disabled files and templates.
const INACTIVE_EXTENSIONS: [&str; 16] = [
    "bak", "old", "orig", "save", "rej", "swp", "tmp", "off", "disabled", "dist", "example",
    "sample", "template", "tmpl", "tpl", "j2",
];
/// Depth of subdirectories searched for misplaced resources.
const SUBDIR_DEPTH_MAX: usize = 2;
/// Maximum entries examined in a subdirectory, which could be as large as a home directory.
const SUBDIR_ENTRIES_MAX: usize = 1000;
/// The subdirectory with keys and passwords, which holds no resources.
const SECRETS: &str = "secrets";
/// The API group prefix that every resource contains and unrelated files like `package.json` do
/// not.
const API_GROUP_PREFIX: &str = "postroad.dev/v";
/// Name of the file in which the operator writes a node's pool resource.
const POOL_FILE: &str = "pool.yaml";
/// Variants of the pool file with fields that older versions reject, under names that those
/// versions ignore. The operator writes them. The last one that exists is used.
const NEWER_POOL_FILES: [&str; 3] = [".pool", ".pool-2", ".pool-3"];
/// Top-level fields that a resource file may begin with, in lower case.
const LEADING_FIELDS: [&str; 4] = ["apiversion", "kind", "metadata", "spec"];
/// Bytes of an unrecognized file searched for [`API_GROUP_PREFIX`], which appears at the start of a
/// resource.
const PEEK_BYTES: u64 = 4096;

/// Identifies a directory's state without reading the files.
pub(super) type Fingerprint = Vec<(PathBuf, FileStamp)>;

/// The contents of a resource directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Files {
    /// Name and text of each file with resources.
    pub texts: Vec<(String, String)>,
    /// Names of files without resources, which may belong to another program.
    pub others: Vec<String>,
    /// Advice for the user about ignored files that seem to hold resources, and about empty files.
    pub notes: Vec<String>,
}

/// Reads a directory's resource files, without recursing.
///
/// # Errors
/// The directory or a file is unreadable, or a file is not text.
pub(super) fn read_files(path: &Path) -> Result<Files, DirError> {
    let mut files = Files::default();
    for (file, ..) in fingerprint(path)? {
        let name = name_of(&file);
        let bytes = match read_file(&file) {
            Ok(bytes) => bytes,
            Err(ReadError::Io(source)) => return Err(DirError::io(&file, source)),
            Err(error) if is_always_read(&file) || peek(&file).contains(API_GROUP_PREFIX) => {
                let fault = format!("{error}; split it into several files");
                return Err(DirError::Text { path: file, fault });
            }
            Err(error) => {
                files.notes.push(format!("{name} is not read: {error}"));
                files.others.push(name);
                continue;
            }
        };
        let text = match resource::decode_text(&bytes) {
            Ok(text) => text,
            Err(_) if !is_always_read(&file) => {
                files.others.push(name);
                continue;
            }
            Err(fault) => return Err(DirError::Text { path: file, fault }),
        };
        if !is_always_read(&file) && !text.to_ascii_lowercase().contains(API_GROUP_PREFIX) {
            files.others.push(name);
            continue;
        }
        if resource::declares_nothing(&text) {
            files.notes.push(format!("{name} is empty"));
        }
        files.texts.push((name, text));
    }
    files.notes.extend(ignored_file_notes(path)?);
    Ok(files)
}

fn read_file(path: &Path) -> Result<Vec<u8>, ReadError> {
    let file = fs::File::open(path)?;
    let mut start = [0; 4];
    let length = file.read_at(&mut start, 0)?;
    input::read(&file, resource::file_bytes_max(&start[..length]))
}

pub(super) fn fingerprint(path: &Path) -> Result<Fingerprint, DirError> {
    let mut files = Fingerprint::new();
    for file in entries(path)? {
        if !extension_of(&file).is_some_and(|ending| is_resource_extension(&ending)) {
            continue;
        }
        let mut newer = NEWER_POOL_FILES.iter().map(|name| path.join(name));
        let file = if name_of(&file) == POOL_FILE {
            newer.rfind(|newer| newer.exists()).unwrap_or(file)
        } else {
            file
        };
        let meta = fs::metadata(&file).map_err(|source| DirError::io(&file, source))?;
        if meta.is_file() {
            files.push((file, FileStamp::from(&meta)));
        }
    }
    files.sort();
    Ok(files)
}

/// Lists a directory's entries, except auxiliary files.
fn entries(path: &Path) -> Result<Vec<PathBuf>, DirError> {
    let failed = |source| DirError::io(path, source);
    let mut entries = Vec::new();
    for entry in fs::read_dir(path).map_err(failed)? {
        let entry = entry.map_err(failed)?.path();
        let name = name_of(&entry);
        if !AUXILIARY_PREFIXES.iter().any(|left| name.starts_with(left)) {
            entries.push(entry);
        }
    }
    entries.sort();
    Ok(entries)
}

/// Returns whether the file is read regardless of its content, so that mistakes in it are noticed.
/// Files with other extensions may belong to other programs.
fn is_always_read(file: &Path) -> bool {
    let ending = file.extension();
    ending.is_some_and(|ending| ending == "yaml" || ending == "yml")
        || NEWER_POOL_FILES.contains(&name_of(file).as_str())
}

/// Returns notes about ignored entries that look as if they were meant to be read.
fn ignored_file_notes(path: &Path) -> Result<Vec<String>, DirError> {
    let mut notes = Vec::new();
    for entry in entries(path)? {
        let name = name_of(&entry);
        // Skip hidden entries, where Kubernetes keeps the versions of a volume.
        if name.starts_with('.') {
            continue;
        }
        if entry.is_dir() {
            if name != SECRETS
                && holds_resources(&entry, SUBDIR_DEPTH_MAX, &mut { SUBDIR_ENTRIES_MAX })
            {
                notes.push(format!(
                    "files in {name}/ are not read: move them up, or name that directory"
                ));
            }
            continue;
        }
        let last = extension_of(&entry).unwrap_or_default();
        if is_resource_extension(&last)
            || name.ends_with(['~', '#'])
            || INACTIVE_EXTENSIONS.contains(&&*last)
        {
            continue;
        }
        let stem = entry.file_stem().map(Path::new).unwrap_or(&entry);
        let has_inner_extension =
            extension_of(stem).is_some_and(|inner| is_resource_extension(&inner));
        let wanted = if has_inner_extension {
            name_of(stem)
        } else {
            format!("{}.yaml", name_of(stem))
        };
        let looks_intended = if EDITOR_EXTENSIONS.contains(&&*last) {
            has_inner_extension || peek(&entry).contains(API_GROUP_PREFIX)
        } else {
            begins_as_resource(&entry)
        };
        if looks_intended {
            notes.push(format!(
                "{name} is not read: save it as plain text under the name {wanted}"
            ));
        }
    }
    Ok(notes)
}

/// Returns whether a directory holds resources, searching `levels` deep and at most `left` entries
/// in total. Unreadable directories are skipped.
fn holds_resources(dir: &Path, levels: usize, left: &mut usize) -> bool {
    entries(dir).unwrap_or_default().iter().any(|entry| {
        let is_hidden = name_of(entry).starts_with('.');
        if *left == 0 || is_hidden {
            return false;
        }
        *left -= 1;
        if entry.is_dir() {
            levels > 1 && holds_resources(entry, levels - 1, left)
        } else {
            let may_hold = extension_of(entry).is_some_and(|ending| is_resource_extension(&ending));
            is_always_read(entry) || may_hold && begins_as_resource(entry)
        }
    })
}

/// Returns whether the file starts like a resource. Documentation that merely shows a resource does
/// not.
fn begins_as_resource(file: &Path) -> bool {
    let text = peek(file);
    let is_mark = |c: char| !c.is_ascii_alphanumeric() && !matches!(c, '#' | '%');
    let mut lines = text.lines().map(|line| line.trim_start_matches(is_mark));
    let first = lines.find(|line| !line.is_empty() && !line.starts_with(['#', '%']));
    let begins = |first: &str| LEADING_FIELDS.iter().any(|field| first.starts_with(field));
    text.contains(API_GROUP_PREFIX) && first.is_some_and(begins)
}

/// Returns the start of a file in lower case, or an empty string if it is unreadable.
fn peek(file: &Path) -> String {
    let mut bytes = Vec::new();
    // Open only regular files, because opening a named pipe would block until it has a writer.
    if fs::metadata(file).is_ok_and(|meta| meta.is_file())
        && let Ok(file) = fs::File::open(file)
    {
        // Use whatever was read before an error.
        let _ = file.take(PEEK_BYTES).read_to_end(&mut bytes);
    }
    // Drop NUL bytes, so that ASCII text in UTF-16 can be matched too.
    bytes.retain(|byte| *byte != 0);
    String::from_utf8_lossy(&bytes).to_ascii_lowercase()
}

fn is_resource_extension(ending: &str) -> bool {
    EXTENSIONS.contains(&ending)
}

fn name_of(file: &Path) -> String {
    let name = file.file_name().unwrap_or(file.as_os_str());
    name.to_string_lossy().into_owned()
}

fn extension_of(file: &Path) -> Option<String> {
    let ending = file.extension()?.to_str()?;
    Some(ending.to_ascii_lowercase())
}
