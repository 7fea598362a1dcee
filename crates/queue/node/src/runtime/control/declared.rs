//! Handles config writes and persists the resulting rows.

use std::collections::BTreeMap;
use std::time::Instant;

use proto::v1;
use queue::config::{Configuration, Put, PutRefusal};
use queue::control::{ControlCommand, ControlState};
use queue::version::DOCUMENTS;
use replica::node::Proposal;
use replica::state::{ConfigRow, GroupState};
use replica::wire::config;
use replica::wire::log::WireError;

use super::Control;
use crate::event::PutCall;

/// Checks that this release supports the group's active state machine version.
pub fn check_version(state: &ControlState, known: u32) -> Result<(), WireError> {
    let found = state.version_in_force();
    match found <= known {
        true => Ok(()),
        false => Err(WireError::Version { found, known }),
    }
}

/// Loads the config documents from the rows.
///
/// # Errors
/// Fails if a row is corrupt.
pub fn recover(rows: &GroupState) -> Result<Configuration, WireError> {
    let documents = rows.config(ConfigRow::Document);
    let documents = documents.values().map(|row| config::held_from_bytes(row));
    let writers = rows.config(ConfigRow::Writer);
    let writers = writers
        .iter()
        .map(|(name, row)| Ok((name.clone(), config::writer_from_bytes(row)?)));
    Ok(Configuration::recovered(
        documents.collect::<Result<Vec<_>, _>>()?,
        writers.collect::<Result<BTreeMap<_, _>, WireError>>()?,
    ))
}

impl Control {
    /// Responds to a config write, or returns a proposal and responds when it is applied. `leader`
    /// is the redirect address.
    pub fn put(&mut self, call: PutCall, leader: String) -> Option<Proposal> {
        if !self.ready || self.leads.is_none() || self.state.cluster.is_none() {
            redirect_put(call, leader);
            return None;
        }
        let PutCall { put, answer } = call;
        if self.state.version_in_force() < DOCUMENTS {
            let _ = answer.send(v1::PutConfigResponse {
                outcome: v1::PutConfigOutcome::NotYet.into(),
                text: "some queue node was not heard of yet, or its program does not know documents: see \
                       `postroad members list`, start or upgrade it, then write again"
                    .to_owned(),
                ..Default::default()
            });
            return None;
        }
        if let Err(reason) = self
            .settings
            .config_broadcaster
            .read(|all| all.validate_put(&put))
        {
            let _ = answer.send(refused(&reason));
            return None;
        }
        let proposal = self.proposal(&ControlCommand::PutConfig(put.into()));
        self.puts.insert(proposal.ticket, answer);
        Some(proposal)
    }

    /// Applies a Put: its rows belong to the entry at `index`.
    pub(super) fn apply_put(&mut self, index: u64, put: &Put) {
        let done = self
            .settings
            .config_broadcaster
            .write(|all| all.apply(index, put));
        let answer = match &done {
            Ok(accepted) => {
                self.write_rows(&put.writer, &accepted.keys);
                v1::PutConfigResponse {
                    outcome: v1::PutConfigOutcome::Accepted.into(),
                    revision: accepted.revision,
                    ..Default::default()
                }
            }
            Err(reason) => refused(reason),
        };
        let later = self.by_index.split_off(&(index + 1));
        let reached = std::mem::replace(&mut self.by_index, later);
        let Some(ticket) = reached.get(&index) else {
            return;
        };
        if let Some(waits) = self.puts.remove(ticket) {
            let _ = waits.send(answer);
        } else if let Some(waits) = self.waiting.remove(ticket) {
            let _ = waits.send(self.upgrade_status_response(Instant::now()));
        }
    }

    fn write_rows(&mut self, writer: &std::sync::Arc<str>, keys: &[std::sync::Arc<str>]) {
        let rows = &mut self.rows;
        self.settings.config_broadcaster.read(|all| {
            for key in keys {
                let row = all.documents().get(key).map(config::held_to_bytes);
                rows.set_config(ConfigRow::Document, key, row.as_deref());
            }
            let row = all.writers().get(writer).map(config::writer_to_bytes);
            rows.set_config(ConfigRow::Writer, writer, row.as_deref());
        });
    }
}

fn refused(reason: &PutRefusal) -> v1::PutConfigResponse {
    let mut answer = v1::PutConfigResponse {
        text: reason.to_string(),
        ..Default::default()
    };
    let outcome = match reason {
        PutRefusal::Conflict { revision, .. } => {
            answer.revision = *revision;
            v1::PutConfigOutcome::Conflict
        }
        PutRefusal::Owned { key, owner } => {
            (answer.key, answer.owner) = (key.to_string(), owner.to_string());
            v1::PutConfigOutcome::Owned
        }
        PutRefusal::TooLarge { .. }
        | PutRefusal::Full { .. }
        | PutRefusal::TooManyWriters { .. } => v1::PutConfigOutcome::TooLarge,
        PutRefusal::Invalid(_) => v1::PutConfigOutcome::Invalid,
    };
    answer.outcome = outcome.into();
    answer
}

/// Redirects a config write to the leader.
pub fn redirect_put(call: PutCall, leader_address: String) {
    let not_leader = Some(v1::NotLeader { leader_address });
    let _ = call.answer.send(v1::PutConfigResponse {
        not_leader,
        ..Default::default()
    });
}
