//! Maintains the Share RPC stream to the control group's leader, which allocates cluster-wide
//! limits among delivery nodes.

use std::time::Duration;

use proto::v1;
use rpc::QueueClient;
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Code;

/// Sequence number of the empty demand report that opens a stream to the allocator of cluster-wide
/// limits.
pub(super) const FIRST_REPORT_SEQUENCE: u64 = 1;
/// Delay between connection attempts. `UNSUPPORTED_RECONNECT_DELAY` applies to queue nodes too old
/// to allocate cluster-wide limits.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
const UNSUPPORTED_RECONNECT_DELAY: Duration = Duration::from_secs(5);
/// Maximum retry delay while no queue node responds.
const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(1);
/// Timeout for a node's first response, which says whether it is the leader.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) enum AllocatorStreamEvent {
    Up(DemandReportSender),
    Answer(Box<v1::ShareAnswer>),
    Down,
    /// The leader runs a version that cannot allocate cluster-wide limits.
    Unsupported,
}

/// The sending half of the stream on which this node reports its demand to the allocator of
/// cluster-wide limits. Dropping it ends the stream.
pub(super) struct DemandReportSender {
    reports: mpsc::Sender<v1::ShareReport>,
    _ends: DropGuard,
}

impl DemandReportSender {
    /// Sends a demand report to the leader. Returns `false` if the stream is broken or the leader
    /// is not reading.
    pub(super) fn send(&self, report: v1::ShareReport) -> bool {
        self.reports.try_send(report).is_ok()
    }
}

/// Keeps a stream open to the control group's leader, which allocates cluster-wide limits,
/// reconnecting as needed.
pub(super) async fn maintain_allocator_stream(
    queue: QueueClient,
    node: String,
    events: mpsc::Sender<AllocatorStreamEvent>,
) {
    let (mut turn, mut topology, mut was_up) = (0, queue.subscribe_topology(), false);
    loop {
        let address = queue.control_leader_address_to_try(turn);
        let pause = match run_allocator_stream(&queue, &address, &node, &events).await {
            Ok(()) => {
                (turn, was_up) = (0, true);
                let _ = events.send(AllocatorStreamEvent::Down).await;
                RECONNECT_DELAY
            }
            Err(Code::Unimplemented)
                if is_control_group_leader(&queue, &address).unwrap_or(!was_up) =>
            {
                let _ = events.send(AllocatorStreamEvent::Unsupported).await;
                UNSUPPORTED_RECONNECT_DELAY
            }
            Err(_) => {
                turn += 1;
                let _ = events.send(AllocatorStreamEvent::Down).await;
                (RECONNECT_DELAY * (1 + turn as u32 / 20)).min(RECONNECT_DELAY_MAX)
            }
        };
        let moved = async {
            let before = topology
                .borrow_and_update()
                .leader_of_group(0)
                .map(str::to_owned);
            let is_moved = topology.wait_for(|view| view.leader_of_group(0) != before.as_deref());
            is_moved.await.is_ok()
        };
        match tokio::time::timeout(pause, moved).await {
            Ok(true) => turn = 0,
            Ok(false) => return,
            Err(_) => {}
        }
    }
}

fn is_control_group_leader(queue: &QueueClient, address: &str) -> Option<bool> {
    queue
        .current_topology()
        .leader_of_group(0)
        .map(|known| known == address)
}

/// Opens a stream to the allocator of cluster-wide limits at `address` and forwards its responses
/// until it ends. Returns an error if it could not be opened.
async fn run_allocator_stream(
    queue: &QueueClient,
    address: &str,
    node: &str,
    events: &mpsc::Sender<AllocatorStreamEvent>,
) -> Result<(), Code> {
    let first = v1::ShareReport {
        node: node.to_owned(),
        sequence: FIRST_REPORT_SEQUENCE,
        ..Default::default()
    };
    let opened = queue.open_rate_limit_share_stream(address, first).await;
    let (reports, mut answers) = opened.map_err(|status| status.code())?;
    let leads = |answer: &v1::ShareAnswer| answer.not_leader.is_none();
    let first = tokio::time::timeout(FIRST_RESPONSE_TIMEOUT, answers.message()).await;
    let first = first
        .map_err(|_| Code::Unavailable)?
        .map_err(|status| status.code())?;
    let mut answer = first.filter(leads).ok_or(Code::Unavailable)?;
    let ended = CancellationToken::new();
    let _ends = ended.clone().drop_guard();
    let _ = events
        .send(AllocatorStreamEvent::Up(DemandReportSender {
            reports,
            _ends,
        }))
        .await;
    let mut topology = queue.subscribe_topology();
    // Watch the topology too, because a leader whose machine dies does not close its streams.
    let mut leader = topology
        .borrow_and_update()
        .leader_of_group(0)
        .map(str::to_owned);
    loop {
        let _ = events
            .send(AllocatorStreamEvent::Answer(Box::new(answer)))
            .await;
        answer = loop {
            tokio::select! {
                next = answers.message() => match next.ok().flatten().filter(leads) {
                    Some(answer) => break answer,
                    None => return Ok(()),
                },
                Ok(()) = topology.changed() => {
                    let known = topology.borrow_and_update().leader_of_group(0).map(str::to_owned);
                    let leader_changed = std::mem::replace(&mut leader, known) != leader;
                    if leader_changed && leader.as_deref().is_some_and(|leader| leader != address) {
                        return Ok(());
                    }
                }
                () = ended.cancelled() => return Ok(()),
            }
        };
    }
}
