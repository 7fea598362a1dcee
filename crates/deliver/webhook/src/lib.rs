//! Webhooks: delivery nodes post the queue's events to the receivers that EventSinks declare.
//!
//! ```text
//! outbox.rs     what to send next, when to retry, what is a dead letter     (pure)
//! response.rs   what a response means                                       (pure)
//! signature.rs  signatures after Standard Webhooks                          (pure)
//! stored.rs     leases, cursors, dead letters and requests as records
//! node.rs       follows the declared sinks
//! lease.rs      makes this node the owner of a shard
//! owner.rs      runs the shard's streams and commits their cursors
//! feed.rs       reads the shard's events once for all sinks
//! stream.rs     drives the outbox of one sink and shard
//! endpoint.rs   one sink's receiver; connection.rs speaks HTTP to it
//! error.rs      why a request could not be made
//! requests.rs   test and redelivery, for `postroad sink`
//! ```
//!
//! **Invariant:** a cursor passes an event only after the receiver accepted it or it is stored as a
//! dead letter. The order of first arrivals therefore does not depend on the lease, which only
//! prevents duplicates.

mod connection;
mod describe;
mod endpoint;
mod error;
mod feed;
mod lease;
mod node;
mod outbox;
mod owner;
#[cfg(test)]
mod proxy_tests;
mod requests;
mod response;
mod signature;
pub mod stored;
mod stream;

pub use describe::describe_metrics;
pub use node::Webhooks;
