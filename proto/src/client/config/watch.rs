//! Following documents: one stream at the control group's leader, made again at the next one when it ends.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tonic::Streaming;

use super::{FEATURE_LEVEL, stub};
use crate::client::route::Channel;
use crate::client::{CALL_TIMEOUT, QueueClient, describe_status};
use crate::outage::Outage;
use crate::v1::{
    AckConfigRequest, ConfigDocument, ConfigFrame, RejectedDocument, WatchConfigRequest,
    config_event::What,
};

/// A leader says Synced every 5 s; three times that without a word is a dead one.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(15);
/// The first pause after a stream that could not be opened; doubled up to the next, with jitter of a half.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// A new leader is found within this.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// A start or a change of the leader is over within this; what lasts longer is worth a line.
const OUTAGE_LOG_THRESHOLD: Duration = Duration::from_secs(15);

/// What came since the last news, or all.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ConfigUpdate {
    /// These are all documents: what is not among them is gone.
    pub is_snapshot: bool,
    /// Documents that came or changed.
    pub upserts: Vec<ConfigDocument>,
    /// Keys that are gone.
    pub deletes: Vec<String>,
    /// The revision that is whole with them.
    pub revision: u64,
}

/// The documents that are for this client's role, as they change.
pub struct ConfigStream {
    client: QueueClient,
    /// The last revision that is whole here.
    revision: u64,
    open: Option<OpenStream>,
    attempt: usize,
    backoff: Duration,
    hint: Option<String>,
    outage: Outage,
    /// What this node says is in effect.
    ack: Option<AckConfigRequest>,
    /// The leader of the open stream knows it.
    ack_delivered: bool,
}

struct OpenStream {
    channel: Channel,
    frames: Streaming<ConfigFrame>,
    /// When the leader said something last: callers may drop what they wait for, and ask again.
    last_frame_at: Instant,
    begun: bool,
    is_snapshot: bool,
    /// What came since the last Synced; of each key the last word.
    pending: BTreeMap<String, Option<ConfigDocument>>,
}

impl ConfigStream {
    pub(super) fn new(client: QueueClient) -> ConfigStream {
        ConfigStream {
            client,
            revision: 0,
            open: None,
            attempt: 0,
            backoff: BACKOFF_MIN,
            hint: None,
            outage: Outage::new(OUTAGE_LOG_THRESHOLD),
            ack: None,
            ack_delivered: false,
        }
    }

    /// The next news; for a new stream, also when nothing changed. Waits as long as it takes, through changes of the leader.
    /// May be dropped and called again: what came in part is kept.
    pub async fn next(&mut self) -> ConfigUpdate {
        loop {
            let got = match self.open.is_some() {
                true => self.frame().await,
                false => self.connect().await.map(|()| None),
            };
            match got {
                Ok(None) => self.send_ack().await,
                Ok(Some(update)) => {
                    self.revision = update.revision;
                    self.backoff = BACKOFF_MIN;
                    if let Some(time) = self.outage.record_success(std::time::Instant::now()) {
                        let seconds = time.as_secs();
                        tracing::info!(seconds, "the configuration is followed again");
                    }
                    return update;
                }
                Err(reason) => {
                    self.open = None;
                    self.log_failure(&reason);
                    let jitter = rand::random_range(0.5..1.5);
                    tokio::time::sleep(self.backoff.mul_f64(jitter)).await;
                    self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
                }
            }
        }
    }

    /// Says that a revision is in effect here but for what is rejected. Told again to each new leader.
    pub async fn acknowledge(&mut self, revision: u64, rejected: Vec<RejectedDocument>) {
        let ack = AckConfigRequest {
            revision,
            rejected,
            ..AckConfigRequest::default()
        };
        self.set_ack(ack).await;
    }

    /// Says that this node goes by a directory, and not by what is declared in the queue.
    /// `rejected` and `tenants` describe that directory.
    pub async fn acknowledge_local_files(
        &mut self,
        revision: u64,
        files: String,
        rejected: Vec<RejectedDocument>,
        tenants: Vec<String>,
    ) {
        let ack = AckConfigRequest {
            revision,
            files,
            rejected,
            tenants,
            ..AckConfigRequest::default()
        };
        self.set_ack(ack).await;
    }

    async fn set_ack(&mut self, ack: AckConfigRequest) {
        self.ack = Some(AckConfigRequest {
            name: self.client.inner.nodes.config.name.clone(),
            ca_hash: self.client.config().ca_hash(),
            feature_level: FEATURE_LEVEL,
            ..ack
        });
        self.ack_delivered = false;
        self.send_ack().await;
    }

    async fn send_ack(&mut self) {
        let (Some(ack), Some(open), false) = (&self.ack, &self.open, self.ack_delivered) else {
            return;
        };
        let mut stub = stub(open.channel.clone());
        let result = tokio::time::timeout(CALL_TIMEOUT, stub.ack_config(ack.clone())).await;
        // Else it is said again with the next Synced, to whoever leads then.
        if let Ok(Ok(answer)) = result {
            let answer = answer.into_inner();
            self.ack_delivered = answer.not_leader.is_none() && !answer.unknown;
        }
    }

    fn log_failure(&self, reason: &str) {
        tracing::debug!(reason, "cannot follow the configuration at this node");
        // While no queue node can be reached at all, one line says that.
        let now = std::time::Instant::now();
        if self.client.view().connection_error().is_some() {
            self.outage.record_success(now);
        } else if self.outage.record_failure(now) {
            tracing::warn!(
                reason,
                "cannot follow the configuration; keeping the previous one, and trying again every second"
            );
        }
    }

    async fn connect(&mut self) -> Result<(), String> {
        let address = match self.hint.take() {
            Some(address) => address,
            None => self.client.control_address(self.attempt),
        };
        self.attempt = self.attempt.wrapping_add(1);
        let node = self.client.inner.nodes.get(&address)?;
        let ask = WatchConfigRequest {
            name: self.client.inner.nodes.config.name.clone(),
            from: self.revision,
        };
        let channel = node.link.channel.clone();
        let mut stub = stub(channel.clone());
        let opened = tokio::time::timeout(CALL_TIMEOUT, stub.watch_config(ask));
        let frames = match opened.await {
            Ok(Ok(frames)) => frames.into_inner(),
            Ok(Err(status)) => return Err(format!("{address}: {}", describe_status(&status))),
            Err(_) => {
                return Err(format!(
                    "{address}: no answer for {} s",
                    CALL_TIMEOUT.as_secs()
                ));
            }
        };
        self.ack_delivered = false;
        self.open = Some(OpenStream {
            channel,
            frames,
            last_frame_at: Instant::now(),
            begun: false,
            is_snapshot: false,
            pending: BTreeMap::new(),
        });
        Ok(())
    }

    /// One frame; news when it ends some. The error says why the stream is over.
    async fn frame(&mut self) -> Result<Option<ConfigUpdate>, String> {
        let Some(open) = &mut self.open else {
            return Err("it is not open".into());
        };
        let until = open.last_frame_at + HEARTBEAT_TIMEOUT;
        let frame = match timeout_at(until, open.frames.message()).await {
            Ok(Ok(Some(frame))) => frame,
            Ok(Ok(None)) => return Err("the leader ended the stream".into()),
            Ok(Err(status)) => return Err(describe_status(&status)),
            Err(_) => {
                return Err(format!(
                    "the leader said nothing for {} s",
                    HEARTBEAT_TIMEOUT.as_secs()
                ));
            }
        };
        open.last_frame_at = Instant::now();
        if let Some(not_leader) = frame.not_leader {
            let to = not_leader.leader_address;
            let reason = "a node that was asked does not lead the control group";
            self.hint = (!to.is_empty()).then_some(to);
            return Err(reason.into());
        }
        let mut ended = None;
        for what in frame.events.into_iter().filter_map(|event| event.what) {
            match what {
                What::Begin(begin) => {
                    open.begun = true;
                    open.is_snapshot = begin.whole;
                }
                What::Upsert(document) => {
                    open.pending.insert(document.key.clone(), Some(document));
                }
                What::Delete(key) => {
                    open.pending.insert(key, None);
                }
                What::Synced(synced) => {
                    self.client
                        .inner
                        .edges
                        .store(synced.edges, Ordering::Relaxed);
                    let first = std::mem::take(&mut open.begun);
                    let mut update = ConfigUpdate {
                        is_snapshot: std::mem::take(&mut open.is_snapshot),
                        revision: synced.revision,
                        ..ConfigUpdate::default()
                    };
                    for (key, document) in std::mem::take(&mut open.pending) {
                        match document {
                            Some(document) => update.upserts.push(document),
                            None => update.deletes.push(key),
                        }
                    }
                    let nothing = update.upserts.is_empty() && update.deletes.is_empty();
                    if !nothing || first || synced.revision != self.revision {
                        ended = Some(update);
                    }
                }
            }
        }
        Ok(ended)
    }
}
