//! OpenTelemetry traces across real edge, queue and delivery nodes.

mod collector;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::Duration;

use collector::FakeCollector;
use harness::child::{Process, run};
use harness::needs::has_programs;
use harness::process::api::{ApiConnection, ApiRequest};
use harness::process::client::SmtpClientConnection;
use harness::process::cluster::ApiAccess;
use harness::process::{Cluster, ClusterSpec, FakeNextHop, FinalDotVerdict};
use harness::program::program;
use harness::wait::eventually;
use serde_json::Value;

const RECIPIENT: &str = "private-name@d0.test";
const SENDER_SPAN_ID: &str = "00f067aa0ba902b7";
/// The message that the next hop defers.
const DEFERRED: u64 = 5;
/// Each span of a message with its service and its parent.
const SPANS: [(&str, &str, Option<&str>); 5] = [
    ("accept", "postroad-edge", None),
    ("append", "postroad-queue", Some("accept")),
    ("lease", "postroad-delivery", Some("accept")),
    ("deliver", "postroad-delivery", Some("lease")),
    ("settle", "postroad-delivery", Some("lease")),
];

struct TracedRelay {
    cluster: Cluster,
    api: ApiAccess,
    next_hop: FakeNextHop,
}

fn trace_id(number: u64) -> String {
    format!("4bf92f3577b34da6{number:016x}")
}

fn traceparent(number: u64, flags: &str) -> String {
    format!("00-{}-{SENDER_SPAN_ID}-{flags}", trace_id(number))
}

fn content(number: u64, traceparent: &str) -> String {
    let from = ApiAccess::SENDER;
    format!(
        "From: {from}\r\nX-Id: {number}\r\nSubject: private-subject\r\n\
         Traceparent:\r\n {traceparent}\r\n\r\nprivate-body\r\n"
    )
}

impl TracedRelay {
    async fn start(collector: SocketAddr, env: &[(&'static str, &str)]) -> TracedRelay {
        let verdict = |number| match number {
            DEFERRED => FinalDotVerdict::Defer,
            _ => FinalDotVerdict::Accept,
        };
        let next_hop = FakeNextHop::start_with_verdicts(Box::new(verdict), Duration::ZERO);
        let next_hop = next_hop.await.unwrap();
        let spec = ClusterSpec {
            queues: 1,
            edges: 1,
            deliveries: 1,
            shards: 1,
            ..ClusterSpec::with_default_nodes(&[("d0.test", next_hop.port)])
        };
        let mut cluster = Cluster::new_unstarted(spec).unwrap();
        let endpoint = format!("http://{collector}");
        let common = [
            ("OTEL_EXPORTER_OTLP_ENDPOINT", &*endpoint),
            ("OTEL_BSP_SCHEDULE_DELAY", "100"),
            ("POSTROAD_LOG_ADDRESSES", "domain"),
        ];
        let all = common.iter().chain(env);
        cluster.node_env = all.map(|(name, value)| (*name, (*value).into())).collect();
        let api = cluster.declare_api(program().unwrap()).unwrap();
        let names = cluster.node_names_with_prefix("");
        cluster.start_nodes(&names).await.unwrap();
        api.wait_until_listening().await.unwrap();
        TracedRelay {
            cluster,
            api,
            next_hop,
        }
    }

    async fn log_in(&self) -> SmtpClientConnection {
        let mut client = connect(self.api.submission).await;
        let login = client.log_in(&self.api.username, &self.api.password);
        login.await.unwrap();
        client
    }
}

async fn connect(address: SocketAddr) -> SmtpClientConnection {
    SmtpClientConnection::open(address).await.unwrap().unwrap()
}

async fn send(client: &mut SmtpClientConnection, number: u64, flags: &str) -> String {
    let content = content(number, &traceparent(number, flags));
    let sent = client.send_message(ApiAccess::SENDER, RECIPIENT, content.as_bytes(), || ());
    sent.await.unwrap().unwrap()
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn attribute<'a>(owner: &'a Value, key: &str) -> &'a str {
    let found = list(&owner["attributes"]).find(|one| one["key"] == key);
    let value = &found.unwrap_or_else(|| panic!("no {key} in {owner}"))["value"];
    let text = value["stringValue"].as_str().or(value["intValue"].as_str());
    text.unwrap()
}

/// Returns the spans of OTLP JSON requests by trace ID and name, each with its `service` added.
fn traces(requests: &[Value]) -> BTreeMap<String, BTreeMap<String, Value>> {
    let mut traces: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
    for group in requests.iter().flat_map(|it| list(&it["resourceSpans"])) {
        let spans = list(&group["scopeSpans"]).flat_map(|scope| list(&scope["spans"]));
        for mut span in spans.cloned() {
            span["service"] = attribute(&group["resource"], "service.name").into();
            let [id, name] = ["traceId", "name"].map(|key| span[key].as_str().unwrap().to_owned());
            // An edge repeats an append that the queue refused, for example just after its start.
            if name == "append" && attribute(&span, "postroad.outcome") != "created" {
                continue;
            }
            traces.entry(id).or_default().entry(name).or_insert(span);
        }
    }
    traces
}

fn assert_complete(trace: &BTreeMap<String, Value>, queue_id: &str, sender_span_id: &str) {
    let text = |span: &Value, key: &str| span[key].as_str().unwrap_or_default().to_owned();
    for (name, service, parent) in SPANS {
        let span = &trace[name];
        let parent = parent.map(|parent| text(&trace[parent], "spanId"));
        let parent = parent.as_deref().unwrap_or(sender_span_id);
        assert_eq!(text(span, "parentSpanId"), parent, "{span}");
        assert_eq!(span["service"], service, "{span}");
        let [start, end] = ["startTimeUnixNano", "endTimeUnixNano"]
            .map(|key| text(span, key).parse::<u64>().unwrap());
        assert!(0 < start && start <= end, "{span}");
    }
    for (name, key, expected) in [
        ("accept", "postroad.id", queue_id),
        ("accept", "postroad.to", "*@d0.test"),
        ("accept", "postroad.recipients", "1"),
        ("append", "postroad.outcome", "created"),
        ("append", "postroad.shard", "0"),
        ("lease", "postroad.id", queue_id),
        ("deliver", "server.address", "127.0.0.1"),
        ("settle", "postroad.outcome", "applied"),
    ] {
        assert_eq!(attribute(&trace[name], key), expected, "{key} of {name}");
    }
}

/// Sends mail in every way that affects a trace, and checks what `requests` has received.
async fn check_traces(relay: &TracedRelay, requests: impl Fn() -> Vec<Value>) {
    let mut submitter = relay.log_in().await;
    send(&mut submitter, 1, "00").await;
    let by_smtp = send(&mut submitter, 2, "01").await;
    // The request's context takes precedence over the message's.
    let message = content(3, &traceparent(99, "01"));
    let request = ApiRequest::raw(ApiAccess::SENDER, RECIPIENT, message.into());
    let http = ApiConnection::open(relay.api.edges[0], &relay.api.key).await;
    let request = request.with_traceparent(traceparent(3, "01"));
    let by_http = http.unwrap().send(request).await.unwrap().unwrap();
    let mut stranger = connect(([127, 0, 0, 1], relay.cluster.edges[0]).into()).await;
    let inbound = send(&mut stranger, 4, "01").await;
    let deferred = send(&mut submitter, DEFERRED, "01").await;

    eventually("four complete traces", async || {
        let all = traces(&requests());
        let complete = all.values().filter(|trace| trace.len() == SPANS.len());
        complete.count() >= 4 && relay.next_hop.distinct_message_count() == 4
    })
    .await;
    let requests = requests();
    let mut traces = traces(&requests);
    for (number, queue_id) in [(2, by_smtp), (3, by_http), (DEFERRED, deferred)] {
        let trace = traces.remove(&trace_id(number)).expect("a continued trace");
        assert_complete(&trace, &queue_id, SENDER_SPAN_ID);
        let deliver = &trace["deliver"];
        let event = &deliver["events"][0];
        let is_deferred = number == DEFERRED;
        assert_eq!(deliver["status"]["code"] == 2, is_deferred, "{deliver}");
        assert_eq!(event["name"] == "deferred", is_deferred, "{deliver}");
        let code = if is_deferred { "451" } else { "250" };
        let reply = attribute(event, "postroad.reply");
        assert!(reply.starts_with(code), "{deliver}");
    }
    // The unsampled message has no trace. The inbound message starts a new trace instead of joining
    // the one that its sender named.
    let ids: BTreeSet<_> = traces.keys().collect();
    assert!(ids.len() == 1 && !ids.contains(&trace_id(4)), "{ids:?}");
    assert_complete(traces.values().next().unwrap(), &inbound, "");
    let exported = Value::from(requests).to_string();
    assert!(!exported.contains("private-"), "{exported}");
    assert!(!exported.contains(ApiAccess::SENDER), "{exported}");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_trace_follows_a_message_and_a_stalled_collector_stops_no_mail() {
    let (collector, address) = FakeCollector::start().await;
    let env = [
        ("OTEL_EXPORTER_OTLP_HEADERS", "X-Key=a%20b"),
        ("OTEL_BSP_MAX_QUEUE_SIZE", "16"),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "0"),
        ("OTEL_BSP_EXPORT_TIMEOUT", "0"),
    ];
    let mut relay = TracedRelay::start(address, &env).await;
    check_traces(&relay, || collector.requests.lock().clone()).await;

    // The exporters now wait forever, and these messages overflow the queue of each.
    collector.is_stalled.store(true, Ordering::SeqCst);
    let mut submitter = relay.log_in().await;
    for number in 100..140 {
        send(&mut submitter, number, "01").await;
    }
    let arrived = async || relay.next_hop.distinct_message_count() == 44;
    eventually("all mail", arrived).await;
    for node in relay.cluster.node_names_with_prefix("") {
        eventually("dropped spans", async || {
            let metrics = relay.cluster.scrape_metrics(&node).await.unwrap();
            let series = "postroad_otel_spans_total{outcome=\"dropped\"} ";
            let dropped = metrics.lines().find_map(|line| line.strip_prefix(series));
            dropped.unwrap() != "0"
        })
        .await;
    }
    drop(submitter);
    relay.cluster.terminate("edge-1").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Go, and builds the OpenTelemetry Collector's receiver on first use"]
async fn the_collectors_own_receiver_gets_the_traces() {
    let skipped = std::env::var("POSTROAD_SKIP_CLIENTS").unwrap_or_default();
    if skipped.split_whitespace().any(|language| language == "go") {
        return eprintln!("skipped: needs Go (POSTROAD_SKIP_CLIENTS)");
    }
    if !has_programs(&["go"]) {
        return;
    }
    let build = Path::new(env!("CARGO_MANIFEST_DIR")).join("otlp-receiver/build");
    let program = run(&mut Command::new(build)).unwrap();
    let address = SocketAddr::from(([127, 0, 0, 1], free_port::free_port().unwrap()));
    let folder = tempfile::tempdir().unwrap();
    let output = folder.path().join("requests.jsonl");
    let mut command = Command::new(program.trim_end());
    command.arg(address.to_string());
    command.stdout(File::create(&output).unwrap());
    let _receiver = Process::start("the OTLP receiver", &mut command).unwrap();
    let listens = async || tokio::net::TcpStream::connect(address).await.is_ok();
    eventually("the receiver", listens).await;

    let relay = TracedRelay::start(address, &[("OTEL_EXPORTER_OTLP_COMPRESSION", "gzip")]).await;
    check_traces(&relay, || {
        // The last line may be incomplete.
        let text = fs::read_to_string(&output).unwrap();
        let lines = text.lines().map(serde_json::from_str);
        lines.map_while(Result::ok).collect()
    })
    .await;
}
