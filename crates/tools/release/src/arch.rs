//! The architectures that Postroad is released for, and the tools that build for each.

use std::fmt;
use std::process::Command;

use anyhow::{Result, bail};
use clap::ValueEnum;

/// An architecture, named as Debian, OCI and Kubernetes name it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Arch {
    Amd64,
    Arm64,
}

impl Arch {
    /// The architecture of this machine.
    pub fn host() -> Result<Arch> {
        match std::env::consts::ARCH {
            "x86_64" => Ok(Arch::Amd64),
            "aarch64" => Ok(Arch::Arm64),
            other => bail!("cannot build a release on {other}: use an amd64 or arm64 machine"),
        }
    }

    /// Whether this machine has this architecture.
    pub fn is_host(self) -> bool {
        self.cpu_name() == std::env::consts::ARCH
    }

    fn cpu_name(self) -> &'static str {
        match self {
            Arch::Amd64 => "x86_64",
            Arch::Arm64 => "aarch64",
        }
    }

    /// The Rust target. glibc can be linked statically, so musl is not needed.
    pub fn rust_target_triple(self) -> String {
        format!("{}-unknown-linux-gnu", self.cpu_name())
    }

    /// Returns the name of the environment variable for a Cargo setting of this target.
    pub fn cargo_target_env_var(self, setting: &str) -> String {
        let target = self.rust_target_triple().to_uppercase().replace('-', "_");
        format!("CARGO_TARGET_{target}_{setting}")
    }

    /// The GCC or binutils command for this architecture, such as `aarch64-linux-gnu-strip`.
    pub fn toolchain_command(self, name: &str) -> Command {
        if self.is_host() {
            Command::new(name)
        } else {
            Command::new(format!("{}-linux-gnu-{name}", self.cpu_name()))
        }
    }
}

impl fmt::Display for Arch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Arch::Amd64 => "amd64",
            Arch::Arm64 => "arm64",
        })
    }
}

/// Joins architecture names with commas.
pub fn join_names(architectures: &[Arch]) -> String {
    let names: Vec<String> = architectures.iter().map(Arch::to_string).collect();
    names.join(",")
}
