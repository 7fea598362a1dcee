//! Compiles and strips the programs for one architecture.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::arch::Arch;
use crate::file::InMemoryFile;
use crate::reproducible;
use crate::workspace::{cargo, run_for_stdout, run_rustc};

/// The binaries in `/bin`, each with its Cargo package. The first is the entry point.
pub const RELEASED_PROGRAMS: [(&str, &str); 2] =
    [("postroad", "postroad"), ("postroad-operator", "operator")];
/// Cargo writes the output of both to the directory `debug`.
const UNOPTIMISED_PROFILES: [&str; 2] = ["dev", "test"];

/// Checks that the Rust target and the C compiler for `arch` are installed.
pub fn check_toolchain(arch: Arch) -> Result<()> {
    let target = arch.rust_target_triple();
    let sysroot = run_rustc("--print=sysroot")?;
    let library = Path::new(sysroot.trim_end())
        .join("lib/rustlib")
        .join(&target);
    ensure!(
        library.exists(),
        "Rust has no standard library for {arch}: run `rustup target add {target}`, \
         or leave {arch} out with --arch"
    );
    run_for_stdout(arch.toolchain_command("gcc").arg("--version"))
        .with_context(|| format!("no C compiler for {arch} (Debian: crossbuild-essential-{arch})"))
        .map(drop)
}

/// Builds [`RELEASED_PROGRAMS`] statically and returns them in that order. Their debug information
/// goes to `symbols`, except in the profiles `dev` and `test`.
pub fn build(arch: Arch, profile: &str, symbols: &Path) -> Result<Vec<InMemoryFile>> {
    let target = arch.rust_target_triple();
    let metadata = read_metadata(arch)?;
    let mut build = build_command(profile);
    build.args(["--target", &target]);
    // Published programs keep the entropy source that `.cargo/config.toml` leaves out.
    build.env("AWS_LC_SYS_NO_JITTER_ENTROPY", "0");
    if !arch.is_host() {
        build.env(
            arch.cargo_target_env_var("LINKER"),
            arch.toolchain_command("gcc").get_program(),
        );
    }
    let is_unoptimised = UNOPTIMISED_PROFILES.contains(&profile);
    if is_unoptimised {
        let flags = "-C target-feature=+crt-static";
        build.env(arch.cargo_target_env_var("RUSTFLAGS"), flags);
    } else {
        build.envs(reproducible::reproducible_build_env(&metadata)?);
    }
    run_build(build)?;
    let built = target_directory(&metadata)?.join(target);
    if is_unoptimised {
        read_stripped(arch, &built.join("debug"), None)
    } else {
        read_stripped(arch, &built.join(profile), Some(symbols))
    }
}

/// Builds [`RELEASED_PROGRAMS`] as `cargo test` does, so that nothing is compiled twice. Returns
/// them and the shared libraries that they load.
pub fn build_dynamic(arch: Arch, profile: &str) -> Result<(Vec<InMemoryFile>, Vec<InMemoryFile>)> {
    ensure!(
        arch.is_host() && UNOPTIMISED_PROFILES.contains(&profile),
        "--dynamic is for test images: add --profile test --arch {}",
        Arch::host()?
    );
    run_build(build_command(profile))?;
    let built = target_directory(&read_metadata(arch)?)?.join("debug");
    let programs = RELEASED_PROGRAMS.map(|(name, _)| built.join(name));
    let listing = run_for_stdout(Command::new("ldd").args(programs))?;
    // A library's line reads `\tlibc.so.6 => /lib/libc.so.6 (0x7f00)`.
    let lines = listing.lines().filter(|line| line.starts_with('\t'));
    let paths: BTreeSet<&str> = lines
        .filter_map(|line| line.split_whitespace().find(|word| word.starts_with('/')))
        .collect();
    let libraries = paths
        .into_iter()
        .map(|path| InMemoryFile::read_executable(path, Path::new(path)))
        .collect::<Result<_>>()?;
    Ok((read_stripped(arch, &built, None)?, libraries))
}

fn read_metadata(arch: Arch) -> Result<Value> {
    let mut metadata = cargo();
    metadata
        .args(["metadata", "--locked", "--format-version=1"])
        .args(["--filter-platform", &arch.rust_target_triple()]);
    Ok(serde_json::from_str(&run_for_stdout(&mut metadata)?)?)
}

fn target_directory(metadata: &Value) -> Result<PathBuf> {
    let directory = metadata["target_directory"].as_str().map(PathBuf::from);
    directory.context("cargo metadata names no target directory")
}

fn build_command(profile: &str) -> Command {
    let mut build = cargo();
    // Build the whole workspace: selecting fewer packages would resolve different features than the
    // tests do and rebuild dependencies.
    build.args(["build", "--locked", "--workspace", "--profile", profile]);
    for (name, _) in RELEASED_PROGRAMS {
        build.args(["--bin", name]);
    }
    build
}

fn run_build(mut build: Command) -> Result<()> {
    let status = build.status().context("cannot run cargo")?;
    ensure!(status.success(), "cargo build failed: {status}");
    Ok(())
}

/// Reads the programs in `built` without their debug information, which goes below `symbols`.
/// Without `symbols` they keep their function names, for the backtraces in a test's logs.
fn read_stripped(arch: Arch, built: &Path, symbols: Option<&Path>) -> Result<Vec<InMemoryFile>> {
    let level = symbols.map_or("--strip-debug", |_| "--strip-all");
    let scratch = tempfile::tempdir()?;
    let mut files = Vec::new();
    for (name, _) in RELEASED_PROGRAMS {
        let (program, stripped) = (built.join(name), scratch.path().join(name));
        let mut strip = arch.toolchain_command("strip");
        run_for_stdout(strip.args([level, "-o"]).arg(&stripped).arg(&program))?;
        if let Some(symbols) = symbols {
            let debug_file = symbols.join(arch.to_string()).join(format!("{name}.debug"));
            split_debug_info(arch, &program, &debug_file, &stripped)?;
        }
        files.push(InMemoryFile::read_executable(
            &format!("/bin/{name}"),
            &stripped,
        )?);
    }
    Ok(files)
}

/// Writes the debug information of `program` to `debug_file`, and links `stripped` to it.
fn split_debug_info(arch: Arch, program: &Path, debug_file: &Path, stripped: &Path) -> Result<()> {
    let directory = debug_file.with_file_name("");
    std::fs::create_dir_all(&directory)
        .with_context(|| format!("cannot create {}", directory.display()))?;
    let mut keep = arch.toolchain_command("objcopy");
    run_for_stdout(keep.arg("--only-keep-debug").arg(program).arg(debug_file))?;
    let mut link = arch.toolchain_command("objcopy");
    run_for_stdout(
        link.arg("--add-gnu-debuglink")
            .arg(debug_file)
            .arg(stripped),
    )
    .map(drop)
}
