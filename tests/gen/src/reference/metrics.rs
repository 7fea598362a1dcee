//! Generates the metrics reference from the tables that also supply the `/metrics` help texts.

use super::{markdown_table, page_header, sort_rows_by_name};

/// Name, labels with their values, and description of each metric of one type.
type MetricDescriptions = &'static [(
    &'static str,
    &'static [(&'static str, &'static str)],
    &'static str,
)];

/// The metrics of one crate.
struct CrateMetrics {
    /// The component that exports the metrics, as shown on the page.
    component: &'static str,
    /// Source directories that record the metrics.
    #[cfg_attr(not(test), allow(dead_code, reason = "a test reads its sources"))]
    paths: &'static [&'static str],
    /// The metrics by type. The type name is also the name of the recording macro.
    types: &'static [(&'static str, MetricDescriptions)],
}

#[allow(dead_code, reason = "nothing is counted here")]
#[path = "../../../../crates/deliver/delivery/src/describe.rs"]
mod delivery;
#[allow(dead_code, reason = "nothing is counted here")]
#[path = "../../../../crates/accept/edge/src/describe.rs"]
mod edge;
#[allow(dead_code, reason = "nothing is counted here")]
#[path = "../../../../operator/src/describe.rs"]
mod operator;
#[allow(dead_code, reason = "nothing is counted here")]
#[path = "../../../../crates/cluster/otel/src/describe.rs"]
mod otel;
#[allow(dead_code, reason = "nothing is counted here")]
#[path = "../../../../crates/postroad/src/describe.rs"]
mod postroad;
#[allow(dead_code, reason = "nothing is counted here")]
#[path = "../../../../crates/queue/node/src/describe.rs"]
mod queue_node;
#[allow(dead_code, reason = "nothing is counted here")]
#[path = "../../../../crates/cluster/rpc/src/describe.rs"]
mod rpc;
#[allow(dead_code, reason = "nothing is counted here")]
#[path = "../../../../crates/deliver/webhook/src/describe.rs"]
mod webhook;

const METRICS_BY_CRATE: &[CrateMetrics] = &[
    CrateMetrics {
        component: "delivery",
        paths: &[
            "crates/deliver/delivery/src",
            "crates/deliver/lease/src",
            "crates/deliver/feedback/src",
        ],
        types: &[
            ("counter", delivery::COUNTERS),
            ("gauge", delivery::GAUGES),
            ("histogram", delivery::HISTOGRAMS),
        ],
    },
    CrateMetrics {
        component: "delivery",
        paths: &["crates/deliver/webhook/src"],
        types: &[("counter", webhook::COUNTERS), ("gauge", webhook::GAUGES)],
    },
    CrateMetrics {
        component: "edge",
        paths: &["crates/accept/edge/src"],
        types: &[
            ("counter", edge::COUNTERS),
            ("gauge", edge::GAUGES),
            ("histogram", edge::HISTOGRAMS),
        ],
    },
    CrateMetrics {
        component: "queue",
        paths: &[
            "crates/queue/leader/src",
            "crates/queue/node/src",
            "crates/queue/replica/src",
            "crates/queue/wal/src",
        ],
        types: &[
            ("counter", queue_node::COUNTERS),
            ("gauge", queue_node::GAUGES),
            ("histogram", queue_node::HISTOGRAMS),
        ],
    },
    CrateMetrics {
        component: "all nodes",
        paths: &[
            "crates/process/config/src",
            "crates/accept/spool/src",
            "crates/cluster/reputation/src",
            "crates/postroad/src",
        ],
        types: &[
            ("counter", &[postroad::CPU_SECONDS]),
            ("gauge", postroad::GAUGES),
        ],
    },
    CrateMetrics {
        component: "all nodes",
        paths: &["crates/cluster/rpc/src"],
        types: &[("counter", rpc::COUNTERS), ("gauge", rpc::GAUGES)],
    },
    CrateMetrics {
        component: "all nodes",
        paths: &["crates/cluster/otel/src"],
        types: &[("counter", otel::COUNTERS)],
    },
    CrateMetrics {
        component: "operator",
        paths: &["operator/src"],
        types: &[("counter", operator::COUNTERS), ("gauge", operator::GAUGES)],
    },
];

pub fn render_page() -> String {
    let mut page = page_header(
        "`describe.rs` of each crate",
        "Metrics",
        "Every process serves Prometheus metrics at `/metrics` on the `--admin-listen` address. \
         `postroad up` serves the edge, queue and delivery metrics. [Alerts](alerts.md) lists the \
         alerts\nbased on them. Each histogram has three series: `_bucket`, `_sum` and `_count`. \
         Counters are initialized to 0 for every listed label value.",
    );
    let mut rows = Vec::new();
    for source in METRICS_BY_CRATE {
        for (kind, metrics) in source.types {
            for (name, labels, meaning) in *metrics {
                let labels = labels.iter().map(|(label, values)| {
                    if values.is_empty() {
                        format!("`{label}`")
                    } else {
                        format!("`{label}`: {values}")
                    }
                });
                rows.push(vec![
                    format!("`{name}`"),
                    source.component.to_owned(),
                    (*kind).to_owned(),
                    unit_of_metric(name).to_owned(),
                    labels.collect::<Vec<_>>().join("<br>"),
                    (*meaning).to_owned(),
                ]);
            }
        }
    }
    sort_rows_by_name(&mut rows);
    page += &markdown_table(
        &["metric", "of", "type", "unit", "labels", "meaning"],
        &rows,
    );
    page += "\n## Older names\n\nThese gauges are exported under both names, with the same labels and values.\n";
    let names = postroad::OLDER_NAMES.iter();
    let rows: Vec<_> = names
        .map(|(name, older)| vec![format!("`{name}`"), format!("`{older}`")])
        .collect();
    page += &markdown_table(&["metric", "older name"], &rows);
    page
}

/// Returns a metric's unit, derived from its name suffix.
fn unit_of_metric(name: &str) -> &'static str {
    const UNIT_BY_NAME_SUFFIX: [(&str, &str); 7] = [
        ("_timestamp_seconds", "seconds since 1970"),
        ("_cpu_seconds_total", "seconds"),
        ("_seconds", "seconds"),
        ("_bytes", "bytes"),
        ("_bytes_total", "bytes"),
        ("_ratio", "0 to 1"),
        ("", "number"),
    ];
    let unit = UNIT_BY_NAME_SUFFIX
        .iter()
        .find(|(ending, _)| name.ends_with(ending));
    unit.map_or("", |(_, unit)| unit)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;
    use std::path::Path;

    use super::*;

    /// Appends all source files under `directory`, except `describe.rs`, to `into`.
    fn append_source_files(directory: &Path, into: &mut String) {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                append_source_files(&path, into);
            } else if !path.ends_with("describe.rs") {
                into.push_str(&fs::read_to_string(path).unwrap());
            }
        }
    }

    /// Returns the text up to the parenthesis that closes an already open one.
    fn macro_arguments(text: &str) -> &str {
        let mut depth = 1;
        let end = text.find(|c| {
            depth += i32::from(c == '(') - i32::from(c == ')');
            depth == 0
        });
        &text[..end.unwrap_or(text.len())]
    }

    #[test]
    fn metric_name_suffixes_match_their_types() {
        let mut gauges = BTreeSet::new();
        for &(kind, metrics) in METRICS_BY_CRATE.iter().flat_map(|source| source.types) {
            for &(name, ..) in metrics {
                let suffix = name.rsplit('_').next().unwrap();
                let fits = match kind {
                    "counter" => suffix == "total",
                    "histogram" => ["seconds", "bytes"].contains(&suffix),
                    _ => !["total", "count", "sum", "bucket"].contains(&suffix),
                };
                assert!(fits, "the {kind} {name} must not end in _{suffix}");
                gauges.extend((kind == "gauge").then_some(name));
            }
        }
        for (name, older) in postroad::OLDER_NAMES {
            assert!(gauges.contains(name), "{older} copies no gauge");
        }
    }

    #[test]
    fn metric_tables_match_recorded_names_types_and_labels() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2);
        let mut wrong = Vec::new();
        for CrateMetrics {
            component: of,
            paths,
            types,
        } in METRICS_BY_CRATE
        {
            let mut text = String::new();
            for path in *paths {
                append_source_files(&root.unwrap().join(path), &mut text);
            }
            // The CPU time metric is recorded without a macro, so the source scan below would not
            // find it.
            let mut counted = BTreeSet::from([postroad::CPU_SECONDS.0]);
            for kind in ["counter", "gauge", "histogram"] {
                for call in text
                    .split(&format!("{kind}!("))
                    .skip(1)
                    .map(macro_arguments)
                {
                    let Some((name, rest)) = call
                        .trim()
                        .strip_prefix('"')
                        .and_then(|call| call.split_once('"'))
                    else {
                        continue;
                    };
                    counted.insert(name);
                    let metrics = types.iter().find(|(known, _)| *known == kind);
                    let row = metrics.and_then(|(_, all)| all.iter().find(|row| row.0 == name));
                    let Some((_, labels, _)) = row else {
                        wrong.push(format!("{of}: the {kind} {name} is not in describe.rs"));
                        continue;
                    };
                    let known: BTreeSet<&str> = labels.iter().map(|(label, _)| *label).collect();
                    let used = rest
                        .split("=>")
                        .filter_map(|before| before.rsplit('"').nth(1));
                    let used: BTreeSet<&str> = used.take(rest.matches("=>").count()).collect();
                    // Labels passed as a single value cannot be checked here.
                    if used != known && !rest.contains("&labels") && !rest.contains("labels(") {
                        wrong.push(format!(
                            "{of}: {name} has the labels {used:?}, not {known:?}"
                        ));
                    }
                }
            }
            let rows = types.iter().flat_map(|(_, metrics)| *metrics);
            let unused = rows.filter(|row| !counted.contains(row.0));
            wrong.extend(unused.map(|row| format!("{of}: nothing counts {}", row.0)));
        }
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    }
}
