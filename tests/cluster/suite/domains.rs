//! Measures how soon one RelayDomain takes effect, and the time, operator memory and API requests
//! needed for many domains with DKIM keys.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use harness::kubernetes::KubernetesCluster;
use harness::process::pick_by_test_size;
use harness::wait::{check_time_limit, hang_timeout};
use serde_json::json;

use crate::operator;
use crate::relay::{POD_STARTUP_TIMEOUT, Relay};
use crate::smtp;
use crate::traffic::wait_until_accepted;

/// The operator's memory limit in the chart, in KiB. A thousand domains need far less.
const RSS_KIB_MAX: u64 = 256 << 10;
/// Number of domains that are created one at a time.
const SEQUENTIAL_DOMAIN_COUNT: usize = 5;
/// Limit on the median time from a new domain's watch event until every ready node has the domain.
const MAX_MEDIAN_LATENCY: Duration = Duration::from_secs(1);
/// Limit on the operator's API requests for one new domain with two DKIM keys.
const REQUESTS_PER_DOMAIN_MAX: f64 = 15.0;
/// The writes that a domain needs: a Secret, a DkimKey and a status for each key, and its own
/// status. A lower count means that the measurement is broken.
const REQUESTS_PER_DOMAIN_MIN: f64 = 7.0;
/// Time for the reconciles that follow a change to finish.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// Time over which an idle operator's requests are counted: one resync interval of a queue pool.
const IDLE_SAMPLE_TIME: Duration = Duration::from_secs(15);
/// Spec fragment for a domain whose mail is signed.
const SIGNED_DOMAIN_SPEC: &str = ", outbound: {networks: [10.0.0.0/8]}";
/// JSONPath of the status of a domain's `Programmed` condition.
const PROGRAMMED_STATUS_PATH: &str = "{.status.conditions[?(@.type=='Programmed')].status}";

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn many_domains_reach_every_edge_and_are_rejected_after_deletion() {
    crate::run_in_own_namespace("many", |cluster| {
        create_and_delete_domains(&Relay::install_or_reset(cluster)?)
    });
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn a_new_domain_costs_the_operator_few_requests() {
    crate::run_in_own_namespace("many", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        admit_test_namespace(&relay)?;
        cluster.kubectl_apply(&domain_manifest("first", ""))?;
        wait_until_accepted(&relay, "anybody@first.many.test")?;
        sleep(SETTLE_TIME);
        let idle_start = operator_request_count(cluster)?;
        sleep(IDLE_SAMPLE_TIME);
        let (before, start) = (operator_request_count(cluster)?, Instant::now());
        let idle_rate = (before - idle_start) / IDLE_SAMPLE_TIME.as_secs_f64();

        let count = pick_by_test_size(30, 1000);
        cluster.kubectl_apply(&signed_domain_manifests(count))?;
        let path = format!(
            "{{range .items[*]}}{PROGRAMMED_STATUS_PATH} \
             {{.status.dnsRecords[*].purpose}}{{\"\\n\"}}{{end}}"
        );
        let timeout = pick_by_test_size(POD_STARTUP_TIMEOUT, 4 * POD_STARTUP_TIMEOUT);
        relay.poll_until_ok(
            "every domain is in effect and shows two keys",
            timeout,
            || {
                let seen = cluster.get_jsonpath("many", "relaydomains", &path)?;
                let done = seen.matches("True DKIM DKIM").count();
                ensure!(done == count, "{done} of {count}");
                Ok(())
            },
        )?;
        sleep(SETTLE_TIME);
        let total = operator_request_count(cluster)? - before;
        let idle = idle_rate * start.elapsed().as_secs_f64();
        let each = (total - idle) / count as f64;
        eprintln!(
            "{count} domains: {total:.0} requests by the operator in {:?}, of which it makes \
             {idle:.0} when idle; {each:.1} for each domain",
            start.elapsed()
        );
        ensure!(
            (REQUESTS_PER_DOMAIN_MIN..=REQUESTS_PER_DOMAIN_MAX).contains(&each),
            "{each:.1} requests for each domain"
        );
        // Wait for the deletion, because the next test may create the same namespace.
        cluster.kubectl(&["delete", "namespace", "many"]).map(drop)
    });
}

/// Creates the namespace of the test domains, and lets the relay accept them without verification.
fn admit_test_namespace(relay: &Relay<'_>) -> Result<()> {
    let open = json!({
        "allowedNamespaces": {"from": "All"}, "domainOwnership": "Trust", "networks": ["10.0.0.0/8"],
    });
    relay.patch_spec("relaycluster", &json!({"access": open}))?;
    let namespace = "apiVersion: v1\nkind: Namespace\nmetadata: {name: many}\n";
    relay.cluster.kubectl_apply(namespace)?;
    Ok(())
}

/// Creates many RelayDomains, prints the time and operator memory that this takes, and deletes
/// them.
pub fn create_and_delete_domains(relay: &Relay<'_>) -> Result<()> {
    let cluster = relay.cluster;
    admit_test_namespace(relay)?;
    create_domains_sequentially(relay)?;
    create_domains_in_bulk(relay, pick_by_test_size(100, 1000))?;
    let gone = Instant::now();
    cluster.kubectl(&["delete", "namespace", "many"])?;
    for pod in relay.pod_names("edgepool")? {
        relay.poll_until_ok("no edge takes mail to them", hang_timeout(), || {
            let edge = relay.edge_pod_address(&pod)?;
            let answer = smtp::probe_rcpt_reply(edge, "a@origin.test", "anybody@d0.many.test")?;
            ensure!(answer.starts_with("550"), "{pod}: {answer}");
            Ok(())
        })?;
    }
    eprintln!("all refused again {:?} later", gone.elapsed());
    Ok(())
}

/// Returns a RelayDomain manifest with `more` appended to its spec.
fn domain_manifest(name: &str, more: &str) -> String {
    format!(
        "---\napiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: {name}, namespace: many}}\nspec: \
         {{clusterRef: {{name: postroad, namespace: mail}}, domain: {name}.many.test, inbound: {{targets: [{{host: mx.test}}]}}{more}}}\n"
    )
}

fn signed_domain_manifests(count: usize) -> String {
    (0..count)
        .map(|number| domain_manifest(&format!("d{number}"), SIGNED_DOMAIN_SPEC))
        .collect()
}

/// Measures the time from the watch event to `Programmed`, which means that every ready node has
/// the domain.
fn create_domains_sequentially(relay: &Relay<'_>) -> Result<()> {
    let watch = RelayDomainWatch::start(relay.cluster)?;
    let mut all = Vec::new();
    for number in 0..SEQUENTIAL_DOMAIN_COUNT {
        let name = format!("one{number}");
        relay.cluster.kubectl_apply(&domain_manifest(&name, ""))?;
        let seen = watch.wait_for_event(|line| line.split(' ').next() == Some(name.as_str()))?;
        let programmed = watch.wait_for_event(|line| line == format!("{name} True"))?;
        all.push(programmed - seen);
        wait_until_accepted(relay, &format!("anybody@{name}.many.test"))?;
    }
    eprintln!(
        "one domain is in effect at every node after {all:?}, counted from the watch's event"
    );
    all.sort();
    let median = all[SEQUENTIAL_DOMAIN_COUNT / 2];
    check_time_limit("the median", median, MAX_MEDIAN_LATENCY)
}

fn create_domains_in_bulk(relay: &Relay<'_>, count: usize) -> Result<()> {
    let cluster = relay.cluster;
    let all = signed_domain_manifests(count);
    let timeout = pick_by_test_size(POD_STARTUP_TIMEOUT, 4 * POD_STARTUP_TIMEOUT);
    let (before, start) = (api_request_count(cluster)?, Instant::now());
    cluster.kubectl_apply(&all)?;
    let applied = start.elapsed();
    let path = format!("{{range .items[*]}}{PROGRAMMED_STATUS_PATH}{{\" \"}}{{end}}");
    relay.poll_until_ok("every domain is in effect", timeout, || {
        let seen = cluster.get_jsonpath("many", "relaydomains", &path)?;
        let yes = seen
            .split_whitespace()
            .filter(|word| *word == "True")
            .count();
        ensure!(
            yes == count + SEQUENTIAL_DOMAIN_COUNT,
            "{yes} of {}",
            count + SEQUENTIAL_DOMAIN_COUNT
        );
        Ok(())
    })?;
    let programmed = start.elapsed();
    relay.poll_until_ok("every domain has both its keys", timeout, || {
        let keys = cluster.kubectl(&["-n", "many", "get", "dkimkeys", "-o", "name"])?;
        let made = keys.lines().count();
        ensure!(made == 2 * count, "{made} of {}", 2 * count);
        Ok(())
    })?;
    let made = start.elapsed();
    wait_until_accepted(relay, &format!("anybody@d{}.many.test", count - 1))?;
    let (rss, request_count) = (
        operator::max_rss_kib()?,
        api_request_count(cluster)? - before,
    );
    eprintln!(
        "{count} domains: applied in {applied:?}, in effect at every node after {programmed:?}, with both keys after \
         {made:?}; {request_count:.0} requests to the API server by all its clients; operator {} MiB",
        rss >> 10
    );
    ensure!(rss < RSS_KIB_MAX, "the operator has {rss} KiB");
    Ok(())
}

/// Returns the number of requests that the API server has served.
fn api_request_count(cluster: &KubernetesCluster) -> Result<f64> {
    sum_api_server_metric(cluster, "apiserver_request_total{", "")
}

/// Returns the number of requests by service accounts outside `kube-system`, which the API server
/// puts in one flow schema. Of those accounts, only the operator's makes requests.
fn operator_request_count(cluster: &KubernetesCluster) -> Result<f64> {
    let metric = "apiserver_flowcontrol_dispatched_requests_total{";
    sum_api_server_metric(cluster, metric, "flow_schema=\"service-accounts\"")
}

/// Sums the API server's series that start with `prefix` and contain `label`.
fn sum_api_server_metric(cluster: &KubernetesCluster, prefix: &str, label: &str) -> Result<f64> {
    let metrics = cluster.kubectl(&["get", "--raw", "/metrics"])?;
    let lines = metrics.lines();
    let counts = lines.filter(|line| line.starts_with(prefix) && line.contains(label));
    let counts = counts.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    Ok(counts.sum())
}

/// Streams the events of `kubectl get --watch` for the domains.
struct RelayDomainWatch {
    kubectl: Child,
    events: Receiver<(Instant, String)>,
}

impl RelayDomainWatch {
    fn start(cluster: &KubernetesCluster) -> Result<RelayDomainWatch> {
        let path = format!("jsonpath={{.metadata.name}} {PROGRAMMED_STATUS_PATH}{{\"\\n\"}}");
        let get = ["-n", "many", "get", "relaydomains", "--watch", "-o", &path];
        let mut kubectl = cluster
            .kubectl_command(&get)
            .stdout(Stdio::piped())
            .spawn()?;
        let output = BufReader::new(kubectl.stdout.take().context("it is piped")?);
        let (sender, events) = channel();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                // The receiver is dropped when the test ends.
                let _ = sender.send((Instant::now(), line.trim_end().to_owned()));
            }
        });
        Ok(RelayDomainWatch { kubectl, events })
    }

    /// Waits for the next matching event and returns its arrival time.
    fn wait_for_event(&self, predicate: impl Fn(&str) -> bool) -> Result<Instant> {
        let end = Instant::now() + hang_timeout();
        loop {
            let left = end.saturating_duration_since(Instant::now());
            let event = self.events.recv_timeout(left);
            let (at, line) = event.context("the domain's event does not come")?;
            if predicate(&line) {
                return Ok(at);
            }
        }
    }
}

impl Drop for RelayDomainWatch {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.kubectl.kill();
        let _ = self.kubectl.wait();
    }
}
