//! The `postroad` binary under test.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Context, Result, bail, ensure};

/// Value for `--disk-bytes`. A queue node keeps a fraction of it free, which a large, nearly full
/// disk might not allow.
pub const DISK_BYTES_FLAG_VALUE: &str = "32GiB";

/// Returns the path of the `postroad` binary, building it with the test's profile if needed.
/// `POSTROAD_BIN` overrides it.
pub fn program() -> Result<&'static Path> {
    static POSTROAD_BINARY_PATH: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    let found = POSTROAD_BINARY_PATH
        .get_or_init(|| build_postroad_binary().map_err(|error| format!("{error:#}")));
    match found {
        Ok(path) => Ok(path),
        Err(error) => bail!("{error}"),
    }
}

fn build_postroad_binary() -> Result<PathBuf> {
    if let Some(path) = std::env::var_os("POSTROAD_BIN") {
        return Ok(path.into());
    }
    // The running executable is `target/PROFILE/deps/TEST` or `target/PROFILE/PROGRAM`. Find the
    // `PROFILE` directory.
    let own = std::env::current_exe()?;
    let profile = own
        .ancestors()
        .skip(1)
        .find(|dir| !dir.ends_with("deps"))
        .context("a test lies in target/PROFILE/deps")?;
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(env!("CARGO_MANIFEST_DIR")).args([
        "build",
        "--quiet",
        "--workspace",
        "--bin",
        "postroad",
    ]);
    // Tests are built with the profile `test`, whose directory is `debug`.
    let directory = profile.file_name().filter(|name| *name != "debug");
    cargo
        .arg("--profile")
        .arg(directory.unwrap_or("test".as_ref()));
    ensure!(cargo.status()?.success(), "postroad could not be built");
    Ok(profile.join("postroad"))
}
