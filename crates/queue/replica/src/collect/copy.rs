//! Copies the live records out of one source segment.

use std::io;

use message::BodyDigest;
use queue::control::group_of;
use wal::Location;
use wal::{LogReader, ReadError, RelocatedEntry, SegmentCursor, SegmentItem};

use super::{BodyIndex, Collector, Move, MoveBatch, Step};
use crate::state::StoreError;

/// Maximum records scanned per step. Bounds the work for a segment with no live data.
const MAX_RECORDS_PER_STEP: usize = 16_384;

/// A source that is being copied.
#[derive(Debug)]
pub(super) struct Job {
    pub source: u64,
    pub generation: u32,
    pub walk: SegmentCursor,
}

/// Error from a garbage collection step.
#[derive(Debug, thiserror::Error)]
pub enum CollectError {
    /// The disk failed while copies were written: the replica node stops for good.
    #[error("the collector cannot write its copies: {0}")]
    Write(#[source] io::Error),
    /// The metadata cannot be read: the replica node stops.
    #[error("the collector cannot read where bodies lie: {0}")]
    Index(#[from] StoreError),
}

impl Collector {
    /// Copies the live bodies among the next records. Returns `None` at the end of the source
    /// segment.
    pub(super) fn copy_some(&mut self, job: &mut Job) -> Result<Option<Step>, CollectError> {
        let mut looked = 0;
        let mut bytes = 0;
        let mut failed = None;
        let mut ended = false;
        let mut bodies = Vec::new();
        let (index, reader, most) = (&self.index, &self.reader, self.config.step_bytes);
        let walked = job.walk.visit(|found| {
            looked += 1;
            match found {
                SegmentItem::End => ended = true,
                SegmentItem::Gap | SegmentItem::Entry { intact: false, .. } => {}
                SegmentItem::Entry {
                    group: replica,
                    index: at,
                    location,
                    intact: true,
                } => match index.locate(replica, at) {
                    Ok(Some(named)) if named == location => {
                        // Unreadable bodies are examined after the rest has been moved.
                        if let Ok(body) = read_verified_body(reader, location, replica, at) {
                            bytes += body.data.len();
                            bodies.push((location, body));
                        }
                    }
                    Ok(_) => {}
                    Err(error) => failed = Some(error),
                },
            }
            !ended && failed.is_none() && bytes < most && looked < MAX_RECORDS_PER_STEP
        });
        if let Some(error) = failed {
            return Err(error.into());
        }
        if let Err(error) = walked {
            tracing::error!(segment = job.source, %error, "a segment cannot be read to its end");
            ended = true;
        }
        if bodies.is_empty() {
            return Ok((!ended).then_some(Step::Worked { bytes: 0 }));
        }
        let wanted = bodies.len();
        let moves = self.write(job.generation, bodies)?;
        Ok(Some(match moves.moves.len() == wanted {
            true => Step::Moved(moves),
            false => Step::NoRoom(moves),
        }))
    }

    /// Makes copies durable.
    pub(super) fn write(
        &mut self,
        generation: u32,
        bodies: Vec<(Location, RelocatedEntry)>,
    ) -> Result<MoveBatch, CollectError> {
        let (from, bodies): (Vec<_>, Vec<_>) = bodies.into_iter().unzip();
        let copies = self
            .writer
            .write(generation, &bodies)
            .map_err(CollectError::Write)?;
        let places = from.into_iter().zip(copies.locations);
        let moves: Vec<Move> = places
            .zip(&bodies)
            .map(|((from, to), body)| Move {
                replica: body.group,
                index: body.index,
                from,
                to,
            })
            .collect();
        self.number += 1;
        let copied = moves
            .iter()
            .map(|it| u64::from(it.to.data_len) + super::plan::COPY_OVERHEAD);
        self.copied_bytes += copied.sum::<u64>();
        Ok(MoveBatch {
            number: self.number,
            moves,
            pin: copies.pin,
        })
    }
}

/// Reads a body and verifies the record checksum and a digest: the one stored by an earlier copy,
/// or for a first copy the one computed by the edge node.
///
/// # Errors
/// As [`LogReader::read_entry`].
pub fn read_verified_body(
    reader: &LogReader,
    location: Location,
    replica: u32,
    index: u64,
) -> Result<RelocatedEntry, ReadError> {
    let (body, command) = reader.read_body(location, replica, index)?;
    match edge_digest(replica, &command) {
        Some(digest) if !matches_digest(digest, &body) => Err(ReadError::Corrupt {
            segment: location.segment,
            offset: location.offset,
            what: "the body has not the digest that the edge took",
        }),
        _ => Ok(body),
    }
}

/// Returns whether `body` matches the digest. Most bodies have one part, whose digest is already
/// computed.
fn matches_digest(wanted: BodyDigest, body: &RelocatedEntry) -> bool {
    match wanted.head {
        None => wanted.content == body.digest,
        Some(_) => wanted.matches(&body.data),
    }
}

/// Returns the digest the edge node computed for this command's entry data: a whole body, or the
/// head of a body whose content was appended earlier. Returns `None` if the entry carries no
/// message.
pub fn edge_digest(replica: u32, command: &[u8]) -> Option<BodyDigest> {
    if command.is_empty() || group_of(replica) == queue::control::CONTROL_GROUP {
        return None;
    }
    // Ignore undecodable commands: they were applied long ago.
    let facts = crate::wire::log::decode(command, crate::wire::log::STATE_MACHINE_VERSION);
    match facts.ok()?.command {
        queue::Command::Append(append) if append.facts.chunks == 0 => {
            Some(append.facts.body_digest())
        }
        queue::Command::Append(append) => append.facts.head.map(|head| head.digest.into()),
        _ => None,
    }
}

/// Returns whether the body index still maps this entry of `replica` to `location`.
pub(super) fn is_current_location(
    index: &dyn BodyIndex,
    replica: u32,
    at: u64,
    location: Location,
) -> Result<bool, StoreError> {
    Ok(index.locate(replica, at)? == Some(location))
}
