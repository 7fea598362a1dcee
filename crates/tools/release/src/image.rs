//! Postroad's container image: both programs and their SBOM, with no base image.

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use serde_json::json;

use crate::arch::Arch;
use crate::file::InMemoryFile;
use crate::oci::Image;
use crate::workspace::VERSION;
use crate::{programs, sbom};

/// Where the image holds its SBOM.
const SBOM_PATH: &str = "/usr/share/sbom/postroad.spdx.json";

/// What to compile.
#[derive(Debug, Args)]
pub struct Build {
    /// Architectures to build for
    #[arg(long, value_delimiter = ',', default_value = "amd64,arm64")]
    arch: Vec<Arch>,
    /// Cargo's profile; `dev` and `test` are unoptimised and not reproducible
    #[arg(long, default_value = "dist")]
    profile: String,
    /// For a test image: reuse the programs that `cargo test` built, and add this machine's shared
    /// libraries
    #[arg(long)]
    pub dynamic: bool,
}

/// The build output for one architecture.
pub struct BuildOutput {
    pub arch: Arch,
    /// The binaries, in the order of [`programs::RELEASED_PROGRAMS`].
    pub programs: Vec<InMemoryFile>,
    /// The shared libraries that the binaries load, if they are not static.
    libraries: Vec<InMemoryFile>,
    /// The SBOM as SPDX JSON.
    pub sbom: String,
}

impl Build {
    /// The architectures, sorted and without repetitions.
    pub fn architectures(&self) -> Vec<Arch> {
        let mut architectures = self.arch.clone();
        architectures.sort();
        architectures.dedup();
        architectures
    }

    /// Compiles the programs, and writes their debug information below `symbols`.
    pub fn run(&self, symbols: &Path, created: &str) -> Result<Vec<BuildOutput>> {
        let architectures = self.architectures();
        // Detect a missing cross compiler before building the first architecture.
        for arch in &architectures {
            programs::check_toolchain(*arch)?;
        }
        let build = |arch| {
            let (programs, libraries) = if self.dynamic {
                programs::build_dynamic(arch, &self.profile)?
            } else {
                (programs::build(arch, &self.profile, symbols)?, Vec::new())
            };
            let sbom = format!(
                "{:#}\n",
                sbom::build_spdx_document(arch, &programs, created)?
            );
            Ok(BuildOutput {
                arch,
                programs,
                libraries,
                sbom,
            })
        };
        architectures.into_iter().map(build).collect()
    }
}

/// Assembles an image from the builds.
pub fn assemble_image(name: String, builds: &[BuildOutput]) -> Image {
    let platform = |build_output: &BuildOutput| {
        let mut files = [&build_output.programs[..], &build_output.libraries].concat();
        files.push(InMemoryFile::non_executable(
            SBOM_PATH,
            build_output.sbom.as_str(),
        ));
        (build_output.arch, files)
    };
    Image {
        name,
        platforms: builds.iter().map(platform).collect(),
        labels: json!({
            "org.opencontainers.image.title": "Postroad",
            "org.opencontainers.image.version": VERSION,
        }),
    }
}

/// The path of the SBOM for `arch` beside the archive `image`: `postroad.amd64.spdx.json`.
pub fn sbom_path(image: &Path, arch: Arch) -> PathBuf {
    image.with_extension(format!("{arch}.spdx.json"))
}
