//! Flags of `postroad dkim`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

/// The default DKIM selector. Avoids common ones such as `s1` and `default`, which providers
/// already use.
pub const DEFAULT_DKIM_SELECTOR: &str = "postroad";

/// `postroad dkim`.
#[derive(Debug, Subcommand)]
pub enum DkimCommand {
    /// Generate a DKIM key in a directory of resources, and print its DNS record
    Generate(DkimGenerate),
}

/// `postroad dkim generate`.
#[derive(Debug, Args)]
pub struct DkimGenerate {
    /// The domain that the key signs for
    #[arg(value_name = "DOMAIN")]
    pub domain: String,
    /// Directory of resources; the key is written to secrets/NAME/private.key in it
    #[arg(short = 'f', long = "files", value_name = "DIR")]
    pub files: PathBuf,
    /// The record is published at SELECTOR._domainkey.DOMAIN
    #[arg(long, default_value = DEFAULT_DKIM_SELECTOR, value_name = "SELECTOR")]
    pub selector: String,
    /// Type of the key
    #[arg(long, value_enum, default_value = "rsa")]
    pub algorithm: KeyAlgorithm,
    /// Name of the Secret [default: selector and domain, joined by hyphens]
    #[arg(long, value_parser = super::account::parse_kubernetes_name, value_name = "NAME")]
    pub secret: Option<String>,
}

/// See [`DkimGenerate::algorithm`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum KeyAlgorithm {
    /// 2048 bits; every receiver verifies it
    Rsa,
    /// Not verified by all receivers, so use it beside an RSA key
    Ed25519,
}
