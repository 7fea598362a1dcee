//! Simulates an administrator who releases held mail and holds other mail.

use leader::item_id_to_wire;
use proto::v1;
use queue::{ItemId, Rows};

use crate::net::{ClientCallId, SimulatedClient};
use crate::serve::SIMULATED_SHARD;
use crate::world::Simulation;

/// Average simulation steps between administrator actions: first while faults are injected, then
/// after they stop. The latter is shorter, because the run then waits for held mail.
const ADMIN_ACTION_INTERVAL_STEPS: [u64; 2] = [150, 30];
/// Maximum items per admin action.
const ITEMS_PER_ADMIN_ACTION_MAX: usize = 16;

impl Simulation {
    pub fn hold_or_release_items(&mut self) {
        if !self
            .rng
            .one_in(ADMIN_ACTION_INTERVAL_STEPS[usize::from(self.faults_stopped)])
        {
            return;
        }
        let Some(k) = (0..self.replicas.len()).find(|&k| self.is_ready_leader(k)) else {
            return;
        };
        let rows = &mut self.model.rows;
        let held = rows
            .held_index()
            .range(None, ITEMS_PER_ADMIN_ACTION_MAX)
            .into_iter();
        let held: Vec<ItemId> = held.map(|(item, _)| item).collect();
        let waiting = rows.due_index().range(None, 1).into_iter();
        let waiting: Vec<ItemId> = waiting.map(|(key, _)| key.item).collect();
        let (action, items) = if !self.faults_stopped && self.rng.one_in(4) {
            (v1::AdminAction::Hold, waiting)
        } else {
            (v1::AdminAction::Release, held)
        };
        if items.is_empty() {
            return;
        }
        self.log_trace(|| format!("a person asks {}: {action:?} {items:?}", k + 1));
        let request = v1::ActRequest {
            shard: SIMULATED_SHARD,
            action: action.into(),
            items: items.into_iter().map(item_id_to_wire).collect(),
            actor: "somebody".into(),
            reason: String::new(),
        };
        let id = self.replicas[k]
            .serving
            .register_request(SimulatedClient::Admin, ClientCallId::Act);
        self.with_leader(k, |leader, cx| {
            leader.propose_admin_action(id, &request, cx)
        });
    }
}
