//! Finds and reads the resource files of a directory.

use std::fs;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use keys::FileStamp;
use resource::POOL_FILES;
use terminal::input::{self, ReadError};

use super::DirError;

/// Extensions of resource files, matched case-insensitively.
const RESOURCE_FILE_EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
/// Name prefixes of the auxiliary files created by macOS, Emacs and office programs.
const IGNORED_FILE_NAME_PREFIXES: [&str; 4] = ["._", ".#", ".~", "~$"];
/// Extensions that editors append to a resource file's name, or substitute, without being asked.
const EDITOR_ADDED_EXTENSIONS: [&str; 8] =
    ["txt", "text", "rtf", "doc", "docx", "odt", "htm", "html"];
/// Extensions of backups, disabled files and templates.
const BACKUP_AND_TEMPLATE_EXTENSIONS: [&str; 16] = [
    "bak", "old", "orig", "save", "rej", "swp", "tmp", "off", "disabled", "dist", "example",
    "sample", "template", "tmpl", "tpl", "j2",
];
/// Depth of subdirectories searched for misplaced resources.
const SUBDIR_DEPTH_MAX: usize = 2;
/// Maximum entries examined in a subdirectory, which could be as large as a home directory.
const SUBDIR_ENTRIES_MAX: usize = 1000;
/// The subdirectory with keys and passwords, which holds no resources.
const SECRETS_DIR_NAME: &str = "secrets";
/// The API group prefix that every resource contains and unrelated files like `package.json` do
/// not.
const API_GROUP_PREFIX: &str = "postroad.dev/v";
/// Top-level fields that a resource file may begin with, in lower case.
const RESOURCE_TOP_LEVEL_FIELDS: [&str; 4] = ["apiversion", "kind", "metadata", "spec"];
/// Bytes of an unrecognized file searched for [`API_GROUP_PREFIX`], which appears at the start of a
/// resource.
const FILE_START_BYTES: u64 = 4096;

/// Identifies a directory's state without reading the files.
pub(super) type FileStamps = Vec<(PathBuf, FileStamp)>;

/// The contents of a resource directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ResourceFiles {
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
pub(super) fn read_files(path: &Path) -> Result<ResourceFiles, DirError> {
    let mut files = ResourceFiles::default();
    for (file, ..) in fingerprint(path)? {
        let name = file_name_string(&file);
        let bytes = match read_file(&file) {
            Ok(bytes) => bytes,
            Err(ReadError::Io(source)) => return Err(DirError::io(&file, source)),
            Err(error)
                if is_always_read(&file)
                    || read_lowercase_start(&file).contains(API_GROUP_PREFIX) =>
            {
                let fault = format!("{error}; split it into several files");
                return Err(DirError::Text { path: file, fault });
            }
            Err(error) => {
                files.notes.push(format!("ignoring {name}: {error}"));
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
            Err(error) => {
                let fault = error.to_string();
                return Err(DirError::Text { path: file, fault });
            }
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

pub(super) fn fingerprint(path: &Path) -> Result<FileStamps, DirError> {
    let mut files = FileStamps::new();
    for file in list_dir_entries(path)? {
        if !lowercase_extension(&file).is_some_and(|ending| is_resource_extension(&ending)) {
            continue;
        }
        let mut newer = POOL_FILES.iter().map(|name| path.join(name));
        let file = if file_name_string(&file) == POOL_FILES[0] {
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
fn list_dir_entries(path: &Path) -> Result<Vec<PathBuf>, DirError> {
    let failed = |source| DirError::io(path, source);
    let mut entries = Vec::new();
    for entry in fs::read_dir(path).map_err(failed)? {
        let entry = entry.map_err(failed)?.path();
        let name = file_name_string(&entry);
        if !IGNORED_FILE_NAME_PREFIXES
            .iter()
            .any(|left| name.starts_with(left))
        {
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
        || POOL_FILES.contains(&file_name_string(file).as_str())
}

/// Returns notes about ignored entries that look as if they were meant to be read.
fn ignored_file_notes(path: &Path) -> Result<Vec<String>, DirError> {
    let mut notes = Vec::new();
    for entry in list_dir_entries(path)? {
        let name = file_name_string(&entry);
        // Skip hidden entries, where Kubernetes keeps the versions of a volume.
        if name.starts_with('.') {
            continue;
        }
        if entry.is_dir() {
            if name != SECRETS_DIR_NAME
                && holds_resources(&entry, SUBDIR_DEPTH_MAX, &mut { SUBDIR_ENTRIES_MAX })
            {
                notes.push(format!(
                    "ignoring files in subdirectory {name}/: move them to the parent directory, \
                     or use the subdirectory as the configuration directory"
                ));
            }
            continue;
        }
        let last = lowercase_extension(&entry).unwrap_or_default();
        if is_resource_extension(&last)
            || name.ends_with(['~', '#'])
            || BACKUP_AND_TEMPLATE_EXTENSIONS.contains(&&*last)
        {
            continue;
        }
        let stem = entry.file_stem().map(Path::new).unwrap_or(&entry);
        let has_inner_extension =
            lowercase_extension(stem).is_some_and(|inner| is_resource_extension(&inner));
        let wanted = if has_inner_extension {
            file_name_string(stem)
        } else {
            format!("{}.yaml", file_name_string(stem))
        };
        let looks_intended = if EDITOR_ADDED_EXTENSIONS.contains(&&*last) {
            has_inner_extension || read_lowercase_start(&entry).contains(API_GROUP_PREFIX)
        } else {
            begins_as_resource(&entry)
        };
        if looks_intended {
            notes.push(format!(
                "ignoring {name}: to load it, save it as plain text with the name {wanted}"
            ));
        }
    }
    Ok(notes)
}

/// Returns whether a directory holds resources, searching `levels` deep and at most `left` entries
/// in total. Unreadable directories are skipped.
fn holds_resources(dir: &Path, levels: usize, left: &mut usize) -> bool {
    list_dir_entries(dir)
        .unwrap_or_default()
        .iter()
        .any(|entry| {
            let is_hidden = file_name_string(entry).starts_with('.');
            if *left == 0 || is_hidden {
                return false;
            }
            *left -= 1;
            if entry.is_dir() {
                levels > 1 && holds_resources(entry, levels - 1, left)
            } else {
                let may_hold =
                    lowercase_extension(entry).is_some_and(|ending| is_resource_extension(&ending));
                is_always_read(entry) || may_hold && begins_as_resource(entry)
            }
        })
}

/// Returns whether the file starts like a resource. Documentation that merely shows a resource does
/// not.
fn begins_as_resource(file: &Path) -> bool {
    let text = read_lowercase_start(file);
    let is_mark = |c: char| !c.is_ascii_alphanumeric() && !matches!(c, '#' | '%');
    let mut lines = text.lines().map(|line| line.trim_start_matches(is_mark));
    let first = lines.find(|line| !line.is_empty() && !line.starts_with(['#', '%']));
    let begins = |first: &str| {
        RESOURCE_TOP_LEVEL_FIELDS
            .iter()
            .any(|field| first.starts_with(field))
    };
    text.contains(API_GROUP_PREFIX) && first.is_some_and(begins)
}

/// Returns the start of a file in lower case, or an empty string if it is unreadable.
fn read_lowercase_start(file: &Path) -> String {
    let mut bytes = Vec::new();
    // Open only regular files, because opening a named pipe would block until it has a writer.
    if fs::metadata(file).is_ok_and(|meta| meta.is_file())
        && let Ok(file) = fs::File::open(file)
    {
        // Use whatever was read before an error.
        let _ = file.take(FILE_START_BYTES).read_to_end(&mut bytes);
    }
    // Drop NUL bytes, so that ASCII text in UTF-16 can be matched too.
    bytes.retain(|byte| *byte != 0);
    String::from_utf8_lossy(&bytes).to_ascii_lowercase()
}

fn is_resource_extension(ending: &str) -> bool {
    RESOURCE_FILE_EXTENSIONS.contains(&ending)
}

fn file_name_string(file: &Path) -> String {
    let name = file.file_name().unwrap_or(file.as_os_str());
    name.to_string_lossy().into_owned()
}

fn lowercase_extension(file: &Path) -> Option<String> {
    let ending = file.extension()?.to_str()?;
    Some(ending.to_ascii_lowercase())
}
