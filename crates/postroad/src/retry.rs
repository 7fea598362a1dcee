//! What queue nodes take of what is declared: retry times, history and suppression, which domains delivery reports come from, and what the log shows.

use std::sync::Arc;

use mail::AddressDetail;
use proto::QueueClient;
use proto::client::ClientConfig;
use queue::retry::Policy;
use queue_node::{HistorySettings, ReportSettings};
use resource::{Catalog, ProcessName, ReportDomains};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::declared::{Declared, follow_queue, report_files};
use crate::resource_dir::Followed;

/// Where a queue node's retry times, and what else it is told, come from.
pub enum RetryTimes {
    /// A directory whose state another role of this process reports to the queue.
    Files(Declared),
    /// A directory that only this role reads.
    OwnFiles(Followed),
    /// The queue itself, once this node belongs to it.
    Queue,
}

/// What flags of the process say before any RelayCluster does.
pub struct Process {
    /// Its name.
    pub name: ProcessName,
    /// How much of people's addresses it logs.
    pub log_addresses: Option<AddressDetail>,
}

/// Tells a queue node what changes.
pub struct Tell {
    process: Process,
    retry: watch::Sender<Policy>,
    history: watch::Sender<Option<HistorySettings>>,
    suppression: watch::Sender<Option<Arc<Catalog>>>,
    report_settings: watch::Sender<Option<Arc<ReportSettings>>>,
}

impl Tell {
    /// The catalog for the suppression rule; `None` until it is known.
    pub fn suppression(&self) -> watch::Receiver<Option<Arc<Catalog>>> {
        self.suppression.subscribe()
    }
}

impl RetryTimes {
    /// Fills in what is declared now; the rest comes by [`RetryTimes::follow`].
    pub fn begin(&self, process: Process, config: &mut queue_node::Config) -> Tell {
        let catalog = match self {
            RetryTimes::Files(declared) | RetryTimes::OwnFiles(Followed { declared, .. }) => {
                Some(declared.borrow().clone().unwrap_or_default())
            }
            RetryTimes::Queue => None,
        };
        let history = watch::Sender::new(catalog.as_deref().map(history_settings));
        config.history.settings = history.subscribe();
        let suppression = watch::Sender::new(catalog.clone());
        let now = catalog.as_deref().map(policy).unwrap_or_default();
        let (retry, follow_retry) = watch::channel(now);
        let now = catalog.map(|catalog| Arc::new(process.report_settings(&catalog)));
        let (report_settings, follow_told) = watch::channel(now);
        (config.retry, config.report_settings) = (follow_retry, follow_told);
        Tell {
            process,
            retry,
            history,
            suppression,
            report_settings,
        }
    }

    /// Tells it as it changes. `ready`: this queue node knows leaders.
    pub async fn follow(
        self,
        config: ClientConfig,
        mut ready: watch::Receiver<bool>,
        tell: Tell,
        stop: CancellationToken,
    ) {
        let mut declared = match self {
            RetryTimes::Files(declared) => declared,
            RetryTimes::OwnFiles(files) => {
                let declared = files.declared.clone();
                tokio::spawn(stop.run_until_cancelled_owned(async move {
                    if ready.wait_for(|ready| *ready).await.is_ok() {
                        report_files(files, QueueClient::new(config), proto::Role::Queue).await;
                    }
                }));
                declared
            }
            RetryTimes::Queue => {
                if ready.wait_for(|ready| *ready).await.is_err() {
                    return;
                }
                let queue = QueueClient::new(config);
                follow_queue(&queue, None, None, proto::Role::Queue, &stop).declared
            }
        };
        loop {
            if declared.changed().await.is_err() {
                return;
            }
            let now = declared.borrow_and_update().clone();
            if let Some(catalog) = now {
                replace(&tell.history, Some(history_settings(&catalog)));
                tell.suppression.send_replace(Some(catalog.clone()));
                // In this order: who hears the second may count on the first.
                replace(&tell.retry, policy(&catalog));
                let report_settings = Arc::new(tell.process.report_settings(&catalog));
                replace(&tell.report_settings, Some(report_settings));
            }
        }
    }
}

/// Tells only what is another value.
fn replace<T: PartialEq>(tell: &watch::Sender<T>, now: T) {
    tell.send_if_modified(|before| {
        let changed = *before != now;
        *before = now;
        changed
    });
}

impl Process {
    /// What people are told, where `catalog` is declared.
    fn report_settings(&self, catalog: &Catalog) -> ReportSettings {
        ReportSettings {
            reports: ReportDomains::new(self.name.at_queue(Some(catalog)), catalog),
            log_addresses: self.log_addresses.unwrap_or(catalog.log_addresses()),
        }
    }
}

/// The retry times that a RelayCluster declares.
fn policy(catalog: &Catalog) -> Policy {
    let ms = |time: std::time::Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let declared = catalog.retry();
    let default = Policy::default();
    Policy {
        first_ms: ms(declared.first),
        max_ms: ms(declared.max),
        unreached_first_ms: default.unreached_first_ms.min(ms(declared.first)),
        unreached_max_ms: default.unreached_max_ms.min(ms(declared.max)),
        lifetime_ms: ms(declared.give_up_after),
        notice_ms: declared.delay_notice_after.map(ms),
        ..default
    }
}

fn history_settings(catalog: &Catalog) -> HistorySettings {
    let declared = catalog.events();
    HistorySettings {
        days: declared.days,
        max_share_percent: declared.max_share_percent,
    }
}
