//! Checks a segment using the metadata rows that point to it, rather than by scanning its records.
//!
//! Rows are not indexed by segment, so this is slow. It runs only when bodies remain live in a
//! source segment after all its readable records were moved, or when the scrubber found corruption.

use wal::ReadError;

use super::copy::{CollectError, is_current_location, read_verified_body};
use super::read::SEGMENT_MISSING;
use super::{Collector, CorruptBody, Step};

/// Maximum metadata rows scanned per step.
const MAX_ROWS_PER_STEP: usize = 4_096;

/// Progress of checking one segment against its metadata rows.
#[derive(Debug)]
pub(super) struct Examination {
    pub segment: u64,
    /// If set, the segment is being collected and readable bodies are copied to this generation.
    pub generation: Option<u32>,
    pub from: (u32, u64),
    pub damaged: usize,
}

impl Collector {
    /// Checks the next batch of rows. Returns `None` when all rows are done.
    pub(super) fn examine_some(
        &mut self,
        it: &mut Examination,
    ) -> Result<Option<Step>, CollectError> {
        let rows = self.index.rows(it.from, MAX_ROWS_PER_STEP)?;
        let Some(&(replica, index, _)) = rows.last() else {
            return Ok(None);
        };
        it.from = next_key(replica, index);
        let mut bytes = 0;
        let mut bodies = Vec::new();
        let mut damages = Vec::new();
        for (replica, index, location) in rows {
            if location.segment != it.segment {
                continue;
            }
            match read_verified_body(&self.reader, location, replica, index) {
                Ok(_) if it.generation.is_none() => {}
                Ok(body) => {
                    bytes += body.data.len();
                    bodies.push((location, body));
                    if bytes >= self.config.step_bytes {
                        it.from = next_key(replica, index);
                        break;
                    }
                }
                // If the body was moved or its segment recycled meanwhile, the row now points
                // elsewhere and this is not corruption.
                Err(error)
                    if is_current_location(self.index.as_ref(), replica, index, location)? =>
                {
                    let what = match error {
                        ReadError::Recycled { .. } => SEGMENT_MISSING.to_owned(),
                        error => error.to_string(),
                    };
                    damages.push(CorruptBody {
                        replica,
                        index,
                        location,
                        reason: what,
                    });
                }
                Err(_) => {}
            }
        }
        it.damaged += damages.len();
        let moves = match it.generation {
            Some(generation) if !bodies.is_empty() => Some(self.write(generation, bodies)?),
            _ => None,
        };
        Ok(Some(Step::Examined { moves, damages }))
    }
}

fn next_key(replica: u32, index: u64) -> (u32, u64) {
    match index.checked_add(1) {
        Some(next) => (replica, next),
        None => (replica.saturating_add(1), 0),
    }
}
