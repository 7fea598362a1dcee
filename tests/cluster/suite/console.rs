//! `kubectl postroad console` against the real API server: what each role sees and may change.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::mpsc;
use std::{env, thread};

use anyhow::{Context, Result, ensure};
use harness::child::Process;
use harness::kubernetes::TEST_HOST_IP;
use harness::wait::hang_timeout;
use serde_json::json;
use tokio::net::TcpSocket;

use crate::plugin::{KubectlUserEnv, SUPPORT_KUBECONFIG_FLAG};
use crate::relay::Relay;
use crate::{smtp, traffic};

const SENDER: &str = "sender@origin.test";
/// A recipient of the tenant `mail`.
const MAIL_TENANT_RECIPIENT: &str = "ann@console.test";
/// A recipient of the tenant `shop`.
const SHOP_TENANT_RECIPIENT: &str = "bob@shop-console.test";

/// A running console, and a browser's session with it.
struct ConsoleSession {
    /// The `kubectl postroad console` process. Dropping it stops the console, and the plugin then
    /// ends its port-forward.
    _process: Process,
    address: String,
    cookie: String,
}

impl ConsoleSession {
    /// Starts the console with these flags and opens the link that it prints.
    fn start_and_log_in(station: &KubectlUserEnv<'_>, flags: &str) -> Result<ConsoleSession> {
        let (cluster, home) = (station.relay.cluster, station.home.path());
        let words = ["postroad", "console", "--web-listen", "127.0.0.1:0"];
        let mut command = cluster.tool_command("kubectl", &words);
        // kubectl looks for the plugin in PATH, and the plugin for kubectl.
        let tools = Path::new(command.get_program()).parent();
        let tools = PathBuf::from(tools.context("kubectl has no directory")?);
        command
            .args(flags.split(' '))
            .env("HOME", home)
            .env("PATH", env::join_paths([home.join(".local/bin"), tools])?)
            .current_dir(home)
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        let mut process = Process::start("the console", &mut command)?;
        let stdout = process.child().stdout.take().context("no stdout")?;
        let (sender, first_line) = mpsc::channel();
        thread::spawn(move || sender.send(BufReader::new(stdout).lines().next()).is_ok());
        let line = first_line
            .recv_timeout(hang_timeout())
            .context("no link in time")?;
        let line = line.context("the console ended without a link")??;
        let address = text_between(&line, "Console: http://", '/')?;
        let (_, login) = line.split_once(address).context("no path in the link")?;
        let mut console = ConsoleSession {
            _process: process,
            address: address.to_owned(),
            cookie: String::new(),
        };
        let response = console.get(login, 303)?;
        console.cookie = text_between(&response, "set-cookie: ", ';')?.to_owned();
        Ok(console)
    }

    fn get(&self, path: &str, status: u16) -> Result<String> {
        self.request(&format!("GET {path}"), "", status)
    }

    /// Sends a request and returns the whole response. Fails unless the response has `status`.
    fn request(&self, method_and_path: &str, form: &str, status: u16) -> Result<String> {
        let (address, cookie, length) = (&self.address, &self.cookie, form.len());
        let request = format!(
            "{method_and_path} HTTP/1.1\r\nHost: {address}\r\nCookie: {cookie}\r\nConnection: close\r\n\
             Content-Type: application/x-www-form-urlencoded\r\n\
             Content-Length: {length}\r\n\r\n{form}"
        );
        let mut socket = TcpStream::connect(address.as_str())?;
        socket.set_read_timeout(Some(hang_timeout()))?;
        socket.write_all(request.as_bytes())?;
        let mut response = String::new();
        socket.read_to_string(&mut response)?;
        let expected = format!("HTTP/1.1 {status} ");
        ensure!(
            response.starts_with(&expected),
            "{method_and_path}: {response}"
        );
        Ok(response)
    }

    /// Returns the name of the recipient's queue item in `state`, read from the hold confirmation
    /// form.
    fn queue_item_name(&self, recipient: &str, state: &str) -> Result<String> {
        let path = format!("/queue/confirm?action=hold&recipient={recipient}&state={state}");
        let page = self.get(&path, 200)?;
        Ok(text_between(&page, "name=\"items\" value=\"", '"')?.to_owned())
    }
}

fn text_between<'a>(text: &'a str, start: &str, end: char) -> Result<&'a str> {
    let found = text
        .split_once(start)
        .and_then(|(_, rest)| rest.split_once(end));
    Ok(found.with_context(|| format!("no {start:?} in {text}"))?.0)
}

#[test]
#[ignore = "needs the cluster of tests/cluster/up"]
fn the_console_shows_and_changes_only_what_the_role_allows() {
    crate::with_diagnostics("mail", |cluster| {
        let relay = Relay::install_or_reset(cluster)?;
        let station = KubectlUserEnv {
            relay: &relay,
            home: tempfile::tempdir()?,
        };
        station.run_manual_section("Install")?;
        clean_up(&station)?;
        station.run_manual_section("Give access")?;
        station.write_kubeconfig()?;

        // The next hop's port is bound but does not listen, so the messages stay in the queue.
        let next_hop = TcpSocket::new_v4()?;
        next_hop.bind(SocketAddr::new(TEST_HOST_IP, 0))?;
        let port = next_hop.local_addr()?.port();
        traffic::create_relay_domain(&relay, "console", port)?;
        create_shop_tenant(&station, port)?;
        for recipient in [MAIL_TENANT_RECIPIENT, SHOP_TENANT_RECIPIENT] {
            let message = format!("From: {SENDER}\r\nSubject: waits\r\n\r\nHello.");
            let reply = smtp::send_message(relay.edge_address()?, SENDER, recipient, &message)?;
            ensure!(reply.starts_with("250"), "{reply}");
        }
        check_permissions_of_each_role(&station).and(clean_up(&station))
    });
}

/// Creates the tenant `shop`, with a domain and a ServiceAccount that may view its mail.
fn create_shop_tenant(station: &KubectlUserEnv<'_>, port: u16) -> Result<()> {
    let relay = station.relay;
    let access = json!({"allowedNamespaces": {"from": "All"}, "domainOwnership": "Trust"});
    relay.patch_spec("relaycluster", &json!({"access": access}))?;
    station.run_shell(
        "kubectl create namespace shop
         kubectl -n shop create serviceaccount clerk
         kubectl -n shop create role clerk --verb=get --resource=relaydomains.postroad.dev
         kubectl -n shop create rolebinding clerk --role=clerk --serviceaccount=shop:clerk",
    )?;
    relay.cluster.kubectl_apply(&format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\n\
         metadata: {{name: shop, namespace: shop}}\nspec:\n  \
         clusterRef: {{name: postroad, namespace: mail}}\n  domain: shop-console.test\n  \
         inbound: {{targets: [{{host: '{TEST_HOST_IP}', port: {port}}}]}}\n"
    ))?;
    traffic::wait_until_accepted(relay, SHOP_TENANT_RECIPIENT)
}

fn check_permissions_of_each_role(station: &KubectlUserEnv<'_>) -> Result<()> {
    let relay = station.relay;
    let admin = ConsoleSession::start_and_log_in(station, "-n mail")?;
    let viewer = ConsoleSession::start_and_log_in(station, SUPPORT_KUBECONFIG_FLAG)?;
    // The gateway refuses a tenant until its domain has the status Accepted.
    let tenant = relay.poll_until_ok("the tenant logs in", hang_timeout(), || {
        ConsoleSession::start_and_log_in(
            station,
            "-n mail --as-tenant shop --service-account clerk",
        )
    })?;
    for console in [&admin, &viewer, &tenant] {
        for path in ["/", "/messages", "/queue", "/reports"] {
            relay.poll_until_ok("the page loads", hang_timeout(), || console.get(path, 200))?;
        }
    }

    let find = |console: &ConsoleSession, recipient: &str, state: &str| {
        let what = format!("the item for {recipient} is {state}");
        relay.poll_until_ok(&what, hang_timeout(), || {
            console.queue_item_name(recipient, state)
        })
    };
    let item = find(&viewer, MAIL_TENANT_RECIPIENT, "waiting")?;
    let hold = format!("action=hold&items={item}");
    let refusal = viewer.request("POST /queue/act", &hold, 403)?;
    ensure!(refusal.contains("cannot update relayclusters"), "{refusal}");
    ensure!(find(&admin, MAIL_TENANT_RECIPIENT, "waiting")? == item);
    admin.request("POST /queue/act", &hold, 303)?;
    ensure!(find(&viewer, MAIL_TENANT_RECIPIENT, "held")? == item);

    let (id, _) = item.split_once('.').context("an item has a number")?;
    let message = format!("/messages/{id}");
    ensure!(viewer.get(&message, 200)?.contains(MAIL_TENANT_RECIPIENT));
    tenant.get(&message, 404)?;
    let source = format!("{message}/source");
    let text = admin.get(&source, 200)?;
    ensure!(text.contains("content-type: text/plain"), "{text}");
    ensure!(text.contains("Subject: waits\n"), "{text}");
    let file = admin.get(&format!("{source}?download=1"), 200)?;
    ensure!(file.contains("content-disposition: attachment"), "{file}");
    ensure!(file.contains("Subject: waits\r\n"), "{file}");
    for console in [&viewer, &tenant] {
        let refusal = console.get(&source, 403)?;
        ensure!(refusal.contains("cannot read-content"), "{refusal}");
    }
    for path in ["/queue", "/messages"] {
        let page = relay.poll_until_ok("the tenant sees its mail", hang_timeout(), || {
            let page = tenant.get(path, 200)?;
            ensure!(page.contains(SHOP_TENANT_RECIPIENT), "{page}");
            Ok(page)
        })?;
        ensure!(
            !page.contains(MAIL_TENANT_RECIPIENT) && !page.contains(id),
            "{page}"
        );
    }
    let refusal = tenant.get("/applications", 403)?;
    ensure!(refusal.contains("cannot update relaydomains"), "{refusal}");
    station.run_shell(
        "kubectl -n shop create role editor --verb=update --resource=relaydomains.postroad.dev
         kubectl -n shop create rolebinding editor --role=editor --serviceaccount=shop:clerk",
    )?;
    let domains = relay.poll_until_ok("the tenant sees its domain", hang_timeout(), || {
        let page = tenant.get("/domains", 200)?;
        ensure!(page.contains("name=shop-console.test"), "{page}");
        Ok(page)
    })?;
    ensure!(!domains.contains("<td>mail</td>"), "{domains}");
    tenant.get("/applications", 200)?;
    Ok(())
}

/// Drops the test's queued mail and cleans up the simulated kubectl user's environment. The next
/// `Relay::install_or_reset` removes the domains and the namespace `shop`.
fn clean_up(station: &KubectlUserEnv<'_>) -> Result<()> {
    for recipient in [MAIL_TENANT_RECIPIENT, SHOP_TENANT_RECIPIENT] {
        station.run_shell(&format!(
            "kubectl postroad queue drop --yes --recipient {recipient} -n mail"
        ))?;
    }
    station.clean_up()
}
