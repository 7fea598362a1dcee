//! A panic in a worker defers the affected mail. If it ended the task, the items would stay leased
//! and the connection would stay counted until the node restarts.

use std::panic::AssertUnwindSafe;

use futures::FutureExt;

use super::Worker;
use crate::attempt::Work;
use crate::connection::Connection;
use crate::outcomes::after_panic;

impl Worker {
    /// A panic outside a transaction is due to the next hop, so it defers all that waits for it.
    pub(super) async fn visit_catching_panics(&mut self) {
        if AssertUnwindSafe(self.visit()).catch_unwind().await.is_err() {
            self.carry = self
                .carry
                .take()
                .or(self.rest.take())
                .or(self.put_off.take());
            self.fail(&after_panic(), true, None);
        }
    }

    /// A panic defers this item and ends the connection.
    pub(super) async fn transact_catching_panics(
        &mut self,
        connection: &mut Connection,
        work: Work,
        used: bool,
    ) -> Option<bool> {
        let (item, outcomes) = (work.item, self.parts.outcomes.clone());
        let over = outcomes.catch_panic(item, self.transact(connection, work, used));
        over.await.unwrap_or_else(|| {
            for kept in [&mut self.carry, &mut self.rest, &mut self.put_off] {
                kept.take_if(|(work, _)| work.item == item);
            }
            Some(used)
        })
    }
}
