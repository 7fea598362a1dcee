//! Divides a queue node's disk among tenants. All shards on a node use one disk, so this is the one
//! decision that a node makes for all its leaders together.
//!
//! A share may grow while `used / capacity <= factor * (free / capacity)^2`, where the capacity is
//! the free space plus what all tenants use. With the square, the free space after `n` tenants have
//! filled their shares falls like `1 / n`. With a fixed fraction of it for each, it would fall
//! exponentially. The free space is measured, so it also reflects garbage and other programs' files.

mod request;
#[cfg(test)]
mod tests;
mod usage;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use message::Ulid;
use proto::v1::ShareUsage;
use queue::Effect;
use queue::space::Share;

use self::request::RequestKind;
pub use self::request::{ShareFull, SpaceRequest};
use self::usage::SpaceTable;
pub use self::usage::StoredSpace;
use crate::leader::UPLOAD_BYTES_MAX;

/// The factor of a whole share, which lets it take 88% of an otherwise empty disk.
const WHOLE_FACTOR: f64 = 64.0;
/// The factor of a share for scheduled or held mail, which lets it take half of such a disk.
const DORMANT_FACTOR: f64 = 2.0;
/// Bytes that a share may take as long as the disk is not full: a few ordinary messages.
const SHARE_BYTES_MIN: u64 = 64 << 10;

/// How long a message or chunk counts if its log entry is never applied. Most take milliseconds.
const APPEND_LIFETIME: Duration = Duration::from_secs(10);
/// How long a reservation outlasts its last renewal, in case its edge node has died.
const RESERVATION_LIFETIME: Duration = Duration::from_secs(60);

/// How often [`DiskShares::tick`] must be called. New rows reach the disk about as often.
pub const TICK_INTERVAL: Duration = Duration::from_secs(2);

/// The tenants whose shares have a fixed limit, each with its bytes.
pub type FixedLimits = BTreeMap<Arc<str>, u64>;

/// What decides the limits at one moment.
#[derive(Clone, Copy, Debug)]
pub struct DiskRoom<'a> {
    /// Measured bytes that new mail can take before the disk counts as full.
    pub free_bytes: u64,
    /// The configured exceptions.
    pub fixed_limits: &'a FixedLimits,
}

/// The use of one node's disk, and the decision whether more fits.
#[derive(Debug)]
pub struct DiskShares {
    /// What the replicas store.
    pub stored: StoredSpace,
    /// The admitted requests that `stored` does not include, each with the time when it ends.
    pending: HashMap<Ulid, (SpaceRequest, Instant)>,
    pending_by_share: SpaceTable,
    pending_bytes: u64,
    unwritten_bytes: u64,
    /// Bytes of the rows admitted in this tick and in the one before, which are not measured yet.
    recent_row_bytes: [u64; 2],
    capacity_min: u64,
}

impl DiskShares {
    /// Creates the state of an empty disk. Delivered mail occupies the log's open segment until
    /// further mail has filled it, so the capacity counts as at least `segment_bytes`.
    pub fn new(segment_bytes: u64) -> DiskShares {
        DiskShares {
            stored: StoredSpace::default(),
            pending: HashMap::new(),
            pending_by_share: SpaceTable::default(),
            pending_bytes: 0,
            unwritten_bytes: 0,
            recent_row_bytes: [0; 2],
            capacity_min: segment_bytes,
        }
    }

    /// Checks whether a request fits into all shares that it counts against.
    ///
    /// # Errors
    /// Names the first share that it would exceed.
    pub fn check(&self, request: &SpaceRequest, room: DiskRoom<'_>) -> Result<(), ShareFull> {
        let replaced = self.pending.get(&request.id).map(|(earlier, _)| earlier);
        let is_reservation = request.kind == RequestKind::Reservation;
        if is_reservation && replaced.is_some() {
            return Ok(());
        }
        let (free, capacity) = self.free_and_capacity(room);
        let new_bytes = request.unwritten_bytes + request.row_bytes;
        let free_after = free.saturating_sub(new_bytes);
        let payers = request.charges.iter();
        let payers = payers.flat_map(|it| [it.share, it.share.whole()].map(|at| (&it.tenant, at)));
        for (tenant, share) in payers {
            let before = replaced.map_or(0, |earlier| earlier.bytes_in(tenant, share));
            let used = self.used(tenant, share) - before + request.bytes_in(tenant, share);
            let fits = match fixed_limit(room, tenant, share) {
                // A request with several messages must not find the disk full halfway.
                Some(limit) => used <= limit && (!is_reservation || new_bytes <= free),
                None => may_use(used, share, free_after, capacity),
            };
            if !fits && used > SHARE_BYTES_MIN {
                let tenant = tenant.clone();
                return Err(ShareFull { tenant, share });
            }
        }
        Ok(())
    }

    /// Checks that a chunk leaves others some of a shard's space for incomplete uploads, of which
    /// `upload_bytes` are in use.
    ///
    /// # Errors
    /// As for [`DiskShares::check`].
    pub fn check_upload(&self, chunk: &SpaceRequest, upload_bytes: u64) -> Result<(), ShareFull> {
        let free = UPLOAD_BYTES_MAX.saturating_sub(upload_bytes + chunk.unwritten_bytes);
        for charge in &chunk.charges {
            let (tenant, share) = (&charge.tenant, charge.share.whole());
            let others = self.pending.values().map(|(request, _)| request);
            let others = others.filter(|it| it.kind == chunk.kind && it.id != chunk.id);
            let used: u64 = others.map(|it| it.bytes_in(tenant, share)).sum();
            if !may_use(used + chunk.bytes, share, free, UPLOAD_BYTES_MAX) {
                let tenant = tenant.clone();
                return Err(ShareFull { tenant, share });
            }
        }
        Ok(())
    }

    /// Counts a request until its message is stored or its reservation ends.
    pub fn admit(&mut self, request: SpaceRequest, now: Instant) {
        self.release(request.id);
        if request.charges.is_empty() {
            return;
        }
        (request.charges.iter()).for_each(|charge| self.pending_by_share.add(charge));
        self.pending_bytes += request.bytes;
        self.unwritten_bytes += request.unwritten_bytes;
        self.recent_row_bytes[0] += request.row_bytes;
        let lifetime = match request.kind {
            RequestKind::Message | RequestKind::Chunk(_) => APPEND_LIFETIME,
            RequestKind::Reservation => RESERVATION_LIFETIME,
        };
        self.pending.insert(request.id, (request, now + lifetime));
    }

    fn release(&mut self, id: Ulid) {
        if let Some((request, _)) = self.pending.remove(&id) {
            (request.charges.iter()).for_each(|charge| self.pending_by_share.subtract(charge));
            self.pending_bytes -= request.bytes;
            self.unwritten_bytes -= request.unwritten_bytes;
        }
    }

    /// Follows the effects of an entry that this node's replica of `group` has applied.
    pub fn apply_effects(&mut self, group: u32, effects: &[Effect], now: Instant) {
        for effect in effects {
            match effect {
                Effect::Created { message }
                | Effect::AlreadyQueued { message }
                | Effect::Conflict { message }
                | Effect::KeyReused { message, .. }
                | Effect::UploadGone { message } => self.release(*message),
                Effect::ChunkStored { message, .. } => {
                    if let Some((upload, _)) = self.pending.get_mut(message) {
                        self.unwritten_bytes -= std::mem::take(&mut upload.unwritten_bytes);
                    }
                }
                _ => self.stored.apply_effect(group, effect, now),
            }
        }
    }

    /// Stops counting what has expired. `has_upload` says whether a group still stores the chunks
    /// of a message.
    pub fn tick(&mut self, now: Instant, mut has_upload: impl FnMut(u32, Ulid) -> bool) {
        self.recent_row_bytes = [0, self.recent_row_bytes[0]];
        self.stored.expire_keys(now);
        let mut ended = Vec::new();
        for (id, (request, _)) in self.pending.iter().filter(|(_, (_, end))| now >= *end) {
            if !matches!(request.kind, RequestKind::Chunk(group) if has_upload(group, *id)) {
                ended.push(*id);
            }
        }
        ended.into_iter().for_each(|id| self.release(id));
    }

    /// Returns the shares that are in use. A limit is the size that the share can reach if no other
    /// changes.
    pub fn usage(&self, room: DiskRoom<'_>) -> Vec<ShareUsage> {
        let (free, capacity) = self.free_and_capacity(room);
        let tenants = self.stored.tenants().chain(self.pending_by_share.tenants());
        let mut all = Vec::new();
        for tenant in BTreeSet::from_iter(tenants) {
            for share in Share::ALL {
                let used_bytes = self.used(tenant, share);
                let limit = fixed_limit(room, tenant, share)
                    .unwrap_or_else(|| reachable_bytes(share, used_bytes + free, capacity));
                all.extend((used_bytes > 0).then(|| ShareUsage {
                    tenant: tenant.to_string(),
                    share: share.name().to_owned(),
                    used_bytes,
                    limit_bytes: limit.max(SHARE_BYTES_MIN),
                }));
            }
        }
        all
    }

    fn used(&self, tenant: &str, share: Share) -> u64 {
        self.stored.get(tenant, share) + self.pending_by_share.get(tenant, share)
    }

    fn free_and_capacity(&self, room: DiskRoom<'_>) -> (u64, u64) {
        let unmeasured = self.unwritten_bytes + self.recent_row_bytes.iter().sum::<u64>();
        let used = self.stored.total() + self.pending_bytes;
        let free = room.free_bytes.saturating_sub(unmeasured);
        let capacity = (used + free).max(self.capacity_min);
        (capacity - used, capacity)
    }
}

fn fixed_limit(room: DiskRoom<'_>, tenant: &str, share: Share) -> Option<u64> {
    let limit = room.fixed_limits.get(tenant)?;
    Some(if share.is_dormant() {
        limit / 2
    } else {
        *limit
    })
}

fn factor(share: Share) -> f64 {
    if share.is_dormant() {
        DORMANT_FACTOR
    } else {
        WHOLE_FACTOR
    }
}

fn may_use(used: u64, share: Share, free: u64, capacity: u64) -> bool {
    used as f64 * capacity as f64 <= factor(share) * (free as f64).powi(2)
}

/// Returns the largest `used` that [`may_use`] allows, given the sum of it and the free bytes.
fn reachable_bytes(share: Share, used_and_free: u64, capacity: u64) -> u64 {
    let slope = factor(share) / capacity.max(1) as f64;
    let free = ((1.0 + 4.0 * slope * used_and_free as f64).sqrt() - 1.0) / (2.0 * slope);
    used_and_free.saturating_sub(free.ceil() as u64)
}
