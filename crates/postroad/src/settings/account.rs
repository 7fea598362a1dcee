//! Flags of `postroad account`, and the login flags of `postroad send`.

use std::path::PathBuf;

use clap::{ArgAction, Args, Subcommand};

use super::{DEFAULT_DATA_DIR, Output};

/// Maximum length of a Kubernetes name (RFC 1123).
const LABEL_BYTES_MAX: usize = 63;

/// `postroad account`.
#[derive(Debug, Subcommand)]
pub enum AccountCommand {
    /// Make an account with which an application logs in, and print its password once
    Add(AccountAdd),
    /// Give an account a further password; the previous one goes on until it is dropped
    Password(AccountPassword),
    /// List the accounts of a directory
    List(AccountList),
    /// Refuse an account's logins until it is resumed
    Suspend(AccountNamed),
    /// Let a suspended account log in again
    Resume(AccountNamed),
    /// Remove an account
    Remove(AccountNamed),
}

/// The flag of the commands that change a directory.
#[derive(Debug, Args)]
pub struct AccountWait {
    /// How long to wait until the nodes on this machine that read DIR use the change; 0: do not wait
    #[arg(long = "wait", default_value_t = 10, value_name = "SECONDS")]
    pub seconds: u64,
}

/// `postroad account add`.
#[derive(Debug, Args)]
pub struct AccountAdd {
    /// Its name, after the application: small letters, digits and hyphens
    #[arg(value_name = "NAME", value_parser = parse_kubernetes_name)]
    pub name: String,
    /// What it may send as: domains, as example.com or *.example.com, or single addresses
    #[arg(long, required = true, value_delimiter = ',', action = ArgAction::Append, value_name = "DOMAIN|ADDRESS")]
    pub sender: Vec<String>,
    /// Directory of resources to write it to, as account-NAME.yaml [default: print the resource, for `kubectl apply -f -`]
    #[arg(short = 'f', long = "files", value_name = "DIR")]
    pub files: Option<PathBuf>,
    /// Namespace of the RelayDomains that it sends as
    #[arg(short, long, default_value = "default", value_name = "NAME", value_parser = parse_kubernetes_name)]
    pub namespace: String,
    /// User name that the application logs in with [default: the names of account and namespace]
    #[arg(long, value_name = "TEXT")]
    pub username: Option<String>,
    #[command(flatten)]
    pub wait: AccountWait,
    /// Take the password from standard input, where one exists that cannot be changed
    #[arg(long)]
    pub password_stdin: bool,
    /// Where applications reach the relay, for the settings that are printed
    #[arg(
        long,
        env = "POSTROAD_SERVER",
        default_value = "127.0.0.1:2525",
        value_name = "HOST:PORT"
    )]
    pub server: String,
    /// Data directory of an `up`, for the certificate's path that is printed
    #[arg(long, env = "POSTROAD_DATA", default_value = DEFAULT_DATA_DIR, value_name = "DIR")]
    pub data: PathBuf,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// `postroad account password`.
#[derive(Debug, Args)]
pub struct AccountPassword {
    #[command(flatten)]
    pub account: AccountNamed,
    /// Take the password from standard input
    #[arg(long)]
    pub password_stdin: bool,
    /// Make none: from now on only the newest password counts
    #[arg(long, conflicts_with = "password_stdin")]
    pub drop_previous: bool,
    /// Where applications reach the relay, for the settings that are printed
    #[arg(
        long,
        env = "POSTROAD_SERVER",
        default_value = "127.0.0.1:2525",
        value_name = "HOST:PORT"
    )]
    pub server: String,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// `postroad account list`.
#[derive(Debug, Args)]
pub struct AccountList {
    /// Directory of resources
    #[arg(short = 'f', long = "files", value_name = "DIR")]
    pub files: PathBuf,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// `postroad account suspend|resume|remove`.
#[derive(Debug, Args)]
pub struct AccountNamed {
    /// Its name
    #[arg(value_name = "NAME", value_parser = parse_kubernetes_name)]
    pub name: String,
    /// Directory of resources that declares it
    #[arg(short = 'f', long = "files", value_name = "DIR")]
    pub files: PathBuf,
    /// Its namespace
    #[arg(short, long, default_value = "default", value_name = "NAME", value_parser = parse_kubernetes_name)]
    pub namespace: String,
    #[command(flatten)]
    pub wait: AccountWait,
}

/// With what `postroad send` logs in.
#[derive(Debug, Args)]
pub struct Login {
    /// Log in with this user name, under TLS
    #[arg(long, env = "POSTROAD_USER", value_name = "NAME")]
    pub user: Option<String>,
    /// File with the password [default: the variable POSTROAD_PASSWORD, else the terminal is asked]
    #[arg(long, env = "POSTROAD_PASSWORD_FILE", value_name = "FILE")]
    pub password_file: Option<PathBuf>,
    /// Log in with the token in this file, as Kubernetes writes it for a pod's ServiceAccount; --user may be left out
    #[arg(
        long,
        env = "POSTROAD_TOKEN_FILE",
        value_name = "FILE",
        conflicts_with = "password_file"
    )]
    pub token_file: Option<PathBuf>,
    /// Certificates (PEM) that are trusted beside the well-known CAs; a server on this machine may have any
    #[arg(long, env = "POSTROAD_TLS_CA", value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
}

/// Validates a Kubernetes-style name, which becomes part of a file name.
pub(super) fn parse_kubernetes_name(text: &str) -> Result<String, String> {
    let is_known = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    let good = text.bytes().all(is_known)
        && !text.is_empty()
        && text.len() <= LABEL_BYTES_MAX
        && !text.starts_with('-')
        && !text.ends_with('-');
    if good {
        Ok(text.into())
    } else {
        Err(format!(
            "`{text}`: write small letters, digits and hyphens, {LABEL_BYTES_MAX} at most, as web-shop"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_rejects_path_traversal_and_invalid_names() {
        assert_eq!(parse_kubernetes_name("web-shop2"), Ok("web-shop2".into()));
        for wrong in [
            "",
            "../shop",
            "a/b",
            "Shop",
            "-a",
            "a-",
            "a b",
            &"a".repeat(64),
        ] {
            assert!(parse_kubernetes_name(wrong).is_err(), "{wrong}");
        }
    }
}
