//! `newaliases`: there is no database to build, because the relay reads the alias files itself. So
//! this checks them, and waits until the relay uses their current content.

use std::path::Path;
use std::time::Duration;

use config::{SecretReader, socket};
use terminal::Failure;

use crate::error::SendmailError;

/// How long to wait for the relay. It loads the largest alias files within seconds.
const RELAY_TIMEOUT: Duration = Duration::from_secs(30);

/// Checks the alias files that the resources in `dir` name.
pub async fn run(dir: &Path) -> Result<(), SendmailError> {
    let compiled = config::compile_dir(dir).map_err(Failure::failed);
    let (mut compiled, _) = compiled.map_err(SendmailError::Config)?;
    // The salt is irrelevant, because no logins are verified here.
    let loaded = SecretReader::new(dir, b"").read(&mut compiled);
    if !loaded.alias_faults.is_empty() {
        let faults = loaded.alias_faults.join("\n");
        return Err(SendmailError::Config(Failure::Failed(faults)));
    }
    for warning in &loaded.alias_warnings {
        eprintln!("newaliases: warning: {warning}");
    }
    if loaded.alias_stamps.is_empty() {
        // Installation scripts run this command, so an unused file is no error.
        eprintln!(
            "newaliases: warning: no RelayDomain in {} has an alias file; to use /etc/aliases, \
             add it to aliases.files",
            dir.display()
        );
        return Ok(());
    }
    let nodes = socket::wait_for_aliases(dir, RELAY_TIMEOUT).await;
    let state = match nodes.map_err(|error| SendmailError::Config(Failure::failed(error)))? {
        0 => "valid; no running relay reads this configuration",
        _ => "valid, and the running relay has read it",
    };
    for (path, _) in &loaded.alias_stamps {
        println!("{}: {state}", path.display());
    }
    Ok(())
}
