//! Compiler settings that keep the build machine's paths and clock out of the programs.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context;
use serde_json::Value;

use crate::workspace::{run_rustc, rustc_version_field};

/// Returns the environment variables for a reproducible `cargo build`, given the output of `cargo
/// metadata`. They override the caller's `RUSTFLAGS` and `CFLAGS`.
pub fn reproducible_build_env(metadata: &Value) -> anyhow::Result<Vec<(&'static str, String)>> {
    let mut rust = vec!["-Ctarget-feature=+crt-static".to_owned()];
    let mut c = Vec::new();
    for (from, to) in path_prefix_map(metadata)? {
        rust.push(format!("--remap-path-prefix={from}={to}"));
        c.push(format!("-ffile-prefix-map={}={to}", shell_escape(&from)));
    }
    Ok(vec![
        ("CARGO_ENCODED_RUSTFLAGS", rust.join("\x1f")),
        ("CARGO_INCREMENTAL", "0".to_owned()),
        ("CFLAGS", c.join(" ")),
        ("CC_SHELL_ESCAPED_FLAGS", "1".to_owned()),
        // mimalloc embeds __DATE__ and __TIME__. The value is constant because cargo does not
        // rebuild when it changes.
        ("SOURCE_DATE_EPOCH", "0".to_owned()),
    ])
}

/// Maps local directories to the paths embedded in the binaries. Compilers use the last match, and
/// a parent sorts before its children.
fn path_prefix_map(metadata: &Value) -> anyhow::Result<BTreeMap<String, String>> {
    let mut prefixes = BTreeMap::new();
    for (field, to) in [
        ("workspace_root", "/postroad"),
        ("target_directory", "/target"),
    ] {
        let from = metadata[field]
            .as_str()
            .with_context(|| format!("cargo metadata prints no {field}"))?;
        prefixes.insert(from.to_owned(), to.to_owned());
    }
    // Remap the directory of downloaded crates, because its name depends on the registry mirror.
    let packages = metadata["packages"].as_array().into_iter().flatten();
    for package in packages.filter(|package| package["source"].is_string()) {
        let manifest = Path::new(package["manifest_path"].as_str().unwrap_or_default());
        if let Some(directory) = manifest.ancestors().nth(2) {
            prefixes.insert(directory.display().to_string(), "/crates".to_owned());
        }
    }
    // If the rust-src component is installed, rustc embeds its local path instead of
    // `/rustc/COMMIT`, so map it back.
    prefixes.insert(
        format!(
            "{}/lib/rustlib/src/rust",
            run_rustc("--print=sysroot")?.trim_end()
        ),
        format!("/rustc/{}", rustc_version_field("commit-hash")?),
    );
    Ok(prefixes)
}

/// Escapes a path as one shell word.
fn shell_escape(path: &str) -> String {
    let mut word = String::new();
    for character in path.chars() {
        if !character.is_alphanumeric() && !"/._-".contains(character) {
            word.push('\\');
        }
        word.push(character);
    }
    word
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use serde_json::json;

    use super::*;
    use crate::workspace::run_for_stdout;

    const C_SOURCE: &str = r#"const char *built = __FILE__ " " __DATE__ " " __TIME__;"#;
    const RUST_SOURCE: &str = "pub fn first(all: &[u8]) -> u8 { all[0] }";
    const COMPILE_SCRIPT: &str = r#"
        eval "cc -g -c $CFLAGS" '"$PWD/c.c"'
        IFS=$'\x1f'
        rustc -g --crate-type lib --emit obj $CARGO_ENCODED_RUSTFLAGS "$PWD/rust.rs"
    "#;

    /// Checks reproducibility of single object files. `tests/release/reproduce` checks the whole
    /// image.
    #[test]
    fn objects_do_not_depend_on_build_directory_or_time() {
        let place = tempfile::tempdir().unwrap();
        let [one, two] = ["one", "Ann's checkout"].map(|name| {
            let root = place.path().canonicalize().unwrap().join(name);
            fs::create_dir(&root).unwrap();
            fs::write(root.join("c.c"), C_SOURCE).unwrap();
            fs::write(root.join("rust.rs"), RUST_SOURCE).unwrap();
            let metadata = json!({"workspace_root": root, "target_directory": root.join("target")});
            let mut shell = Command::new("bash");
            shell.args(["-ec", COMPILE_SCRIPT]).current_dir(&root);
            run_for_stdout(shell.envs(reproducible_build_env(&metadata).unwrap())).unwrap();
            ["c.o", "rust.o"].map(|object| fs::read(root.join(object)).unwrap())
        });
        assert!(one == two, "the objects differ");
        assert!(String::from_utf8_lossy(&one[0]).contains("/postroad/c.c Jan  1 1970 00:00:00"));
    }
}
