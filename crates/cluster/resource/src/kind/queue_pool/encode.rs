//! A QueuePool: checked only, because queue nodes take their settings from flags.

use crate::encode::{FieldError, Validator};
use crate::kind::QueuePoolSpec;
use crate::validate::{bounded, parse_bounded_quantity};

/// Minimum volume size of a queue node. A smaller one could not hold the log retained for an
/// unavailable node.
const VOLUME_MIN: u64 = 2 << 30;

/// Validates a QueuePool. Queue nodes take their settings from flags, but Kubernetes reads the same
/// file.
///
/// # Errors
/// Returns all validation errors.
pub fn queue_pool(spec: &QueuePoolSpec) -> Result<(), Vec<FieldError>> {
    let mut check = Validator::default();
    match spec.replication_factor {
        1 | 3 | 5 => {
            let enough = bounded(spec.replicas, spec.replication_factor, 64);
            check.value("spec.replicas", enough);
        }
        other => check.fault(
            "spec.replicationFactor",
            format!("{other} copies; write 1, 3 or 5"),
        ),
    }
    if spec.shards.count_ones() != 1 || !(1..=256).contains(&spec.shards) {
        check.fault(
            "spec.shards",
            format!("{} is no power of two up to 256", spec.shards),
        );
    }
    let size = parse_bounded_quantity(&spec.storage.size, VOLUME_MIN, u64::MAX);
    check.value("spec.storage.size", size);
    check.finish(Some(()))
}
