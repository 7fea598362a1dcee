//! Tracks a node's tasks and its two-phase shutdown.

use std::task::{Context, Waker};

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

    /// Runs `task` at once. If it has to wait, it continues as with [`NodeLifecycle::spawn`].
    pub(crate) fn run_until_pending_then_spawn(
        &self,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let mut task = Box::pin(task);
        // No wake-up is lost: a spawned task is always polled, and then registers its own waker.
        let mut context = Context::from_waker(Waker::noop());
        if task.as_mut().poll(&mut context).is_pending() {
            self.spawn(task);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::{mpsc, oneshot};

    use super::*;

    #[tokio::test]
    async fn task_starts_at_once_and_continues_after_it_waits() {
        let lifecycle = NodeLifecycle::default();
        let (step, mut steps) = mpsc::unbounded_channel();
        let (proceed, wait) = oneshot::channel();
        lifecycle.run_until_pending_then_spawn(async move {
            step.send(1).unwrap();
            step.send(wait.await.unwrap()).unwrap();
        });
        assert_eq!(steps.try_recv(), Ok(1));
        proceed.send(2).unwrap();
        assert_eq!(steps.recv().await, Some(2));
    }
}
