//! Watches record keys. Lists all keys in pages, interleaved with concurrent changes, then streams
//! only changes.
//!
//! A change is sent only for keys covered by earlier pages, since later pages reflect the rest. So
//! a watcher sees each key once.

use bytes::Bytes;
use proto::v1;
use queue::RecordChanges;
use tokio::sync::broadcast::{Receiver, error::TryRecvError};
use tokio::sync::mpsc;
use tonic::Status;
use turns::Turn;

use super::{GrpcServices, ResponseStream};
use crate::caller::Caller;
use crate::event::{IndexedRecordChanges, RecordsCall};

/// Maximum number of responses buffered while HTTP/2 flow control blocks sending. Each holds up to
/// one page of keys.
const RESPONSE_BUFFER_SIZE: usize = 2;

struct RecordWatch {
    shard: u32,
    prefix: Bytes,
    caller: Caller,
    /// A tenant's place among the open watches.
    _turn: Option<Turn>,
    /// The last key covered by the pages sent so far. `None` once the listing is complete.
    listed_up_to: Option<Bytes>,
    to: mpsc::Sender<Result<v1::WatchRecordsResponse, Status>>,
}

impl GrpcServices {
    pub(super) fn watch_records(
        &self,
        shard: u32,
        prefix: Bytes,
        caller: Caller,
        turn: Option<Turn>,
    ) -> ResponseStream<v1::WatchRecordsResponse> {
        let (to, stream) = mpsc::channel(RESPONSE_BUFFER_SIZE);
        let watch = RecordWatch {
            shard,
            prefix,
            caller,
            _turn: turn,
            listed_up_to: Some(Bytes::new()),
            to,
        };
        tokio::spawn(watch.run(self.clone()));
        ResponseStream::new(stream)
    }
}

/// These methods return `None` to end the watch: the watcher disconnected or fell behind, or this
/// node does not lead the shard.
impl RecordWatch {
    async fn run(mut self, services: GrpcServices) -> Option<()> {
        let feed = services
            .send_records_call(self.shard, RecordsCall::Subscribe)
            .await;
        let not_leader = services
            .shard_leader_redirect(self.shard)
            .filter(|_| feed.is_none());
        let first = v1::WatchRecordsResponse {
            not_leader,
            ..Default::default()
        };
        self.to.send(Ok(first)).await.ok()?;
        let mut feed = feed?;
        while let Some(after) = self.listed_up_to.clone() {
            self.send_key_page(&services, after, &mut feed).await?;
        }
        // Drop the services because they keep the node's files open.
        drop(services);
        loop {
            let (_, changes) = tokio::select! {
                changed = feed.recv() => changed.ok()?,
                () = self.to.closed() => return None,
            };
            self.send_key_changes(&changes).await?;
        }
    }

    async fn send_key_page(
        &mut self,
        services: &GrpcServices,
        after: Bytes,
        feed: &mut Receiver<IndexedRecordChanges>,
    ) -> Option<()> {
        let request = v1::ListRecordsRequest {
            shard: self.shard,
            prefix: self.prefix.clone(),
            after,
            limit: 0,
        };
        let page = tokio::select! {
            page = services.read_record_page(request, &self.caller) => page,
            () = self.to.closed() => return None,
        };
        let (page, page_index, _) = match page {
            Ok(page) => page?,
            Err(status) => {
                let _ = self.to.send(Err(status)).await;
                return None;
            }
        };
        // Changes up to the page's log index were published before the page was prepared.
        let later = loop {
            match feed.try_recv() {
                Ok((index, changes)) if index <= page_index => {
                    self.send_key_changes(&changes).await?
                }
                Ok((_, changes)) => break Some(changes),
                Err(TryRecvError::Empty) => break None,
                Err(TryRecvError::Closed | TryRecvError::Lagged(_)) => return None,
            }
        };
        self.listed_up_to = page.next;
        let keys = page.rows.into_iter().map(|(key, _)| key).collect();
        self.send(keys, Vec::new()).await?;
        match later {
            Some(changes) => self.send_key_changes(&changes).await,
            None => Some(()),
        }
    }

    async fn send_key_changes(&self, changes: &RecordChanges) -> Option<()> {
        let (added, removed) = (
            self.filter_listed_keys(&changes.added),
            self.filter_listed_keys(&changes.removed),
        );
        if added.is_empty() && removed.is_empty() {
            return Some(());
        }
        self.send(added, removed).await
    }

    fn filter_listed_keys(&self, keys: &[Bytes]) -> Vec<Bytes> {
        let listed = |key: &Bytes| {
            self.listed_up_to
                .as_ref()
                .is_none_or(|last| key[..] <= last[..])
        };
        keys.iter()
            .filter(|key| key.starts_with(&self.prefix) && listed(key))
            .cloned()
            .collect()
    }

    async fn send(&self, added: Vec<Bytes>, removed: Vec<Bytes>) -> Option<()> {
        let frame = v1::WatchRecordsResponse {
            not_leader: None,
            added,
            removed,
            synced: self.listed_up_to.is_none(),
        };
        self.to.send(Ok(frame)).await.ok()
    }
}
