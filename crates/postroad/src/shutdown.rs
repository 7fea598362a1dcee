//! Runs the process's roles (edge, delivery, queue) and shuts them down in order: stop accepting
//! new work, finish work in progress, and finally hand over queue leadership, because the other
//! roles need the queue until then.

use std::collections::HashMap;
use std::time::Duration;

use terminal::Failure;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::{Id, JoinSet};
use tokio_util::sync::CancellationToken;

use crate::role::{ReadinessProbe, Role};

/// Interval between readiness checks at startup.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Interval between warnings that explain why a role is not ready yet.
const NOT_READY_WARN_INTERVAL: Duration = Duration::from_secs(10);

/// Listeners for the shutdown signals SIGTERM and SIGINT.
pub struct ShutdownSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl ShutdownSignals {
    pub fn new() -> Result<ShutdownSignals, Failure> {
        let on = |kind| {
            signal(kind)
                .map_err(|e| Failure::Failed(format!("failed to install signal handlers: {e}")))
        };
        Ok(ShutdownSignals {
            terminate: on(SignalKind::terminate())?,
            interrupt: on(SignalKind::interrupt())?,
        })
    }

    pub async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

/// The tasks of the roles (edge, delivery, queue) that are still running. Roles in the same
/// shutdown stage stop together.
struct RunningRoles {
    tasks: JoinSet<Result<(), Failure>>,
    names: HashMap<Id, (usize, String)>,
    stage_stop_tokens: Vec<CancellationToken>,
}

/// The shutdown stage and result of a role (edge, delivery or queue) that has exited.
struct RoleExit {
    stage: usize,
    outcome: Result<(), Failure>,
}

impl RunningRoles {
    fn start(stages: Vec<Vec<Role>>) -> RunningRoles {
        let mut running = RunningRoles {
            tasks: JoinSet::new(),
            names: HashMap::new(),
            stage_stop_tokens: Vec::new(),
        };
        for (stage, roles) in stages.into_iter().enumerate() {
            let all = CancellationToken::new();
            for role in roles {
                let (leave, stop) = (all.clone(), role.stop);
                tokio::spawn(async move {
                    leave.cancelled().await;
                    stop.cancel();
                });
                let task = running.tasks.spawn(role.task);
                running.names.insert(task.id(), (stage, role.probe.name));
            }
            running.stage_stop_tokens.push(all);
        }
        running
    }

    /// Waits for the next role to exit. Never completes if no roles remain.
    async fn next_exit(&mut self) -> RoleExit {
        let Some(joined) = self.tasks.join_next_with_id().await else {
            return std::future::pending().await;
        };
        let (id, outcome) = match joined {
            Ok((id, outcome)) => (id, outcome),
            Err(error) => (
                error.id(),
                Err(Failure::Failed(
                    "a component panicked; this is a bug, see the panic message earlier in the \
                     log"
                    .into(),
                )),
            ),
        };
        let (stage, name) = self.names.remove(&id).unwrap_or_default();
        let outcome = outcome.map_err(|failure| Failure::Failed(format!("{name}: {failure}")));
        RoleExit { stage, outcome }
    }

    fn remaining_in_stage(&self, stage: usize) -> usize {
        self.names.values().filter(|(of, _)| *of == stage).count()
    }
}

/// Runs the roles until a signal arrives or all roles of one stage have exited. Before all roles
/// are ready, a single exit is enough. Then shuts down the stages one after another. A second
/// signal exits immediately.
///
/// # Errors
/// Returns the error of the first role that failed, or an error if the shutdown was not graceful.
pub async fn run_until_shutdown(
    stages: Vec<Vec<Role>>,
    announce: impl FnOnce(),
) -> Result<(), Failure> {
    let mut signals = ShutdownSignals::new()?;
    let probes: Vec<ReadinessProbe> = stages
        .iter()
        .flatten()
        .map(|role| role.probe.clone())
        .collect();
    let mut running = RunningRoles::start(stages);
    let mut announce = Some(announce);
    let ready = wait_until_all_ready(&probes);
    tokio::pin!(ready);
    let mut failure = Ok(());
    loop {
        tokio::select! {
            name = signals.next() => {
                tracing::info!(signal = name, "shutting down; send a second signal to exit immediately");
                break;
            }
            () = &mut ready, if announce.is_some() => {
                if let Some(announce) = announce.take() {
                    announce();
                }
            }
            ended = running.next_exit() => {
                if let Err(error) = &ended.outcome {
                    tracing::error!(%error, "a component of this process failed");
                }
                failure = failure.and(ended.outcome);
                if announce.is_some() || running.remaining_in_stage(ended.stage) == 0 {
                    break;
                }
            }
        }
    }
    tokio::select! {
        left = shut_down(&mut running) => failure.and(left),
        name = signals.next() => Err(Failure::Failed(format!("graceful shutdown aborted by a second signal ({name})"))),
    }
}

async fn shut_down(running: &mut RunningRoles) -> Result<(), Failure> {
    let mut failure = Ok(());
    for stage in 0..running.stage_stop_tokens.len() {
        running.stage_stop_tokens[stage].cancel();
        while running.remaining_in_stage(stage) > 0 {
            let ended = running.next_exit().await;
            failure = failure.and(ended.outcome);
        }
    }
    failure
}

async fn wait_until_all_ready(probes: &[ReadinessProbe]) {
    let mut next_warning = tokio::time::Instant::now() + NOT_READY_WARN_INTERVAL;
    loop {
        let waiting = probes
            .iter()
            .find_map(|probe| Some((&probe.name, probe.check().err()?)));
        let Some((name, reason)) = waiting else {
            return;
        };
        if tokio::time::Instant::now() >= next_warning {
            tracing::warn!(role = name, why = %reason, "still starting: a component of this \
             process is not ready yet");
            next_warning += NOT_READY_WARN_INTERVAL;
        }
        tokio::time::sleep(READY_POLL_INTERVAL).await;
    }
}
