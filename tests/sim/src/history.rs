//! Checks that every replica derives the same history events from each log entry, even when it
//! applies the entry again, and that the events account for all queued mail.

use events::{Event, ReplayedQueueState};
use queue::{ItemId, MemoryRows, Rows};

#[derive(Default)]
pub struct EventHistoryModel {
    /// The events of each entry, by index - 1.
    entries: Vec<Vec<Event>>,
    ledger: ReplayedQueueState,
}

impl EventHistoryModel {
    /// Checks the events that a replica derived from log entry `index`. `rows` is the reference
    /// model's queue state, with that entry already applied.
    pub fn check_entry_events(
        &mut self,
        index: u64,
        events: Vec<Event>,
        rows: &mut MemoryRows,
    ) -> Result<(), String> {
        match self.entries.get(index as usize - 1) {
            Some(first) if *first == events => return Ok(()),
            Some(first) => {
                return Err(format!(
                    "entry {index} has events {events:?} on one replica and {first:?} on another"
                ));
            }
            None => {}
        }
        for event in &events {
            self.ledger
                .apply_event(event)
                .map_err(|error| error.to_string())?;
        }
        for event in &events {
            let (message, number) = (event.message, event.item);
            let open = self
                .ledger
                .pending_recipients
                .get(&(message, number))
                .map_or(0, Vec::len);
            let left = rows
                .items()
                .get(&ItemId { message, number })
                .map_or(0, |item| item.recipients_left);
            if open != left as usize {
                return Err(format!(
                    "{left} recipients are left, but {open} by the events, after {event:?}"
                ));
            }
        }
        let shard = rows.shard_state();
        let by_rows = (shard.waiting + shard.leased + shard.held, shard.held);
        let by_events = (
            self.ledger.pending_recipients.len() as u64,
            self.ledger.held.len() as u64,
        );
        if by_rows != by_events {
            return Err(format!(
                "after entry {index}, queued and held items are {by_rows:?}, but {by_events:?} by the events"
            ));
        }
        self.entries.push(events);
        Ok(())
    }
}
