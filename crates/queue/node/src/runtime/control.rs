//! The control group on the state thread: its entries, and what its leader proposes.

mod calls;
mod compare;
mod declared;
mod list;
mod upgrade;

pub use calls::not_leader;
pub use declared::redirect_put;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use proto::v1;
use queue::control::{Cluster, ControlCommand, ControlEffect, ControlState};
use tokio::sync::{oneshot, watch};

use super::{Health, SeenNodes};
use crate::config_broadcaster::ConfigBroadcaster;
use crate::directory::Directory;
use leader::placement::{PlacementController, ProposalKind};
use leader::{Ticket, UpgradeGate};
use replica::node::{Ack, Committed, Proposal};
use replica::state::GroupState;

/// Delay before retrying a proposal with no known outcome.
const PROPOSAL_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Interval between the leader's planning passes. Each scans all groups and nodes on the thread
/// that also handles mail.
const PLANNING_INTERVAL: Duration = Duration::from_millis(200);

/// Settings for creating a control group replica on this node.
#[derive(Clone)]
pub struct ControlSettings {
    /// This node's ID.
    pub own: u64,
    /// Parameters of the cluster that the first leader creates.
    pub cluster: Cluster,
    /// The nodes of `--initial-cluster`.
    pub initial_nodes: Vec<u64>,
    /// Node information received in handshakes.
    pub seen_nodes: SeenNodes,
    /// Counter for proposal tickets, which are unique within the process.
    pub tickets: Arc<AtomicU64>,
    /// Publishes the orders for all nodes while this node leads the control group.
    pub orders: watch::Sender<Option<Arc<Orders>>>,
    /// Shares the config documents with the services.
    pub config_broadcaster: ConfigBroadcaster,
    /// Newest state machine version this node supports.
    pub supported_version: u32,
    /// Delay before activating a version that every node supports.
    pub upgrade_after: Duration,
}

/// Instructions that the control group's leader sends to every node.
#[derive(Clone, Debug, Default)]
pub struct Orders {
    /// The request, without sender and receiver.
    pub request: v1::SteerRequest,
    /// Peer addresses of the recipients. Includes recently removed nodes, so that they learn of
    /// their removal.
    pub addresses: BTreeMap<u64, String>,
}

/// The local replica of the control group's state machine.
pub struct Control {
    rows: GroupState,
    state: ControlState,
    settings: ControlSettings,
    leads: Option<u64>,
    ready: bool,
    next_planning: Instant,
    proposed: BTreeMap<ProposalKind, Instant>,
    wall_ms: u64,
    /// Tickets whose entries are committed and not yet applied.
    by_index: BTreeMap<u64, Ticket>,
    /// Pending membership requests, by ticket.
    waiting: BTreeMap<Ticket, oneshot::Sender<v1::ChangeMembersResponse>>,
    /// Pending config writes, by ticket.
    puts: BTreeMap<Ticket, oneshot::Sender<v1::PutConfigResponse>>,
    controller: PlacementController,
    pass: compare::Pass,
    gate: UpgradeGate,
    /// Newest state machine version supported by all voters, as of the last check.
    min_voter_version: u32,
}

impl Control {
    /// Restores the control group from its rows.
    ///
    /// # Errors
    /// Fails if a row is corrupt, which means this node's data is lost.
    pub fn new(
        rows: GroupState,
        settings: ControlSettings,
    ) -> Result<Control, replica::wire::log::WireError> {
        let state = replica::wire::control::state_from_bytes(&rows.blob())?;
        declared::check_version(&state, settings.supported_version)?;
        let recovered = declared::recover(&rows)?;
        settings.config_broadcaster.write(|all| *all = recovered);
        Ok(Control {
            rows,
            state,
            gate: UpgradeGate::new(settings.upgrade_after),
            min_voter_version: 0,
            settings,
            leads: None,
            ready: false,
            next_planning: Instant::now(),
            proposed: BTreeMap::new(),
            wall_ms: 0,
            by_index: BTreeMap::new(),
            waiting: BTreeMap::new(),
            puts: BTreeMap::new(),
            controller: PlacementController::new(Instant::now()),
            pass: compare::Pass::new(Instant::now()),
        })
    }

    /// Replaces the state with rows from a snapshot.
    ///
    /// # Errors
    /// Fails if the rows cannot be decoded.
    pub fn replace(
        &mut self,
        rows: GroupState,
        directory: &Directory,
    ) -> Result<(), replica::wire::log::WireError> {
        self.state = replica::wire::control::state_from_bytes(&rows.blob())?;
        declared::check_version(&self.state, self.settings.supported_version)?;
        let recovered = declared::recover(&rows)?;
        self.settings
            .config_broadcaster
            .write(|all| *all = recovered);
        self.rows = rows;
        self.publish(directory);
        Ok(())
    }

    /// Handles a change of this replica's role.
    pub fn on_role_change(&mut self, leads: bool, term: u64, wall_ms: u64) {
        self.leads = leads.then_some(term);
        self.wall_ms = wall_ms;
        self.proposed.clear();
        // Drop pending requests. They are idempotent, and clients retry with the next leader.
        self.waiting.clear();
        self.puts.clear();
        self.by_index.clear();
        self.set_ready(leads && self.rows.applied().1 == term);
        if !self.ready {
            self.settings.orders.send_replace(None);
        }
    }

    fn set_ready(&mut self, ready: bool) {
        self.ready = ready;
        self.settings.config_broadcaster.set_open(ready);
        self.controller = PlacementController::new(Instant::now());
        self.pass = compare::Pass::new(Instant::now());
    }

    /// Records the log indexes of committed proposals.
    pub fn tickets(&mut self, tickets: Vec<(u64, Ticket)>) {
        let waited = |(_, ticket): &(u64, Ticket)| {
            self.waiting.contains_key(ticket) || self.puts.contains_key(ticket)
        };
        let tickets: Vec<_> = tickets.into_iter().filter(waited).collect();
        self.by_index.extend(tickets);
    }

    /// Handles a proposal that was rejected or has an unknown outcome.
    pub fn on_proposal_failed(&mut self, ticket: Ticket) {
        self.waiting.remove(&ticket);
        self.puts.remove(&ticket);
        self.proposed.clear();
    }

    /// Applies an entry.
    pub fn apply(
        &mut self,
        entry: &Committed,
        context: Bytes,
        directory: &Directory,
        health: &Health,
    ) {
        if entry.index <= self.rows.applied().0 {
            return;
        }
        if !context.is_empty() && entry.kind == wal::EntryKind::Normal {
            match replica::wire::control::decode(&context, self.settings.supported_version) {
                Ok(ControlCommand::PutConfig(put)) => self.apply_put(entry.index, &put),
                Ok(ControlCommand::VerifyDigest { from, rows }) => {
                    self.proposed.remove(&ProposalKind::Digest);
                    self.digest(entry.index, (&from, rows), directory, health);
                }
                Ok(command) => {
                    let effects = self.command(&command, directory, health);
                    self.answer(entry.index, &effects);
                }
                Err(error) => {
                    health.stop_permanently(&format!(
                        "entry {} of the control group: {error}",
                        entry.index
                    ));
                    return;
                }
            }
        }
        self.rows.set_applied(entry.index, entry.term);
        if !self.ready && self.leads == Some(entry.term) {
            self.set_ready(true);
        }
    }

    /// Stores the group's new membership, to be flushed with the entry's index.
    pub fn members_changed(&mut self, row: Bytes) {
        self.rows.set_conf_state(row);
    }

    fn command(
        &mut self,
        command: &ControlCommand,
        directory: &Directory,
        health: &Health,
    ) -> Vec<ControlEffect> {
        self.read_creator_note(command);
        let version = self.state.version_in_force();
        let effects = self.state.apply(command);
        if self.state.version_in_force() > version {
            // A new cluster takes two steps, and its edges use the oldest format until the second.
            self.proposed.remove(&ProposalKind::Version);
        }
        for effect in &effects {
            match effect {
                ControlEffect::Created(cluster) => {
                    tracing::info!(
                        shards = cluster.shards,
                        replication_factor = cluster.replication_factor,
                        "the cluster is created"
                    );
                }
                ControlEffect::Announced { node } => {
                    self.proposed.remove(&ProposalKind::Announce(*node));
                    if let Some(row) = self.state.nodes.get(node) {
                        directory.set_client_address(*node, &row.client_address);
                    }
                }
                ControlEffect::Placed { group } => {
                    self.proposed.remove(&ProposalKind::Place(*group));
                }
                ControlEffect::Gone { node } => {
                    tracing::info!(node, "a removed node has given up its last replica");
                }
                ControlEffect::Refused { node, why } => {
                    let own = *node == self.settings.own;
                    if own && matches!(command, ControlCommand::AnnounceNode { .. }) {
                        health.stop_permanently(&why.to_string());
                    } else {
                        tracing::warn!(node, %why, "the control group refused a change to a node");
                    }
                }
                ControlEffect::Copies { factor } => {
                    tracing::info!(factor, "the number of copies of each group changed");
                }
                ControlEffect::AlreadyCreated(_)
                | ControlEffect::Added { .. }
                | ControlEffect::Leaving { .. }
                | ControlEffect::LeadershipPauseChanged { .. } => {}
            }
        }
        self.rows
            .set_blob(replica::wire::control::state_to_bytes(&self.state));
        effects
    }

    /// Publishes the nodes' client addresses to the directory.
    pub fn publish(&self, directory: &Directory) {
        for (node, row) in &self.state.nodes {
            directory.set_client_address(*node, &row.client_address);
        }
    }

    /// Returns the leader's proposals: cluster creation first, then node announcements, then
    /// replica placement.
    pub fn run(&mut self, now: Instant, wall_ms: u64, min_voter_version: u32) -> Vec<Proposal> {
        if !self.ready || self.leads.is_none() || now < self.next_planning {
            return Vec::new();
        }
        self.next_planning = now + PLANNING_INTERVAL;
        self.wall_ms = wall_ms;
        let commands = match self.state.cluster {
            None => {
                let create = ControlCommand::CreateCluster {
                    cluster: self.settings.cluster,
                    initial_nodes: self.settings.initial_nodes.clone(),
                };
                vec![(ProposalKind::Create, create)]
            }
            Some(_) => {
                self.controller.update_settled(&self.state, now);
                self.publish_orders(now);
                let mut commands = self.announcements();
                commands.extend(self.raise_version(min_voter_version, now));
                commands.extend(self.compare(now));
                let pending = |what| self.proposed.contains_key(&what);
                let moves = self.controller.moves(&self.state, &pending, now, wall_ms);
                commands.extend(moves);
                commands
            }
        };
        let mut proposals = Vec::new();
        for (what, command) in commands {
            let before = self.proposed.get(&what);
            if before.is_some_and(|at| now < *at + PROPOSAL_RETRY_DELAY) {
                continue;
            }
            self.proposed.insert(what, now);
            if what == ProposalKind::Create {
                proposals.push(self.proposal(&self.creator_note()));
            }
            proposals.push(self.proposal(&command));
        }
        proposals
    }

    /// Records a node's status report, or that it was unreachable.
    pub fn on_node_report(
        &mut self,
        node: u64,
        report: Result<Box<v1::SteerReport>, String>,
        now: Instant,
    ) {
        if self.leads.is_some() {
            self.controller.record_report(node, report, now);
        }
    }

    /// Publishes the current orders for all nodes.
    fn publish_orders(&mut self, now: Instant) {
        let term = self.leads.unwrap_or(0);
        if let Some((request, addresses)) = self.controller.orders(&self.state, term, now) {
            let orders = Orders { request, addresses };
            self.settings.orders.send_replace(Some(Arc::new(orders)));
        }
    }

    fn announcements(&self) -> Vec<(ProposalKind, ControlCommand)> {
        let mut rows = self.settings.seen_nodes.rows();
        rows.extend(self.controller.rows());
        let state = &self.state;
        rows.values_mut().for_each(|row| state.fit_to_version(row));
        let news = rows.into_iter().filter(|(node, row)| {
            let known = state.nodes.get(node);
            let joins = state.joining.contains(node) || state.expected.contains(node);
            let same = known.is_some_and(|known| known.incarnation == row.incarnation);
            (joins || same) && known != Some(&state.announced(*node, row))
        });
        news.map(|(node, row)| {
            let command = ControlCommand::AnnounceNode { node, row };
            (ProposalKind::Announce(node), command)
        })
        .collect()
    }

    fn proposal(&self, command: &ControlCommand) -> Proposal {
        Proposal {
            ticket: self.settings.tickets.fetch_add(1, Ordering::Relaxed),
            context: replica::wire::control::encode(command, self.wall_ms),
            data: Bytes::new(),
            ack: Ack::Apply,
            urgent: true,
        }
    }

    /// Returns this replica's ID in the log and metadata store.
    pub fn replica(&self) -> u32 {
        self.rows.group()
    }

    /// The rows, for flushes and errors.
    pub fn rows(&mut self) -> &mut GroupState {
        &mut self.rows
    }
}

impl Drop for Control {
    fn drop(&mut self) {
        self.settings.orders.send_replace(None);
        self.settings.config_broadcaster.set_open(false);
        self.settings
            .config_broadcaster
            .write(|all| *all = Default::default());
    }
}
