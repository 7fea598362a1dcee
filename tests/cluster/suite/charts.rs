//! Tests both charts with Helm 3 and Helm 4. They must pass linting, be accepted by the real API
//! server, and set `replicas` only where a chart value specifies it.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use harness::child::run;
use harness::kubernetes::{KubernetesCluster, POSTROAD_IMAGE};

use crate::relay::{MAIL_NAMESPACE, OPERATOR_NAMESPACE, POD_STARTUP_TIMEOUT, Relay, chart};
use crate::traffic::wait_until_accepted;
use crate::uninstall;

const HELM_EXECUTABLES: [&str; 2] = ["helm3", "helm4"];
const CHART_NAMES: [&str; 2] = ["postroad", "postroad-cluster"];
const ALERT_TESTS_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/cluster/alerts.yaml");
/// Helm arguments that select the oldest Kubernetes version that the charts support.
pub const OLDEST_KUBE_VERSION_ARGS: [&str; 2] = ["--kube-version", "1.33.0"];
/// Helm arguments that declare the Prometheus operator's kinds, which the test cluster does not
/// have.
pub const MONITORING_API_ARGS: [&str; 4] = [
    "--api-versions",
    "monitoring.coreos.com/v1/PodMonitor",
    "--api-versions",
    "monitoring.coreos.com/v1/PrometheusRule",
];
/// Invalid values and their expected errors. The expected text must not occur in the command line,
/// which every failure prints.
const INVALID_VALUES_AND_ERRORS: [(&str, &str); 3] = [
    ("edge.spec.replicas=many", "at '/edge/spec/replicas'"),
    (
        "edges.enabled=true",
        "additional properties 'edges' not allowed",
    ),
    (
        "accounts[0].name=web,accounts[0].senders={shop.test},edge.spec.listeners[0].port=587",
        "accounts cannot log in on any of edge.spec.listeners",
    ),
];

/// Each case is a chart, its `--set` values, and text that the rendered output must contain.
const RENDER_CASES: [(&str, &str, &str); 16] = [
    (
        CHART_NAMES[0],
        "certManager.clusterIssuers[0].name=acme,certManager.clusterIssuers[0].namespaces={mail}",
        "POSTROAD_CLUSTER_ISSUERS, value: \"acme=mail\"",
    ),
    (
        CHART_NAMES[0],
        "dns.zones[0].name=a.test,dns.zones[0].namespaces={a,b},dns.zones[0].tenantsOf={c}",
        "POSTROAD_DNS_ZONES, value: \"a.test=a,a.test=b,a.test=tenants-of:c\"",
    ),
    (
        CHART_NAMES[0],
        "image.pullPolicy=Always",
        "imagePullPolicy: Never\n",
    ),
    (
        CHART_NAMES[0],
        "image.repository=registry.test/postroad,image.pullPolicy=Always",
        "imagePullPolicy: Always\n",
    ),
    (
        CHART_NAMES[0],
        "image.architectures={arm64}",
        "POSTROAD_NODE_ARCHITECTURES, value: \"arm64\"",
    ),
    (
        CHART_NAMES[1],
        "test.to=a@b.test",
        "imagePullPolicy: Never\n",
    ),
    (
        CHART_NAMES[1],
        "test.to=a@b.test,cluster.image=registry.test/postroad:1",
        "imagePullPolicy: IfNotPresent\n",
    ),
    (
        CHART_NAMES[1],
        "metrics.dashboard.enabled=true,metrics.dashboard.namespace=grafana",
        "  namespace: \"grafana\"\n",
    ),
    (
        CHART_NAMES[1],
        "metrics.dashboard.enabled=true,metrics.dashboard.labels.grafana_dashboard=mail",
        "    grafana_dashboard: mail\n",
    ),
    (
        CHART_NAMES[0],
        "metrics.rules.labels.release=kps",
        "    release: kps\n",
    ),
    (
        CHART_NAMES[0],
        "metrics.podMonitor.honorLabels=true",
        "    honorLabels: true\n",
    ),
    (
        CHART_NAMES[1],
        "metrics.podMonitor.labels.release=kps",
        "    release: kps\n",
    ),
    (
        CHART_NAMES[1],
        "metrics.podMonitor.interval=15s",
        "    interval: 15s\n",
    ),
    (CHART_NAMES[1], "queue.spec.replicas=5", "\n  replicas: 5\n"),
    (
        CHART_NAMES[1],
        "delivery.spec.replicas=0",
        "\n  replicas: 0\n",
    ),
    (
        CHART_NAMES[1],
        "cluster.internalTLS.leafDays=3",
        "< 3 * 7 / 30 * 24 * 3600",
    ),
];

fn render_chart(
    cluster: &KubernetesCluster,
    helm: &str,
    name: &str,
    extra_args: &[&str],
) -> Result<String> {
    let mut render = cluster.tool_command(helm, &["template", "test"]);
    render
        .arg(chart(name))
        .args(OLDEST_KUBE_VERSION_ARGS)
        .args(extra_args);
    run(&mut render)
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn charts_are_clean_and_write_what_their_values_say() {
    let clean = || -> Result<()> {
        let cluster = KubernetesCluster::find_running()?;
        for helm in HELM_EXECUTABLES {
            for name in CHART_NAMES {
                let mut lint = cluster.tool_command(helm, &["lint", "--strict"]);
                run(lint.arg(chart(name)))?;
                let rendered = render_chart(&cluster, helm, name, &MONITORING_API_ARGS)?;
                // The operator's Deployment is the only object with a default replica count.
                let numbers = rendered
                    .lines()
                    .filter(|line| line.starts_with("  replicas:"))
                    .count();
                ensure!(
                    numbers == usize::from(name == "postroad"),
                    "{name} writes replicas:\n{rendered}"
                );
                let mut texts = vec!["kind: PodMonitor", "kind: PrometheusRule"];
                texts.extend((name == "postroad").then_some(POSTROAD_IMAGE));
                for text in texts {
                    ensure!(rendered.contains(text), "without {text}:\n{rendered}");
                }
            }
            for (name, value, text) in RENDER_CASES {
                let extra_args = [MONITORING_API_ARGS.as_slice(), &["--set", value]].concat();
                let rendered = render_chart(&cluster, helm, name, &extra_args)?;
                ensure!(rendered.contains(text), "{helm}, {value}:\n{rendered}");
            }
            for (wrong, expected) in INVALID_VALUES_AND_ERRORS {
                let refusal = render_chart(&cluster, helm, "postroad-cluster", &["--set", wrong])
                    .err()
                    .map(|error| error.to_string())
                    .unwrap_or_default();
                ensure!(refusal.contains(expected), "{helm}, {wrong}: {refusal}");
            }
        }
        Ok(())
    };
    if let Err(error) = clean() {
        panic!("{error:#}");
    }
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn the_api_server_takes_every_document_of_the_charts_and_promtool_the_rules() {
    crate::with_diagnostics("mail", |cluster| {
        // Install the relay first, because the dry runs below need its CRDs.
        Relay::install_or_reset(cluster)?;
        let domains = [
            "--namespace",
            "default",
            "--set",
            "domains.example.domain=example.com",
            "--set",
            "domains.example.inbound.targets[0].host=mx.example.com",
            "--set",
            "cluster.access.networks={10.0.0.0/8},queue.spec.replicas=5,queue.spec.replicationFactor=5",
            "--set",
            "accounts[0].name=web,accounts[0].secretName=web,accounts[0].senders={example.com}",
        ];
        for helm in HELM_EXECUTABLES {
            for (name, values) in [
                ("postroad", ["--namespace", "default"].as_slice()),
                ("postroad-cluster", &domains),
            ] {
                let rendered = render_chart(cluster, helm, name, values)?;
                let apply = [
                    "apply",
                    "--server-side",
                    "--force-conflicts",
                    "--dry-run=server",
                    "--validate=strict",
                    "-f",
                    "-",
                ];
                cluster
                    .kubectl_with_stdin(&apply, &rendered)
                    .with_context(|| format!("{name} by {helm}"))?;
            }
        }
        run(cluster
            .promtool_command()
            .args(["test", "rules", ALERT_TESTS_PATH]))?;
        CHART_NAMES
            .into_iter()
            .try_for_each(|name| check_alert_rules(cluster, name))
    });
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn helm_upgrade_keeps_replicas_and_helm_test_passes() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        relay.scale_pool("edgepool", 3)?;
        relay.wait_for_replicas("edgepool", 3)?;
        let run_helm = |arguments: &[&str]| {
            let all = [arguments, &["--namespace", MAIL_NAMESPACE]].concat();
            run(&mut cluster.tool_command("helm4", &all))
        };
        let chart_path = chart("postroad-cluster").display().to_string();
        let domain =
            "domains.tested.domain=tested.test,domains.tested.inbound.targets[0].host=mx.test";
        run_helm(&["upgrade", "relay", &chart_path, "--set", domain])?;
        wait_until_accepted(&relay, "postmaster@tested.test")?;
        run_helm(&["test", "relay"])?;
        run_helm(&["rollback", "relay", "1"])?;
        relay.wait_for_replicas("edgepool", 3)?;
        let domains = relay.kubectl(&["get", "relaydomains", "-o", "name"])?;
        ensure!(domains.is_empty(), "after the rollback: {domains}");
        Ok(())
    });
}

/// The name of a single-namespace operator that runs alongside the cluster-wide one. It is
/// installed and removed with Helm 3, whereas other tests use Helm 4.
const NAMESPACED_OPERATOR_NAME: &str = "alone";
/// Slightly more than the lease duration plus the renew deadline in `operator/src/lease.rs`.
const LEASE_EXPIRY_WAIT: Duration = Duration::from_secs(26);

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn namespaced_operator_works_with_namespaced_rights() {
    crate::run_in_own_namespace(NAMESPACED_OPERATOR_NAME, |cluster| {
        // Ensure that the image and the CRDs are installed.
        Relay::install_or_reset(cluster)?;
        let run_helm = |arguments: &[&str]| {
            let all = [arguments, &["--namespace", NAMESPACED_OPERATOR_NAME]].concat();
            run(&mut cluster.tool_command("helm3", &all))
        };
        let chart_path = chart("postroad").display().to_string();
        let values = format!(
            "watch.namespace={NAMESPACED_OPERATOR_NAME},crds.enabled=false,rbac.aggregate=false"
        );
        let waits = ["--create-namespace", "--wait", "--timeout=5m"];
        let install = [
            "install",
            NAMESPACED_OPERATOR_NAME,
            &chart_path,
            "--set",
            &values,
        ];
        run_helm(&[install.as_slice(), &waits].concat())?;
        run_helm(&[
            "upgrade",
            NAMESPACED_OPERATOR_NAME,
            &chart_path,
            "--reuse-values",
            "--wait",
            "--timeout=5m",
        ])?;
        let manifest = run_helm(&["get", "manifest", NAMESPACED_OPERATOR_NAME])?;
        ensure!(!manifest.contains("kind: ClusterRole"), "{manifest}");
        let can_i = |what: &[&str]| -> Result<String> {
            let account = format!(
                "--as=system:serviceaccount:{NAMESPACED_OPERATOR_NAME}:{NAMESPACED_OPERATOR_NAME}-operator"
            );
            let all = [["auth", "can-i"].as_slice(), what, &[&account]].concat();
            // kubectl exits with 1 when the answer is no.
            let output = cluster.tool_command("kubectl", &all).output()?;
            Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
        };
        deploy_relay(cluster)?;
        assert_keeps_leadership(cluster)?;
        let here = can_i(&["list", "secrets", "-n", NAMESPACED_OPERATOR_NAME])?;
        let elsewhere = can_i(&["list", "secrets", "-n", MAIL_NAMESPACE])?;
        ensure!(
            (here.as_str(), elsewhere.as_str()) == ("yes", "no"),
            "{here}, {elsewhere}"
        );
        let logs = [
            "-n",
            NAMESPACED_OPERATOR_NAME,
            "logs",
            "-l",
            "app.kubernetes.io/instance=alone",
            "--tail=-1",
        ];
        let logs = cluster.kubectl(&logs)?;
        ensure!(!logs.is_empty() && !logs.contains("forbidden"), "{logs}");
        run_helm(&["uninstall", NAMESPACED_OPERATOR_NAME]).map(drop)
    });
}

/// Checks that the leader keeps its Lease for longer than the lease duration plus the renew
/// deadline, and that no operator has restarted.
fn assert_keeps_leadership(cluster: &KubernetesCluster) -> Result<()> {
    let lease = format!("lease/postroad-leader-{NAMESPACED_OPERATOR_NAME}");
    let read = |path: &str| cluster.get_jsonpath(NAMESPACED_OPERATOR_NAME, &lease, path);
    let (holder, renewed) = ("{.spec.holderIdentity}", "{.spec.renewTime}");
    let before = (read(holder)?, read(renewed)?);
    std::thread::sleep(LEASE_EXPIRY_WAIT);
    let after = (read(holder)?, read(renewed)?);
    ensure!(
        !before.0.is_empty() && before.0 == after.0 && before.1 != after.1,
        "{before:?}, {LEASE_EXPIRY_WAIT:?} later {after:?}"
    );
    let starts = "jsonpath={.items[*].status.containerStatuses[*].restartCount}";
    let operators = "app.kubernetes.io/name=postroad-operator";
    let starts = cluster.kubectl(&[
        "-n",
        NAMESPACED_OPERATOR_NAME,
        "get",
        "pods",
        "-l",
        operators,
        "-o",
        starts,
    ])?;
    let mut counts = starts.split_whitespace();
    ensure!(
        !starts.is_empty() && counts.all(|count| count == "0"),
        "its operators started again so often: {starts}"
    );
    Ok(())
}

/// Deploys a relay with one domain, and waits until the domain is in effect and has DKIM keys. The
/// cluster-wide operator is stopped meanwhile, so the single-namespace operator must do the work.
fn deploy_relay(cluster: &KubernetesCluster) -> Result<()> {
    let scale_args = [
        "--namespace",
        OPERATOR_NAMESPACE,
        "scale",
        "deployment/postroad-operator",
    ];
    let scale = |count: &str| cluster.kubectl(&[scale_args.as_slice(), &[count]].concat());
    scale("--replicas=0")?;
    let made = (|| {
        cluster.kubectl_apply(
            &uninstall::EPHEMERAL_QUEUE_MANIFEST.replace("brief", NAMESPACED_OPERATOR_NAME),
        )?;
        cluster.kubectl_apply(
            &uninstall::EDGE_AND_DOMAIN_MANIFEST
                .replace("brief", NAMESPACED_OPERATOR_NAME)
                .replace("inbound:", "outbound: {}\n  inbound:"),
        )?;
        let status = "{.status.conditions[?(@.type=='Programmed')].status}";
        cluster.poll_until_ok(
            "its domain is in effect and has keys",
            POD_STARTUP_TIMEOUT,
            || {
                let programmed =
                    cluster.get_jsonpath(NAMESPACED_OPERATOR_NAME, "relaydomain/alone", status)?;
                let keys = cluster.kubectl(&[
                    "-n",
                    NAMESPACED_OPERATOR_NAME,
                    "get",
                    "dkimkeys",
                    "-o",
                    "name",
                ])?;
                ensure!(
                    programmed == "True" && keys.lines().count() == 2,
                    "{programmed} {keys}"
                );
                Ok(())
            },
        )
    })();
    // Restore the chart's default replica count.
    scale("--replicas=2")?;
    made
}

/// Checks that promtool accepts all of a chart's alerts, and that each has a test.
fn check_alert_rules(cluster: &KubernetesCluster, name: &str) -> Result<()> {
    let rules = chart(name).join("rules.yaml");
    let check = ["check", "rules", "--lint=all", "--lint-fatal"];
    let output = run(cluster.promtool_command().args(check).arg(&rules))?;
    let (text, tests) = (
        fs::read_to_string(&rules)?,
        fs::read_to_string(ALERT_TESTS_PATH)?,
    );
    for (_, alert) in text.lines().filter_map(|line| line.split_once("- alert: ")) {
        ensure!(
            tests.contains(&format!("\"{alert}\"")),
            "{ALERT_TESTS_PATH} does not test {alert}"
        );
    }
    let alerts = text.matches("alert:").count();
    let all = output.contains(&format!("{alerts} rules found"));
    ensure!(alerts > 0 && all, "{name}: {output}");
    Ok(())
}
