//! Metric descriptions of a queue node, shown in `/metrics` and `docs/reference/metrics.md`. A test
//! checks that every metric the crate uses is listed here.

/// A metric's name, its labels with their possible values, and its description.
type MetricNameLabelsHelp = (
    &'static str,
    &'static [(&'static str, &'static str)],
    &'static str,
);

/// Counters. Each is initialized to 0 for every label value given in backticks.
pub const COUNTERS: &[MetricNameLabelsHelp] = &[
    (
        "postroad_bodies_damaged_ignored_total",
        &[],
        "Damaged entries of the log that were not queued for repair because too many were waiting.",
    ),
    (
        "postroad_bodies_damaged_total",
        &[],
        "Message bodies that failed their checksum or digest; a damaged copy is never delivered. Not 0: check the disk of this node.",
    ),
    (
        "postroad_bodies_fetched_total",
        &[],
        "Message bodies that were fetched from another replica.",
    ),
    (
        "postroad_bodies_mended_total",
        &[],
        "Damaged message bodies that were restored from another replica.",
    ),
    (
        "postroad_bodies_unreadable_total",
        &[],
        "Messages that were leased and taken back because their body could not be read.",
    ),
    (
        "postroad_bounces_unprocessed_total",
        &[],
        "Bounces that did not count for the suppression list because too many were waiting.",
    ),
    (
        "postroad_collect_copied_bytes_total",
        &[],
        "Octets of message bodies that were copied out of log segments that are mostly free.",
    ),
    (
        "postroad_deadlines_passed_total",
        &[],
        "Delivery attempts that took longer than they may; their delivery node was asked whether it still works on them.",
    ),
    (
        "postroad_digests_differ_total",
        &[("who", "`own`, `other`, `split`")],
        "Comparisons in which replicas of a group had different data: this node's, another node's, or no majority agrees. Not 0: look at the log.",
    ),
    (
        "postroad_events_backfilled_total",
        &[],
        "Events that were copied from other queue nodes to fill gaps in the history.",
    ),
    (
        "postroad_events_lost_total",
        &[("cause", "`overflow`, `write`, `damage`")],
        "Events that this node lost because its disk was too slow, a write failed or a file was damaged. They are copied back if another replica has them.",
    ),
    (
        "postroad_events_written_total",
        &[],
        "Events that this node added to its history. Every replica counts each event.",
    ),
    (
        "postroad_history_sync_failures_total",
        &[],
        "Syncs of the history that failed or took more than a second. A crash soon after one can leave a gap.",
    ),
    (
        "postroad_lease_requests_total",
        &[(
            "kind",
            "`hello`, `open`, `reattach`, `credit`, `window`, `busy`, `keepalive`, `extend`, `retry`, `limited`",
        )],
        "Requests of delivery nodes on their lease streams.",
    ),
    (
        "postroad_log_bytes_total",
        &[],
        "Octets that were written to the log.",
    ),
    (
        "postroad_peer_dropped_total",
        &[],
        "Raft messages that were dropped because too many waited for their connection; Raft repeats them.",
    ),
    (
        "postroad_peer_refused_total",
        &[],
        "Frames of other replicas that were refused.",
    ),
    (
        "postroad_possible_duplicates_total",
        &[("why", "`ambiguous`, `lost attempt`, `stale success`")],
        "Items that may be delivered twice: the connection was lost after the final dot, the delivery node was lost, or its success came after the lease had ended.",
    ),
    (
        "postroad_reports_total",
        &[("kind", "`failed`, `expired`, `delayed`, `relayed`")],
        "Delivery reports to senders.",
    ),
    (
        "postroad_reports_undelivered_total",
        &[],
        "Delivery reports that could not be delivered, so nobody was told of the failure. The log has the ids of the report and of the message.",
    ),
    (
        "postroad_scrub_damaged_segments_total",
        &[],
        "Log segments in which the regular check found damage; what is still needed is restored from another replica.",
    ),
    (
        "postroad_scrub_read_bytes_total",
        &[],
        "Octets of the log that the regular check has read.",
    ),
    (
        "postroad_snapshot_bytes_total",
        &[("direction", "`sent`, `received`")],
        "Octets of snapshots that were transferred between replicas.",
    ),
    (
        "postroad_snapshots_total",
        &[(
            "outcome",
            "`sent`, `failed`, `received`, `refused`, `installed`",
        )],
        "Snapshots of groups.",
    ),
];

/// Name, labels and description of each gauge of a queue node.
pub const GAUGES: &[MetricNameLabelsHelp] = &[
    (
        "postroad_bodies_damaged",
        &[],
        "Damaged message bodies of this node that are not restored yet.",
    ),
    (
        "postroad_clock_ignored",
        &[("group", "")],
        "1 while the wall clock of this node is ignored because it is more than a minute from those of the other queue nodes: set it right (NTP).",
    ),
    (
        "postroad_disk_limit_bytes",
        &[],
        "Octets of disk that the queue may use. Some of them are kept free: new mail is refused before the limit.",
    ),
    (
        "postroad_disk_used_bytes",
        &[],
        "Octets of disk that the queue uses.",
    ),
    (
        "postroad_group_leader",
        &[("group", "")],
        "1 while this node leads the group; 0 after it has led it.",
    ),
    ("postroad_history_bytes", &[], "Octets of history on disk."),
    (
        "postroad_history_events",
        &[],
        "Events in the history of this node.",
    ),
    (
        "postroad_history_gaps",
        &[],
        "Ranges of log entries whose events this node lacks. A gap stays if no reachable node has its events.",
    ),
    (
        "postroad_history_limit_bytes",
        &[],
        "Octets that the history may use: `events.maxShare` of the disk, or less while mail needs the space.",
    ),
    (
        "postroad_log_damaged_bodies",
        &[],
        "Message bodies that were found damaged when this node started, to be fetched from another replica.",
    ),
    (
        "postroad_log_damaged_segments",
        &[],
        "Log segments that cannot be freed because a body in them is needed and cannot be read.",
    ),
    (
        "postroad_log_dead_bytes",
        &[],
        "Octets of log segments that are no longer needed and will be freed.",
    ),
    (
        "postroad_log_kept_for_followers_bytes",
        &[],
        "Octets of the log that are kept only for replicas that lag behind. Above a limit they get a snapshot instead.",
    ),
    (
        "postroad_log_live_bytes",
        &[],
        "Octets of log segments with message bodies that are still needed.",
    ),
    (
        "postroad_log_live_ratio",
        &[("generation", "how often the bodies were copied")],
        "Share of the log segments that is still needed, 0 to 1.",
    ),
    (
        "postroad_log_pinned_segment_age_seconds",
        &[(
            "reason",
            "`live`, `young`, `collecting`, `damaged`, `no room`, `follower or state`",
        )],
        "Age of the oldest full log segment that is kept, by the reason for which it is kept.",
    ),
    (
        "postroad_queue_items",
        &[("group", ""), ("state", "`waiting`, `leased`, `held`")],
        "Items (one message to one destination each) of a group that this node leads.",
    ),
    (
        "postroad_queue_messages",
        &[("group", "")],
        "Messages of a group that this node leads.",
    ),
    (
        "postroad_queue_records",
        &[("group", "")],
        "Records (suppressions, cursors of event sinks, dead letters) of a group that this node leads.",
    ),
];

/// Name, labels and description of each histogram of a queue node.
pub const HISTOGRAMS: &[MetricNameLabelsHelp] = &[
    (
        "postroad_digest_seconds",
        &[],
        "Time for which a digest of a group's data held up other work.",
    ),
    (
        "postroad_log_flush_seconds",
        &[],
        "Time to write a batch to the log and fsync it.",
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
