//! Receives a snapshot: validates, stages and fsyncs it, then passes it to Raft. A failure never
//! touches the replica's existing state (nats#7556).

use bytes::Bytes;
use proto::v1;
use proto::v1::snapshot_chunk::What;
use raft::eraftpb::{Message, MessageType};
use replica::node::{SnapshotInput, SnapshotMeta};
use replica::snapshot::{SnapshotDecoder, SnapshotIndex, StagedSnapshot};
use tokio::sync::mpsc;
use tonic::Streaming;
use wal::DiskUsage;

use super::{INCOMING_MAX, Incoming, Snapshots};

/// Chunks buffered between the network and the disk.
const CHUNKS_AHEAD: usize = 2;

/// Idle timeout for the sender.
const IDLE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

/// Disk bytes that must remain free beyond what a snapshot needs.
const SPARE_BYTES: u64 = 1 << 20;

/// A group's slot among the incoming snapshots. Released on drop unless the transfer succeeded.
struct IncomingSlot {
    hub: Snapshots,
    group: u32,
    id: u64,
    keep: bool,
}

impl Drop for IncomingSlot {
    fn drop(&mut self) {
        if !self.keep {
            metrics::counter!("postroad_snapshots_total", "outcome" => "refused").increment(1);
            self.hub.discard_later(self.group, self.id);
        }
    }
}

impl Snapshots {
    /// Receives the snapshot announced by `frame`. The sender must already be verified.
    ///
    /// # Errors
    /// A rejection message for the sender, naming the group and the problem.
    pub async fn receive(
        &self,
        frame: v1::PeerFrame,
        mut chunks: Streaming<v1::SnapshotChunk>,
    ) -> Result<(), String> {
        let (group, message, made) = parse_first_frame(frame)?;
        let refused = |text: String| format!("group {group}: {text}");
        let mut place = self.reserve_slot(group, &made).map_err(refused)?;
        let staged = self.0.staging.begin(group, made.id);
        let staged = staged.map_err(|e| refused(format!("nothing can be staged: {e}")))?;
        let (to, octets) = mpsc::channel(CHUNKS_AHEAD);
        let (hub, id) = (self.clone(), made.id);
        let writing = tokio::task::spawn_blocking(move || hub.stage(group, id, staged, octets));
        loop {
            let next = tokio::time::timeout(IDLE_TIMEOUT, chunks.message()).await;
            let next = next.map_err(|_| refused("the sender fell silent".to_owned()))?;
            let chunk = next.map_err(|status| refused(status.message().to_owned()))?;
            let Some(chunk) = chunk else { break };
            let Some(What::Records(records)) = chunk.what else {
                return Err(refused("a chunk without records".to_owned()));
            };
            if to.send(records).await.is_err() {
                // The writer failed. Its error is returned below.
                break;
            }
        }
        drop(to);
        let written = writing.await.map_err(|e| refused(e.to_string()))?;
        let octets = written.map_err(refused)?;
        tracing::info!(group, index = made.index, octets, "a snapshot is staged");
        metrics::counter!("postroad_snapshots_total", "outcome" => "received").increment(1);
        place.keep = true;
        self.notify_raft(group, SnapshotInput::Staged(message));
        Ok(())
    }

    fn reserve_slot(&self, group: u32, made: &SnapshotMeta) -> Result<IncomingSlot, String> {
        // Bodies are stored twice: staged, then in the log.
        let needed = made.body_bytes.saturating_mul(2) + SPARE_BYTES;
        let mut incoming = self.incoming();
        if let Some(other) = incoming.get(&group) {
            return Err(format!(
                "snapshot {:016x} is being received or installed already",
                other.id
            ));
        }
        if incoming.len() >= INCOMING_MAX {
            return Err(format!("{INCOMING_MAX} other snapshots come in already"));
        }
        let others = incoming
            .values()
            .map(|it| it.required_bytes.saturating_sub(it.staged_bytes))
            .sum();
        check_disk_space(&self.0.health.disk(), needed, others)?;
        let id = made.id;
        let it = Incoming {
            id,
            staged_bytes: 0,
            required_bytes: needed,
            is_discarded: false,
        };
        incoming.insert(group, it);
        Ok(IncomingSlot {
            hub: self.clone(),
            group,
            id,
            keep: false,
        })
    }

    /// Validates chunks and writes them to the staging file. Blocking.
    fn stage(
        &self,
        group: u32,
        id: u64,
        mut staged: StagedSnapshot,
        mut octets: mpsc::Receiver<Bytes>,
    ) -> Result<u64, String> {
        let helper = self.helper();
        let mut checker = SnapshotDecoder::new(id);
        let mut places = SnapshotIndex::default();
        while let Some(chunk) = octets.blocking_recv() {
            if helper.should_stop() {
                return Err("this node ends".to_owned());
            }
            let mut rest = chunk.clone();
            loop {
                match checker.next(&mut rest) {
                    Ok(Some(record)) => {
                        let read = (chunk.len() - rest.len()) as u64;
                        places.add(&record, staged.bytes_written + read);
                    }
                    Ok(None) => break,
                    Err(damage) => return Err(format!("the snapshot is damaged: {damage}")),
                }
            }
            let written = staged.write(&chunk);
            written.map_err(|e| format!("it cannot be staged: {e}"))?;
            metrics::counter!("postroad_snapshot_bytes_total", "direction" => "received")
                .increment(chunk.len() as u64);
            if let Some(it) = self.incoming().get_mut(&group) {
                it.staged_bytes = staged.bytes_written;
            }
        }
        let whole = checker.finish();
        whole.map_err(|damage| format!("the snapshot is damaged: {damage}"))?;
        let (octets, path) = (staged.bytes_written, staged.path.clone());
        let durable = staged.finish();
        durable.map_err(|e| format!("it cannot be made durable: {e}"))?;
        let expected_digests = places.verify(&path, || helper.should_stop());
        expected_digests.map_err(|e| e.to_string())?;
        Ok(octets)
    }
}

/// Checks that the disk has room for `needed` bytes, given that other snapshots will use `others`
/// more.
fn check_disk_space(disk: &DiskUsage, needed: u64, others: u64) -> Result<(), String> {
    // Disk usage has not been measured yet.
    if disk.limit == 0 {
        return Ok(());
    }
    let needed = needed.saturating_add(disk.reserved).saturating_add(others);
    let free = disk.limit.saturating_sub(disk.used);
    if free >= needed {
        return Ok(());
    }
    Err(format!(
        "no room for its snapshot: {} MiB are needed ({} MiB of them for what frees space, {} MiB for other snapshots), \
         {} MiB free; make room on this node's disk",
        needed >> 20,
        disk.reserved >> 20,
        others >> 20,
        free >> 20
    ))
}

/// Parses the first frame into the group, the Raft message and the snapshot metadata.
fn parse_first_frame(frame: v1::PeerFrame) -> Result<(u32, Message, SnapshotMeta), String> {
    let from = frame.from_node;
    let mut messages = frame.messages.into_iter();
    let (Some(wire), None) = (messages.next(), messages.next()) else {
        return Err("a snapshot begins with one message".to_owned());
    };
    let (group, message) = replica::wire::raft::from_wire(wire).map_err(|e| e.to_string())?;
    if message.get_msg_type() != MessageType::MsgSnapshot || !message.has_snapshot() {
        return Err(format!(
            "group {group}: a snapshot begins with a MsgSnapshot"
        ));
    }
    if queue::control::node_of(message.from) != from {
        return Err("a Raft message names another node than its frame".to_owned());
    }
    let made = replica::wire::snapshot::from_raft(message.get_snapshot());
    let made = made.map_err(|e| format!("group {group}: {e}"))?;
    Ok((group, message, made))
}

#[cfg(test)]
mod tests {
    use super::{DiskUsage, check_disk_space};

    const MIB: u64 = 1 << 20;

    /// Ignoring the reserve would let a snapshot be staged but fail to install for lack of a
    /// segment, making the node reopen and retry forever.
    #[test]
    fn space_check_counts_reserve_and_other_snapshots() {
        let disk = DiskUsage {
            limit: 2048 * MIB,
            used: 1024 * MIB,
            reserved: 256 * MIB,
            ..DiskUsage::default()
        };
        assert_eq!(check_disk_space(&disk, 768 * MIB, 0), Ok(()));
        let refused = check_disk_space(&disk, 769 * MIB, 0).unwrap_err();
        assert!(
            refused.starts_with("no room for its snapshot: 1025 MiB are needed (256 MiB"),
            "{refused}"
        );
        assert_eq!(check_disk_space(&disk, 468 * MIB, 300 * MIB), Ok(()));
        assert!(check_disk_space(&disk, 468 * MIB, 301 * MIB).is_err());
        assert!(check_disk_space(&disk, u64::MAX, u64::MAX).is_err());
    }

    #[test]
    fn space_check_passes_before_first_measurement() {
        assert_eq!(check_disk_space(&DiskUsage::default(), u64::MAX, 0), Ok(()));
    }
}
