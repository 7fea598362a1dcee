//! Feeds a queue node its part of the config: retry times, history and suppression settings, DSN
//! sender domains, and address logging.

use std::sync::Arc;

use message::AddressDetail;
use queue::retry::Policy;
use queue_node::{HistorySettings, ReportSettings};
use resource::{Catalog, DsnSenderDomains, ProcessName};
use rpc::QueueClient;
use rpc::client::ClientConfig;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::declared::{CatalogReceiver, follow_queue, report_files};
use crate::resource_dir::WatchedDir;

/// The source of a queue node's config, such as its retry times.
pub enum QueueConfigSource {
    /// A directory whose state another role of this process reports to the queue.
    Files(CatalogReceiver),
    /// A directory that only this role reads.
    OwnFiles(WatchedDir),
    /// The queue itself, once this node is a member.
    Queue,
}

/// Settings from the process's flags, which take precedence over the RelayCluster.
pub struct ProcessSettings {
    /// The process's SMTP host name.
    pub name: ProcessName,
    /// How much of mail addresses the process logs.
    pub log_addresses: Option<AddressDetail>,
}

/// The senders through which a queue node receives config updates.
pub struct QueueConfigSenders {
    process: ProcessSettings,
    retry: watch::Sender<Policy>,
    history: watch::Sender<Option<HistorySettings>>,
    suppression: watch::Sender<Option<Arc<Catalog>>>,
    report_settings: watch::Sender<Option<Arc<ReportSettings>>>,
}

impl QueueConfigSenders {
    /// The catalog for the suppression rule; `None` until it is known.
    pub fn suppression(&self) -> watch::Receiver<Option<Arc<Catalog>>> {
        self.suppression.subscribe()
    }
}

impl QueueConfigSource {
    /// Initializes `config` from the current settings. [`QueueConfigSource::follow`] sends later
    /// changes.
    pub fn begin(
        &self,
        process: ProcessSettings,
        config: &mut queue_node::Config,
    ) -> QueueConfigSenders {
        let catalog = match self {
            QueueConfigSource::Files(declared)
            | QueueConfigSource::OwnFiles(WatchedDir { declared, .. }) => {
                Some(declared.borrow().clone().unwrap_or_default())
            }
            QueueConfigSource::Queue => None,
        };
        let history = watch::Sender::new(catalog.as_deref().map(history_settings));
        config.history.settings = history.subscribe();
        let suppression = watch::Sender::new(catalog.clone());
        let now = catalog.as_deref().map(policy).unwrap_or_default();
        let (retry, retry_rx) = watch::channel(now);
        let now = catalog.map(|catalog| Arc::new(process.report_settings(&catalog)));
        let (report_settings, report_settings_rx) = watch::channel(now);
        (config.retry, config.report_settings) = (retry_rx, report_settings_rx);
        QueueConfigSenders {
            process,
            retry,
            history,
            suppression,
            report_settings,
        }
    }

    /// Forwards config changes to the queue node. `ready` becomes true once the node knows the
    /// leaders.
    pub async fn follow(
        self,
        config: ClientConfig,
        mut ready: watch::Receiver<bool>,
        senders: QueueConfigSenders,
        stop: CancellationToken,
    ) {
        let mut declared = match self {
            QueueConfigSource::Files(declared) => declared,
            QueueConfigSource::OwnFiles(files) => {
                let declared = files.declared.clone();
                tokio::spawn(stop.run_until_cancelled_owned(async move {
                    if ready.wait_for(|ready| *ready).await.is_ok() {
                        report_files(files, QueueClient::new(config), rpc::Role::Queue).await;
                    }
                }));
                declared
            }
            QueueConfigSource::Queue => {
                if ready.wait_for(|ready| *ready).await.is_err() {
                    return;
                }
                let queue = QueueClient::new(config);
                follow_queue(&queue, None, None, rpc::Role::Queue, &stop).declared
            }
        };
        loop {
            if declared.changed().await.is_err() {
                return;
            }
            let now = declared.borrow_and_update().clone();
            if let Some(catalog) = now {
                send_if_changed(&senders.history, Some(history_settings(&catalog)));
                senders.suppression.send_replace(Some(catalog.clone()));
                // Keep this order: a receiver of the second update may rely on the first.
                send_if_changed(&senders.retry, policy(&catalog));
                let report_settings = Arc::new(senders.process.report_settings(&catalog));
                send_if_changed(&senders.report_settings, Some(report_settings));
            }
        }
    }
}

/// Sends `now`, notifying receivers only if the value changed.
fn send_if_changed<T: PartialEq>(tell: &watch::Sender<T>, now: T) {
    tell.send_if_modified(|before| {
        let changed = *before != now;
        *before = now;
        changed
    });
}

impl ProcessSettings {
    /// Returns the DSN and address logging settings for `catalog`.
    fn report_settings(&self, catalog: &Catalog) -> ReportSettings {
        ReportSettings {
            reports: DsnSenderDomains::new(self.name.at_queue(Some(catalog)), catalog),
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
