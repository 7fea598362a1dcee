//! A harness with real `postroad` processes, a test client, a fake next hop, and a checker that
//! compares what was sent with what arrived.
//!
//! ```text
//! cluster.rs    queue, edge and delivery nodes on loopback, with directories and certificates
//! client.rs     sends messages with unique ids, retries until 250, and records every attempt
//! api.rs        a kept connection to the HTTP API
//! sink.rs       the next hop, which stores accepted messages byte for byte
//! judge.rs      finds lost, corrupted and duplicated messages, and the cause of duplicates
//! partition.rs  partitions a queue node from its peers
//! disk.rs       a small loop-mounted file system
//! records.rs    locates records in a log segment
//! damage.rs     startup outcome and repairs of a queue node with a corrupted disk
//! bouncing.rs   a cluster whose mail all bounces
//! ```
//!
//! Dropping the values cleans everything up, including during a panic. A panic also prints the tail
//! of each log.

pub mod api;
pub mod bouncing;
pub mod client;
pub mod cluster;
pub mod damage;
pub mod disk;
pub mod judge;

pub mod partition;
pub mod records;
pub mod sink;

pub use crate::wait::pick_by_test_size;
pub use client::{AttemptLog, LoadGenerator, MailWorkload};
pub use cluster::{Cluster, ClusterSpec};
pub use judge::{check_delivery, check_queued_once};
pub use partition::NetworkPartition;
pub use sink::{FakeNextHop, FinalDotVerdict, VerdictFn};
