//! Ends the operator where a test wants it to: right after a write, as if the machine had died there. What was written stays, and
//! nothing that would have followed is.

use std::fs::OpenOptions;
use std::io::Write;
use std::process::exit;

/// `all`, or names of writes with commas between them. A step that finds a write made does not make it again, so the operator dies
/// once of each and comes on all the same.
const VARIABLE: &str = "POSTROAD_FAIL_POINTS";
/// After which writes it ended, a line each. It lasts as long as the pod; of the process that ended the kubelet may forget all at once.
const LOG_FILE: &str = "/run/postroad/died-after";
/// How the process ends then: nothing else of it ends so.
const EXIT_CODE: i32 = 86;

/// Ends the process if it is to end after this write, which changed something.
pub fn after(write: &str) {
    let Ok(named) = std::env::var(VARIABLE) else {
        return;
    };
    if named == "all" || named.split(',').any(|name| name == write) {
        tracing::error!("fail point: the operator ends after {write}");
        let notes = OpenOptions::new().create(true).append(true).open(LOG_FILE);
        if let Err(error) = notes.and_then(|mut notes| writeln!(notes, "{write}")) {
            tracing::error!("{LOG_FILE}: {error}");
        }
        exit(EXIT_CODE);
    }
}
