//! Logging, metrics, traces and the panic hook.

mod log_bridge;
mod redaction;

use std::fmt;

use message::{AddressDetail, escape};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use settings::{Command, LogFormat, Logs};
use terminal::Failure;
use tracing::subscriber::set_global_default;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::{MakeVisitor, RecordFields, VisitOutput};
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};

use crate::describe::{CPU_SECONDS, Metric, OLDER_NAMES};
use redaction::{RedactingJsonWriter, RedactingVisitor, Redaction};

/// Log filter for nodes, unless `POSTROAD_LOG` is set. Hides verbose logs from libraries.
const NODE_LOG_FILTER: &str =
    "info,raft=warn,hickory_resolver=warn,hickory_net=warn,fjall=warn,lsm_tree=warn,rustls=error";
/// Log filter for `dev`, whose logs are interleaved with its user-facing output.
const DEV_LOG_FILTER: &str = "warn,rustls=error";
/// Log filter for commands, which print their result on standard output.
const COMMAND_LOG_FILTER: &str = "error";
/// Bucket bounds of all duration histograms, in seconds. They range from an append on a fast disk
/// to a slow next hop.
const SECONDS_BUCKETS: [f64; 16] = [
    0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0, 60.0,
    300.0,
];
/// Bucket bounds of all size histograms, in bytes.
const BYTES_BUCKETS: [f64; 8] = [
    1024.0, 4096.0, 16384.0, 65536.0, 262144.0, 1048576.0, 10485760.0, 52428800.0,
];

/// Sets up logging to standard error and installs a hook that logs panics.
pub fn init_logging(logs: &Logs, command: &Command) {
    let default = match command {
        Command::Dev(_) => DEV_LOG_FILTER,
        _ if command.runs_a_node() => NODE_LOG_FILTER,
        _ => COMMAND_LOG_FILTER,
    };
    let (filter, parse_error) = match std::env::var("POSTROAD_LOG") {
        Ok(text) => match EnvFilter::try_new(with_parts(&text)) {
            Ok(filter) => (filter, None),
            Err(error) => (EnvFilter::new(default), Some(error)),
        },
        Err(_) => (EnvFilter::new(default), None),
    };
    let redaction = Redaction::for_command(command);
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr);
    // Fails only if a subscriber is already set, and nothing in this program sets one earlier.
    let _ = match logs.log_format {
        LogFormat::Text => {
            let is_terminal = std::io::IsTerminal::is_terminal(&std::io::stderr());
            set_global_default(
                builder
                    .with_ansi(is_terminal)
                    .fmt_fields(EscapingFieldFormatter(redaction))
                    .finish(),
            )
        }
        LogFormat::Json => {
            let builder = builder.with_writer(move || {
                RedactingJsonWriter(
                    escape::EscapingWriter(std::io::stderr()),
                    redaction.detail(),
                )
            });
            set_global_default(builder.json().flatten_event(true).finish())
        }
    };
    log_bridge::install();
    if let Some(error) = parse_error {
        tracing::warn!(%error, "ignoring invalid POSTROAD_LOG; expected a filter such as info,delivery=debug");
    }
    log_panics();
}

/// Formats text log fields as usual and then escapes them, because they can contain network input.
struct EscapingFieldFormatter(Redaction);

impl<'w> FormatFields<'w> for EscapingFieldFormatter {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut text = String::new();
        let mut visitor = DefaultFields::new().make_visitor(Writer::new(&mut text));
        match self.0.detail() {
            AddressDetail::Full => fields.record(&mut visitor),
            detail => fields.record(&mut RedactingVisitor(&mut visitor, detail)),
        }
        visitor.finish()?;
        writer.write_str(&escape::log_fields(&text))
    }
}

/// Maps a crate name that may appear in a log filter to the log targets (crates or modules) that
/// now contain its code.
const PARTS: &[(&str, &[&str])] = &[
    ("history", &["queue_node::history_service"]),
    ("history_service", &["queue_node::history_service"]),
    ("proto", &["rpc"]),
    ("delivery", &["lease", "net::http"]),
    ("verify", &["auth"]),
    ("tls_client", &["net::tls"]),
    ("spool", &["leader", "queue_node", "replica", "wal"]),
];

/// The log targets of modules that earlier releases had in this crate, and their present targets.
const MOVED_MODULES: &[(&str, &str)] = &[
    ("postroad::config_watch", "config::config_watch"),
    ("postroad::resource_dir", "config::resource_dir"),
    ("postroad::first_start", "data_dir"),
    ("postroad::permissions", "data_dir::permissions"),
    ("postroad::spool", "local_spool"),
    ("postroad::reputation", "reputation"),
];

/// Returns the present target of the moved module's logs that a directive for `name` selects.
fn moved_target(name: &str, (old, new): (&str, &str)) -> Option<String> {
    match name.strip_prefix(old) {
        Some(submodule) => Some(format!("{new}{submodule}")),
        None => (!name.is_empty() && old.starts_with(name)).then(|| new.to_owned()),
    }
}

/// Expands each log filter directive to the log targets that `PARTS` and `MOVED_MODULES` list for
/// its name. Longer names and explicit directives come later and take precedence.
fn with_parts(filter: &str) -> String {
    let mut all: Vec<String> = Vec::new();
    let mut directives: Vec<&str> = filter.split(',').collect();
    directives.sort_by_key(|it| it.split('=').next().map(|name| name.trim().len()));
    for directive in directives {
        let (name, level) = match directive.split_once('=') {
            Some((name, level)) => (name.trim(), format!("={level}")),
            None => (directive.trim(), String::new()),
        };
        let parts = PARTS.iter().filter(|(whole, _)| *whole == name);
        let parts = parts.flat_map(|(_, parts)| parts.iter());
        all.extend(parts.map(|part| format!("{part}{level}")));
        let moved = MOVED_MODULES
            .iter()
            .filter_map(|it| moved_target(name, *it));
        all.extend(moved.map(|target| format!("{target}{level}")));
    }
    all.push(filter.to_owned());
    all.join(",")
}

/// Installs a hook that logs each panic as an ordinary log line, so log collectors receive it.
fn log_panics() {
    std::panic::set_hook(Box::new(|panic| {
        let text = panic.payload_as_str().unwrap_or("(no panic message)");
        let place = panic.location().map(ToString::to_string);
        let thread = std::thread::current();
        tracing::error!(
            thread = thread.name(),
            place,
            backtrace = %std::backtrace::Backtrace::capture(),
            "panic (this is a bug in postroad): {}", keys::redact_keys(text)
        );
    }));
}

/// Starts exporting traces, if the command handles mail and the `OTEL_*` variables ask for it. An
/// invalid variable does not stop the node, because it may be meant for other programs.
pub fn start_traces(command: &Command) -> Option<otel::Exporter> {
    let service = match command {
        Command::Dev(_) | Command::Up(_) => "postroad",
        Command::Edge(_) => "postroad-edge",
        Command::Queue(_) if command.runs_a_node() => "postroad-queue",
        Command::Delivery(_) => "postroad-delivery",
        _ => return None,
    };
    let system = rustix::system::uname();
    let process = otel::Process {
        service,
        version: env!("CARGO_PKG_VERSION"),
        host: &system.nodename().to_string_lossy(),
    };
    otel::start(process).unwrap_or_else(|error| {
        tracing::error!(%error, "OpenTelemetry traces are off; fix the cause and restart");
        None
    })
}

/// Installs the metrics recorder and initializes the counters of this process's roles to 0. Call it
/// before recording any metric.
pub fn start_metrics(counters: &[&[Metric]]) -> Result<PrometheusHandle, Failure> {
    let handle = PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".into()), &SECONDS_BUCKETS)
        .and_then(|builder| {
            builder.set_buckets_for_metric(Matcher::Suffix("_bytes".into()), &BYTES_BUCKETS)
        })
        .and_then(|builder| builder.install_recorder())
        .map_err(|error| Failure::Failed(format!("failed to initialize metrics: {error}")))?;
    crate::describe::describe_metrics();
    otel::describe_metrics();
    rpc::describe_metrics();
    edge::describe_metrics();
    queue_node::describe_metrics();
    delivery::describe_metrics();
    webhook::describe_metrics();
    init_counters_to_zero(otel::COUNTERS);
    init_counters_to_zero(rpc::COUNTERS);
    counters.iter().copied().for_each(init_counters_to_zero);
    metrics::gauge!("postroad_build_info", "version" => env!("CARGO_PKG_VERSION")).set(1.0);
    Ok(handle)
}

/// Initializes counters to 0. Otherwise `rate()` and `increase()` would miss the first event of a
/// series.
fn init_counters_to_zero(counters: &[Metric]) {
    for &(name, labels, _) in counters {
        match *labels {
            [] => metrics::counter!(name).increment(0),
            [(label, values)] => {
                for value in values.split('`').skip(1).step_by(2) {
                    let labels = vec![metrics::Label::new(label, value)];
                    metrics::counter!(name, labels).increment(0);
                }
            }
            // Counters with several labels are skipped, because the metric table does not list
            // which label combinations occur.
            _ => {}
        }
    }
}

/// Renders the response body of `/metrics`.
pub fn render_metrics(handle: &PrometheusHandle) -> String {
    record_process_metrics();
    let mut text = handle.render();
    let older = legacy_gauge_aliases(&text);
    text.push_str(&older);
    if let Some(seconds) = process_cpu_seconds() {
        let (name, _, meaning) = CPU_SECONDS;
        text += &format!("# HELP {name} {meaning}\n# TYPE {name} counter\n{name} {seconds}\n");
    }
    text
}

/// Returns copies of the renamed gauges in `text` under their legacy names.
fn legacy_gauge_aliases(text: &str) -> String {
    let mut copies = String::new();
    for (name, older) in OLDER_NAMES {
        let samples = text.lines().filter_map(|line| line.strip_prefix(*name));
        let samples = samples.filter(|rest| rest.starts_with(['{', ' ']));
        for (number, rest) in samples.enumerate() {
            if number == 0 {
                copies += &format!("# HELP {older} Older name of {name}.\n# TYPE {older} gauge\n");
            }
            copies += &format!("{older}{rest}\n");
        }
    }
    copies
}

/// Records this process's memory and open files from `/proc`, under the standard Prometheus names.
fn record_process_metrics() {
    let pages = std::fs::read_to_string("/proc/self/statm").ok();
    let resident = pages.as_deref().and_then(|text| parse_nth_number(text, 1));
    if let Some(pages) = resident {
        metrics::gauge!("process_resident_memory_bytes")
            .set((pages * rustix::param::page_size() as u64) as f64);
    }
    if let Ok(files) = std::fs::read_dir("/proc/self/fd") {
        metrics::gauge!("process_open_fds").set(files.count() as f64);
    }
}

fn process_cpu_seconds() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The command name can contain anything. It is followed by the state and then numbers
    // (proc(5)). The CPU times are the 12th and 13th of those fields.
    let rest = stat.rsplit_once(") ").map_or("", |(_, rest)| rest);
    let (user, system) = (parse_nth_number(rest, 11)?, parse_nth_number(rest, 12)?);
    let ticks = rustix::param::clock_ticks_per_second().max(1) as f64;
    Some((user + system) as f64 / ticks)
}

fn parse_nth_number(text: &str, position: usize) -> Option<u64> {
    text.split_ascii_whitespace().nth(position)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scrape_has_zeroed_counters_gauge_aliases_and_cpu_counter() {
        let recorder = PrometheusBuilder::new().build_recorder();
        let text = metrics::with_local_recorder(&recorder, || {
            init_counters_to_zero(edge::COUNTERS);
            metrics::gauge!("postroad_config_rejected", "role" => "edge").set(2.0);
            metrics::gauge!("postroad_config_rejected", "role" => "queue").set(0.0);
            metrics::gauge!("postroad_secrets_unusable").set(3.0);
            render_metrics(&recorder.handle())
        });
        for wanted in [
            "postroad_sessions_total 0",
            "postroad_accepted_messages_total{outcome=\"full\"} 0",
            "postroad_config_rejected{role=\"edge\"} 2",
            "postroad_config_rejected_count{role=\"edge\"} 2",
            "postroad_secrets_unusable_count 3",
            "# TYPE postroad_config_rejected_count gauge",
            "# TYPE process_cpu_seconds_total counter",
        ] {
            let found = text.lines().filter(|line| *line == wanted).count();
            assert_eq!(found, 1, "{wanted} in:\n{text}");
        }
    }

    #[test]
    fn log_filter_applies_to_split_out_crates() {
        let filter = |text| with_parts(text);
        assert_eq!(filter("info"), "info");
        assert_eq!(
            filter("info, delivery=debug"),
            "lease=debug,net::http=debug,info, delivery=debug"
        );
        // An explicit `lease=warn` comes after the expanded `lease=debug`, so it takes precedence.
        assert_eq!(
            filter("delivery=debug,lease=warn"),
            "lease=debug,net::http=debug,delivery=debug,lease=warn"
        );
        assert!(EnvFilter::try_new(filter("delivery")).is_ok());
    }

    #[test]
    fn old_crate_names_enable_the_logs_of_their_successors() {
        macro_rules! assert_enables {
            ($name:literal, $target:literal) => {
                for (filter, expected) in [("warn", false), (concat!("warn,", $name, "=debug"), true)] {
                    let subscriber = tracing_subscriber::fmt()
                        .with_env_filter(with_parts(filter))
                        .finish();
                    let enabled = tracing::subscriber::with_default(subscriber, || {
                        tracing::enabled!(target: $target, tracing::Level::DEBUG)
                    });
                    assert_eq!(enabled, expected, "{filter}: {}", $target);
                }
            };
        }
        assert_enables!("tls_client", "net::tls::store");
        assert_enables!("delivery", "net::http::proxy");
        assert_enables!("history", "queue_node::history_service");
        assert_enables!("history_service", "queue_node::history_service");
        assert_enables!("proto", "rpc::client");
        assert_enables!("spool", "wal");
        assert_enables!("postroad::spool", "local_spool");
        assert_enables!("postroad", "config::config_watch");
        assert_enables!("postroad::resource_dir", "config::resource_dir::socket");
        assert_enables!(
            "postroad::resource_dir::socket",
            "config::resource_dir::socket"
        );
        assert_enables!(
            "postroad::resource_dir=debug,postroad=warn,x",
            "config::resource_dir"
        );
    }
}
