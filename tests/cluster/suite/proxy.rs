//! Tests relay permissions behind a TCP proxy. Like a TCP ingress, the proxy has a pod in its own
//! namespace. It runs as a thread of this process in that pod's network namespace.

use std::fs::{self, File};
use std::io::{self, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::{Context, Result, anyhow, ensure};
use harness::kubernetes::KubernetesCluster;
use harness::wait::hang_timeout;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::{Value, json};

use crate::relay::{POD_STARTUP_TIMEOUT, Relay};
use crate::smtp;

/// Namespace of the proxy pod and the client pod.
const INGRESS_NAMESPACE: &str = "ingress";
/// A pause pod that only provides a network namespace. Its environment variable identifies its
/// process.
const PAUSE_POD_MANIFEST: &str = "
apiVersion: v1
kind: Pod
metadata: {name: NAME, namespace: ingress}
spec:
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: 1
  containers:
  - name: pause
    image: localhost/pause:1
    imagePullPolicy: Never
    env: [{name: POSTROAD_TEST_POD, value: NAME}]
";
/// A RelayDomain that accepts outbound mail only from the pod network, which excludes the test
/// host.
const RELAY_DOMAIN_MANIFEST: &str = "
apiVersion: postroad.dev/v1alpha1
kind: RelayDomain
metadata: {name: proxied, namespace: mail}
spec: {domain: proxied.test, outbound: {networks: [10.0.0.0/8], dkim: {mode: 'Off'}}}
";
const SENDER: &str = "a@proxied.test";
const RECIPIENT: &str = "b@elsewhere.test";
/// Port on which the test proxy listens.
const PROXY_PORT: u16 = 2500;

/// A pod's network namespace, found through the pod's process.
struct PausePod {
    network: PathBuf,
    address: IpAddr,
}

impl PausePod {
    fn start(cluster: &KubernetesCluster, name: &str) -> Result<PausePod> {
        cluster.kubectl_apply(&format!(
            "apiVersion: v1\nkind: Namespace\nmetadata: {{name: {INGRESS_NAMESPACE}}}\n"
        ))?;
        let account = ["-n", INGRESS_NAMESPACE, "get", "serviceaccount", "default"];
        cluster.poll_until_ok("the default service account", hang_timeout(), || {
            cluster.kubectl(&account)
        })?;
        cluster.kubectl_apply(&PAUSE_POD_MANIFEST.replace("NAME", name))?;
        let object = format!("pod/{name}");
        let wait = ["wait", "--for=condition=Ready", &object, "--timeout=5m"];
        cluster.kubectl(&[["-n", INGRESS_NAMESPACE].as_slice(), &wait].concat())?;
        let address = cluster.get_jsonpath(INGRESS_NAMESPACE, &object, "{.status.podIP}")?;
        let mark = format!("POSTROAD_TEST_POD={name}");
        let processes = fs::read_dir("/proc")?.flatten().map(|entry| entry.path());
        let marked = |process: &PathBuf| {
            let environment = fs::read(process.join("environ")).unwrap_or_default();
            let mut variables = environment.split(|byte| *byte == 0);
            variables.any(|variable| variable == mark.as_bytes())
        };
        let process = processes.into_iter().find(marked);
        Ok(PausePod {
            network: process.context("the pod has no process")?.join("ns/net"),
            address: address.parse()?,
        })
    }

    /// Runs a closure in the pod's network namespace. Threads that it spawns inherit the namespace.
    fn run_in_network_namespace<T: Send + 'static>(
        &self,
        run: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let network = File::open(&self.network)?;
        let inside = thread::spawn(move || {
            move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network))?;
            run()
        });
        inside.join().map_err(|_| anyhow!("it panicked"))?
    }

    /// Starts a proxy in front of `server`. It sends a PROXY protocol header while `headers` is
    /// set.
    fn start_proxy(&self, server: SocketAddr, headers: Arc<AtomicBool>) -> Result<SocketAddr> {
        let address = SocketAddr::new(self.address, PROXY_PORT);
        self.run_in_network_namespace(move || {
            let listener = TcpListener::bind(address)?;
            thread::spawn(move || {
                for client in listener.incoming().flatten() {
                    let headers = headers.load(Ordering::Relaxed);
                    // The test notices a broken connection on the client side.
                    thread::spawn(move || proxy_connection(client, server, headers));
                }
            });
            Ok(address)
        })
    }
}

fn proxy_connection(client: TcpStream, server: SocketAddr, headers: bool) -> io::Result<()> {
    let mut upstream = TcpStream::connect(server)?;
    if headers {
        let (from, to) = (client.peer_addr()?, client.local_addr()?);
        let (ip, port) = (from.ip(), from.port());
        let header = format!("PROXY TCP4 {ip} {} {port} {}\r\n", to.ip(), to.port());
        upstream.write_all(header.as_bytes())?;
    }
    let (mut from, mut to) = (client.try_clone()?, upstream.try_clone()?);
    let back = thread::spawn(move || {
        let copied = io::copy(&mut upstream, &mut &client);
        let _ = client.shutdown(Shutdown::Write);
        copied
    });
    io::copy(&mut from, &mut to)?;
    to.shutdown(Shutdown::Write)?;
    back.join().map_or(Ok(()), |copied| copied.map(drop))
}

/// Patches the edge pool's spec and waits for the rollout.
fn update_edge_pool(relay: &Relay<'_>, spec: &Value) -> Result<()> {
    relay.patch_spec("edgepool", spec)?;
    relay.wait_for_replicas("edgepool", 2)
}

/// Checks that a reply to `RCPT` starts with `prefix` and contains `expected_text`. `case` names
/// the test case in the output.
fn check_reply(case: &str, reply: &str, prefix: &str, expected_text: &str) -> Result<()> {
    eprintln!("{case}: {reply}");
    ensure!(
        reply.starts_with(prefix) && reply.contains(expected_text),
        "{case}: {reply}, not {prefix} with `{expected_text}`"
    );
    Ok(())
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn outside_client_cannot_relay_via_proxy_in_permitted_network() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        cluster.kubectl_apply(RELAY_DOMAIN_MANIFEST)?;
        relay.kubectl_wait(
            "relaydomain/proxied",
            "condition=Programmed",
            POD_STARTUP_TIMEOUT,
        )?;
        let pod = PausePod::start(cluster, "proxy")?;
        let other = PausePod::start(cluster, "client")?;
        let headers = Arc::new(AtomicBool::new(false));
        let edge = relay.edge_address()?;
        let proxy = pod.start_proxy(edge, headers.clone())?;
        // The test host is outside the permitted network, so it acts as the untrusted client. All
        // pods are inside that network.
        let rcpt_from_outside = || smtp::probe_rcpt_reply(proxy, SENDER, RECIPIENT);
        let inside = |server| {
            other
                .run_in_network_namespace(move || smtp::probe_rcpt_reply(server, SENDER, RECIPIENT))
        };
        let field = "EdgePool.spec.clientAddress";

        update_edge_pool(&relay, &json!({"clientAddress": null}))?;
        check_reply(
            "unstated, a stranger",
            &rcpt_from_outside()?,
            "550 5.7.1",
            field,
        )?;
        check_reply("unstated, a pod", &inside(edge)?, "550 5.7.1", field)?;
        let reason = "{.status.conditions[?(@.type=='SourceAddressReliable')].reason}";
        let reply = relay.get_jsonpath("edgepool/postroad", reason)?;
        ensure!(reply == "ClientAddressMissing", "{reply}");

        let trusted = json!({"trustedNetworks": [format!("{}/32", pod.address)]});
        let spec = json!({"clientAddress": "ProxyProtocol", "proxyProtocol": trusted});
        update_edge_pool(&relay, &spec)?;
        let silent = rcpt_from_outside()
            .err()
            .context("without a header")?
            .to_string();
        check_reply("a proxy without headers", &silent, "421 4.3.5", "PROXY")?;
        headers.store(true, Ordering::Relaxed);
        check_reply(
            "with headers, a stranger",
            &rcpt_from_outside()?,
            "550 5.7.1",
            "",
        )?;
        check_reply("with headers, a pod", &inside(proxy)?, "250", "")?;

        update_edge_pool(
            &relay,
            &json!({"clientAddress": "Connection", "proxyProtocol": null}),
        )?;
        check_reply("Connection, a pod", &inside(edge)?, "250", "")?;
        check_legacy_pool(&relay, &|| inside(edge))?;
        cluster.kubectl(&["delete", "namespace", INGRESS_NAMESPACE, "--wait=false"])?;
        relay
            .kubectl(&["delete", "relaydomain", "proxied"])
            .map(drop)
    });
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn only_allowed_sources_reach_a_listener_that_trusts_the_pod_network() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let proxy = PausePod::start(cluster, "proxy")?;
        let other = PausePod::start(cluster, "client")?;
        let allow = |source: Value| {
            let listener =
                json!({"name": "smtp", "protocol": "SMTP", "port": 25, "allowedSources": [source]});
            let trusted = json!({"trustedNetworks": ["10.244.0.0/22"]});
            let spec = json!({"listeners": [listener], "clientAddress": "ProxyProtocol", "proxyProtocol": trusted});
            relay.patch_spec("edgepool", &spec)
        };
        let wait_for = |type_: &str, expected: &str| {
            let path = format!("{{.status.conditions[?(@.type=='{type_}')].reason}}");
            relay.poll_until_ok(expected, POD_STARTUP_TIMEOUT, || {
                let found = relay.get_jsonpath("edgepool/postroad", &path)?;
                ensure!(found == expected, "{found}");
                Ok(())
            })
        };
        let check_policy = |peer: Value| {
            let found = relay.get_jsonpath("networkpolicy/postroad-edge", "{.spec.ingress}")?;
            let ports = |port: u16| json!([{"protocol": "TCP", "port": port}]);
            let expected = json!([{"ports": ports(9090)}, {"from": [peer], "ports": ports(2525)}]);
            ensure!(
                serde_json::from_str::<Value>(&found)? == expected,
                "{found}"
            );
            Ok(())
        };

        // This cluster ignores NetworkPolicies, so the edge nodes refuse the other pod themselves.
        let network = format!("{}/32", proxy.address);
        allow(json!({"network": network}))?;
        relay.wait_for_replicas("edgepool", 2)?;
        wait_for("SourcesRestricted", "AsDeclared")?;
        check_policy(json!({"ipBlock": {"cidr": network}}))?;
        let (edge, headers) = (relay.edge_address()?, Arc::new(AtomicBool::new(true)));
        let open_through = |pod: &PausePod| {
            let address = pod.start_proxy(edge, headers.clone())?;
            pod.run_in_network_namespace(move || smtp::open(address).map(drop))
        };
        open_through(&proxy).context("the allowed proxy")?;
        ensure!(open_through(&other).is_err(), "another pod was greeted");

        allow(json!({"namespace": INGRESS_NAMESPACE, "podLabels": {"app": "proxy"}}))?;
        wait_for("SourcesRestricted", "SourcesNotEnforced")?;
        check_policy(json!({
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": INGRESS_NAMESPACE}},
            "podSelector": {"matchLabels": {"app": "proxy"}},
        }))?;
        relay.patch_spec("relaycluster", &json!({"networkPolicy": "Disabled"}))?;
        wait_for("Accepted", "Invalid")?;
        cluster
            .kubectl(&["delete", "namespace", INGRESS_NAMESPACE])
            .map(drop)
    });
}

/// Checks that a pool that predates `clientAddress` keeps its behaviour, even across an operator
/// restart, until it gets a load balancer.
fn check_legacy_pool(relay: &Relay<'_>, inside: &dyn Fn() -> Result<String>) -> Result<()> {
    let mark = |value: &str| {
        let mark = format!("postroad.dev/missing-client-address{value}");
        let all = ["annotate", "--overwrite", "deployment/postroad-edge", &mark];
        relay.kubectl(&all)
    };
    // Make the Deployment look as if an older operator had created it.
    mark("-")?;
    relay.poll_until_ok("the operator sees an older pool", hang_timeout(), || {
        let path = "{.metadata.annotations.postroad\\.dev/missing-client-address}";
        let kept = relay.get_jsonpath("deployment/postroad-edge", path)?;
        ensure!(kept == "AsBefore", "{kept}");
        Ok(())
    })?;
    update_edge_pool(relay, &json!({"clientAddress": null}))?;
    check_reply("an older pool", &inside()?, "250", "")?;
    let restart = ["rollout", "restart", "deployment/postroad-operator"];
    let status = ["rollout", "status", "deployment/postroad-operator"];
    for command in [restart, status] {
        let all = [
            ["-n", crate::relay::OPERATOR_NAMESPACE].as_slice(),
            &command,
        ]
        .concat();
        relay.cluster.kubectl(&all)?;
    }
    let service = |type_: &str| json!({"service": {"type": type_}});
    relay.patch_spec("edgepool", &service("LoadBalancer"))?;
    relay.poll_until_ok(
        "the Service is open to the world",
        POD_STARTUP_TIMEOUT,
        || {
            let type_ = relay.get_jsonpath("service/postroad-edge", "{.spec.type}")?;
            ensure!(type_ == "LoadBalancer", "{type_}");
            Ok(())
        },
    )?;
    let reply = inside()?;
    check_reply("with a load balancer", &reply, "451 4.7.1", "clientAddress")?;
    update_edge_pool(relay, &service("ClusterIP"))?;
    mark("=Refuse").map(drop)
}
