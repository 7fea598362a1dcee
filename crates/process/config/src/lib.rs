//! Loads the configuration of a node or a command, from a resource directory or from the queue.
//!
//! ```text
//! resource_dir.rs  loads and reloads a resource directory
//! secret_files.rs  reads the Secrets stored next to the resources
//! dkim_files.rs    reads the DKIM keys among them
//! stored_owners.rs records in the queue whom they belong to
//! config_watch.rs  watches a node's config, in a directory or in the queue
//! hostname.rs      the host names of this process
//! log_detail.rs    how much of an address this process logs
//! ```

mod blocking;
mod config_watch;
mod dkim_files;
mod hostname;
mod log_detail;
mod resource_dir;
mod secret_files;
mod stored_owners;

pub use blocking::run_blocking;
pub use config_watch::{
    CatalogReceiver, ConfigReceivers, read_sealing_keys, report_files, watch_config,
    watch_directory_config, watch_files, watch_queue_config,
};
pub use dkim_files::read_dkim_key;
pub use hostname::{machine_host_name, process_hostnames, smtp_hostname};
pub use log_detail::declared_log_detail;
pub use resource_dir::{
    DirError, DirStatus, FileTexts, WatchedDir, compile_dir, compile_texts, read_resource_texts,
    socket,
};
pub use secret_files::{
    LoadedSecrets, LoginSecret, PASSWORD, PASSWORD_BYTES_MAX, PRIVATE_KEY_FILE_NAME,
    SECRETS_DIR_NAME, SecretOwners, SecretReader, USERNAME_FILE, alias_file_path,
    declared_namespaces, validate_single_line,
};
pub use stored_owners::StoredOwners;
