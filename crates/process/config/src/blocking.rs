//! Keeps the runtime's other tasks running while a large config is compiled.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs blocking work that may take seconds. Other tasks, such as Raft heartbeats, move to another
/// thread meanwhile.
pub fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
        _ => work(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn blocking_work_does_not_stall_a_single_worker_runtime() {
        let task = tokio::spawn(async {
            let (to, receiver) = std::sync::mpsc::channel();
            tokio::spawn(async move { to.send(()) });
            run_blocking(|| receiver.recv_timeout(test_support::DEADLINE))
        });
        assert_eq!(task.await.unwrap(), Ok(()));
    }
}
