//! Scenarios for the upgrade from state machine version 3 to 4.

use std::time::{Duration, Instant};

use leader::{
    LeaderResponse, OutgoingLeaseMessage, SupportedVersions, UpgradeMode, UpgradeStatus,
    VersionActivationGate,
};
use proto::v1::AppendOutcome;
use proto::v1::lease_event::What;
use queue::Rows;
use queue::control::{ControlCommand, ControlState, NodeRow};

use super::shard::{ShardFixture, sample_envelope};

/// An append with version 4 metadata gets `Busy` until that version is active.
pub fn version_4_append_is_rejected_until_version_is_active() {
    for (active_version, taken) in [(3, false), (4, true)] {
        let mut shard = ShardFixture::new(active_version, 4);
        let mut facts = sample_envelope(1, 1);
        facts.items[0].hold = Some("review".into());
        let id = facts.message;
        shard.append_message(facts);
        assert_eq!(
            shard.has_message(id),
            taken,
            "taken under version {active_version}"
        );
        let busy = LeaderResponse::Append(AppendOutcome::Busy, String::new());
        let refused = shard.out.answers.iter().any(|(_, answer)| *answer == busy);
        assert_ne!(refused, taken);
    }
}

/// Checks that a delivery node of version 3 gets a lease session only until state machine version 4
/// is active.
pub fn an_old_delivery_node_is_refused() {
    for (active_version, node_version, refused) in [(3, 3, false), (4, 3, true), (4, 4, false)] {
        let mut shard = ShardFixture::new(active_version, node_version);
        let sessions = shard.rows.sessions().range(None, 1);
        assert_eq!(
            sessions.is_empty(),
            refused,
            "a node of version {node_version} under version {active_version}"
        );
        let notified = shard.out.events.iter().any(|(_, outgoing)| match outgoing {
            OutgoingLeaseMessage::Event(event) => matches!(event.what, Some(What::NotOpened(_))),
            OutgoingLeaseMessage::Read { .. } => false,
        });
        assert_eq!(notified, refused);
    }
}

/// Checks that a queue node's announcement includes its machine name only from state machine
/// version 4 on.
pub fn machine_name_is_announced_only_from_version_4() {
    for (active_version, needs) in [(3, 1), (4, 4)] {
        let state = ControlState {
            state_machine: active_version,
            ..ControlState::default()
        };
        let mut row = NodeRow {
            incarnation: [1; 16],
            peer_address: "".into(),
            client_address: "".into(),
            zone: "".into(),
            machine: "machine".into(),
        };
        state.strip_unsupported_fields(&mut row);
        let command = ControlCommand::AnnounceNode { node: 1, row };
        assert_eq!(
            command.min_version(),
            needs,
            "the version of the announcement"
        );
    }
}

/// Checks that state machine version 4 is activated only after every node supports it, an hour has
/// passed (unless the upgrade is finished early), and no administrator holds the upgrade.
pub fn version_upgrade_waits_for_nodes_delay_and_hold() {
    let hour = Duration::from_secs(3600);
    let (mut gate, start) = (VersionActivationGate::new(hour), Instant::now());
    for (hours, all, choice, expected) in [
        (0, 3, UpgradeMode::Finish, UpgradeStatus::Behind(Vec::new())),
        (1, 4, UpgradeMode::Wait, UpgradeStatus::Waits(hour)),
        (1, 4, UpgradeMode::Finish, UpgradeStatus::Raise(4)),
        (2, 4, UpgradeMode::Hold, UpgradeStatus::Held),
        (2, 4, UpgradeMode::Wait, UpgradeStatus::Raise(4)),
    ] {
        let known = SupportedVersions {
            own: 4,
            voters: 4,
            all,
            behind: Vec::new(),
        };
        let found = gate.evaluate_upgrade(3, &known, choice, start + hour * hours);
        assert_eq!(found, expected, "{found:?} instead of {expected:?}");
    }
}
