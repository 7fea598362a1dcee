//! The spool directory, through which `sendmail` hands mail to the relay.
//!
//! ```text
//! incoming/      mode 3777   users add files; only their owner and the relay can read or remove them
//!   ID           mode 0640   a message (file.rs)
//!   new.RANDOM               a message that is being written
//!   flush.RANDOM             a request of `sendmail -q`
//! status/        mode 0711   only the relay writes here
//!   ID.NONCE     mode 0644   why a message is still there; only its readers know the nonce
//!   ID.unread    mode 0644   the same, for a file that the relay cannot read
//! queue-size     mode 0644   the number of messages in the queue, for users who cannot ask it
//! message-size   mode 0644   the relay's size limit in bytes, so that `sendmail` can fail at once
//! reader         mode 0644   locked while a relay reads the directory
//! closed/                    exists if no relay will read the directory again
//! ```
//!
//! No program is setuid or setgid. A file gets the relay's group from the directory, and its owner
//! identifies the user. Users may list `incoming`, because a directory must be readable to be
//! fsynced, and so that `mailq` can count the mail of others.

use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use message::Ulid;

mod attempt;
mod file;
pub mod known;
mod pickup;

pub use file::{PickupStatus, SpoolEnvelope, SpoolFile, SpoolRecipient};
pub use pickup::{OpenError, Pickup};

/// The data directory of the Debian package, whose relay reads [`PACKAGE_SPOOL_DIR`].
pub const PACKAGE_DATA_DIR: &str = "/var/lib/postroad";
/// The spool directory of the Debian package.
pub const PACKAGE_SPOOL_DIR: &str = "/var/spool/postroad";
/// Sticky, setgid and writable by all.
const INCOMING_MODE: u32 = 0o3777;
/// Others can open a file whose name they know, but cannot list the names.
const STATUS_MODE: u32 = 0o711;
const ROOT_MODE: u32 = 0o755;
const MESSAGE_MODE: u32 = 0o640;
const PUBLIC_FILE_MODE: u32 = 0o644;
const PRIVATE_FILE_MODE: u32 = 0o600;
const UNFINISHED_PREFIX: &str = "new.";
const FLUSH_PREFIX: &str = "flush.";
/// Age at which an unfinished file counts as left behind by a crash. Writing one takes seconds.
const UNFINISHED_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// A spool directory.
#[derive(Clone, Debug)]
pub struct Spool {
    root: PathBuf,
}

/// A message file, as listed in the directory.
#[derive(Clone, Copy, Debug)]
pub struct SpoolEntry {
    /// The message's ID, which is also the file's name.
    pub id: Ulid,
    /// The user ID of the sender.
    pub owner: u32,
    /// The size of the file, including the envelope.
    pub bytes: u64,
    /// When it was stored, in Unix milliseconds.
    pub arrived_ms: u64,
}

/// The regular files in `incoming` that have a known form of name. Anything else is ignored.
#[derive(Debug, Default)]
pub struct SpoolListing {
    /// Oldest first.
    pub messages: Vec<SpoolEntry>,
    /// The path and owner of each request of `sendmail -q`.
    flush_requests: Vec<(PathBuf, u32)>,
    abandoned: Vec<PathBuf>,
}

impl Spool {
    /// Names a spool directory, without accessing it.
    pub fn new(root: impl Into<PathBuf>) -> Spool {
        Spool { root: root.into() }
    }

    /// Returns the path of the directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the directory to which users add messages.
    pub fn incoming_dir(&self) -> PathBuf {
        self.root.join("incoming")
    }

    fn status_dir(&self) -> PathBuf {
        self.root.join("status")
    }

    fn queue_size_path(&self) -> PathBuf {
        self.root.join("queue-size")
    }

    fn message_size_path(&self) -> PathBuf {
        self.root.join("message-size")
    }

    fn reader_path(&self) -> PathBuf {
        self.root.join("reader")
    }

    /// A directory, because the package's scripts can create one without following a link.
    fn closed_path(&self) -> PathBuf {
        self.root.join("closed")
    }

    /// Returns true if the relay that read this directory now runs without it.
    pub fn is_closed(&self) -> bool {
        self.closed_path().exists() && !self.has_reader()
    }

    fn close(&self) -> io::Result<()> {
        fs::create_dir_all(self.closed_path())
    }

    /// Returns true if a running relay reads this directory.
    pub fn has_reader(&self) -> bool {
        let file = File::open(self.reader_path());
        file.is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }

    /// Returns the lock that [`Spool::has_reader`] looks for. The file is new and private until it
    /// is locked, so that no user can hold the lock first.
    fn announce_reader(&self) -> io::Result<File> {
        replace_file(&self.reader_path(), PRIVATE_FILE_MODE, b"")?;
        let file = File::open(self.reader_path())?;
        file.lock()?;
        file.set_permissions(Permissions::from_mode(PUBLIC_FILE_MODE))?;
        Ok(file)
    }

    fn message_path(&self, id: Ulid) -> PathBuf {
        self.incoming_dir().join(id.to_string())
    }

    /// Creates the directories and sets their modes. Returns a lock that keeps other relays out,
    /// and one that users can see.
    fn prepare_and_lock(&self) -> io::Result<[File; 2]> {
        if !self.root.exists() {
            fs::create_dir_all(&self.root)?;
            fs::set_permissions(&self.root, Permissions::from_mode(ROOT_MODE))?;
        }
        let modes = [
            (self.status_dir(), STATUS_MODE),
            (self.incoming_dir(), INCOMING_MODE),
        ];
        for (dir, mode) in modes {
            fs::create_dir_all(&dir)?;
            fs::set_permissions(&dir, Permissions::from_mode(mode))?;
        }
        let lock = File::open(self.status_dir())?;
        lock.try_lock()?;
        let _ = fs::remove_dir(self.closed_path());
        Ok([lock, self.announce_reader()?])
    }

    /// Stores a message durably and returns its ID. The relay never sees a partial file.
    pub fn store(&self, envelope: &SpoolEnvelope, content: &[u8]) -> io::Result<Ulid> {
        let id = Ulid::from_parts(util::clock::unix_ms(), rand::random());
        // The names are unrelated, so that nobody who sees the first can take the second.
        let unfinished = self.random_path(UNFINISHED_PREFIX);
        let parts = [&file::first_line(id, envelope)?, content];
        write_durably(&unfinished, &self.message_path(id), MESSAGE_MODE, &parts)?;
        Ok(id)
    }

    /// Asks the relay to retry this user's mail. The relay removes the returned file when it does.
    pub fn request_flush(&self) -> io::Result<PathBuf> {
        let path = self.random_path(FLUSH_PREFIX);
        File::create_new(&path)?;
        Ok(path)
    }

    fn random_path(&self, prefix: &str) -> PathBuf {
        let name = format!("{prefix}{:032x}", rand::random::<u128>());
        self.incoming_dir().join(name)
    }

    /// Lists the directory of incoming mail.
    pub fn list(&self) -> io::Result<SpoolListing> {
        let mut listing = SpoolListing::default();
        for entry in fs::read_dir(self.incoming_dir())? {
            let entry = entry?;
            // This does not follow links. It fails if the file has just been removed.
            let (Ok(metadata), Ok(name)) = (entry.metadata(), entry.file_name().into_string())
            else {
                continue;
            };
            if !metadata.is_file() {
                continue;
            }
            let (owner, bytes) = (metadata.uid(), metadata.len());
            if let Some(id) = parse_id(&name) {
                // A name from the future must not keep a file for ever.
                let modified_s = u64::try_from(metadata.mtime()).unwrap_or_default();
                let arrived_ms = id.timestamp_ms().min(modified_s.saturating_mul(1000));
                listing.messages.push(SpoolEntry {
                    id,
                    owner,
                    bytes,
                    arrived_ms,
                });
            } else if name.starts_with(FLUSH_PREFIX) {
                listing.flush_requests.push((entry.path(), owner));
            } else if name.starts_with(UNFINISHED_PREFIX) {
                let age = SystemTime::now().duration_since(metadata.modified()?);
                if age.is_ok_and(|age| age > UNFINISHED_AGE_MAX) {
                    listing.abandoned.push(entry.path());
                }
            }
        }
        listing.messages.sort_unstable_by_key(|entry| entry.id);
        Ok(listing)
    }

    /// Removes flush requests, abandoned files, the status of messages that no longer exist, and
    /// the mark of a closed directory. What cannot be removed is tried again after the next listing.
    fn clean_up(&self, listing: &SpoolListing) {
        let _ = fs::remove_dir(self.closed_path());
        let requests = listing.flush_requests.iter().map(|(path, _)| path);
        for path in requests.chain(&listing.abandoned) {
            let _ = fs::remove_file(path);
        }
        let statuses = fs::read_dir(self.status_dir()).into_iter().flatten();
        for status in statuses.flatten() {
            let name = status.file_name();
            let id = name.to_str().and_then(|it| parse_id(it.split_once('.')?.0));
            let find = |id| listing.messages.binary_search_by_key(&id, |entry| entry.id);
            if id.is_some_and(|id| find(id).is_err()) {
                let _ = fs::remove_file(status.path());
            }
        }
    }

    /// Removes a message for good. Its status goes with the next [`Spool::clean_up`].
    fn remove(&self, id: Ulid) -> io::Result<()> {
        fs::remove_file(self.message_path(id))?;
        File::open(self.incoming_dir())?.sync_all()
    }

    /// Returns the number of queued messages that the relay last published.
    pub fn queue_size(&self) -> Option<u64> {
        read_number(&self.queue_size_path())
    }

    /// Returns the size limit that the relay last published.
    pub fn message_bytes_max(&self) -> Option<u64> {
        read_number(&self.message_size_path())
    }

    fn publish_message_bytes_max(&self, bytes: u64) -> io::Result<()> {
        replace_public_file(&self.message_size_path(), format!("{bytes}\n").as_bytes())
    }

    fn publish_queue_size(&self, messages: u64) -> io::Result<()> {
        replace_public_file(&self.queue_size_path(), format!("{messages}\n").as_bytes())
    }
}

fn read_number(path: &Path) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// Accepts only the canonical spelling, so that an ID names one file.
fn parse_id(name: &str) -> Option<Ulid> {
    let id = Ulid::from_string(name).ok();
    id.filter(|id| id.to_string() == name)
}

fn replace_public_file(path: &Path, content: &[u8]) -> io::Result<()> {
    replace_file(path, PUBLIC_FILE_MODE, content)
}

/// Replaces a file in a directory to which only the relay writes.
fn replace_file(path: &Path, mode: u32, content: &[u8]) -> io::Result<()> {
    let unfinished = path.with_added_extension("new");
    match fs::remove_file(&unfinished) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    write_durably(&unfinished, path, mode, &[content])
}

/// Writes a new file, renames it to `path` in the same directory, and fsyncs both.
fn write_durably(unfinished: &Path, path: &Path, mode: u32, parts: &[&[u8]]) -> io::Result<()> {
    let dir = File::open(path.with_file_name(""))?;
    let mut options = File::options();
    let options = options.write(true).create_new(true).mode(mode);
    let mut file = options.open(unfinished)?;
    let mut write = || {
        // The umask has no effect on this call.
        file.set_permissions(Permissions::from_mode(mode))?;
        parts.iter().try_for_each(|part| file.write_all(part))?;
        file.sync_all()?;
        fs::rename(unfinished, path)
    };
    write().inspect_err(|_| drop(fs::remove_file(unfinished)))?;
    dir.sync_all()
}
