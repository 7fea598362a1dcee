//! Metric descriptions for delivery nodes, shown in `/metrics` and `docs/reference/metrics.md`. A
//! test checks that every metric the crate uses is listed here.

/// A metric's name, labels (with their values, if few) and description.
type MetricNameLabelsHelp = (
    &'static str,
    &'static [(&'static str, &'static str)],
    &'static str,
);

const PROVIDER_LABEL: (&str, &str) = ("provider", "a known provider, or a smart host");

const TLS_POLICY_LABEL: (&str, &str) = ("policy", "`dane`, `mta_sts`, `mta_sts_testing`");

/// Counters. Each is initialized to 0 for every label value given in backticks.
pub const COUNTERS: &[MetricNameLabelsHelp] = &[
    (
        "postroad_feedback_events_total",
        &[("kind", "`late_bounce`, `complained`")],
        "Late bounces and complaints that were recorded, one for each recipient.",
    ),
    (
        "postroad_feedback_messages_total",
        &[(
            "outcome",
            "`recorded`, `repeated`, `unmatched`, `not_recorded`, `other`, `forged`, `no_complaint`, `expired`, `sender_unknown`",
        )],
        "Messages to signed return paths and feedback loop addresses, counted at each attempt. The last four outcomes discard the message.",
    ),
    (
        "postroad_return_paths_total",
        &[(
            "outcome",
            "`signed`, `history_off`, `old_format`, `no_key`, `too_old`, `too_long`",
        )],
        "Transactions from domains with `outbound.returnPath`. With any outcome but `signed`, the message kept its own return path.",
    ),
    (
        "postroad_ambiguous_recipients_total",
        &[],
        "Recipients whose connection was lost after the final dot: they may get the message twice.",
    ),
    (
        "postroad_bodies_damaged_total",
        &[],
        "Message bodies that do not have the digest with which they were accepted; they are not delivered. Not 0: check the disks of the queue nodes.",
    ),
    (
        "postroad_connections_failed_total",
        &[],
        "Connections to next hops that failed.",
    ),
    (
        "postroad_connections_total",
        &[],
        "Connections to next hops that were made.",
    ),
    (
        "postroad_dead_sites_total",
        &[],
        "Times that deliveries to a destination were paused because none of its hosts could be reached.",
    ),
    (
        "postroad_delivery_chunking_failed_total",
        &[],
        "Transactions in which BDAT failed. The host gets DATA for a day.",
    ),
    (
        "postroad_delivery_clear_fallbacks_total",
        &[],
        "Connections that were made again without TLS because the handshake with the next hop failed.",
    ),
    (
        "postroad_delivery_tls_downgrades_total",
        &[],
        "Connections in clear to hosts that had TLS before and no longer offer STARTTLS. The log names the hosts.",
    ),
    (
        "postroad_delivery_tls_failed_total",
        &[],
        "TLS handshakes with next hops that failed.",
    ),
    (
        "postroad_delivery_tls_sessions_total",
        &[("version", "`TLSv1.2`, `TLSv1.3`")],
        "Connections to next hops under TLS.",
    ),
    (
        "postroad_delivery_tls_unsupported_total",
        &[("host", "the first hundred by name, then `(others)`")],
        "TLS handshakes with next hops that share no version or cipher with Postroad.",
    ),
    (
        "postroad_lease_sessions_ended_total",
        &[],
        "Lease sessions that the queue ended.",
    ),
    (
        "postroad_lease_sessions_fenced_total",
        &[],
        "Lease sessions for which this node stopped sending, because the queue had not answered for 20 seconds.",
    ),
    (
        "postroad_messages_converted_total",
        &[],
        "Messages that were converted to seven bits or shorter lines, before they were signed or because a next hop needed it. docs/conversion.md says what changes.",
    ),
    (
        "postroad_messages_unsigned_total",
        &[(
            "reason",
            "`header`, `no_author`, `several_authors`, `other_domain`, `no_key`",
        )],
        "Messages that a client with the right to send brought and that leave without a DKIM signature; the log says why. Not counted where no domain has DKIM.",
    ),
    (
        "postroad_mta_sts_fetches_total",
        &[("result", "`fetched`, `no_answer`, `faulty`")],
        "Requests for MTA-STS policies. After a failure the previous policy holds until it expires.",
    ),
    (
        "postroad_mta_sts_store_failures_total",
        &[("operation", "`read`, `write`")],
        "MTA-STS policies that could not be read from the queue or stored there. The node goes by what it has fetched itself.",
    ),
    (
        "postroad_recipients_total",
        &[("verdict", "`delivered`, `deferred`, `failed`")],
        "Recipients of delivery attempts, by the result.",
    ),
    (
        "postroad_reply_rules_total",
        &[
            ("provider", "a known provider or a smart host, else other"),
            ("rule", "the rule's name"),
        ],
        "Replies of next hops that matched a reply rule (docs/pacing.md).",
    ),
    (
        "postroad_settles_total",
        &[("outcome", "`applied`, `already_terminal`, `fenced`")],
        "Results that were reported to the queue, by its answer: taken, known before, or refused because the lease had ended.",
    ),
    (
        "postroad_setup_refusals_total",
        &[("code", "reply code; `0` without a reply")],
        "Refusals of next hops that are about this relay's own set-up (a password, TLS, its name, relaying). The mail waits: docs/next-hop-replies.md says what to correct.",
    ),
    (
        "postroad_signatures_missing_total",
        &[],
        "Messages that should have been signed and for which there was no DKIM key.",
    ),
    (
        "postroad_signatures_total",
        &[("algorithm", "`rsa`, `ed25519`")],
        "DKIM signatures that were made.",
    ),
    (
        "postroad_smart_host_logins_failed_total",
        &[("reason", "`refused`, `no_secret`, `no_token`")],
        "Connections to smart hosts that did not come about because there was no login: the host refused it, its Secret is not there, or its token endpoint gave no token. The mail waits, and goes when the Secret is corrected.",
    ),
    (
        "postroad_suppression_lookups_total",
        &[("result", "`suppressed`, `clear`, `unknown`")],
        "Recipients that were looked up in the queue's suppression list. With `unknown` the queue did not answer, and the recipient was deferred.",
    ),
    (
        "postroad_tls_policy_failed_total",
        &[TLS_POLICY_LABEL],
        "Times that an MX host did not meet its domain's TLS policy. Except in the mode testing it got no mail: docs/outbound-tls.md says what to do.",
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
        "Items that this node has leased.",
    ),
    (
        "postroad_provider_connections",
        &[PROVIDER_LABEL],
        "This node's connections to a provider.",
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
        "1 for the constraint that holds back this node's mail for a provider, as `postroad why` names it.",
    ),
    (
        "postroad_provider_constraint_source",
        &[
            PROVIDER_LABEL,
            ("set_by", "a field, a reply rule or a command"),
        ],
        "1 for what has set that constraint.",
    ),
    (
        "postroad_provider_constraint_remaining_seconds",
        &[PROVIDER_LABEL],
        "Time until that constraint ends by itself; 0 if it does not.",
    ),
    (
        "postroad_provider_drain_seconds",
        &[PROVIDER_LABEL],
        "Estimated time until no mail waits for a provider; +Inf while no rate is known. Take the maximum over the nodes.",
    ),
    (
        "postroad_provider_waiting_items",
        &[PROVIDER_LABEL],
        "Items that wait for a provider in the whole queue, as this node last heard: an estimate that lags by up to ten minutes during a pause. Take the maximum over the nodes.",
    ),
    (
        "postroad_signing_keys_unusable",
        &[],
        "DKIM keys that cannot be read from their files or unsealed; the log says why. The previous key of the same selector goes on signing.",
    ),
];

/// Histograms of a delivery node.
pub const HISTOGRAMS: &[MetricNameLabelsHelp] = &[(
    "postroad_attempt_seconds",
    &[],
    "Time of a delivery attempt, from its start to its last result.",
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
