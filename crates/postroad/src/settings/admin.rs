//! Flags of the administration commands.

use std::path::PathBuf;

use clap::{ArgAction, Args, Subcommand, ValueEnum};
use keys::Role;

use super::{DEFAULT_DATA_DIR, Filter, Login, MessageSelector};

/// How to reach the queue: by default the one of a `postroad up` in the default data directory.
#[derive(Debug, Args)]
pub struct Connection {
    /// Client addresses of some queue nodes [default: those of the `up` in --data]
    #[arg(
        long,
        env = "POSTROAD_QUEUE",
        value_delimiter = ',',
        value_name = "HOST:PORT"
    )]
    pub queue: Vec<String>,
    /// Directory with a certificate of role admin [default: that of the `up` in --data]
    #[arg(long, env = "POSTROAD_PKI", value_name = "DIR")]
    pub pki: Option<PathBuf>,
    /// Data directory of an `up`
    #[arg(
        long,
        env = "POSTROAD_DATA",
        default_value = DEFAULT_DATA_DIR,
        value_name = "DIR"
    )]
    pub data: PathBuf,
}

/// In what form to answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// For people
    Table,
    /// For programs
    Json,
}

/// `postroad status`.
#[derive(Debug, Args)]
pub struct Status {
    #[command(flatten)]
    pub connection: Connection,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
    /// Show each shard
    #[arg(short, long)]
    pub verbose: bool,
}

/// What may be asked of the queue, and done to it.
#[derive(Debug, Subcommand)]
pub enum QueueCommand {
    /// Count items by destination
    Summary(Summary),
    /// Show where each shard is: its leader, its nodes, and where it moves to
    Groups(MembersList),
    /// List items: one message to one destination each
    List(List),
    /// Show everything about one message
    Show(Show),
    /// Stop items from being delivered until they are released
    Hold(Action),
    /// Release held items, so that they are delivered
    Release(Action),
    /// Deliver waiting items now, also where connections failed a moment ago
    Retry(Action),
    /// Remove items; nobody is told
    Drop(Action),
    /// Write out what is readable in the data directory of a lost queue node that was the only copy
    Salvage(Salvage),
}

/// `postroad members`.
#[derive(Debug, Subcommand)]
pub enum MembersCommand {
    /// List the nodes of the queue
    List(MembersList),
    /// Add a node, or change the address of a known one
    Add(MembersAdd),
    /// Remove a node; its replicas move to others first
    Remove(MembersRemove),
    /// Move leaderships away from a node, until its process restarts or for 10 minutes
    MoveLeaders(MembersMove),
    /// Change the number of copies of every group; they come and go one by one
    Copies(MembersCopies),
}

/// `postroad members list`, `postroad queue groups`.
#[derive(Debug, Args)]
pub struct MembersList {
    #[command(flatten)]
    pub connection: Connection,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// `postroad members copies`.
#[derive(Debug, Args)]
pub struct MembersCopies {
    /// Copies of every group: 1, 3 or 5
    #[arg(value_name = "COPIES")]
    pub factor: u32,
    #[command(flatten)]
    pub connection: Connection,
}

/// `postroad members add`.
#[derive(Debug, Args)]
pub struct MembersAdd {
    /// Its node id, higher than all that were ever used
    #[arg(value_name = "NODE")]
    pub node: u32,
    /// Address at which other queue nodes reach it
    #[arg(long, value_name = "HOST:PORT")]
    pub peer: String,
    /// Address at which clients reach it [default: the one that the node itself tells]
    #[arg(long, value_name = "HOST:PORT")]
    pub client: Option<String>,
    /// Zone that it runs in
    #[arg(long, default_value = "", value_name = "NAME")]
    pub zone: String,
    #[command(flatten)]
    pub connection: Connection,
}

/// `postroad members remove`.
#[derive(Debug, Args)]
pub struct MembersRemove {
    /// Its node id; it is never used again
    #[arg(value_name = "NODE")]
    pub node: u32,
    /// Wait until it has left
    #[arg(long)]
    pub wait: bool,
    #[command(flatten)]
    pub connection: Connection,
}

/// `postroad members move-leaders`.
#[derive(Debug, Args)]
pub struct MembersMove {
    /// The node that should not lead
    #[arg(value_name = "NODE")]
    pub node: u32,
    #[command(flatten)]
    pub connection: Connection,
}

/// `postroad upgrade`.
#[derive(Debug, Args)]
pub struct Upgrade {
    /// What is to become of it; without this the command only shows how it stands
    #[arg(value_enum, value_name = "ACTION")]
    pub action: Option<UpgradeAction>,
    #[command(flatten)]
    pub connection: Connection,
}

/// See [`Upgrade::action`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum UpgradeAction {
    /// No new format comes into force: older programs can take over again
    Hold,
    /// It comes into force as soon as every node knows it; there is no way back
    Finish,
    /// It comes into force an hour after every node knows it, as it does by itself
    Resume,
}

/// `postroad queue summary`.
#[derive(Debug, Args)]
pub struct Summary {
    #[command(flatten)]
    pub connection: Connection,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
    /// Number of destinations to show
    #[arg(long, default_value_t = 50, value_name = "N")]
    pub limit: u32,
}

/// `postroad queue salvage`.
#[derive(Debug, Args)]
pub struct Salvage {
    /// Data directory of the queue node, which must not run; it is not changed
    #[arg(long, value_name = "DIR")]
    pub data: PathBuf,
    /// New or empty directory: MESSAGE.eml with the octets as they were accepted, MESSAGE.json with the envelope,
    /// salvage.json with all that could not be read
    #[arg(long, value_name = "DIR")]
    pub out: PathBuf,
}

/// `postroad queue list`.
#[derive(Debug, Args)]
pub struct List {
    #[command(flatten)]
    pub filter: Filter,
    #[command(flatten)]
    pub connection: Connection,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
    /// Number of items to show
    #[arg(long, default_value_t = 100, value_name = "N")]
    pub limit: usize,
}

/// `postroad queue show`.
#[derive(Debug, Args)]
pub struct Show {
    /// Message id
    #[arg(value_name = "MESSAGE")]
    pub message: MessageSelector,
    /// Print the header and body of the waiting message instead; the queue node logs who read it
    #[arg(long, conflicts_with = "output")]
    pub content: bool,
    #[command(flatten)]
    pub connection: Connection,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// `postroad queue hold|release|retry|drop`.
#[derive(Debug, Args)]
pub struct Action {
    #[command(flatten)]
    pub filter: Filter,
    /// All items of the queue, instead of a filter
    #[arg(long)]
    pub all: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
    /// Reason that is kept with a hold, up to 512 octets
    #[arg(long, default_value = "", value_name = "TEXT")]
    pub reason: String,
    #[command(flatten)]
    pub connection: Connection,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// `postroad send`.
#[derive(Debug, Args)]
pub struct Send {
    /// Server to give the message to
    #[arg(
        long,
        env = "POSTROAD_SERVER",
        default_value = "127.0.0.1:2525",
        value_name = "HOST:PORT"
    )]
    pub server: String,
    /// Return path; <> is the null one
    #[arg(long, value_name = "ADDRESS")]
    pub from: String,
    /// Recipients
    #[arg(long, required = true, value_delimiter = ',', action = ArgAction::Append, value_name = "ADDRESS")]
    pub to: Vec<String>,
    /// Subject of the default message
    #[arg(long, default_value = "A test message", value_name = "TEXT")]
    pub subject: String,
    /// Take the whole message, header and body, from standard input
    #[arg(long)]
    pub stdin: bool,
    /// Host name for EHLO [default: that of the machine]
    #[arg(long, env = "POSTROAD_HOSTNAME", value_name = "DOMAIN")]
    pub hostname: Option<String>,
    #[command(flatten)]
    pub login: Login,
}

/// `postroad check`.
#[derive(Debug, Args)]
pub struct Check {
    /// Directory of resources (*.yaml)
    #[arg(short = 'f', long = "files", value_name = "DIR")]
    pub files: PathBuf,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// `postroad dns`.
#[derive(Debug, Args)]
pub struct DomainRecords {
    /// The domain, as in spec.domain of its RelayDomain
    #[arg(value_name = "DOMAIN")]
    pub domain: String,
    /// Namespace of the RelayDomain [default: all]
    #[arg(short, long, value_name = "NAME")]
    pub namespace: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// `postroad pki`.
#[derive(Debug, Subcommand)]
pub enum PkiCommand {
    /// Make the CA of a cluster: ca.crt and ca.key
    Init {
        /// Name of the cluster, as mail.example
        #[arg(long, value_name = "NAME")]
        cluster: String,
        /// Directory to write to
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
    /// Make a certificate of a node or a person: ca.crt, tls.crt and tls.key
    Issue {
        /// edge, queue, delivery, operator, admin or tenant
        #[arg(long)]
        role: Role,
        /// Node id of a queue node
        #[arg(long, value_name = "N", conflicts_with = "name")]
        node: Option<u32>,
        /// Name of any other node or person; of a tenant, its namespace [default: the role]
        #[arg(long)]
        name: Option<String>,
        /// Directory of the CA
        #[arg(long, default_value = ".", value_name = "DIR")]
        ca: PathBuf,
        /// Directory to write to
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
}
