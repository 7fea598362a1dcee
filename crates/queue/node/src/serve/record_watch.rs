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

use super::{ResponseStream, Services};
use crate::event::{RecordsCall, RecordsChanged};

/// Frames ahead of the HTTP/2 window; each has up to a page of keys.
const FRAMES_AHEAD: usize = 2;

struct Watch {
    shard: u32,
    prefix: Bytes,
    /// The last key covered by the pages sent so far. `None` once the listing is complete.
    listed: Option<Bytes>,
    to: mpsc::Sender<Result<v1::WatchRecordsResponse, Status>>,
}

impl Services {
    pub(super) fn watch_records(
        &self,
        shard: u32,
        prefix: Bytes,
    ) -> ResponseStream<v1::WatchRecordsResponse> {
        let (to, stream) = mpsc::channel(FRAMES_AHEAD);
        let watch = Watch {
            shard,
            prefix,
            listed: Some(Bytes::new()),
            to,
        };
        tokio::spawn(watch.run(self.clone()));
        ResponseStream::new(stream)
    }
}

/// In these methods `None` ends the watch: the watcher left or fell behind, or this node does not
/// lead.
impl Watch {
    async fn run(mut self, services: Services) -> Option<()> {
        let feed = services
            .send_records_call(self.shard, RecordsCall::Subscribe)
            .await;
        let not_leader = services
            .records_leader(self.shard)
            .filter(|_| feed.is_none());
        let first = v1::WatchRecordsResponse {
            not_leader,
            ..Default::default()
        };
        self.to.send(Ok(first)).await.ok()?;
        let mut feed = feed?;
        while let Some(after) = self.listed.clone() {
            self.send_page(&services, after, &mut feed).await?;
        }
        // Drop the services because they keep the node's files open.
        drop(services);
        loop {
            let (_, changes) = tokio::select! {
                changed = feed.recv() => changed.ok()?,
                () = self.to.closed() => return None,
            };
            self.send_changes(&changes).await?;
        }
    }

    async fn send_page(
        &mut self,
        services: &Services,
        after: Bytes,
        feed: &mut Receiver<RecordsChanged>,
    ) -> Option<()> {
        let request = v1::ListRecordsRequest {
            shard: self.shard,
            prefix: self.prefix.clone(),
            after,
            limit: 0,
        };
        let (page, page_index, _) = match services.record_page(request).await {
            Ok(page) => page?,
            Err(status) => {
                let _ = self.to.send(Err(status)).await;
                return None;
            }
        };
        // Changes up to the page's log index were published before the page was prepared.
        let later = loop {
            match feed.try_recv() {
                Ok((index, changes)) if index <= page_index => self.send_changes(&changes).await?,
                Ok((_, changes)) => break Some(changes),
                Err(TryRecvError::Empty) => break None,
                Err(TryRecvError::Closed | TryRecvError::Lagged(_)) => return None,
            }
        };
        self.listed = page.next;
        let keys = page.rows.into_iter().map(|(key, _)| key).collect();
        self.send(keys, Vec::new()).await?;
        match later {
            Some(changes) => self.send_changes(&changes).await,
            None => Some(()),
        }
    }

    async fn send_changes(&self, changes: &RecordChanges) -> Option<()> {
        let (added, removed) = (self.covered(&changes.added), self.covered(&changes.removed));
        if added.is_empty() && removed.is_empty() {
            return Some(());
        }
        self.send(added, removed).await
    }

    fn covered(&self, keys: &[Bytes]) -> Vec<Bytes> {
        let listed = |key: &Bytes| self.listed.as_ref().is_none_or(|last| key[..] <= last[..]);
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
            synced: self.listed.is_none(),
        };
        self.to.send(Ok(frame)).await.ok()
    }
}
