//! Edge metric descriptions for `/metrics` and `docs/reference/metrics.md`. A test checks that
//! every metric the crate uses is listed.

/// A metric's name, labels (with their values, if few) and description.
type MetricNameLabelsHelp = (
    &'static str,
    &'static [(&'static str, &'static str)],
    &'static str,
);

/// Counter descriptions. Each counter is initialized to 0 for every label value that its
/// description lists in backticks.
pub const COUNTERS: &[MetricNameLabelsHelp] = &[
    (
        "postroad_accepted_messages_total",
        &[(
            "outcome",
            "`queued`, or why not: `author`, `limit`, `dmarc`, `milter`, `discarded`, `memory`, `full`, `unreachable`, `unknown`, `stale`, `upload_gone`, `conflict`, `invalid`, `error`",
        )],
        "Messages that clients sent completely. `queued`: the client got 250. `author`: the account may not send from an address in the From or Sender field. `limit`: mail with the null sender exceeded a limit of its tenant. `dmarc`: refused by the policy of the author's domain. `milter`: refused or deferred by a milter, or because one failed. `discarded`: the client got 250, and a milter had the message dropped. `memory`: there was no room to hold it for a milter, or to hold its header. `unknown`: the queue did not answer, and the connection was closed without a reply.",
    ),
    (
        "postroad_block_list_lookups_total",
        &[
            ("list", "zone in the EdgePool, without a key"),
            ("answer", "`listed`, `not_listed`, `unanswered`, `broken`"),
        ],
        "Client addresses that were looked up in a DNS block list. `broken`: the list failed its control or answered with an error code. That and `unanswered` refuse nobody; the log says why.",
    ),
    (
        "postroad_forged_results_total",
        &[],
        "`Authentication-Results` fields that were removed from incoming mail because they carried this relay's id.",
    ),
    (
        "postroad_logins_total",
        &[(
            "outcome",
            "`accepted`, or why not: `unknown_username`, `wrong_password`, `wrong_token`, `suspended`, `wrong_network`, `unavailable`",
        )],
        "Logins that clients tried. The log has a line for each that failed.",
    ),
    (
        "postroad_memory_waits_total",
        &[],
        "Times that a session had to wait because the node holds as much mail in memory as it may.",
    ),
    (
        "postroad_milter_verdicts_total",
        &[
            ("milter", "name in the EdgePool"),
            (
                "verdict",
                "`accept`, `hold`, `reject`, `defer`, `discard`, `failed`",
            ),
        ],
        "Messages that were handed to a milter. `failed`: it gave no usable answer in time, and its `onFailure` decided.",
    ),
    (
        "postroad_proxy_headers_missing_total",
        &[],
        "Connections from trusted proxies that were closed because no PROXY protocol header came; the log says what came instead.",
    ),
    (
        "postroad_recipients_asked_total",
        &[("answer", "`taken`, `refused`, `unanswered`")],
        "Questions to mail servers of domains with `recipients: {mode: CallForward}` whether they have a recipient. `unanswered`: mail to it is taken; the log says why.",
    ),
    (
        "postroad_refused_recipients_total",
        &[("code", "reply code, such as `550`")],
        "RCPT commands that were refused.",
    ),
    (
        "postroad_refused_sessions_total",
        &[("limit", "`total`, `source`")],
        "SMTP sessions that were refused because a limit of connections was reached: that of the node or that of one client address.",
    ),
    ("postroad_sessions_total", &[], "SMTP sessions that began."),
    (
        "postroad_tls_handshakes_failed_total",
        &[],
        "TLS handshakes with SMTP clients that failed or took too long.",
    ),
    (
        "postroad_tls_sessions_total",
        &[("version", "`TLSv1.2`, `TLSv1.3`")],
        "SMTP sessions under TLS.",
    ),
    (
        "postroad_verification_results_total",
        &[
            ("method", "`spf`, `dkim`, `dmarc`"),
            (
                "result",
                "`pass`, `fail`, `softfail`, `neutral`, `none`, `policy`, `temperror`, `permerror`",
            ),
        ],
        "Results of verification, one a message and method: of several signatures the best, of several authors the worst. Many `temperror` mean that name servers do not answer, or that clients' addresses are hidden.",
    ),
];

/// Gauge descriptions.
pub const GAUGES: &[MetricNameLabelsHelp] = &[
    (
        "postroad_certificate_expiry_timestamp_seconds",
        &[("certificate", "name in the directory")],
        "Time when a certificate for clients expires; 0 when it is no longer used.",
    ),
    (
        "postroad_certificates_flawed",
        &[],
        "Certificates in use that clients may refuse: expired, not valid yet, or without the certificate of their CA. The log names them.",
    ),
    (
        "postroad_certificates_unusable",
        &[],
        "Certificates whose files cannot be used; the log says why. The previous certificate of the same name is kept.",
    ),
    ("postroad_open_sessions", &[], "Open SMTP sessions."),
];

/// Histogram descriptions.
pub const HISTOGRAMS: &[MetricNameLabelsHelp] = &[
    (
        "postroad_append_seconds",
        &[],
        "Time from the end of a message to the answer of the queue, without verification and milters.",
    ),
    (
        "postroad_milter_seconds",
        &[("milter", "name in the EdgePool")],
        "Time that a milter took for a message.",
    ),
    (
        "postroad_verification_seconds",
        &[],
        "Time that a message waited at its end for the results of verification.",
    ),
];

/// Registers the descriptions with the installed metrics recorder.
pub fn describe_metrics() {
    for (name, _, description) in COUNTERS {
        metrics::describe_counter!(*name, *description);
    }
    for (name, _, description) in GAUGES {
        metrics::describe_gauge!(*name, *description);
    }
    for (name, _, description) in HISTOGRAMS {
        metrics::describe_histogram!(*name, *description);
    }
}
