//! Metric descriptions of a queue node, shown in `/metrics` and `docs/reference/metrics.md`. A test
//! checks that every metric the crate uses is listed here.

/// A metric's name, its labels with their possible values, and its description.
type MetricNameLabelsHelp = (
    &'static str,
    &'static [(&'static str, &'static str)],
    &'static str,
);

const SHARES: &str = "`outbound`, `outbound_scheduled_or_held`, `inbound`, `inbound_held`";

/// Counters. Each is initialized to 0 for every label value given in backticks.
pub const COUNTERS: &[MetricNameLabelsHelp] = &[
    (
        "postroad_bodies_damaged_ignored_total",
        &[],
        "Times that this node found a corrupt Raft log entry but did not schedule its repair, \
         because too many repairs were pending. If nonzero, check this node's disk.",
    ),
    (
        "postroad_bodies_damaged_total",
        &[],
        "Message bodies that failed checksum or digest verification. A corrupt body is never delivered. If nonzero, check this node's disk.",
    ),
    (
        "postroad_bodies_fetched_total",
        &[],
        "Message bodies that were fetched from another replica.",
    ),
    (
        "postroad_bodies_mended_total",
        &[],
        "Corrupt message bodies that were restored from another replica.",
    ),
    (
        "postroad_bodies_unreadable_total",
        &[],
        "Delivery attempts that were canceled because this queue node could not read the message \
         body. If nonzero, check this node's disk.",
    ),
    (
        "postroad_bounces_unprocessed_total",
        &[],
        "Bounces that automatic suppression skipped because too many were waiting to be \
         processed. Their addresses may be missing from the suppression list.",
    ),
    (
        "postroad_collect_copied_bytes_total",
        &[],
        "Bytes of message bodies that garbage collection copied out of mostly unused Raft log \
         segments.",
    ),
    (
        "postroad_deadlines_passed_total",
        &[],
        "Delivery attempts that exceeded their deadline, so the queue checked whether the delivery node was still working on them.",
    ),
    (
        "postroad_digests_differ_total",
        &[("who", "`own`, `other`, `split`")],
        "Consistency checks that found different data on the replicas of a Raft group: this node differs (own), another node differs (other), or no majority agrees (split). If nonzero, check the logs.",
    ),
    (
        "postroad_events_backfilled_total",
        &[],
        "Events that were copied from other queue nodes to fill gaps in the event history.",
    ),
    (
        "postroad_events_lost_total",
        &[("cause", "`overflow`, `write`, `damage`")],
        "History events that this node lost because its disk was too slow, a write failed or a file was corrupt. They are restored if another replica has them.",
    ),
    (
        "postroad_events_written_total",
        &[],
        "Events that this node added to its event history. Each event is counted on every replica.",
    ),
    (
        "postroad_history_sync_failures_total",
        &[],
        "Syncs of the event history to disk that failed or took more than a second. A crash soon afterwards can leave a gap in the history.",
    ),
    (
        "postroad_lease_requests_total",
        &[(
            "kind",
            "`hello`, `open`, `reattach`, `credit`, `window`, `busy`, `keepalive`, `extend`, `retry`, `limited`, `pool`",
        )],
        "Requests that delivery nodes sent to fetch mail and keep their sessions open, by kind.",
    ),
    (
        "postroad_log_bytes_total",
        &[],
        "Bytes written to the Raft log.",
    ),
    (
        "postroad_peer_dropped_total",
        &[],
        "Raft messages that were dropped because the send buffer for another queue node was full. Raft resends them.",
    ),
    (
        "postroad_peer_refused_total",
        &[],
        "Batches of Raft messages from other queue nodes that this node rejected. This node's log \
         gives the reason.",
    ),
    (
        "postroad_possible_duplicates_total",
        &[("why", "`ambiguous`, `lost attempt`, `stale success`")],
        "Queue items that may be delivered twice: the connection was lost after the end of DATA, the \
         delivery node stopped responding, or it reported success after the queue had taken the \
         item back from it.",
    ),
    (
        "postroad_reports_total",
        &[("kind", "`failed`, `expired`, `delayed`, `relayed`")],
        "Delivery status notifications (DSNs) generated for senders, by kind.",
    ),
    (
        "postroad_postmaster_notices_total",
        &[("outcome", "`queued`, `limited`")],
        "Notices to the postmaster about undeliverable bounces for the relay's own senders. `limited` counts those that exceeded the tenant's hourly limit.",
    ),
    (
        "postroad_reports_undelivered_total",
        &[],
        "Delivery status notifications (DSNs) that could not be delivered, so the sender was not notified. The IDs of the DSN and the original message are logged.",
    ),
    (
        "postroad_scrub_damaged_segments_total",
        &[],
        "Raft log segments in which the periodic integrity check found corruption. Data that is still needed is restored from another replica.",
    ),
    (
        "postroad_scrub_read_bytes_total",
        &[],
        "Bytes of the Raft log read by the periodic integrity check.",
    ),
    (
        "postroad_snapshot_bytes_total",
        &[("direction", "`sent`, `received`")],
        "Bytes of Raft snapshots transferred between replicas.",
    ),
    (
        "postroad_snapshots_total",
        &[(
            "outcome",
            "`sent`, `failed`, `received`, `refused`, `installed`",
        )],
        "Raft snapshots, by outcome.",
    ),
];

/// Name, labels and description of each gauge of a queue node.
pub const GAUGES: &[MetricNameLabelsHelp] = &[
    (
        "postroad_bodies_damaged",
        &[],
        "Corrupt message bodies on this node that have not been restored yet.",
    ),
    (
        "postroad_clock_ignored",
        &[("group", "")],
        "1 while this node's system clock is ignored because it differs from the other queue nodes by more than a minute. Correct the clock (NTP).",
    ),
    (
        "postroad_disk_limit_bytes",
        &[],
        "Disk space that the queue may use, in bytes. Part of it is reserved, so the queue stops accepting new mail before the limit is reached.",
    ),
    (
        "postroad_disk_used_bytes",
        &[],
        "Disk space used by the queue, in bytes.",
    ),
    (
        "postroad_group_leader",
        &[("group", "")],
        "1 while this node is the leader of the Raft group; 0 if it is a former leader.",
    ),
    (
        "postroad_history_bytes",
        &[],
        "Size of the event history on disk, in bytes.",
    ),
    (
        "postroad_history_events",
        &[],
        "Number of events in this node's event history.",
    ),
    (
        "postroad_history_gaps",
        &[],
        "Gaps in this node's event history (ranges of Raft log entries with missing events). A gap remains if no reachable node has the events.",
    ),
    (
        "postroad_history_limit_bytes",
        &[],
        "Disk space that the event history may use, in bytes: the `events.maxShare` fraction of the disk, or less while queued mail needs the space.",
    ),
    (
        "postroad_log_damaged_bodies",
        &[],
        "Message bodies that were found corrupt when this node started and must be fetched from another replica.",
    ),
    (
        "postroad_log_damaged_segments",
        &[],
        "Raft log segments that cannot be freed because they contain an unreadable message body \
         that is still needed.",
    ),
    (
        "postroad_log_dead_bytes",
        &[],
        "Bytes in Raft log segments that are no longer needed and will be freed.",
    ),
    (
        "postroad_log_kept_for_followers_bytes",
        &[],
        "Bytes of the Raft log that are kept only for lagging replicas. Above a limit, those replicas get a snapshot instead.",
    ),
    (
        "postroad_log_live_bytes",
        &[],
        "Bytes in Raft log segments used by message bodies that are still needed.",
    ),
    (
        "postroad_log_live_ratio",
        &[(
            "generation",
            "how many times garbage collection has copied the message bodies in the segment",
        )],
        "Fraction of the data in Raft log segments that is still needed, from 0 to 1.",
    ),
    (
        "postroad_log_pinned_segment_age_seconds",
        &[(
            "reason",
            "`live`, `young`, `collecting`, `damaged`, `no room`, `follower or state`",
        )],
        "Age of the oldest full Raft log segment that has not been freed, by the reason it is \
         kept.",
    ),
    (
        "postroad_queue_items",
        &[("group", ""), ("state", "`waiting`, `leased`, `held`")],
        "Queue items (one message to one destination domain) in each Raft group that this node \
         leads.",
    ),
    (
        "postroad_queue_messages",
        &[("group", "")],
        "Queued messages in each Raft group that this node leads.",
    ),
    (
        "postroad_queue_records",
        &[("group", "")],
        "Stored records (suppression list entries, webhook progress markers, events rejected by \
         webhooks) in each Raft group that this node leads.",
    ),
    (
        "postroad_queue_share_limit_bytes",
        &[("tenant", ""), ("share", SHARES)],
        "Size at which a tenant's share of this node's disk takes no more mail, if no other share \
         changes. 0 while the share is unused.",
    ),
    (
        "postroad_queue_share_used_bytes",
        &[("tenant", ""), ("share", SHARES)],
        "Disk space that a tenant's queued mail takes on this node. Scheduled and held mail also \
         counts in `outbound` or `inbound`.",
    ),
];

/// Name, labels and description of each histogram of a queue node.
pub const HISTOGRAMS: &[MetricNameLabelsHelp] = &[
    (
        "postroad_digest_seconds",
        &[],
        "Time that this node spent computing a checksum of a Raft group's data to compare with \
         the other replicas. Other work waits during this time.",
    ),
    (
        "postroad_log_flush_seconds",
        &[],
        "Time to write a batch to the Raft log and fsync it.",
    ),
];

/// Registers the descriptions with the installed metrics recorder.
pub fn describe_metrics() {
    for (name, _, meaning) in COUNTERS {
        metrics::describe_counter!(*name, *meaning);
    }
    for (name, _, meaning) in GAUGES {
        metrics::describe_gauge!(*name, *meaning);
    }
    for (name, _, meaning) in HISTOGRAMS {
        metrics::describe_histogram!(*name, *meaning);
    }
}
