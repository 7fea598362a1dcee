//! Tokio runtime setup.

use std::num::NonZeroUsize;

use tokio::runtime::{Builder, Handle, Runtime, RuntimeFlavor};

/// CPU cores per runtime worker thread on a queue node. Its async tasks only move network frames,
/// while the log and the state store have dedicated threads. An extra worker is woken for each
/// burst of traffic and rarely finds work.
const QUEUE_CORES_PER_THREAD: usize = 4;

/// Builds the runtime with one worker thread per core, or fewer for a queue node.
/// `TOKIO_WORKER_THREADS` overrides both.
pub fn build_runtime(is_queue_node: bool) -> std::io::Result<Runtime> {
    let mut builder = Builder::new_multi_thread();
    if is_queue_node && std::env::var_os("TOKIO_WORKER_THREADS").is_none() {
        let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        builder.worker_threads(cores.div_ceil(QUEUE_CORES_PER_THREAD));
    }
    builder.enable_all().thread_name("postroad").build()
}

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
    use std::time::Duration;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn blocking_work_does_not_stall_a_single_worker_runtime() {
        let task = tokio::spawn(async {
            let (to, receiver) = std::sync::mpsc::channel();
            tokio::spawn(async move { to.send(()) });
            run_blocking(|| receiver.recv_timeout(Duration::from_secs(10)))
        });
        assert_eq!(task.await.unwrap(), Ok(()));
    }
}
