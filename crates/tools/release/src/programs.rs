//! Compiles and strips the static programs for one architecture.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::arch::Arch;
use crate::file::InMemoryFile;
use crate::reproducible;
use crate::workspace::{cargo, run_for_stdout, run_rustc};

/// The binaries in `/bin`, each with its Cargo package. The first is the entry point.
pub const RELEASED_PROGRAMS: [(&str, &str); 2] =
    [("postroad", "postroad"), ("postroad-operator", "operator")];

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

/// Builds [`RELEASED_PROGRAMS`] and returns them in that order. Their debug information goes to
/// `symbols`, except in the profiles `dev` and `test`.
pub fn build(arch: Arch, profile: &str, symbols: &Path) -> Result<Vec<InMemoryFile>> {
    let target = arch.rust_target_triple();
    let metadata = ["metadata", "--locked", "--format-version=1"];
    let metadata = run_for_stdout(cargo().args(metadata).args(["--filter-platform", &target]))?;
    let metadata: Value = serde_json::from_str(&metadata)?;
    let target_directory = metadata["target_directory"]
        .as_str()
        .context("cargo metadata names no target directory")?;
    let for_tests = ["dev", "test"].contains(&profile);
    let mut build = cargo();
    build
        // Build the whole workspace: selecting fewer packages would resolve different features than
        // the tests do and rebuild dependencies.
        .args(["build", "--locked", "--workspace"])
        .args(["--target", &target, "--profile", profile])
        .args(
            RELEASED_PROGRAMS
                .iter()
                .flat_map(|(name, _)| ["--bin", *name]),
        );
    if !arch.is_host() {
        build.env(
            arch.cargo_target_env_var("LINKER"),
            arch.toolchain_command("gcc").get_program(),
        );
    }
    if for_tests {
        // Use the same flags as `tests/lib.sh`. Any difference would recompile everything.
        let flags = "-C target-feature=+crt-static";
        build.env(arch.cargo_target_env_var("RUSTFLAGS"), flags);
    } else {
        build.envs(reproducible::reproducible_build_env(&metadata)?);
    }
    let status = build.status().context("cannot run cargo")?;
    ensure!(status.success(), "cargo build failed: {status}");

    let directory = if for_tests { "debug" } else { profile };
    let built = Path::new(target_directory).join(target).join(directory);
    // Test builds keep function symbols, for the backtraces in their logs.
    let level = if for_tests {
        "--strip-debug"
    } else {
        "--strip-all"
    };
    let scratch = tempfile::tempdir()?;
    let mut files = Vec::new();
    for (name, _) in RELEASED_PROGRAMS {
        let (program, stripped) = (built.join(name), scratch.path().join(name));
        let mut strip = arch.toolchain_command("strip");
        run_for_stdout(strip.args([level, "-o"]).arg(&stripped).arg(&program))?;
        if !for_tests {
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
