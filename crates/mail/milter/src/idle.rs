//! Holds connections to milters while their transactions wait for the client, and limits their
//! number. Otherwise idle clients could use up a milter's threads or file descriptors.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::connection::Connection;
use crate::limits::{IDLE_CONNECTIONS_MAX, IDLE_TIME_MAX};
use crate::types::Address;

/// The idle connections of all transactions of a process. Clones share them.
#[derive(Clone, Debug)]
pub struct IdleConnections(Arc<Mutex<IdleTable>>);

#[derive(Debug)]
struct IdleTable {
    per_milter_max: usize,
    next_number: u64,
    /// The lowest number has been idle longest.
    by_milter: HashMap<Address, BTreeMap<u64, Connection>>,
}

/// A transaction's claim to its idle connection. Dropping it aborts the transaction at the milter.
#[derive(Debug)]
pub(crate) struct IdleHandle {
    connections: IdleConnections,
    address: Address,
    number: u64,
    since: Instant,
}

impl Default for IdleConnections {
    fn default() -> IdleConnections {
        IdleConnections::new(IDLE_CONNECTIONS_MAX)
    }
}

impl IdleConnections {
    /// Keeps at most `per_milter_max` idle connections to each milter.
    pub fn new(per_milter_max: usize) -> IdleConnections {
        IdleConnections(Arc::new(Mutex::new(IdleTable {
            per_milter_max,
            next_number: 0,
            by_milter: HashMap::new(),
        })))
    }

    /// Stores a connection. Above the limit, closes the one that has been idle longest.
    pub(crate) fn insert(&self, address: &Address, connection: Connection) -> IdleHandle {
        let mut table = self.0.lock();
        let (number, max) = (table.next_number, table.per_milter_max);
        table.next_number += 1;
        let idle = table.by_milter.entry(address.clone()).or_default();
        idle.insert(number, connection);
        let evicted = (idle.len() > max).then(|| idle.pop_first()).flatten();
        drop(table);
        if let Some((_, connection)) = evicted {
            connection.abort();
        }
        IdleHandle {
            connections: self.clone(),
            address: address.clone(),
            number,
            since: Instant::now(),
        }
    }
}

impl IdleHandle {
    /// Returns the connection, unless it was evicted or has been idle too long to be trusted.
    pub fn take(self) -> Option<Connection> {
        let is_recent = self.since.elapsed() < IDLE_TIME_MAX;
        is_recent.then(|| self.remove()).flatten()
    }

    fn remove(&self) -> Option<Connection> {
        let mut table = self.connections.0.lock();
        table.by_milter.get_mut(&self.address)?.remove(&self.number)
    }
}

impl Drop for IdleHandle {
    fn drop(&mut self) {
        if let Some(connection) = self.remove() {
            connection.abort();
        }
    }
}
