//! Tokio runtime setup.

use std::num::NonZeroUsize;

use tokio::runtime::{Builder, Runtime};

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
