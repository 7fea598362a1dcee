//! Flags of `postroad account`, and the login flags of `postroad send`.

use std::path::PathBuf;

use clap::{ArgAction, Args, Subcommand, ValueEnum};

use crate::{DEFAULT_DATA_DIR, Output};

/// Maximum length of a Kubernetes name (RFC 1123).
const LABEL_BYTES_MAX: usize = 63;

/// `postroad account`.
#[derive(Debug, Subcommand)]
pub enum AccountCommand {
    /// Create an account for an application and print its password or API key once
    Add(AccountAdd),
    /// Add a new password to an account; the previous password stays valid until it is dropped
    Password(AccountPassword),
    /// Add an API key to an account and print it once, or revoke one
    Key(AccountKey),
    /// List the accounts in a configuration directory
    List(AccountList),
    /// Reject an account's logins until the account is resumed
    Suspend(AccountNamed),
    /// Allow a suspended account to log in again
    Resume(AccountNamed),
    /// Remove an account
    Remove(AccountNamed),
}

/// The `--wait` flag of the commands that change a configuration directory.
#[derive(Debug, Args)]
pub struct AccountWait {
    /// Seconds to wait until the Postroad nodes on this machine have loaded the changed
    /// configuration directory; 0 skips the wait
    #[arg(long = "wait", default_value_t = 10, value_name = "SECONDS")]
    pub seconds: u64,
}

/// The values of `--access`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Access {
    /// Look up and cancel all mail of the namespace, and manage its suppression list
    Tenant,
    /// Look up and cancel the mail that the account has sent
    OwnMail,
    /// Only send
    SendOnly,
}

impl From<Access> for resource::AccountAccess {
    fn from(flag: Access) -> resource::AccountAccess {
        match flag {
            Access::Tenant => resource::AccountAccess::Tenant,
            Access::OwnMail => resource::AccountAccess::OwnMail,
            Access::SendOnly => resource::AccountAccess::SendOnly,
        }
    }
}

/// `postroad account add`.
#[derive(Debug, Args)]
pub struct AccountAdd {
    /// Account name, usually the application's name: lowercase letters, digits and hyphens
    #[arg(value_name = "NAME", value_parser = parse_kubernetes_name)]
    pub name: String,
    /// Allowed senders: domains (example.com or *.example.com) or individual addresses
    #[arg(long, required = true, value_delimiter = ',', action = ArgAction::Append, value_name = "DOMAIN|ADDRESS")]
    pub sender: Vec<String>,
    /// Configuration directory in which to write account-NAME.yaml [default: print the resource,
    /// for `kubectl apply -f -`]
    #[arg(short = 'f', long = "files", value_name = "DIR")]
    pub files: Option<PathBuf>,
    /// Namespace of the account and of the RelayDomains that it sends from
    #[arg(short, long, default_value = "default", value_name = "NAME", value_parser = parse_kubernetes_name)]
    pub namespace: String,
    /// Username that the application logs in with (default: ACCOUNT@NAMESPACE)
    #[arg(long, value_name = "TEXT")]
    pub username: Option<String>,
    #[command(flatten)]
    pub wait: AccountWait,
    /// Read the password from standard input instead of generating one, to keep an existing
    /// password
    #[arg(long)]
    pub password_stdin: bool,
    /// Generate an API key for the HTTP APIs instead of a password
    #[arg(long, conflicts_with = "password_stdin")]
    pub api_key: bool,
    /// What the account may do through the HTTP API besides sending. Nodes of earlier releases
    /// support only tenant
    #[arg(long, value_enum, default_value = "own-mail")]
    pub access: Access,
    /// Relay address to show in the printed SMTP settings
    #[arg(
        long,
        env = "POSTROAD_SERVER",
        default_value = "127.0.0.1:2525",
        value_name = "HOST:PORT"
    )]
    pub server: String,
    /// Data directory of `postroad up`, used to print the path of the TLS certificate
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
    /// Read the new password from standard input instead of generating one
    #[arg(long)]
    pub password_stdin: bool,
    /// Revoke the previous password without creating a new one; only the newest password stays
    /// valid
    #[arg(long, conflicts_with = "password_stdin")]
    pub drop_previous: bool,
    /// Relay address to show in the printed SMTP settings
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

/// `postroad account key`.
#[derive(Debug, Args)]
pub struct AccountKey {
    /// Account name; a key works only for the account and namespace that it was generated for
    #[arg(value_name = "NAME", value_parser = parse_account_name)]
    pub name: String,
    /// Configuration directory that contains the account [default: only print a new key, for a
    /// Kubernetes Secret]
    #[arg(short = 'f', long = "files", value_name = "DIR")]
    pub files: Option<PathBuf>,
    /// Namespace of the account
    #[arg(short, long, default_value = "default", value_name = "NAME", value_parser = parse_kubernetes_name)]
    pub namespace: String,
    /// Revoke the key with this fingerprint, as shown by `postroad account list`, without creating
    /// a new one
    #[arg(long, requires = "files", value_name = "FINGERPRINT")]
    pub revoke: Option<String>,
    #[command(flatten)]
    pub wait: AccountWait,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// `postroad account list`.
#[derive(Debug, Args)]
pub struct AccountList {
    /// Configuration directory
    #[arg(short = 'f', long = "files", value_name = "DIR")]
    pub files: PathBuf,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// `postroad account suspend|resume|remove`.
#[derive(Debug, Args)]
pub struct AccountNamed {
    /// Account name
    #[arg(value_name = "NAME", value_parser = parse_kubernetes_name)]
    pub name: String,
    /// Configuration directory that contains the account
    #[arg(short = 'f', long = "files", value_name = "DIR")]
    pub files: PathBuf,
    /// Namespace of the account
    #[arg(short, long, default_value = "default", value_name = "NAME", value_parser = parse_kubernetes_name)]
    pub namespace: String,
    #[command(flatten)]
    pub wait: AccountWait,
}

/// Login options of `postroad send`.
#[derive(Debug, Args)]
pub struct Login {
    /// Username to log in with, over TLS
    #[arg(long, env = "POSTROAD_USER", value_name = "NAME")]
    pub user: Option<String>,
    /// File that contains the password [default: the POSTROAD_PASSWORD environment variable, or
    /// else a prompt]
    #[arg(long, env = "POSTROAD_PASSWORD_FILE", value_name = "FILE")]
    pub password_file: Option<PathBuf>,
    /// File that contains a Kubernetes ServiceAccount token to log in with; --user is then optional
    #[arg(
        long,
        env = "POSTROAD_TOKEN_FILE",
        value_name = "FILE",
        conflicts_with = "password_file"
    )]
    pub token_file: Option<PathBuf>,
    /// PEM file of certificates to trust in addition to the public CAs; any certificate is accepted
    /// from a server on this machine
    #[arg(long, env = "POSTROAD_TLS_CA", value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
}

/// Validates the name of an existing account, which on Kubernetes may contain dots.
fn parse_account_name(text: &str) -> Result<String, String> {
    let labels = text.split('.').map(parse_kubernetes_name);
    Ok(labels.collect::<Result<Vec<_>, _>>()?.join("."))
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
            "invalid name `{text}`: use up to {LABEL_BYTES_MAX} lowercase letters, digits and hyphens, for example web-shop"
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
