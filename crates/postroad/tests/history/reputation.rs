//! An account that sends to unknown addresses is held, until a person releases or drops its mail.

use std::fs;
use std::net::TcpStream;

use harness::http::{FORM, Request};
use harness::wait::wait_until;
use sasl::api_key::{AccountTag, ApiKey, RANDOM_BYTES};
use serde_json::{Value, json};

use super::relay::{env_with_history, split_arguments, until};
use super::{assert_command_fails, run_and_parse_json};
use crate::console_login::start_console;
use crate::http_api::call;
use crate::world::TestEnv;

const PASSWORD: &str = "cORRECT-horse-7";
const HOLD_REASON: &str = "too many bounces or complaints for account web@default";

/// A relay with the accounts `web` and `shop`, which send from the same domain. Its next hop does
/// not know `erin` at any domain.
struct Relay {
    env: TestEnv,
    api_address: String,
}

fn key_of(account: &str) -> ApiKey {
    ApiKey::generate(AccountTag::new("default", account), [7; RANDOM_BYTES])
}

impl Relay {
    fn new() -> Relay {
        let (env, port) = (env_with_history(7), free_port::free_port().unwrap());
        let write = |kind: &str, name: &str, spec: &str| {
            let head = "apiVersion: postroad.dev/v1alpha1";
            let text = format!("{head}\nkind: {kind}\nmetadata: {{name: {name}}}\nspec: {spec}\n");
            env.write_resource_file(name, &text);
        };
        let thresholds = "{maxBouncePercent: 12.5, minRecipients: 4, holdAccounts: true}";
        let cluster = format!("{{reputation: {thresholds}}}");
        write("RelayCluster", "postroad", &cluster);
        let listener = format!("name: api, protocol: HTTP, port: {port}, tls: {{mode: Disabled}}");
        let pool = format!("{{listeners: [{{{listener}}}]}}");
        write("EdgePool", "edge", &pool);
        let secret = env.resource_dir().join("secrets/login");
        fs::create_dir_all(&secret).unwrap();
        fs::write(secret.join("password"), PASSWORD).unwrap();
        for name in ["web", "shop"] {
            let keys = format!("apiKeyHashes: ['{}']", key_of(name).to_hash());
            let spec = format!("{{senders: [example.com], secretName: login, {keys}}}");
            write("SubmissionAccount", name, &spec);
        }
        let api_address = format!("127.0.0.1:{port}");
        Relay { env, api_address }
    }

    fn send_by_http(&self, account: &str, to: &[String]) {
        wait_until(|| TcpStream::connect(&self.api_address).is_ok());
        let login = format!("Authorization: Bearer {}\r\n", key_of(account).expose());
        let body = json!({"from": "app@example.com", "to": to, "text": "Hello"}).to_string();
        let (status, body) = call(&self.api_address, "POST /v1/messages", &login, &body);
        assert_eq!(status, 202, "{body}");
    }

    fn send_by_smtp(&self, account: &str, to: &str) {
        let server = self.env.smtp_address();
        let line = format!(
            "send --server {server} --user {account}@default --from app@example.com --to {to}"
        );
        let mut command = self.env.postroad_command(&split_arguments(&line));
        let sent = command.env("POSTROAD_PASSWORD", PASSWORD).output().unwrap();
        assert!(sent.status.success(), "{sent:?}");
    }

    fn wait_for_event(&self, result: &str, to: &str) {
        let command = format!("log --result {result} --to {to}");
        until(&self.env, &command, |text| text.contains(to));
    }

    fn wait_for_gauge(&self, name: &str, sender: &str, value: u8) {
        let name = format!("postroad_sender_{name}{{");
        let (label, value) = (format!("sender=\"{sender}\""), format!("}} {value}"));
        wait_until(|| {
            let metrics = self.env.metrics();
            let mut series = metrics.lines().filter(|line| line.starts_with(&name));
            series.any(|line| line.contains(&label) && line.ends_with(&value))
        });
    }

    fn held_item_count(&self) -> usize {
        let list = until(&self.env, "queue list --state held -o json", |_| true);
        list.matches(HOLD_REASON).count()
    }

    fn listed_account(&self) -> Value {
        let list = run_and_parse_json(&self.env, "reputation list");
        let mut rows = list.as_array().unwrap().iter();
        rows.find(|it| it["name"] == "web@default").unwrap().clone()
    }

    /// Returns the console's Reputation page, and the response to its Drop button.
    fn drop_in_console(&self) -> (String, String) {
        let (_console, address, login) = start_console(&self.env);
        let send = |request: Request| request.with("Host", &address).send(&address).unwrap();
        let response = send(Request::new("GET", &login));
        let cookie = response.cookie().unwrap();
        let page = send(Request::new("GET", "/reputation").with("Cookie", cookie));
        let form = "sender=default/account/web@default&action=drop&confirm=on";
        let click = Request::post("/reputation/end", FORM, form.into()).with("Cookie", cookie);
        let response = send(click.with("Origin", &format!("http://{address}")));
        (page.body, response.header)
    }
}

fn unknown_addresses(batch: &str) -> Vec<String> {
    Vec::from_iter((0..4).map(|n| format!("erin@{batch}{n}.example.org")))
}

#[test]
fn an_account_that_sends_to_unknown_addresses_is_held_and_others_are_not() {
    let relay = Relay::new();
    let env = &relay.env;
    let up = env.start(&[]).unwrap();

    relay.send_by_http("web", &unknown_addresses("first"));
    relay.wait_for_gauge("held", "web@default", 1);
    relay.wait_for_gauge("over_threshold", "example.com", 1);
    assert_eq!(relay.listed_account()["bounces"], 4);

    up.kill();
    let _up = env.start(&[]).unwrap();
    relay.send_by_smtp("web", "carol@example.org");
    relay.send_by_http("web", &unknown_addresses("held"));
    relay.send_by_smtp("shop", "frank@example.org");
    relay.wait_for_event("relayed", "frank@example.org");
    assert_eq!(relay.held_item_count(), 5);

    assert_command_fails(env, "reputation release --account shop", 1, "no hold");
    assert_command_fails(env, "reputation drop --account web", 2, "5 held item(s)");
    let released = until(env, "reputation release --account web", |_| true);
    assert!(released.contains("5 item(s) released"), "{released}");
    relay.wait_for_event("relayed", "carol@example.org");
    // The released mail bounces. That counts for the domain, but does not hold the account again.
    relay.send_by_smtp("web", "grace@example.org");
    relay.wait_for_event("relayed", "grace@example.org");
    relay.wait_for_gauge("held", "web@default", 0);

    relay.send_by_http("web", &unknown_addresses("second"));
    relay.wait_for_gauge("held", "web@default", 1);
    wait_until(|| relay.listed_account()["bounces"] == 4);
    assert_eq!(relay.listed_account()["recipients"], 5);
    relay.send_by_smtp("web", "heidi@example.org");
    let (page, response) = relay.drop_in_console();
    for text in ["Gmail and Yahoo", "0.3%", "12.5%", "80.00%", ">Held<"] {
        assert!(page.contains(text), "{text} is missing in {page}");
    }
    assert!(response.contains("/reputation?did=drop"), "{response}");
    relay.wait_for_event("dropped", "heidi@example.org");
    assert_eq!(relay.listed_account()["hold"], Value::Null);
}
