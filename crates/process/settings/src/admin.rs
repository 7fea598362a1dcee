//! Flags of the administration commands.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{ArgAction, Args, Subcommand, ValueEnum};
use keys::Role;

use crate::{DEFAULT_DATA_DIR, Filter, Login, MessageSelector};

/// Queue connection options. The default is the queue of `postroad up` in the default data
/// directory.
#[derive(Debug, Args)]
pub struct Connection {
    /// Addresses of one or more queue nodes, each with the port that the node's --listen flag sets
    /// [default: the
    /// nodes of `postroad up` in --data]
    #[arg(
        long,
        env = "POSTROAD_QUEUE",
        value_delimiter = ',',
        value_name = "HOST:PORT"
    )]
    pub queue: Vec<String>,
    /// Directory that contains a certificate with the admin role [default: the certificate of
    /// `postroad up` in --data]
    #[arg(long, env = "POSTROAD_PKI", value_name = "DIR")]
    pub pki: Option<PathBuf>,
    /// Data directory of `postroad up`
    #[arg(
        long,
        env = "POSTROAD_DATA",
        default_value = DEFAULT_DATA_DIR,
        value_name = "DIR"
    )]
    pub data: PathBuf,
}

/// Output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// Human-readable text
    Table,
    /// Machine-readable JSON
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
    /// Show the status of each shard
    #[arg(short, long)]
    pub verbose: bool,
}

/// Commands that inspect and manage the queue.
#[derive(Debug, Subcommand)]
pub enum QueueCommand {
    /// Count queue items by destination
    Summary(Summary),
    /// Show the leader and replicas of each shard (partition of the queue), and any replicas that
    /// are being moved to another node
    Groups(MembersList),
    /// List queue items (an item is one message to one destination domain)
    List(List),
    /// Show the details of one message
    Show(Show),
    /// Put items on hold, so that they are not delivered until released
    Hold(Action),
    /// Release held items for delivery
    Release(Action),
    /// Retry waiting items now, even if recent connections to the destination failed
    Retry(Action),
    /// Delete items from the queue without notifying their senders
    Drop(Action),
    /// Recover readable messages from the data directory of a failed queue node that had the only
    /// replica
    Salvage(Salvage),
}

/// `postroad members`.
#[derive(Debug, Subcommand)]
pub enum MembersCommand {
    /// List the queue nodes
    List(MembersList),
    /// Add a queue node, or change the address of an existing one
    Add(MembersAdd),
    /// Remove a queue node after moving its replicas to other nodes
    Remove(MembersRemove),
    /// Move Raft leadership off a queue node for 10 minutes, or until the node restarts
    MoveLeaders(MembersMove),
    /// Change the number of replicas of every Raft group; replicas are added or removed one at a
    /// time
    #[command(name = "replicas", visible_alias = "copies")]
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

/// `postroad members replicas`.
#[derive(Debug, Args)]
pub struct MembersCopies {
    /// Number of replicas of every Raft group: 1, 3 or 5
    #[arg(value_name = "REPLICAS")]
    pub factor: u32,
    #[command(flatten)]
    pub connection: Connection,
}

/// `postroad members add`.
#[derive(Debug, Args)]
pub struct MembersAdd {
    /// ID of the queue node; a new ID must be higher than any ID used before
    #[arg(value_name = "NODE")]
    pub node: u32,
    /// Address that other queue nodes use to reach the node
    #[arg(long, value_name = "HOST:PORT")]
    pub peer: String,
    /// Address that clients use to reach the node [default: the address that the node advertises]
    #[arg(long, value_name = "HOST:PORT")]
    pub client: Option<String>,
    /// Zone that the node runs in
    #[arg(long, default_value = "", value_name = "NAME")]
    pub zone: String,
    #[command(flatten)]
    pub connection: Connection,
}

/// `postroad members remove`.
#[derive(Debug, Args)]
pub struct MembersRemove {
    /// ID of the queue node to remove; the ID cannot be reused
    #[arg(value_name = "NODE")]
    pub node: u32,
    /// Wait until the node has been removed
    #[arg(long)]
    pub wait: bool,
    #[command(flatten)]
    pub connection: Connection,
}

/// `postroad members move-leaders`.
#[derive(Debug, Args)]
pub struct MembersMove {
    /// ID of the queue node to move leadership off
    #[arg(value_name = "NODE")]
    pub node: u32,
    #[command(flatten)]
    pub connection: Connection,
}

/// `postroad upgrade`.
#[derive(Debug, Args)]
pub struct Upgrade {
    /// When to switch the queue to the new storage format after an upgrade; if omitted, show the
    /// upgrade status
    #[arg(value_enum, value_name = "ACTION")]
    pub action: Option<UpgradeAction>,
    #[command(flatten)]
    pub connection: Connection,
}

/// See [`Upgrade::action`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum UpgradeAction {
    /// Keep the current storage format, so that you can still roll back to an older version
    Hold,
    /// Activate the new storage format as soon as every node supports it; this cannot be undone
    Finish,
    /// Return to the default: activate the new storage format one hour after every node supports it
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
    /// Maximum number of destinations to show
    #[arg(long, default_value_t = 50, value_name = "N")]
    pub limit: u32,
}

/// `postroad queue salvage`.
#[derive(Debug, Args)]
pub struct Salvage {
    /// Data directory of the queue node, which must be stopped; the directory is not modified
    #[arg(long, value_name = "DIR")]
    pub data: PathBuf,
    /// New or empty output directory; receives MESSAGE.eml (the message as accepted), MESSAGE.json
    /// (its envelope) and salvage.json (a list of everything unreadable)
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
    /// Maximum number of items to show
    #[arg(long, default_value_t = 100, value_name = "N")]
    pub limit: usize,
}

/// `postroad queue show`.
#[derive(Debug, Args)]
pub struct Show {
    /// Message ID (queue ID)
    #[arg(value_name = "MESSAGE")]
    pub message: MessageSelector,
    /// Print the queued message's headers and body instead of its details; the queue node logs who
    /// read the message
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
    /// Select all items in the queue instead of using a filter
    #[arg(long)]
    pub all: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
    /// Reason to record with a hold, up to 512 bytes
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
    /// SMTP server to submit the message to
    #[arg(
        long,
        env = "POSTROAD_SERVER",
        default_value = "127.0.0.1:2525",
        value_name = "HOST:PORT"
    )]
    pub server: String,
    /// Envelope sender (MAIL FROM); use <> for the null sender
    #[arg(long, value_name = "ADDRESS")]
    pub from: String,
    /// Recipient addresses
    #[arg(long, required = true, value_delimiter = ',', action = ArgAction::Append, value_name = "ADDRESS")]
    pub to: Vec<String>,
    /// Subject of the generated test message
    #[arg(long, default_value = "A test message", value_name = "TEXT")]
    pub subject: String,
    /// Read the entire message (headers and body) from standard input
    #[arg(long)]
    pub stdin: bool,
    /// Hostname to send in EHLO [default: this machine's hostname]
    #[arg(long, env = "POSTROAD_HOSTNAME", value_name = "DOMAIN")]
    pub hostname: Option<String>,
    #[command(flatten)]
    pub login: Login,
}

/// `postroad check`.
#[derive(Debug, Args)]
pub struct Check {
    /// Configuration directory (*.yaml files)
    #[arg(short = 'f', long = "files", value_name = "DIR")]
    pub files: PathBuf,
    /// Show what would happen to a message from this envelope sender; '<>' is the null sender
    #[arg(long, value_name = "ADDRESS", requires = "to", value_parser = parse_one_line)]
    pub from: Option<String>,
    /// Recipient of that message; may be repeated
    #[arg(long, value_name = "ADDRESS", requires = "from")]
    pub to: Vec<String>,
    /// From field of that message [default: the value of --from]
    #[arg(long, value_name = "VALUE", requires = "from", value_parser = parse_one_line)]
    pub header_from: Option<String>,
    /// IP address of the client that sends that message
    #[arg(
        long,
        value_name = "IP",
        requires = "from",
        default_value = "127.0.0.1"
    )]
    pub client: IpAddr,
    /// Username of the account that the client logs in with; no password is needed
    #[arg(long, value_name = "NAME", requires = "from")]
    pub user: Option<String>,
    /// The relay's --hostname, if it is started with one
    #[arg(long, value_name = "NAME", env = "POSTROAD_HOSTNAME")]
    pub hostname: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

fn parse_one_line(text: &str) -> Result<String, &'static str> {
    if text.contains(char::is_control) {
        return Err("expected one line without control characters");
    }
    Ok(text.into())
}

/// `postroad dns`.
#[derive(Debug, Args)]
pub struct DomainRecords {
    /// Domain name, as set in spec.domain of its RelayDomain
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
    /// Create a cluster's certificate authority (CA): ca.crt and ca.key
    Init {
        /// Name of the cluster, for example mail.example
        #[arg(long, value_name = "NAME")]
        cluster: String,
        /// Output directory
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
    /// Issue a certificate for a node or user: ca.crt, tls.crt and tls.key
    Issue {
        /// Role of the certificate: edge, queue, delivery, operator, admin or tenant
        #[arg(long)]
        role: Role,
        /// Node ID, for a queue node's certificate
        #[arg(long, value_name = "N", conflicts_with = "name")]
        node: Option<u32>,
        /// Name of the node or user; for a tenant certificate, the tenant's namespace. Queue nodes
        /// use --node instead [default:
        /// the role]
        #[arg(long)]
        name: Option<String>,
        /// Let an edge node look up and cancel messages and manage suppressions for its HTTP
        /// clients, as `http.readAccess` in its EdgePool requires
        #[arg(long)]
        read_access: bool,
        /// Directory that contains the CA
        #[arg(long, default_value = ".", value_name = "DIR")]
        ca: PathBuf,
        /// Output directory
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
}
