//! Tracks which message bodies are live, from the effects of applied entries.

use queue::Effect;
use replica::node::CommittedEntry;

use crate::replica::{LiveBodyLocation, SimulatedReplica};

/// Updates the replica's map of log entries with live bodies and their locations.
pub fn update_live_bodies(
    replica: &mut SimulatedReplica,
    entry: &CommittedEntry,
    effects: &[Effect],
) -> Result<(), String> {
    for effect in effects {
        match effect {
            Effect::BodyKept(extent) => {
                let Some(at) = entry.location else {
                    return Err(format!("entry {} is applied and lies nowhere", entry.index));
                };
                let place = replica.live_entries.entry(extent.index);
                place
                    .or_insert(LiveBodyLocation { live_bytes: 0, at })
                    .live_bytes += extent.length;
            }
            Effect::BodyDropped(extent) => {
                let place = replica.live_entries.get_mut(&extent.index);
                let left = place.map(|place| {
                    place.live_bytes = place.live_bytes.saturating_sub(extent.length);
                    place.live_bytes
                });
                match left {
                    None => {
                        return Err(format!("a body in entry {} dies twice", extent.index));
                    }
                    Some(0) => drop(replica.live_entries.remove(&extent.index)),
                    Some(_) => {}
                }
            }
            _ => {}
        }
    }
    Ok(())
}
