//! Settings from the command line and the environment. Every node setting has a flag and a
//! `POSTROAD_*` variable; the flag takes precedence.
//!
//! `gen` writes `docs/reference/commands.md` from this crate, which therefore does not depend on
//! the nodes or the queue client.

#![allow(missing_docs, reason = "clap turns doc comments into help texts")]

use std::path::PathBuf;
use std::str::FromStr;

use clap::{Args, Parser, Subcommand, ValueEnum};

mod account;
mod admin;
mod backup;
mod client_address;
mod config;
mod console;
mod delivery;
mod dev;
mod dkim;
mod doctor;
mod edge;
mod filter;
pub mod history;
mod import;
mod inbox;
mod init;
mod kubectl;
mod log;
mod moment;
mod node;
pub mod pacing;
mod queue;
pub mod reputation;
mod sendmail;
mod sink;
pub mod suppress;
mod tls;
mod up;
mod value;

pub use account::{
    Access, AccountAdd, AccountCommand, AccountKey, AccountList, AccountNamed, AccountPassword,
    Login,
};
pub use admin::{
    Action, Check, Connection, DomainRecords, List, MembersCommand, MembersList, MembersRemove,
    Output, PkiCommand, QueueCommand, Salvage, Send, Show, Status, Summary, Upgrade, UpgradeAction,
};
pub use backup::{Backup, Directories, Restore};
pub use client_address::{ClientAddresses, Source};
pub use config::{Apply, ConfigCommand, ConfigStatus, Get, PruneMode};
pub use console::{Console, WebListen};
pub use delivery::{Delivery, ResolverFlags};
pub use dev::{DEV_DATA_DEFAULT, Dev};
pub use dkim::{DEFAULT_DKIM_SELECTOR, DkimCommand, DkimGenerate, KeyAlgorithm};
pub use doctor::Doctor;
pub use edge::Edge;
pub use filter::{Filter, MessageSelector};
pub use import::{ImportCommand, ImportPostfix};
pub use inbox::Inbox;
pub use init::{Init, Provider};
pub use kubectl::{Bundle, Kube};
pub use log::LogAddresses;
pub use moment::TimeArgument;
pub use node::{AdminListen, ClientNode, MailName, NameServers};
pub use queue::{Disk, InitialClusterState, Queue, QueueNode};
pub use sendmail::{Sendmail, SpoolFlag};
pub use sink::{DeadLetters, SinkCommand, SinkName};
pub use tls::MailTls;
pub use up::{DEFAULT_DATA_DIR, SmartHostRelay, Up};
pub use value::{ByteSize, InitialClusterMember, OptionalListenAddress, parse_listen_address};

/// A distributed SMTP relay that accepts mail, stores it in a replicated queue and delivers it.
#[derive(Debug, Parser)]
#[command(name = "postroad", version, propagate_version = true)]
pub struct Cli {
    #[command(flatten)]
    pub logs: Logs,
    #[command(subcommand)]
    pub command: Command,
}

/// Logging options. Set the log filter with `POSTROAD_LOG`, for example `info` or
/// `info,delivery=debug`.
#[derive(Debug, Args)]
pub struct Logs {
    /// Format of log lines on standard error
    #[arg(
        long,
        env = "POSTROAD_LOG_FORMAT",
        default_value = "text",
        global = true,
        value_enum,
        hide_env_values = true
    )]
    pub log_format: LogFormat,
}

/// See [`Logs::log_format`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Human-readable text
    Text,
    /// One JSON object per line
    Json,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a development relay that accepts all mail and shows it in a browser instead of
    /// delivering it
    Dev(Dev),
    /// Run a complete relay in one process: an edge node, the queue and a delivery node
    Up(Up),
    /// Create an initial configuration with a DKIM key and an account, interactively or from flags
    Init(Init),
    /// Convert the configuration of another mail server
    #[command(subcommand)]
    Import(ImportCommand),
    /// Run an edge node, which accepts mail over SMTP and HTTP
    Edge(Edge),
    /// Run a queue node, or inspect and manage queued mail
    #[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
    Queue(Box<Queue>),
    /// Run a delivery node, which delivers mail from the queue
    Delivery(Delivery),
    /// Run the inbox server, where each tenant can view the mail captured by `delivery.catch`
    Inbox(Inbox),
    /// Show the state of the cluster: nodes, shards, leaders, disks
    Status(Status),
    /// Serve the web console on this machine and print a login link
    Console(Console),
    /// Show what happened to a message, step by step
    Trace(history::Trace),
    /// List or follow mail events, one per line
    Log(history::Log),
    /// Count accepted, delivered and bounced mail by domain, tenant, class, account or time
    Report(history::Report),
    /// Explain why mail for a domain, or a single message, is delayed and for how long
    Why(pacing::Why),
    /// Pause delivery for a provider, tenant or traffic class; if none is given, list the active
    /// pauses
    Pause(pacing::Pause),
    /// Resume paused delivery
    Resume(pacing::Resume),
    /// Show how much mail each new source address may send to each provider
    WarmUp(pacing::WarmUp),
    /// List, add and remove queue nodes
    #[command(subcommand)]
    Members(MembersCommand),
    /// Show, postpone or finish the switch to a new storage format after an upgrade
    Upgrade(Upgrade),
    /// Manage the suppression list (addresses that are not sent mail): list, add, remove, import
    /// and export
    #[command(subcommand)]
    Suppress(suppress::SuppressCommand),
    /// Show the bounce and complaint rates of accounts and domains, and release or drop their held
    /// mail
    #[command(subcommand)]
    Reputation(reputation::ReputationCommand),
    /// Save configuration, keys, certificates and suppression lists in one file
    Backup(Backup),
    /// Restore the files or the suppression lists of a backup; never overwrites a file
    Restore(Restore),
    /// List, test and replay webhooks
    #[command(subcommand, name = "webhook", visible_alias = "sink")]
    Sink(SinkCommand),
    /// Send a test message
    Send(Send),
    /// Send mail from standard input, like the traditional sendmail command
    Sendmail(Sendmail),
    /// Create and manage the accounts that applications log in with
    #[command(subcommand)]
    Account(AccountCommand),
    /// Generate DKIM keys
    #[command(subcommand)]
    Dkim(DkimCommand),
    /// Upload a configuration directory to the queue, which distributes it to every node
    Apply(Apply),
    /// List the configuration resources stored in the queue
    Get(Get),
    /// Show the status of the configuration
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Print the DNS records required for a domain configured on Kubernetes; runs kubectl from PATH
    Dns(DomainRecords),
    /// Check the DNS records of a domain and of the relay's addresses, or check a message
    Doctor(Doctor),
    /// Collect the logs, status and resources of a relay on Kubernetes for a bug report, excluding
    /// email addresses and keys
    Bundle(Bundle),
    /// Validate a configuration directory, or show what it would do with a message
    Check(Check),
    /// Generate certificates for the nodes of a cluster
    #[command(subcommand)]
    Pki(PkiCommand),
    /// Print the completion script for a shell
    Completions {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Write a man page for each command
    ManPages {
        /// Directory for the pages; created if missing
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
}

impl Command {
    /// Returns whether the command is a long-running node that logs and runs until stopped.
    pub fn runs_a_node(&self) -> bool {
        match self {
            Command::Dev(_)
            | Command::Up(_)
            | Command::Edge(_)
            | Command::Delivery(_)
            | Command::Inbox(_) => true,
            Command::Queue(queue) => queue.command.is_none(),
            _ => false,
        }
    }
}

/// Parses trimmed text with [`FromStr`], for setting values that do not come from clap. Returns
/// `None` if the text is invalid.
pub fn parse<T: FromStr>(text: &str) -> Option<T> {
    text.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn queue_parses_as_node_or_subcommand() {
        let node = "postroad queue --cluster-id 6f2d2f1e-0000-4000-8000-000000000001 --node-id 2 \
                    --initial-cluster 1=a:7101,2=b:7101,3=c:7101 --pki p --data d";
        let cli = Cli::try_parse_from(node.split_whitespace()).unwrap();
        assert!(cli.command.runs_a_node());
        let Command::Queue(queue) = cli.command else {
            panic!("not a queue")
        };
        assert_eq!(queue.node.initial_peer_addresses()[&3], "c:7101");

        let subcommand =
            Cli::try_parse_from("postroad queue list --state Held".split(' ')).unwrap();
        assert!(!subcommand.command.runs_a_node());

        let error = Cli::try_parse_from(["postroad", "queue"]).unwrap_err();
        assert!(error.to_string().contains("--cluster-id"), "{error}");
    }
}
