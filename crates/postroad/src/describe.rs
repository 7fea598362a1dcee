//! Metrics of every process. `/metrics` and `docs/reference/metrics.md` show these texts. A test
//! checks that every metric used by the crate is listed here.

/// A metric's name, labels (with their values, if there are few) and description.
pub type Metric = (
    &'static str,
    &'static [(&'static str, &'static str)],
    &'static str,
);

/// Process-wide gauges.
pub const GAUGES: &[Metric] = &[
    (
        "postroad_build_info",
        &[("version", "")],
        "Always 1; the label is the version of the program.",
    ),
    (
        "postroad_config_rejected",
        &[("role", "role of the node")],
        "Documents of the declared configuration that this node cannot use; their previous versions are kept. `postroad config status` names them.",
    ),
    (
        "postroad_config_revision",
        &[("role", "role of the node")],
        "Revision of the declared configuration that is in effect.",
    ),
    (
        "postroad_config_unusable",
        &[("path", "the directory")],
        "1 on any node while its directory of resources (`-f`, `--pool`) cannot be used; the log says why. The previous configuration is kept.",
    ),
    (
        "postroad_secrets_unusable",
        &[],
        "Passwords beside the resources (`-f`) that a resource names and that cannot be used; the log says why. What was there before goes on.",
    ),
    ("process_open_fds", &[], "Open file descriptors."),
    (
        "process_resident_memory_bytes",
        &[],
        "Memory of the process that is not swapped out.",
    ),
];

/// The process CPU time metric. It is a fractional counter, which the metrics recorder cannot
/// represent, so `telemetry::render_metrics` writes it.
pub const CPU_SECONDS: Metric = (
    "process_cpu_seconds_total",
    &[],
    "Processor time that the process has used.",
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
