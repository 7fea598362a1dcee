//! The tasks of a node, and the two steps in which it ends.

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// See the module.
#[derive(Clone, Default)]
pub(crate) struct Lifecycle {
    /// No new work.
    pub(crate) draining: CancellationToken,
    /// Connections end where they are.
    pub(crate) abort: CancellationToken,
    pub(crate) tasks: TaskTracker,
}

impl Lifecycle {
    /// Starts a task that a leaving node waits for, and that ends early when the node cuts its connections.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks
            .spawn(self.abort.clone().run_until_cancelled_owned(task));
    }
}
