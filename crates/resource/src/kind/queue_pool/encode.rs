//! A QueuePool: checked only, because queue nodes take their settings from flags.

use crate::encode::{FieldError, Validator};
use crate::kind::QueuePoolSpec;
use crate::validate::{bounded, parse_quantity};

/// Smallest volume of a queue node: below it the log could not keep what it may hold back for a node that is away.
const VOLUME_MIN: u64 = 2 << 30;

/// A queue node takes its settings from flags; what is written must still be right, for Kubernetes reads the same file.
///
/// # Errors
/// Everything that is wrong with it.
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
    let size =
        parse_quantity(&spec.storage.size).and_then(|size| bounded(size, VOLUME_MIN, u64::MAX));
    check.value("spec.storage.size", size);
    check.finish(Some(()))
}
