//! Builds the release artifacts without a container engine. See `docs/design/releasing.md`.
//!
//! ```text
//! cargo run -p release -- all                       all artifacts, in target/packages
//! cargo run -p release -- image --out postroad.tar  only the image
//! ```
//!
//! An image is an OCI layout in a tar archive, readable by `ctr images import`, `podman load` and
//! `skopeo copy oci-archive:FILE`. The output is reproducible: the same files give the same bytes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::{Args, Parser, Subcommand};
use jiff::Timestamp;
use serde_json::json;

mod arch;
mod archive;
mod bundle;
mod charts;
mod file;
mod image;
mod oci;
mod packages;
mod programs;
mod reproducible;
mod sbom;
mod workspace;

use arch::Arch;
use file::{InMemoryFile, sha256};
use image::{Build, BuildOutput};
use oci::Image;
use workspace::{DEFAULT_IMAGE_REPOSITORY, VERSION, cargo, run_for_stdout};

#[derive(Debug, Parser)]
#[command(name = "release", about = "Builds Postroad's packages and images")]
struct Cli {
    #[command(subcommand)]
    command: Subcommands,
    /// The creation time that the files state, in seconds since 1970
    #[arg(long, global = true, env = "SOURCE_DATE_EPOCH", default_value_t = 0)]
    created: i64,
}

#[derive(Debug, Subcommand)]
enum Subcommands {
    /// Write tarballs, Debian packages, the image, the charts, the krew manifest and checksums;
    /// needs cargo-deb and helm
    All(All),
    /// Write Postroad's image, with its SBOMs and debug information beside it
    Image {
        #[command(flatten)]
        build: Build,
        #[command(flatten)]
        output: Output,
    },
    /// Write an image of existing programs for this machine's architecture
    Pack {
        #[command(flatten)]
        output: Output,
        /// Files by their path in the image; the first is the entry point
        #[arg(required = true, value_name = "/PATH=FILE")]
        files: Vec<String>,
    },
    /// Write the Debian packages of an existing program for this machine's architecture; needs
    /// cargo-deb
    Deb {
        /// A statically linked `postroad`
        #[arg(value_name = "PROGRAM")]
        program: PathBuf,
        /// An existing directory for the packages
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
    /// Write an Operator Lifecycle Manager bundle from the operator's chart; needs helm
    Bundle {
        #[command(flatten)]
        settings: bundle::Settings,
        /// The archive of the bundle image to write
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
    },
}

#[derive(Debug, Args)]
struct All {
    #[command(flatten)]
    build: Build,
    /// The directory for the files; it must be empty or absent
    #[arg(long, value_name = "DIR", default_value = "target/packages")]
    out: PathBuf,
    /// The repository that you will push the image to; the charts default to it
    #[arg(long, default_value = DEFAULT_IMAGE_REPOSITORY)]
    repository: String,
    /// The URL below which you will publish the tarballs, for the krew manifest
    #[arg(long, default_value = "https://downloads.invalid/postroad")]
    url: String,
}

#[derive(Debug, Args)]
struct Output {
    /// The archive to write
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
    /// Name and tag of the image; the default is what the charts ask for
    #[arg(long, default_value_t = format!("{DEFAULT_IMAGE_REPOSITORY}:{VERSION}"))]
    name: String,
}

fn main() -> Result<()> {
    let cli = Cli::parse();
    let created = Timestamp::from_second(cli.created)
        .context("--created or SOURCE_DATE_EPOCH is out of range: give seconds since 1970")?;
    match cli.command {
        Subcommands::All(all) => write_all_artifacts(&all, created),
        Subcommands::Image { build, output } => {
            oci::parse_image_tag(&output.name)?;
            let symbols = output.out.with_added_extension("symbols");
            build_image(&build, &output, &symbols, created)?;
            if let [only] = build.architectures()[..] {
                eprintln!("install the operator with --set 'image.architectures={{{only}}}'");
            }
            Ok(())
        }
        Subcommands::Pack { output, files } => {
            let files = files.iter().map(|pair| {
                let (path, from) = pair
                    .split_once('=')
                    .filter(|(path, _)| path.starts_with('/'))
                    .with_context(|| format!("{pair}: write it like /bin/program=FILE"))?;
                InMemoryFile::read_executable(path, Path::new(from))
            });
            let image = Image {
                name: output.name,
                platforms: vec![(Arch::host()?, files.collect::<Result<_>>()?)],
                labels: json!({}),
            };
            write_image(&image, &output.out, created)
        }
        Subcommands::Deb { program, out } => {
            let program = InMemoryFile::read_executable("/bin/postroad", &program)?;
            let mut files = packages::common_files(&program)?;
            files.push(InMemoryFile {
                path: "postroad".to_owned(),
                ..program
            });
            packages::write_debian_packages(Arch::host()?, &files, &out, created.as_second())
        }
        Subcommands::Bundle { settings, out } => {
            let image = Image {
                name: format!("{DEFAULT_IMAGE_REPOSITORY}-bundle:{VERSION}"),
                platforms: vec![(Arch::host()?, bundle::write(&settings)?)],
                labels: bundle::annotations(&settings),
            };
            write_image(&image, &out, created)
        }
    }
}

fn write_all_artifacts(all: &All, created: Timestamp) -> Result<()> {
    ensure!(
        !all.build.dynamic,
        "packages need static programs: use --dynamic only with `release image`"
    );
    // Run the quick checks for missing tools before the long compilation.
    run_for_stdout(cargo().args(["deb", "--version"]))
        .context("cargo-deb is missing: run `cargo install --locked cargo-deb`")?;
    run_for_stdout(Command::new("helm").arg("version"))?;
    let out = &all.out;
    fs::create_dir_all(out).with_context(|| format!("cannot create {}", out.display()))?;
    ensure!(
        fs::read_dir(out)?.next().is_none(),
        "{} is not empty: remove it, or name another directory with --out",
        out.display()
    );

    let image = Output {
        out: out.join(format!("postroad-{VERSION}-image.tar")),
        name: format!("{}:{VERSION}", all.repository),
    };
    let symbols = tempfile::tempdir()?;
    let builds = build_image(&all.build, &image, symbols.path(), created)?;
    let debug_files = file::read_tree("symbols", symbols.path())?;
    if !debug_files.is_empty() {
        let name = format!("postroad-{VERSION}-symbols.tar.gz");
        file::write(&out.join(name), archive::tar_gz(&debug_files)?)?;
    }
    let native = builds.iter().find(|built| built.arch.is_host());
    let common = packages::common_files(&native.unwrap_or(&builds[0]).programs[0])?;
    let mut tarballs = Vec::new();
    for built in &builds {
        let mut files = common.clone();
        files.push(InMemoryFile {
            path: "postroad".to_owned(),
            ..built.programs[0].clone()
        });
        let tarball = packages::build_tarball(built.arch, &files)?;
        tarball.write_under(out)?;
        tarballs.push((built.arch, sha256(&tarball.content)));
        packages::write_debian_packages(built.arch, &files, out, created.as_second())?;
    }
    packages::krew_manifest(&all.url, &tarballs)?.write_under(out)?;
    charts::package_charts(&all.repository, &all.build.architectures(), out)?;

    let sums: String = file::read_tree(".", out)?
        .iter()
        .map(|file| format!("{}  {}\n", sha256(&file.content), file.path))
        .collect();
    file::write(&out.join("SHA256SUMS"), sums)?;
    eprintln!("the release files are in {}", out.display());
    Ok(())
}

/// Compiles the programs, and writes the image with its SBOMs and debug information.
fn build_image(
    build: &Build,
    output: &Output,
    symbols: &Path,
    created: Timestamp,
) -> Result<Vec<BuildOutput>> {
    let builds = build.run(symbols, &created.to_string())?;
    for built in &builds {
        file::write(&image::sbom_path(&output.out, built.arch), &built.sbom)?;
    }
    let image = image::assemble_image(output.name.clone(), &builds);
    write_image(&image, &output.out, created)?;
    Ok(builds)
}

fn write_image(image: &Image, out: &Path, created: Timestamp) -> Result<()> {
    let (archive, digest) = image.to_archive_and_digest(&created.to_string())?;
    file::write(out, &archive)?;
    let (name, kib) = (&image.name, archive.len() / 1024);
    eprintln!("{name}@{digest}: {}, {kib} KiB", out.display());
    Ok(())
}
