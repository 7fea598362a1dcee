//! A panic in a worker defers the affected mail. If it ended the task, the items would stay leased
//! and the connection would stay counted until the node restarts.

use std::panic::AssertUnwindSafe;

use futures::FutureExt;

use super::prepare::Preparation;
use super::{ConnectionState, ConnectionWorker};
use crate::attempt::DeliveryItem;
use crate::connect::connection::Connection;
use crate::outcome::deferral_for_panic;

impl ConnectionWorker {
    /// Runs the worker. A panic outside a transaction is blamed on the next hop, so all its waiting
    /// items are deferred.
    pub(super) async fn serve_catching_panics(&mut self) {
        if AssertUnwindSafe(self.connect_and_serve())
            .catch_unwind()
            .await
            .is_err()
        {
            self.reconnect_item = self
                .reconnect_item
                .take()
                .or(self.next_transaction_item.take())
                .or(self.next_host_item.take());
            self.fail_without_session(&deferral_for_panic(), true, None);
        }
    }

    /// Runs a transaction. A panic defers the item and ends the connection.
    pub(super) async fn transact_catching_panics(
        &mut self,
        connection: &mut Connection,
        work: DeliveryItem,
        preparation: Option<Box<Preparation>>,
        used: bool,
    ) -> ConnectionState {
        let (item, outcomes) = (work.item, self.context.outcomes.clone());
        let transaction = self.run_transaction(connection, work, preparation, used);
        let over = outcomes.catch_panic(item, transaction);
        over.await.unwrap_or_else(|| {
            for kept in [
                &mut self.reconnect_item,
                &mut self.next_transaction_item,
                &mut self.next_host_item,
            ] {
                kept.take_if(|(work, _)| work.item == item);
            }
            ConnectionState::Ended { used }
        })
    }
}
