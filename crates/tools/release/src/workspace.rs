//! The checkout that this program was compiled in, and the tools that it runs there.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

/// The charts' default repository: a placeholder that is never pulled from.
pub const DEFAULT_IMAGE_REPOSITORY: &str = "ghcr.io/postroad/postroad";
/// Postroad's version.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Returns the root of the checkout.
pub fn workspace_root() -> &'static Path {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    package.ancestors().nth(3).unwrap_or(package)
}

/// Returns a Cargo command that runs in the checkout.
pub fn cargo() -> Command {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(workspace_root());
    cargo
}

/// Runs rustc with one argument and returns its output.
pub fn run_rustc(argument: &str) -> anyhow::Result<String> {
    let rustc = std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into());
    run_for_stdout(
        Command::new(rustc)
            .current_dir(workspace_root())
            .arg(argument),
    )
}

/// A field of `rustc -vV`, like `release`.
pub fn rustc_version_field(field: &str) -> anyhow::Result<String> {
    let text = run_rustc("-vV")?;
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(field)?.strip_prefix(": "));
    value
        .map(str::to_owned)
        .with_context(|| format!("rustc -vV prints no {field}"))
}

/// Runs a program and returns its standard output.
pub fn run_for_stdout(command: &mut Command) -> anyhow::Result<String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let done = command
        .stderr(Stdio::inherit())
        .output()
        .with_context(|| format!("cannot run {program}: install it, or add it to PATH"))?;
    ensure!(done.status.success(), "{command:?} failed: {}", done.status);
    Ok(String::from_utf8(done.stdout)?)
}
