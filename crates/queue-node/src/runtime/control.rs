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

/// A proposal of which nothing was heard is made again after this.
const PROPOSAL_RETRY_DELAY: Duration = Duration::from_secs(2);

/// How often the leader looks at nodes and groups and plans: its thread has mail to see to, and every look goes through all
/// groups and nodes.
const PLANNING_INTERVAL: Duration = Duration::from_millis(200);

/// What a control group is made with, now or when this node is given a replica of it.
#[derive(Clone)]
pub struct ControlSettings {
    /// This node.
    pub own: u64,
    /// What the first leader creates.
    pub cluster: Cluster,
    /// The nodes of `--initial-cluster`.
    pub initial_nodes: Vec<u64>,
    /// What nodes said of themselves at first contact.
    pub seen_nodes: SeenNodes,
    /// Tickets are unique within the process.
    pub tickets: Arc<AtomicU64>,
    /// What this node, while it leads the control group, tells all nodes.
    pub orders: watch::Sender<Option<Arc<Orders>>>,
    /// What is declared, for the services.
    pub config_broadcaster: ConfigBroadcaster,
    /// Versions of the state machine that this program says it knows.
    pub supported_version: u32,
    /// How long a version that every node knows waits until it comes into force.
    pub upgrade_after: Duration,
}

/// What the control group's leader tells every node.
#[derive(Clone, Debug, Default)]
pub struct Orders {
    /// Without sender and receiver.
    pub request: v1::SteerRequest,
    /// Whom to tell, with peer addresses; nodes that are gone since moments too, so that they hear it.
    pub addresses: BTreeMap<u64, String>,
}

/// The control group.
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
    /// Who waits for an entry.
    waiting: BTreeMap<Ticket, oneshot::Sender<v1::ChangeMembersResponse>>,
    /// Who waits for a Put.
    puts: BTreeMap<Ticket, oneshot::Sender<v1::PutConfigResponse>>,
    controller: PlacementController,
    pass: compare::Pass,
    gate: UpgradeGate,
    /// What the programs of this group's voters know, at the last look.
    min_voter_version: u32,
}

impl Control {
    /// As its row was recovered.
    ///
    /// # Errors
    /// The row is damaged: this node's data is lost.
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

    /// A snapshot took the place of its row.
    ///
    /// # Errors
    /// The row cannot be understood.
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

    /// This replica's part changed.
    pub fn on_role_change(&mut self, leads: bool, term: u64, wall_ms: u64) {
        self.leads = leads.then_some(term);
        self.wall_ms = wall_ms;
        self.proposed.clear();
        // Whoever asked hears nothing, and asks the next leader: everything may be asked twice.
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

    /// Proposals that are committed, by index.
    pub fn tickets(&mut self, tickets: Vec<(u64, Ticket)>) {
        let waited = |(_, ticket): &(u64, Ticket)| {
            self.waiting.contains_key(ticket) || self.puts.contains_key(ticket)
        };
        let tickets: Vec<_> = tickets.into_iter().filter(waited).collect();
        self.by_index.extend(tickets);
    }

    /// A proposal that has no known index.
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

    /// The members of this group changed with an entry: they are kept with its index.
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

    /// The addresses that the state knew at start.
    pub fn publish(&self, directory: &Directory) {
        for (node, row) in &self.state.nodes {
            directory.set_client_address(*node, &row.client_address);
        }
    }

    /// What the leader proposes: the cluster itself first, then what nodes say of themselves, then where groups go.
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

    /// A node answered, or did not.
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

    /// What every node is told from now on.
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

    /// What the log and the metadata call this replica.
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
