//! Which files of a directory hold resources, and their texts.

use std::fs;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use keys::FileStamp;

use super::DirError;
use crate::input::{self, ReadError};

/// Endings of files that hold resources, in any letter case.
const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
/// What begins so is left beside a file by macOS, Emacs and office programs.
const AUXILIARY_PREFIXES: [&str; 4] = ["._", ".#", ".~", "~$"];
/// Endings that programs put behind such a name, or in its place, unasked.
const EDITOR_EXTENSIONS: [&str; 8] = ["txt", "text", "rtf", "doc", "docx", "odt", "htm", "html"];
/// Endings of files that were put aside, or are there to be copied.
const INACTIVE_EXTENSIONS: [&str; 16] = [
    "bak", "old", "orig", "save", "rej", "swp", "tmp", "off", "disabled", "dist", "example",
    "sample", "template", "tmpl", "tpl", "j2",
];
/// Levels of directories below that are looked into.
const SUBDIR_DEPTH_MAX: usize = 2;
/// Entries of a directory below that are looked at: it may be anybody's home.
const SUBDIR_ENTRIES_MAX: usize = 1000;
/// Directory of keys and passwords, which hold no resources.
const SECRETS: &str = "secrets";
/// What every resource names; a `package.json` does not.
const GROUP: &str = "postroad.dev/v";
/// Name of the file with a pool, as the operator writes it.
const POOL: &str = "pool.yaml";
/// Beside it the operator puts the same pool with fields that older programs refuse, under names that they pass by. The last of
/// these that is there counts.
const NEWER_POOLS: [&str; 3] = [".pool", ".pool-2", ".pool-3"];
/// Fields that a resource may begin with.
const FIELDS: [&str; 4] = ["apiversion", "kind", "metadata", "spec"];
/// Octets of another file that are looked through for [`GROUP`]; a resource names it first.
const PEEK_BYTES: u64 = 4096;

/// Tells one state of a directory from another without reading the files.
pub(super) type Fingerprint = Vec<(PathBuf, FileStamp)>;

/// What a directory holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Files {
    /// Name and text of each file with resources.
    pub texts: Vec<(String, String)>,
    /// Names of those that hold none, and may be another program's.
    pub others: Vec<String>,
    /// Files that seem to hold resources and are not read, or hold none, and what to do, for people.
    pub notes: Vec<String>,
}

/// Reads the files of a directory that hold resources (not of those below it).
///
/// # Errors
/// The directory or a file in it cannot be read, or is no text.
pub(super) fn read_files(path: &Path) -> Result<Files, DirError> {
    let mut files = Files::default();
    for (file, ..) in fingerprint(path)? {
        let name = name_of(&file);
        let bytes = match read_file(&file) {
            Ok(bytes) => bytes,
            Err(ReadError::Io(source)) => return Err(DirError::io(&file, source)),
            Err(error) if is_always_read(&file) || peek(&file).contains(GROUP) => {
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
        if !is_always_read(&file) && !text.to_ascii_lowercase().contains(GROUP) {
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
        if !ending(&file).is_some_and(|ending| is_resource_extension(&ending)) {
            continue;
        }
        let mut newer = NEWER_POOLS.iter().map(|name| path.join(name));
        let file = match name_of(&file) == POOL {
            true => newer.rfind(|newer| newer.exists()).unwrap_or(file),
            false => file,
        };
        let meta = fs::metadata(&file).map_err(|source| DirError::io(&file, source))?;
        if meta.is_file() {
            files.push((file, FileStamp::from(&meta)));
        }
    }
    files.sort();
    Ok(files)
}

/// All but what programs leave beside a file.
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

/// Whatever it holds: a mistake in it must not go unnoticed. Files of the other endings may be those of other programs.
fn is_always_read(file: &Path) -> bool {
    let ending = file.extension();
    ending.is_some_and(|ending| ending == "yaml" || ending == "yml")
        || NEWER_POOLS.contains(&name_of(file).as_str())
}

/// What looks as if it should be read.
fn ignored_file_notes(path: &Path) -> Result<Vec<String>, DirError> {
    let mut notes = Vec::new();
    for entry in entries(path)? {
        let name = name_of(&entry);
        // Kubernetes keeps the versions of a volume under such names.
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
        let last = ending(&entry).unwrap_or_default();
        if is_resource_extension(&last)
            || name.ends_with(['~', '#'])
            || INACTIVE_EXTENSIONS.contains(&&*last)
        {
            continue;
        }
        let stem = entry.file_stem().map(Path::new).unwrap_or(&entry);
        let is_hidden_behind = ending(stem).is_some_and(|inner| is_resource_extension(&inner));
        let wanted = match is_hidden_behind {
            true => name_of(stem),
            false => format!("{}.yaml", name_of(stem)),
        };
        let is_meant = match EDITOR_EXTENSIONS.contains(&&*last) {
            true => is_hidden_behind || peek(&entry).contains(GROUP),
            false => begins_as_resource(&entry),
        };
        if is_meant {
            notes.push(format!(
                "{name} is not read: save it as plain text under the name {wanted}"
            ));
        }
    }
    Ok(notes)
}

/// Somewhere in a directory, as deep as `levels`, and among so many `entries` in all. One that cannot be read is not ours to read.
fn holds_resources(dir: &Path, levels: usize, left: &mut usize) -> bool {
    entries(dir).unwrap_or_default().iter().any(|entry| {
        let is_hidden = name_of(entry).starts_with('.');
        if *left == 0 || is_hidden {
            return false;
        }
        *left -= 1;
        match entry.is_dir() {
            true => levels > 1 && holds_resources(entry, levels - 1, left),
            false => {
                let may_hold = ending(entry).is_some_and(|ending| is_resource_extension(&ending));
                is_always_read(entry) || may_hold && begins_as_resource(entry)
            }
        }
    })
}

/// Its first words are those of a resource. A manual that shows one begins otherwise.
fn begins_as_resource(file: &Path) -> bool {
    let text = peek(file);
    let is_mark = |c: char| !c.is_ascii_alphanumeric() && !matches!(c, '#' | '%');
    let mut lines = text.lines().map(|line| line.trim_start_matches(is_mark));
    let first = lines.find(|line| !line.is_empty() && !line.starts_with(['#', '%']));
    let begins = |first: &str| FIELDS.iter().any(|field| first.starts_with(field));
    text.contains(GROUP) && first.is_some_and(begins)
}

/// How a file begins, in small letters; nothing of one that cannot be read.
fn peek(file: &Path) -> String {
    let mut bytes = Vec::new();
    // Opening a pipe would wait for its writer.
    if fs::metadata(file).is_ok_and(|meta| meta.is_file())
        && let Ok(file) = fs::File::open(file)
    {
        // What was read before a fault counts.
        let _ = file.take(PEEK_BYTES).read_to_end(&mut bytes);
    }
    // Also in UTF-16, where each second octet is 0.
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

fn ending(file: &Path) -> Option<String> {
    let ending = file.extension()?.to_str()?;
    Some(ending.to_ascii_lowercase())
}
