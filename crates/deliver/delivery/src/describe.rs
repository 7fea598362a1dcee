//! Metric descriptions for delivery nodes, shown in `/metrics` and `docs/reference/metrics.md`. A
//! test checks that every metric the crate uses is listed here.

/// A metric's name, labels (with their values, if few) and description.
type MetricNameLabelsHelp = (
    &'static str,
    &'static [(&'static str, &'static str)],
    &'static str,
);

const PROVIDER_LABEL: (&str, &str) = (
    "provider",
    "the name of a mailbox provider, such as gmail, \
 or of a smart host",
);

const SOURCE_LABEL: (&str, &str) = ("source", "an address in egress.sources");

const WARM_UP_LABELS: &[(&str, &str)] = &[
    ("source", "an address in egress.sources that has warmUp"),
    ("provider", "the name of a mailbox provider, or other"),
];

const TLS_POLICY_LABEL: (&str, &str) = ("policy", "`dane`, `mta_sts`, `mta_sts_testing`");

/// Counters. Each is initialized to 0 for every label value given in backticks.
pub const COUNTERS: &[MetricNameLabelsHelp] = &[
    (
        "postroad_feedback_events_total",
        &[("kind", "`late_bounce`, `complained`")],
        "Complaints, and bounces that arrived after the next hop had accepted the message, \
         counted per recipient.",
    ),
    (
        "postroad_feedback_messages_total",
        &[(
            "outcome",
            "`recorded`, `repeated`, `unmatched`, `not_recorded`, `other`, `forged`, `no_complaint`, `expired`, `sender_unknown`",
        )],
        "Incoming messages (normally bounces and complaints) addressed to this relay's signed \
         return paths or feedback loop addresses, counted each time one is processed. The \
         message is discarded if the outcome is `forged`, `no_complaint`, `expired` or \
         `sender_unknown`.",
    ),
    (
        "postroad_return_paths_total",
        &[(
            "outcome",
            "`signed`, `history_off`, `old_format`, `no_key`, `too_old`, `too_long`",
        )],
        "Outgoing SMTP transactions for domains that set `outbound.returnPath`. The outcome \
         `signed` means that Postroad replaced the envelope sender with its own signed bounce \
         address; any other outcome is the reason why it did not.",
    ),
    (
        "postroad_unsubscribe_links_total",
        &[(
            "outcome",
            "`added`, `own_fields`, `own_signature`, `bad_header`, `bad_address`, `old_format`",
        )],
        "Delivery attempts for the classes in `outbound.unsubscribe`. The outcome `added` counts \
         each recipient's unsubscribe link; any other outcome is the reason why there was none.",
    ),
    (
        "postroad_ambiguous_recipients_total",
        &[],
        "Recipients whose connection was lost after the end of data and before the reply. They \
         may receive the message twice.",
    ),
    (
        "postroad_bodies_damaged_total",
        &[],
        "Message bodies whose digest no longer matches the one recorded on acceptance. These messages are not delivered. If above 0, check the disks of the queue nodes.",
    ),
    (
        "postroad_connections_failed_total",
        &[],
        "Failed connections to next hops.",
    ),
    (
        "postroad_connections_total",
        &[],
        "Connections established to next hops.",
    ),
    (
        "postroad_dead_sites_total",
        &[],
        "Number of times that delivery to a destination was paused because all of its hosts were unreachable.",
    ),
    (
        "postroad_source_address_failovers_total",
        &[SOURCE_LABEL],
        "Delivery attempts that continued from another source address, because this one was \
         rejected, throttled or could not reach the host.",
    ),
    (
        "postroad_delivery_chunking_failed_total",
        &[],
        "SMTP transactions in which BDAT failed. DATA is then used with that host for one day.",
    ),
    (
        "postroad_delivery_clear_fallbacks_total",
        &[],
        "Connections retried in plaintext because the TLS handshake with the next hop failed.",
    ),
    (
        "postroad_delivery_send_ahead_failed_total",
        &[],
        "SMTP transactions that failed after an envelope was pipelined behind the end of a \
         message. That host then gets one message at a time for up to one day.",
    ),
    (
        "postroad_delivery_tls_downgrades_total",
        &[],
        "Plaintext connections to hosts that previously supported TLS but no longer offer STARTTLS. The hosts are logged.",
    ),
    (
        "postroad_delivery_tls_failed_total",
        &[],
        "Failed TLS handshakes with next hops.",
    ),
    (
        "postroad_delivery_tls_sessions_total",
        &[("version", "`TLSv1.2`, `TLSv1.3`")],
        "TLS sessions established with next hops.",
    ),
    (
        "postroad_delivery_tls_unsupported_total",
        &[("host", "the first 100 hostnames, then `(others)`")],
        "TLS handshakes that failed because the next hop has no TLS version or cipher in common \
         with Postroad.",
    ),
    (
        "postroad_lease_sessions_ended_total",
        &[],
        "Number of times that a queue shard ended this delivery node's session for fetching mail. \
         The node gets no mail from that shard until it reconnects, which it does automatically.",
    ),
    (
        "postroad_lease_sessions_fenced_total",
        &[],
        "Number of times that this node stopped delivering a shard's mail because the shard did \
         not respond for 20 seconds.",
    ),
    (
        "postroad_arc_seals_total",
        &[(
            "outcome",
            "`sealed`, `no_key`, `not_verified`, `chain`, `header`",
        )],
        "Forwarded messages of domains that add ARC seals. With any outcome but `sealed`, the \
         message is sent without a seal and the reason is logged.",
    ),
    (
        "postroad_messages_converted_total",
        &[],
        "Messages converted to 7-bit encoding or shorter lines, either before signing or because a next hop required it. See docs/design/conversion.md for details.",
    ),
    (
        "postroad_messages_unsigned_total",
        &[(
            "reason",
            "`header`, `no_author`, `several_authors`, `other_domain`, `no_key`",
        )],
        "Messages from authorized clients that were sent without a DKIM signature. The reason is logged. Not counted if no domain has DKIM configured.",
    ),
    (
        "postroad_mta_sts_fetches_total",
        &[("result", "`fetched`, `no_answer`, `faulty`")],
        "MTA-STS policy fetches. After a failed fetch, the previous policy applies until it expires.",
    ),
    (
        "postroad_mta_sts_store_failures_total",
        &[("operation", "`read`, `write`")],
        "Failures to read an MTA-STS policy from the queue or to store one there. The node then uses the policy that it fetched itself.",
    ),
    (
        "postroad_recipients_total",
        &[("verdict", "`delivered`, `deferred`, `failed`")],
        "Results of delivery attempts (delivered, deferred or failed), counted once per recipient \
         and attempt.",
    ),
    (
        "postroad_reply_rules_total",
        &[
            (
                "provider",
                "the name of a mailbox provider or smart host; for all remaining servers, the \
                 word other",
            ),
            ("rule", "the rule's name"),
        ],
        "Replies from next hops that matched a reply rule (docs/guides/rate-limits.md).",
    ),
    (
        "postroad_settles_total",
        &[("outcome", "`applied`, `already_terminal`, `fenced`")],
        "Delivery results reported to the queue, by outcome: applied, already recorded, or \
         rejected because the queue item was no longer assigned to this node.",
    ),
    (
        "postroad_setup_refusals_total",
        &[("code", "SMTP reply code, or `0` if there was no reply")],
        "Rejections by next hops caused by this relay's configuration (password, TLS, hostname or relay permission). The mail stays queued. See docs/reference/next-hop-replies.md for what to correct.",
    ),
    (
        "postroad_signatures_missing_total",
        &[],
        "Messages that should have been signed but had no usable DKIM key.",
    ),
    (
        "postroad_signatures_total",
        &[("algorithm", "`rsa`, `ed25519`")],
        "DKIM signatures created.",
    ),
    (
        "postroad_smart_host_logins_failed_total",
        &[("reason", "`refused`, `no_secret`, `no_token`")],
        "Failed smart host logins: the host rejected the login, the Secret is missing, or the token endpoint returned no token. The mail stays queued and is sent once the Secret is corrected.",
    ),
    (
        "postroad_suppression_lookups_total",
        &[("result", "`suppressed`, `clear`, `unknown`")],
        "Recipients looked up in the suppression list. `unknown` means that the queue did not respond and the recipient was deferred.",
    ),
    (
        "postroad_tls_policy_failed_total",
        &[TLS_POLICY_LABEL],
        "Number of times that an MX host did not meet its domain's TLS policy. Unless the policy is in testing mode, no mail was sent to that host. See docs/guides/outbound-tls.md for what to do.",
    ),
    (
        "postroad_tls_policy_passed_total",
        &[TLS_POLICY_LABEL],
        "Connections to MX hosts that met their domain's TLS policy.",
    ),
];

/// Gauges of a delivery node.
pub const GAUGES: &[MetricNameLabelsHelp] = &[
    (
        "postroad_delivery_open_connections",
        &[],
        "Open connections to next hops.",
    ),
    (
        "postroad_delivery_leased_items",
        &[],
        "Queue items currently assigned (leased) to this node for delivery.",
    ),
    (
        "postroad_delivery_load_ratio",
        &[],
        "Busy connections of this node as a fraction of `limits.connections`, or of \
         `limits.connectionsPerSite` for its busiest next hop if that is higher. The latter \
         counts only connections that deliver a message at least every five seconds.",
    ),
    (
        "postroad_delivery_sendable_items",
        &[],
        "Leased items that wait only for this node's own connection limits, so that another node \
         could send them. Mail is not counted if it waits for a cluster-wide limit or a pause, or \
         for a host that is down, very slow or refusing most mail.",
    ),
    (
        "postroad_source_address_down",
        &[SOURCE_LABEL],
        "1 while this node cannot bind to a source address or use its gateway, and 0 otherwise. \
         Absent until the node has tried the address.",
    ),
    (
        "postroad_provider_connections",
        &[PROVIDER_LABEL],
        "Open connections from this node to a provider.",
    ),
    (
        "postroad_warm_up_allowance_recipients",
        WARM_UP_LABELS,
        "Recipients that a new source address may send to a provider in any 24 hours, from all \
         nodes together. 0 once the warm-up is complete.",
    ),
    (
        "postroad_warm_up_used_recipients",
        WARM_UP_LABELS,
        "Recipients that count against the warm-up allowance, from all nodes together.",
    ),
    (
        "postroad_warm_up_held_by_deferrals",
        WARM_UP_LABELS,
        "1 if the last day of a warm-up did not raise the allowance, because the provider deferred \
         or blocked too many recipients.",
    ),
    (
        "postroad_provider_constraint",
        &[
            PROVIDER_LABEL,
            (
                "kind",
                "`paused`, `provider_pause`, `hosts_down`, `no_allocator`, `slowed_down`, `rate`, `connections`",
            ),
        ],
        "1 while this node's mail to a provider is delayed. The `kind` label shows the type of \
         limit, pause or outage; `postroad why` has the details.",
    ),
    (
        "postroad_provider_constraint_source",
        &[
            PROVIDER_LABEL,
            (
                "set_by",
                "the configuration field, reply rule or command that caused the delay",
            ),
        ],
        "1 while this node's mail to a provider is delayed. The `set_by` label shows the setting, \
         reply rule or command that causes the delay.",
    ),
    (
        "postroad_provider_constraint_remaining_seconds",
        &[PROVIDER_LABEL],
        "Time until the limit or pause that delays mail to a provider expires, or 0 if it does not \
         expire.",
    ),
    (
        "postroad_provider_drain_seconds",
        &[PROVIDER_LABEL],
        "Estimated time to deliver all mail queued for a provider, or +Inf if the delivery rate is unknown. Use the maximum across nodes.",
    ),
    (
        "postroad_provider_waiting_items",
        &[PROVIDER_LABEL],
        "Estimated number of items queued for a provider in the whole cluster, as last reported to this node. Can lag by up to ten minutes while \
         delivery to the provider is paused. Use the maximum across nodes.",
    ),
    (
        "postroad_signing_keys_unusable",
        &[],
        "DKIM keys that could not be read from their files or decrypted. The reason is logged. Signing continues with the previous key of the same selector.",
    ),
];

/// Histograms of a delivery node.
pub const HISTOGRAMS: &[MetricNameLabelsHelp] = &[(
    "postroad_attempt_seconds",
    &[],
    "Duration of a delivery attempt, from its start to its last result.",
)];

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

/// Reports how many DKIM keys cannot be used, for a caller that loads the keys itself.
pub fn report_unusable_keys(count: usize) {
    metrics::gauge!("postroad_signing_keys_unusable").set(count as f64);
}
