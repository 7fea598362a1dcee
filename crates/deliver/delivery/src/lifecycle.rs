//! Tracks a node's tasks and its two-phase shutdown.

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// A node's task tracker and shutdown signals.
#[derive(Clone, Default)]
pub(crate) struct NodeLifecycle {
    /// Cancelled when the node stops taking new work.
    pub(crate) draining: CancellationToken,
    /// Cancelled when connections must close immediately.
    pub(crate) abort: CancellationToken,
    pub(crate) tasks: TaskTracker,
}

impl NodeLifecycle {
    /// Spawns a task that shutdown waits for, and that is cancelled by `abort`.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks
            .spawn(self.abort.clone().run_until_cancelled_owned(task));
    }
}
