//! Checks that a healthy relay has data for every dashboard query, and that its metrics pass
//! promtool's lint.

use std::fs::{self, File};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use harness::kubernetes::KubernetesCluster;
use harness::wait::hang_timeout;
use serde_json::Value;

use super::prometheus::{Prometheus, curl, json_elements, json_str, rendered_chart_objects};
use crate::relay::Relay;
use crate::traffic::BackgroundMailTraffic;

/// Longest allowed gap between 250 replies. Generous, because this test only needs mail to flow.
const MAX_ACCEPT_GAP: Duration = Duration::from_secs(60);
/// promtool's exit code for metrics that parse and have lint findings.
const LINT_FINDINGS_EXIT_CODE: i32 = 3;

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn every_query_has_data_and_every_scrape_passes_the_lint() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let traffic = BackgroundMailTraffic::start(&relay, "dashboard")?;
        let prometheus = Prometheus::start(cluster, Vec::new())?;
        let queries = panel_queries(&prometheus, &load_dashboard_json(cluster)?)?;
        relay.poll_until_ok("every query has data", hang_timeout(), || {
            let mut empty = Vec::new();
            for query in &queries {
                let samples = prometheus.query(query)?;
                if samples.iter().all(|sample| sample["value"][1] == "NaN") {
                    empty.push(query.as_str());
                }
            }
            ensure!(empty.is_empty(), "no data for:\n{}", empty.join("\n"));
            Ok(())
        })?;
        for target in prometheus.refresh_scrape_targets()? {
            lint_node_metrics(cluster, json_str(&target["targets"][0]))
                .with_context(|| target.to_string())?;
        }
        traffic.stop_and_verify(MAX_ACCEPT_GAP)
    });
}

fn load_dashboard_json(cluster: &KubernetesCluster) -> Result<Value> {
    let maps = rendered_chart_objects(cluster, "ConfigMap")?;
    let map = maps
        .iter()
        .find(|map| map["metadata"]["labels"]["grafana_dashboard"] == "1");
    let file = map.and_then(|map| map["data"].as_object()?.values().next());
    Ok(serde_json::from_str(json_str(
        file.context("the chart has no dashboard")?,
    ))?)
}

/// Returns the queries of all panels, with each variable set to its default. The variable's own
/// query must offer that default.
fn panel_queries(prometheus: &Prometheus<'_>, dashboard: &Value) -> Result<Vec<String>> {
    let mut values = vec![("__rate_interval", "1m")];
    let variables = json_elements(&dashboard["templating"]["list"]).iter();
    for variable in variables.filter(|variable| variable["type"] == "query") {
        let call = json_str(&variable["query"]).strip_prefix("label_values(");
        let arguments = call.and_then(|call| call.strip_suffix(')')?.rsplit_once(", "));
        let (selector, label) = arguments.context("a variable does not use label_values")?;
        let default = json_str(&variable["current"]["value"]);
        let found = prometheus.query(&expand_variables(selector, &values))?;
        let offered = found
            .iter()
            .any(|sample| sample["metric"][label] == default);
        ensure!(offered, "{variable} does not offer its default: {found:?}");
        values.push((json_str(&variable["name"]), default));
    }
    let mut queries = Vec::new();
    for panel in json_elements(&dashboard["panels"]) {
        ensure!(
            json_elements(&panel["panels"]).is_empty(),
            "collapsed rows are not checked"
        );
        if panel["type"] != "row" {
            let targets = json_elements(&panel["targets"]);
            let selectable = panel["datasource"]["uid"] == "${datasource}";
            ensure!(selectable && !targets.is_empty(), "{panel}");
            queries.extend(
                targets
                    .iter()
                    .map(|target| expand_variables(json_str(&target["expr"]), &values)),
            );
        }
    }
    ensure!(!queries.is_empty(), "the dashboard has no panels");
    Ok(queries)
}

fn expand_variables(query: &str, values: &[(&str, &str)]) -> String {
    values
        .iter()
        .fold(query.to_owned(), |query, (name, value)| {
            query.replace(&format!("${name}"), value)
        })
}

/// Lints a node's metrics with promtool. The only tolerated findings concern gauges that are also
/// exported under an older name.
fn lint_node_metrics(cluster: &KubernetesCluster, address: &str) -> Result<()> {
    let scrape = curl(&["--fail", &format!("http://{address}/metrics")])?;
    let file = tempfile::NamedTempFile::new()?;
    fs::write(file.path(), &scrape)?;
    let mut check = cluster.promtool_command();
    check.args(["check", "metrics"]);
    let output = check.stdin(File::open(file.path())?).output()?;
    let findings = String::from_utf8_lossy(&output.stderr);
    let expected = findings.lines().all(|line| {
        let name = line.split(' ').next().unwrap_or_default();
        scrape.contains(&format!("# HELP {name} Older name of "))
    });
    let parsed = matches!(output.status.code(), Some(0 | LINT_FINDINGS_EXIT_CODE));
    ensure!(
        parsed && expected,
        "promtool ({}):\n{findings}",
        output.status
    );
    Ok(())
}
