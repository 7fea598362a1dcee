//! Packages of the `postroad` program: tarballs, Debian packages and the krew manifest.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::json;

use crate::arch::Arch;
use crate::archive;
use crate::file::{InMemoryFile, read_tree};
use crate::workspace::{VERSION, cargo, run_for_stdout, workspace_root};

/// Each shell, and the name under which it looks for the completions of `postroad`.
const SHELL_COMPLETION_FILES: [(&str, &str); 3] = [
    ("bash", "postroad.bash"),
    ("fish", "postroad.fish"),
    ("zsh", "_postroad"),
];

/// Each Debian package, and the flag that selects it in cargo-deb.
const DEBIAN_PACKAGES: [(&str, Option<&str>); 2] = [
    ("postroad", None),
    ("postroad-sendmail", Some("--variant=sendmail")),
];

/// Returns the files that are the same in every package. `program` is run to generate the man pages
/// and completions, so it must be built for this machine.
pub fn common_files(program: &InMemoryFile) -> Result<Vec<InMemoryFile>> {
    let scratch = tempfile::tempdir()?;
    program.write_under(scratch.path())?;
    let postroad = || Command::new(scratch.path().join("bin/postroad"));
    let man = scratch.path().join("man");
    run_for_stdout(postroad().arg("man-pages").arg(&man))
        .context("cannot generate the man pages: include this machine's architecture in --arch")?;
    let mut files = read_tree("man", &man)?;
    // Debian's policy requires compressed man pages.
    for page in &mut files {
        *page = InMemoryFile::non_executable(
            &format!("{}.gz", page.path),
            archive::gzip(&page.content)?,
        );
    }
    for (shell, name) in SHELL_COMPLETION_FILES {
        let script = run_for_stdout(postroad().args(["completions", shell]))?;
        files.push(InMemoryFile::non_executable(
            &format!("completions/{name}"),
            script,
        ));
    }
    for (name, source) in [
        ("LICENSE", "LICENSE"),
        ("example/example.yaml", "docs/examples/relay/example.yaml"),
        ("README.md", "README.md"),
        (
            "postroad.service",
            "crates/postroad/debian/postroad.service",
        ),
    ] {
        files.push(InMemoryFile::read(name, &workspace_root().join(source))?);
    }
    Ok(files)
}

/// Returns a tarball's file name without `.tar.gz`, which is also the name of its top-level
/// directory.
fn tarball_stem(arch: Arch) -> String {
    format!("postroad-{VERSION}-linux-{arch}")
}

/// A compressed tarball of `files`.
pub fn build_tarball(arch: Arch, files: &[InMemoryFile]) -> Result<InMemoryFile> {
    let mut files = files.to_vec();
    for file in &mut files {
        file.path = format!("{}/{}", tarball_stem(arch), file.path);
    }
    let name = format!("{}.tar.gz", tarball_stem(arch));
    Ok(InMemoryFile::non_executable(
        &name,
        archive::tar_gz(&files)?,
    ))
}

/// Writes the Debian packages of `files` into the directory `out`. `crates/postroad/Cargo.toml`
/// defines where each file is installed.
pub fn write_debian_packages(
    arch: Arch,
    files: &[InMemoryFile],
    out: &Path,
    created_seconds: i64,
) -> Result<()> {
    // cargo-deb looks for its assets in a target directory.
    let staging = tempfile::tempdir()?;
    for file in files {
        file.write_under(
            &staging
                .path()
                .join(arch.rust_target_triple())
                .join("release"),
        )?;
    }
    for (name, variant) in DEBIAN_PACKAGES {
        let package = std::path::absolute(out.join(format!("{name}_{VERSION}-1_{arch}.deb")))?;
        let mut deb = cargo();
        deb.args(["deb", "--package=postroad", "--no-build", "--no-strip"])
            .args(["--no-dbgsym", "--locked"])
            .args(["--target", &arch.rust_target_triple()])
            .args(variant)
            .arg("--output")
            .arg(package)
            .env("CARGO_TARGET_DIR", staging.path())
            .env("SOURCE_DATE_EPOCH", created_seconds.to_string());
        run_for_stdout(&mut deb)?;
    }
    Ok(())
}

/// Builds the krew manifest that installs the kubectl plugin. `tarballs` holds each architecture's
/// tarball SHA-256, and `url` is the base URL where the tarballs will be published.
pub fn krew_manifest(url: &str, tarballs: &[(Arch, String)]) -> Result<InMemoryFile> {
    let platforms = tarballs.iter().map(|(arch, sha256)| {
        let stem = tarball_stem(*arch);
        let files = ["postroad", "LICENSE"]
            .map(|name| json!({"from": format!("{stem}/{name}"), "to": "."}));
        json!({
            "selector": {"matchLabels": {"os": "linux", "arch": arch.to_string()}},
            "uri": format!("{}/{stem}.tar.gz", url.trim_end_matches('/')),
            "sha256": sha256,
            "files": files,
            // krew links the binary as `kubectl-postroad`, and that name makes the program act as a
            // kubectl plugin.
            "bin": "postroad",
        })
    });
    let manifest = json!({
        "apiVersion": "krew.googlecontainertools.github.com/v1alpha2",
        "kind": "Plugin",
        "metadata": {"name": "postroad"},
        "spec": {
            "version": format!("v{VERSION}"),
            "shortDescription": "Inspect and manage a Postroad mail queue",
            "description": "Shows the status of a Postroad relay, traces messages, and holds, \
                            releases or drops queued mail.",
            "platforms": platforms.collect::<Vec<_>>(),
        },
    });
    // krew requires the file to be named after the plugin.
    Ok(InMemoryFile::non_executable(
        "postroad.yaml",
        serde_saphyr::to_string(&manifest)?,
    ))
}
