//! State machine upgrades: the operator's choice, and when the control group raises its version.
//! Shards follow it (`directory.allowed`).

use std::time::Instant;

use leader::placement::ProposalKind;
use leader::{KnownVersions, UpgradeChoice, UpgradeStatus};
use proto::v1;
use queue::config::Put;
use queue::control::ControlCommand;
use replica::node::Proposal;
use replica::wire::config::put_from_request;
use resource::document::UPGRADE_KEY;
use tokio::sync::oneshot;

use super::Control;
use crate::event::UpgradeCommand;

/// Config writer name for the operator's upgrade choice. It is stored as a document, which all
/// releases preserve.
const WRITER: &str = "postroad-upgrade";

/// The stored form of a choice. `finish` names the version that it is for, so that the next version
/// waits again.
fn encode_choice(choice: UpgradeChoice, known: u32) -> String {
    match choice {
        UpgradeChoice::Finish => format!("finish {known}"),
        UpgradeChoice::Wait | UpgradeChoice::Hold => choice.as_str().to_owned(),
    }
}

/// What a stored choice means to a program whose newest version is `known`. A bare `finish` is for
/// version 4.
fn decode_choice(body: &[u8], known: u32) -> UpgradeChoice {
    let text = std::str::from_utf8(body).unwrap_or_default();
    let (word, version) = text.split_once(' ').unwrap_or((text, "4"));
    let current = version.parse::<u32>().is_ok_and(|version| version >= known);
    match UpgradeChoice::parse(word.as_bytes()) {
        UpgradeChoice::Finish if !current => UpgradeChoice::Wait,
        choice => choice,
    }
}

impl Control {
    /// The entry before `CreateCluster`, which names the newest version of the creating program. A
    /// note changes no row, and every release can read it.
    pub(super) fn creator_note(&self) -> ControlCommand {
        ControlCommand::Note {
            actor: WRITER.into(),
            text: format!("created with version {}", self.settings.supported_version).into(),
        }
    }

    /// Skips the wait if a program of this version created the cluster: there is no older one to go
    /// back to. `CreateCluster` does not show that, because a newer program may replay it at any
    /// time.
    pub(super) fn read_creator_note(&mut self, command: &ControlCommand) {
        if self.state.cluster.is_none() && *command == self.creator_note() {
            self.gate.cluster_created();
        }
    }

    fn choice(&self) -> UpgradeChoice {
        self.settings.config_broadcaster.read(|all| {
            let held = all.documents().get(UPGRADE_KEY);
            held.map_or(UpgradeChoice::Wait, |held| {
                decode_choice(&held.document.body, self.settings.supported_version)
            })
        })
    }

    fn known(&self, voters: u32, now: Instant) -> KnownVersions {
        let own = self.settings.supported_version;
        let (all, behind) = self.controller.known_versions(&self.state, own, now);
        KnownVersions {
            own,
            voters: voters.min(own),
            all,
            behind,
        }
    }

    /// Decides the upgrade status. `voters` is the newest version that all of this group's voters
    /// support.
    pub(super) fn upgrade(&mut self, voters: u32, now: Instant) -> UpgradeStatus {
        let (known, choice) = (self.known(voters, now), self.choice());
        self.gate
            .evaluate(self.state.version_in_force(), &known, choice, now)
    }

    pub(super) fn raise_version(
        &mut self,
        voters: u32,
        now: Instant,
    ) -> Option<(ProposalKind, ControlCommand)> {
        self.min_voter_version = voters;
        let UpgradeStatus::Raise(version) = self.upgrade(voters, now) else {
            return None;
        };
        let command = ControlCommand::SetVersion { version };
        (version >= command.min_version()).then_some((ProposalKind::Version, command))
    }

    /// Handles an operator's upgrade status query or choice.
    pub(super) fn handle_upgrade_command(
        &mut self,
        command: UpgradeCommand,
        answer: oneshot::Sender<v1::ChangeMembersResponse>,
        now: Instant,
    ) -> Option<Proposal> {
        let choice = match command {
            UpgradeCommand::Status => {
                let _ = answer.send(self.upgrade_status_response(now));
                return None;
            }
            UpgradeCommand::Choose(choice) => choice,
        };
        match self.choose(choice) {
            Ok(put) => {
                let proposal = self.proposal(&ControlCommand::PutConfig(put.into()));
                self.waiting.insert(proposal.ticket, answer);
                Some(proposal)
            }
            Err(refusal) => {
                let _ = answer.send(v1::ChangeMembersResponse {
                    refusal,
                    ..Default::default()
                });
                None
            }
        }
    }

    /// Returns a response describing the upgrade status.
    pub(super) fn upgrade_status_response(&mut self, now: Instant) -> v1::ChangeMembersResponse {
        v1::ChangeMembersResponse {
            done: self.upgrade(self.min_voter_version, now).to_string(),
            ..Default::default()
        }
    }

    fn choose(&self, choice: UpgradeChoice) -> Result<Put, String> {
        let body = bytes::Bytes::from(encode_choice(choice, self.settings.supported_version));
        let writers = |all: &queue::config::Configuration| {
            let writer = all.writers().get(WRITER);
            writer.map_or(0, |writer| writer.revision)
        };
        let document = v1::ConfigDocument {
            key: UPGRADE_KEY.to_owned(),
            generation: 0,
            audience: v1::ConfigAudience::Queue.into(),
            sha256: bytes::Bytes::copy_from_slice(&resource::document::sha256(&body)),
            body,
        };
        let put = v1::PutConfigCommand {
            writer: WRITER.to_owned(),
            expected: self.settings.config_broadcaster.read(writers),
            upserts: vec![document],
            ..Default::default()
        };
        let put = put_from_request(put).map_err(|error| error.to_string())?;
        let judged = self
            .settings
            .config_broadcaster
            .read(|all| all.validate_put(&put).map(drop));
        judged.map_err(|why| why.to_string()).map(|()| put)
    }
}

#[cfg(test)]
mod tests {
    use replica::state::{Store, StoreConfig};

    use super::*;
    use crate::directory::Directory;
    use crate::runtime::Health;
    use crate::runtime::control::ControlSettings;

    #[test]
    fn finish_holds_for_one_version_and_hold_for_all() {
        let finish = encode_choice(UpgradeChoice::Finish, 5);
        for (body, version) in [("finish", 4), (finish.as_str(), 5)] {
            assert_eq!(
                decode_choice(body.as_bytes(), version),
                UpgradeChoice::Finish
            );
            assert_eq!(
                decode_choice(body.as_bytes(), version + 1),
                UpgradeChoice::Wait
            );
        }
        let hold = encode_choice(UpgradeChoice::Hold, 4);
        assert_eq!(decode_choice(hold.as_bytes(), 5), UpgradeChoice::Hold);
    }

    /// What a replica of version 4 decides after it has applied the first entries of a leader that
    /// knew `creator`.
    fn after_creation_by(creator: u32) -> UpgradeStatus {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), StoreConfig::default()).unwrap();
        let control = |group: u32, known: u32| {
            let settings = ControlSettings {
                own: 1,
                cluster: queue::control::Cluster {
                    id: [1; 16],
                    shards: 1,
                    replication_factor: 1,
                },
                initial_nodes: vec![1],
                seen_nodes: Default::default(),
                tickets: Default::default(),
                orders: tokio::sync::watch::channel(None).0,
                config_broadcaster: Default::default(),
                supported_version: known,
                upgrade_after: crate::UPGRADE_AFTER,
            };
            Control::new(store.group(group).unwrap(), settings).unwrap()
        };
        let (mut first, mut next) = (control(0, creator), control(1, 4));
        let directory = Directory::new(1, bytes::Bytes::new(), 1);
        first.on_role_change(true, 0, 0);
        for proposal in first.run(Instant::now(), 0, creator) {
            let command = replica::wire::control::decode(&proposal.context, 4).unwrap();
            next.command(&command, &directory, &Health::new());
        }
        assert!(next.state.cluster.is_some());
        let known = KnownVersions {
            own: 4,
            voters: 4,
            all: 4,
            behind: Vec::new(),
        };
        next.gate
            .evaluate(3, &known, UpgradeChoice::Wait, Instant::now())
    }

    #[test]
    fn only_a_cluster_that_this_version_created_skips_the_wait() {
        assert_eq!(after_creation_by(4), UpgradeStatus::Raise(4));
        assert_eq!(
            after_creation_by(3),
            UpgradeStatus::Waits(crate::UPGRADE_AFTER)
        );
    }
}
