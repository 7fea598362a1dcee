//! The HTTP API of `postroad up`, with a real queue and history and two tenants.

use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use harness::child::Process;
use harness::http::Request;
use harness::wait::wait_until;
use rpc::{Role, pki};
use sasl::api_key::{AccountTag, ApiKey, RANDOM_BYTES};
use serde_json::{Value, json};
use test_support::smtp_server::{ServerAction, SmtpServer};

use crate::world::TestEnv;

/// Sends one request and returns the status and the body, as a string if it is not JSON. `headers`
/// are whole lines.
pub fn call(address: &str, method_and_target: &str, headers: &str, body: &str) -> (u16, Value) {
    let (method, target) = method_and_target.split_once(' ').unwrap();
    let mut request = Request::new(method, target);
    request.body = body.into();
    for (name, value) in headers.lines().filter_map(|line| line.split_once(": ")) {
        request = request.with(name, value);
    }
    let response = request.send(address).unwrap();
    let body = serde_json::from_str(&response.body).unwrap_or(response.body.into());
    (response.status, body)
}

fn key_of(tenant: &str) -> ApiKey {
    ApiKey::generate(AccountTag::new(tenant, "app"), [7; RANDOM_BYTES])
}

/// A relay with the tenants `shop` and `blog`. Shop's mail to example.com goes to one server, and
/// its mail to slow.example to another.
struct ApiRelay {
    env: TestEnv,
    address: String,
}

impl ApiRelay {
    fn new(target_port: u16, slow_port: u16) -> ApiRelay {
        ApiRelay::with_edge_fields(target_port, slow_port, "")
    }

    fn with_edge_fields(target_port: u16, slow_port: u16, fields: &str) -> ApiRelay {
        let (env, port) = (TestEnv::new(target_port), free_port::free_port().unwrap());
        let resource = |kind: &str, metadata: &str, spec: &str| {
            format!(
                "---\napiVersion: postroad.dev/v1alpha1\nkind: {kind}\nmetadata: {{{metadata}}}\n\
                 spec: {{{spec}}}\n"
            )
        };
        let listener = format!("name: api, protocol: HTTP, port: {port}, tls: {{mode: Disabled}}");
        let mut text = resource(
            "EdgePool",
            "name: edge",
            &format!("listeners: [{{{listener}}}], {fields}"),
        );
        for (name, domain, port) in [
            ("in", "example.com", target_port),
            ("slow", "slow.example", slow_port),
        ] {
            let spec = format!(
                "domain: {domain}, inbound: {{targets: [{{host: 127.0.0.1, port: {port}}}]}}"
            );
            text += &resource(
                "RelayDomain",
                &format!("name: {name}, namespace: shop"),
                &spec,
            );
        }
        for tenant in ["shop", "blog"] {
            let metadata = format!("name: app, namespace: {tenant}");
            let spec = format!("domain: {tenant}.example, outbound: {{dkim: {{mode: Off}}}}");
            text += &resource("RelayDomain", &metadata, &spec);
            let hash = key_of(tenant).to_hash();
            let spec = format!("senders: [{tenant}.example], apiKeyHashes: ['{hash}']");
            text += &resource("SubmissionAccount", &metadata, &spec);
        }
        env.write_resource_file("domain", &text);
        let address = format!("127.0.0.1:{port}");
        ApiRelay { env, address }
    }

    fn start(&self) -> Process {
        let process = self.env.start(&[]).unwrap();
        wait_until(|| TcpStream::connect(&self.address).is_ok());
        process
    }

    fn call(&self, tenant: &str, target: &str, headers: &str, body: &str) -> (u16, Value) {
        let headers = format!(
            "Authorization: Bearer {}\r\n{headers}",
            key_of(tenant).expose()
        );
        call(&self.address, target, &headers, body)
    }

    fn get(&self, tenant: &str, path: &str) -> (u16, Value) {
        self.call(tenant, &format!("GET {path}"), "", "")
    }

    /// Sends a message with an idempotency key, and returns the response.
    fn send(&self, tenant: &str, key: &str, mut message: Value) -> (u16, Value) {
        message["from"] = format!("app@{tenant}.example").into();
        message["text"] = "Hello".into();
        let key = format!("Idempotency-Key: {key}\r\n");
        self.call(tenant, "POST /v1/messages", &key, &message.to_string())
    }

    /// Sends a message as `shop` and returns its path.
    fn queue(&self, key: &str, message: Value) -> String {
        let (status, body) = self.send("shop", key, message);
        assert_eq!(status, 202, "{body}");
        format!("/v1/messages/{}", body["id"].as_str().unwrap())
    }

    fn wait_for_statuses(&self, path: &str, expected: &[&str]) {
        wait_until(|| statuses(&self.get("shop", path).1) == expected);
    }
}

/// Returns the recipients' statuses, in the order of their addresses.
fn statuses(response: &Value) -> Vec<&str> {
    let mut recipients = Vec::from_iter(response["recipients"].as_array().into_iter().flatten());
    recipients.sort_by_key(|it| it["address"].as_str());
    let statuses = recipients.into_iter().map(|it| it["status"].as_str());
    statuses.map(Option::unwrap).collect()
}

#[test]
fn messages_and_suppressions_are_managed_within_a_tenant() {
    let sink = SmtpServer::start();
    let slow = SmtpServer::builder()
        .script(|step| match step.name {
            "DOT" => ServerAction::Wait,
            _ => ServerAction::Normal,
        })
        .start();
    let relay = ApiRelay::new(sink.port(), slow.port());
    let up = relay.start();

    let order = json!({"to": "a@example.com", "tags": ["order"], "metadata": {"user": "7"}});
    let delivered = relay.queue("order", order.clone());
    sink.next_message();
    relay.wait_for_statuses(&delivered, &["delivered"]);
    let (_, found) = relay.get("shop", &delivered);
    assert_eq!(found["tags"], order["tags"]);
    assert_eq!(found["metadata"], order["metadata"]);
    let (status, body) = relay.call("shop", &format!("DELETE {delivered}"), "", "");
    assert_eq!(status, 409, "{body}");

    let tomorrow = jiff::Timestamp::now() + Duration::from_secs(86_400);
    let later = json!({"to": "b@example.com", "send_at": tomorrow.to_string()});
    let scheduled = relay.queue("later", later);
    for path in [&delivered, &scheduled] {
        assert_eq!(relay.get("blog", path).0, 404);
        assert_eq!(relay.call("blog", &format!("DELETE {path}"), "", "").0, 404);
    }
    assert_eq!(statuses(&relay.get("shop", &scheduled).1), ["scheduled"]);
    let (_, body) = relay.call("shop", &format!("DELETE {scheduled}"), "", "");
    assert_eq!(statuses(&body), ["cancelled"], "{body}");
    relay.wait_for_statuses(&scheduled, &["dropped"]);

    // Past its final dot, a message cannot be stopped, and the response must not say otherwise.
    let split = relay.queue("split", json!({"to": ["c@example.com", "d@slow.example"]}));
    wait_until(|| slow.step_count("DOT") > 0);
    sink.next_message();
    relay.wait_for_statuses(&split, &["delivered", "sending"]);
    let (_, body) = relay.call("shop", &format!("DELETE {split}"), "", "");
    assert_eq!(statuses(&body), ["delivered", "sending"], "{body}");
    slow.proceed();
    relay.wait_for_statuses(&split, &["delivered", "delivered"]);

    check_suppressions(&relay);

    up.kill();
    let _up = relay.start();
    assert_eq!(relay.queue("order", order.clone()), delivered);
    assert_eq!(
        relay
            .send("shop", "order", json!({"to": "z@example.com"}))
            .0,
        409
    );
    let (status, other) = relay.send("blog", "order", order);
    assert_eq!(
        (status, &other["duplicate"]),
        (202, &json!(false)),
        "{other}"
    );
}

fn check_suppressions(relay: &ApiRelay) {
    for local in ["X", "y", "z"] {
        let target = format!("PUT /v1/suppressions/{local}%40example.com");
        let (status, body) = relay.call("shop", &target, "", r#"{"cause": "unsubscribe"}"#);
        assert_eq!(status, 200, "{body}");
    }
    let path = "/v1/suppressions/x@example.com";
    assert_eq!(relay.get("shop", path).1["cause"], "unsubscribe");
    let (_, first) = relay.get("shop", "/v1/suppressions?limit=2");
    assert_eq!(
        first["suppressions"][1]["address"], "y@example.com",
        "{first}"
    );
    let next = format!("/v1/suppressions?after={}", first["next"].as_str().unwrap());
    let (_, second) = relay.get("shop", &next);
    assert_eq!(
        second["suppressions"][0]["address"], "z@example.com",
        "{second}"
    );
    assert_eq!(second["next"], Value::Null);

    assert_eq!(relay.get("blog", path).0, 404);
    assert_eq!(relay.call("blog", &format!("DELETE {path}"), "", "").0, 404);
    for list in ["/v1/suppressions", &next] {
        assert_eq!(relay.get("blog", list).1["suppressions"], json!([]));
    }
    assert_eq!(relay.call("shop", &format!("DELETE {path}"), "", "").0, 204);
    assert_eq!(relay.get("shop", path).0, 404);
}

#[test]
fn a_sender_is_told_that_it_cannot_see_or_cancel_the_part_of_another_tenant() {
    // The server never greets, so mail to it stays in the queue.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = silent.local_addr().unwrap().port();
    let sink = SmtpServer::start();
    let relay = ApiRelay::new(sink.port(), port);
    let inbound = format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\n\
         metadata: {{name: in, namespace: blog}}\nspec: {{domain: in.blog.example, inbound: \
         {{archive: vault@in.blog.example, targets: [{{host: 127.0.0.1, port: {port}}}]}}}}\n"
    );
    relay.env.write_resource_file("blog", &inbound);
    let _up = relay.start();
    let is_partial = |body: &Value| {
        assert!(!body.to_string().contains("vault"), "{body}");
        body["other_tenants"] == true && body["incomplete"] == true
    };
    let cancel = |path: &str| relay.call("shop", &format!("DELETE {path}"), "", "");

    let both = relay.queue("1", json!({"to": ["a@slow.example", "b@in.blog.example"]}));
    assert!(is_partial(&relay.get("shop", &both).1));
    let (status, received) = relay.get("blog", &both);
    assert_eq!((status, received.get("other_tenants")), (200, None));
    let (status, body) = cancel(&both);
    assert!(status == 200 && is_partial(&body), "{body}");

    // The sender's part is finished, so the history alone answers.
    let half = relay.queue("2", json!({"to": ["a@example.com", "b@in.blog.example"]}));
    relay.wait_for_statuses(&half, &["delivered"]);
    assert!(is_partial(&relay.get("shop", &half).1));

    let foreign = relay.queue("3", json!({"to": "b@in.blog.example"}));
    let (_, body) = relay.get("shop", &foreign);
    assert!(is_partial(&body) && body["state"] == "queued", "{body}");
    for path in [&half, &foreign] {
        let (status, body) = cancel(path);
        let explains = body.to_string().contains("another tenant");
        assert!(status == 409 && explains, "{body}");
    }

    let own = relay.queue("4", json!({"to": "a@slow.example"}));
    assert_eq!(relay.get("shop", &own).1.get("other_tenants"), None);

    let (ca, certificate) = (
        relay.env.data_dir().join("pki/ca"),
        relay.env.dir.path().join("shop"),
    );
    pki::issue_node_certificate(&ca, Role::Tenant, "shop", &certificate).unwrap();
    let waiting = relay.queue("5", json!({"to": ["a@slow.example", "b@in.blog.example"]}));
    for path in [&waiting, &half, &foreign, &own] {
        let id = path.rsplit('/').next().unwrap();
        for words in ["trace", "queue show", "queue list", "queue drop --yes"] {
            let arguments = Vec::from_iter(words.split(' ').chain([id, "--pki"]));
            let mut command = relay.env.postroad_command(&arguments);
            let output = command.arg(&certificate).output().unwrap();
            assert!(output.status.success(), "{words}: {output:?}");
            let text = String::from_utf8(output.stdout).unwrap();
            assert_eq!(
                text.contains("another tenant"),
                path != &own,
                "{words}: {text}"
            );
            assert!(!text.contains("in.blog.example"), "{words}: {text}");
        }
    }
}

#[test]
fn the_queue_ties_a_key_to_a_batch_whose_first_message_fails() {
    let sink = SmtpServer::start();
    let relay = ApiRelay::new(sink.port(), sink.port());
    let _up = relay.start();
    let send = |recipients: &[&str]| {
        let message = |to: &&str| json!({"from": "app@shop.example", "to": to, "text": "Hello"});
        let body = json!({"messages": Vec::from_iter(recipients.iter().map(message))});
        let (target, key) = ("POST /v1/messages/batch", "Idempotency-Key: k\r\n");
        relay.call("shop", target, key, &body.to_string())
    };
    assert_eq!(send(&["nobody"]).0, 200, "a refused request uses no key");
    for is_duplicate in [false, true] {
        let (_, body) = send(&["nobody", "a@example.com"]);
        assert_eq!(body["results"][1]["duplicate"], is_duplicate, "{body}");
    }
    for other in ["a@example.com", "nobody"] {
        assert_eq!(send(&[other]).0, 409);
    }
}

#[test]
fn only_an_explicit_setting_turns_read_access_off() {
    let sink = SmtpServer::start();
    for (http, expected) in [("readAccess: false", 403), ("trustedProxies: []", 200)] {
        let fields = format!("http: {{{http}}}");
        let relay = ApiRelay::with_edge_fields(sink.port(), sink.port(), &fields);
        let up = relay.start();
        let path = relay.queue("order", json!({"to": "a@example.com"}));
        sink.next_message();
        for path in [&path, "/v1/suppressions"] {
            wait_until(|| relay.get("shop", path).0 == expected);
        }
        up.stop().unwrap();
    }
}

#[test]
fn an_account_reaches_only_what_its_access_allows() {
    let sink = SmtpServer::start();
    let relay = ApiRelay::new(sink.port(), sink.port());
    let (dir, blog) = (relay.env.resource_dir(), "blog-in.example");
    let inbound = format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\n\
         metadata: {{name: in, namespace: blog}}\nspec: {{domain: {blog}, inbound: {{}}}}\n"
    );
    relay.env.write_resource_file("blog", &inbound);
    let new_key = |line: &str| {
        let mut arguments = Vec::from_iter(line.split(' '));
        arguments.extend(["-n", "shop", "-o", "json", "-f", dir.to_str().unwrap()]);
        let made: Value = serde_json::from_str(&relay.env.run(&arguments).unwrap()).unwrap();
        made["api_key"].as_str().unwrap().to_owned()
    };
    new_key("account add own --sender shop.example --api-key");
    let own = new_key("account key own");
    let sender = new_key("account add sender --sender shop.example --api-key --access send-only");
    let tenant = key_of("shop").expose().to_owned();
    let up = relay.start();

    let ask = |key: &str, target: &str, body: &str| {
        let headers = format!("Authorization: Bearer {key}\r\nIdempotency-Key: same\r\n");
        call(&relay.address, target, &headers, body)
    };
    // The accounts use one idempotency key for different messages.
    let tomorrow = jiff::Timestamp::now() + Duration::from_secs(86_400);
    let [of_own, of_sender, of_tenant] = [&own, &sender, &tenant].map(|key| {
        let message = json!({"from": "app@shop.example", "to": "a@example.com", "text": key,
                             "send_at": tomorrow.to_string()});
        let (status, body) = ask(key, "POST /v1/messages", &message.to_string());
        assert_eq!((status, &body["duplicate"]), (202, &json!(false)), "{body}");
        format!("/v1/messages/{}", body["id"].as_str().unwrap())
    });
    let entry = "/v1/suppressions/b@example.com";
    for (key, method, path, expected) in [
        (&own, "GET", &*of_own, 200),
        (&own, "GET", &of_tenant, 404),
        (&own, "DELETE", &of_sender, 404),
        (&sender, "GET", &of_sender, 403),
        (&sender, "DELETE", &of_sender, 403),
        (&sender, "PUT", entry, 403),
        (&tenant, "PUT", entry, 200),
        (&own, "GET", "/v1/suppressions", 403),
        (&own, "GET", entry, 403),
        (&own, "PUT", "/v1/suppressions/*@example.com", 403),
        (&own, "DELETE", entry, 403),
        (&own, "DELETE", &of_own, 200),
        (&own, "GET", &of_own, 200),
        (&tenant, "DELETE", &of_sender, 200),
    ] {
        let (status, body) = ask(key, &format!("{method} {path}"), "");
        assert_eq!(status, expected, "{method} {path}: {body}");
    }

    // The message belongs to the tenant of its first recipient.
    let message = json!({"from": "app@shop.example", "to": [format!("a@{blog}"), "a@example.com"],
                         "text": "Hello"});
    let header = format!("Authorization: Bearer {own}\r\n");
    let (_, sent) = call(
        &relay.address,
        "POST /v1/messages",
        &header,
        &message.to_string(),
    );
    let target = format!("GET /v1/messages/{}", sent["id"].as_str().unwrap());
    wait_until(|| statuses(&ask(&own, &target, "").1) == ["delivered"]);
    up.stop().unwrap();
}
