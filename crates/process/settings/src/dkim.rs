//! Flags of `postroad dkim`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

/// The default DKIM selector. Avoids common ones such as `s1` and `default`, which providers
/// already use.
pub const DEFAULT_DKIM_SELECTOR: &str = "postroad";

/// `postroad dkim`.
#[derive(Debug, Subcommand)]
pub enum DkimCommand {
    /// Generate a DKIM key in a configuration directory and print its DNS record
    Generate(DkimGenerate),
}

/// `postroad dkim generate`.
#[derive(Debug, Args)]
pub struct DkimGenerate {
    /// Domain that the key signs mail for
    #[arg(value_name = "DOMAIN")]
    pub domain: String,
    /// Configuration directory; the key is written to secrets/NAME/private.key in this directory
    #[arg(short = 'f', long = "files", value_name = "DIR")]
    pub files: PathBuf,
    /// DKIM selector; publish the DNS record at SELECTOR._domainkey.DOMAIN
    #[arg(long, default_value = DEFAULT_DKIM_SELECTOR, value_name = "SELECTOR")]
    pub selector: String,
    /// Key algorithm
    #[arg(long, value_enum, default_value = "rsa")]
    pub algorithm: KeyAlgorithm,
    /// Name of the Secret [default: selector and domain, joined by hyphens]
    #[arg(long, value_parser = crate::account::parse_kubernetes_name, value_name = "NAME")]
    pub secret: Option<String>,
}

/// See [`DkimGenerate::algorithm`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum KeyAlgorithm {
    /// 2048-bit RSA, which all receiving servers can verify
    Rsa,
    /// Ed25519, which some receiving servers cannot verify, so use it together with an RSA key
    Ed25519,
}
