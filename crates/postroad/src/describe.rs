//! Metrics of every process. `/metrics` and `docs/reference/metrics.md` show these texts. A test
//! checks that every metric used by the crate is listed here.

/// A metric's name, labels (with their values, if there are few) and description.
pub type Metric = (
    &'static str,
    &'static [(&'static str, &'static str)],
    &'static str,
);

const SENDER_LABELS: &[(&str, &str)] = &[
    ("tenant", ""),
    ("kind", "`account`, `domain`"),
    ("sender", "user name or domain"),
];

/// Process-wide gauges.
pub const GAUGES: &[Metric] = &[
    (
        "postroad_block_list_unusable",
        &[("list", "zone of the block list")],
        "On queue nodes, 1 while a list of `blockListChecks` does not answer or fails its test lookups. The log has the reason.",
    ),
    (
        "postroad_block_listed",
        &[
            ("list", "zone of the block list"),
            ("subject", "IP address or domain"),
        ],
        "On queue nodes, 1 while an address or domain of the relay is on a list of `blockListChecks`, and 0 afterwards.",
    ),
    (
        "postroad_build_info",
        &[("version", "")],
        "Always 1. The `version` label is the Postroad version.",
    ),
    (
        "postroad_config_rejected",
        &[("role", "role of the node")],
        "Number of configuration resources that this node rejected. Their previous versions stay in effect. `postroad config status` lists them.",
    ),
    (
        "postroad_config_revision",
        &[("role", "role of the node")],
        "Revision of the configuration that is in effect.",
    ),
    (
        "postroad_config_unusable",
        &[("path", "path of the configuration directory")],
        "1 while the node's configuration directory (`-f`, `--pool`) cannot be used. The log has the reason. The previous configuration stays in effect.",
    ),
    (
        "postroad_secrets_unusable",
        &[],
        "Number of secrets in the configuration directory (`-f`) that a resource references but that cannot be used. The log has the reason. The previous values stay in effect.",
    ),
    (
        "postroad_sender_bounce_ratio",
        SENDER_LABELS,
        "Fraction of a sender's recipients in the last 24 hours whose address or domain does not exist. Needs `spec.reputation` of the RelayCluster. One queue node exports the `postroad_sender_` metrics; on the others they are absent or 0.",
    ),
    (
        "postroad_sender_complaint_ratio",
        SENDER_LABELS,
        "Fraction of a sender's recipients in the last 24 hours who reported the mail as spam.",
    ),
    (
        "postroad_sender_held",
        SENDER_LABELS,
        "1 while a sender's new mail is held because of its bounce or complaint rate.",
    ),
    (
        "postroad_sender_over_threshold",
        SENDER_LABELS,
        "1 while a sender's bounce or complaint rate is above its threshold. `postroad reputation list` shows which.",
    ),
    (
        "postroad_spool_messages",
        &[("state", "`waiting`, `refused`")],
        "Messages from `sendmail` in the spool directory (`--spool`). `refused`: the relay does not accept them, and retries only after `sendmail -q` or a configuration change, until it gives up. `mailq` shows the reason.",
    ),
    (
        "postroad_spool_oldest_message_age_seconds",
        &[],
        "Age of the oldest message in the spool directory (`--spool`), or 0 if it is empty.",
    ),
    ("process_open_fds", &[], "Open file descriptors."),
    (
        "process_resident_memory_bytes",
        &[],
        "Resident memory size of the process, in bytes.",
    ),
];

/// The process CPU time metric. It is a fractional counter, which the metrics recorder cannot
/// represent, so `telemetry::render_metrics` writes it.
pub const CPU_SECONDS: Metric = (
    "process_cpu_seconds_total",
    &[],
    "Total CPU time used by the process, in seconds.",
);

/// Gauges that are also exported under a legacy name, as `(name, legacy name)`. The legacy names
/// end in `_count`, which Prometheus reserves for histograms.
pub const OLDER_NAMES: &[(&str, &str)] = &[
    (
        "postroad_certificates_flawed",
        "postroad_certificates_flawed_count",
    ),
    (
        "postroad_certificates_unusable",
        "postroad_certificates_unusable_count",
    ),
    ("postroad_config_rejected", "postroad_config_rejected_count"),
    ("postroad_config_unusable", "postroad_config_unusable_count"),
    (
        "postroad_delivery_open_connections",
        "postroad_delivery_connections_count",
    ),
    (
        "postroad_delivery_leased_items",
        "postroad_items_in_hand_count",
    ),
    ("postroad_queue_items", "postroad_queue_items_count"),
    ("postroad_queue_messages", "postroad_queue_messages_count"),
    (
        "postroad_secrets_unusable",
        "postroad_secrets_unusable_count",
    ),
    ("postroad_open_sessions", "postroad_sessions_count"),
    (
        "postroad_signing_keys_unusable",
        "postroad_signing_keys_unusable_count",
    ),
];

/// Registers the metric descriptions with the installed recorder.
pub fn describe_metrics() {
    for (name, _, help) in GAUGES {
        metrics::describe_gauge!(*name, *help);
    }
}
