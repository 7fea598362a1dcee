//! `delivery.catch` with `up` and `postroad inbox`, for two tenants.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::{Duration, Instant};

use free_port::free_port;
use serde_json::Value;

use crate::commands::{MESSAGES, wait_for_backoff};
use crate::dev::{Running, exchange};
use crate::world::{Sink, TestEnv};

/// `shop:one` and `blog:two`, for HTTP Basic authentication.
const SHOP: &str = "c2hvcDpvbmU=";
const BLOG: &str = "YmxvZzp0d28=";
/// `default:three`.
const DEFAULT: &str = "ZGVmYXVsdDp0aHJlZQ==";
/// `shop:two`, `../passwords/shop:one`, and `default:`, whose password file is empty.
const WRONG: [&str; 3] = [
    "c2hvcDp0d28=",
    "Li4vcGFzc3dvcmRzL3Nob3A6b25l",
    "ZGVmYXVsdDo=",
];

/// Starts `postroad inbox` on an SMTP port (0: any). Returns that port and the web address too.
fn start_inbox(place: &TestEnv, port: u16, tenants: &[(&str, &str)]) -> (Running, u16, String) {
    let passwords = place.dir.path().join("passwords");
    std::fs::create_dir(&passwords).unwrap();
    for (tenant, password) in tenants {
        std::fs::write(passwords.join(tenant), password).unwrap();
    }
    let arguments =
        format!("inbox --passwords passwords --listen 127.0.0.1:{port} --web-listen 127.0.0.1:0");
    let mut command = place.command(&arguments.split(' ').collect::<Vec<_>>());
    command.current_dir(place.dir.path()).stdout(Stdio::piped());
    let mut inbox = Running(command.spawn().unwrap());
    let mut lines = BufReader::new(inbox.0.stdout.take().unwrap()).lines();
    let mut next = |label: &str| {
        let line = lines.next().unwrap().unwrap();
        line.strip_prefix(label).expect(&line).to_owned()
    };
    let (port, web) = (next("SMTP   127.0.0.1:"), next("Web    http://"));
    let web = web.strip_suffix("/inbox").unwrap().to_owned();
    (inbox, port.parse().unwrap(), web)
}

fn declare(place: &TestEnv, file: &str, rest: &str) {
    let resource = format!("apiVersion: postroad.dev/v1alpha1\n{rest}\n");
    place.declare(file, &resource);
}

/// Catches all mail except that of `TestEnv::send`.
fn declare_catch(place: &TestEnv, port: u16) {
    let cluster = format!(
        "kind: RelayCluster\nmetadata: {{name: c}}\nspec: {{\
         access: {{allowedNamespaces: {{from: All}}, domainOwnership: Trust}}, delivery: \
         {{onlyTo: [b@example.com], catch: {{host: 127.0.0.1, port: {port}}}}}}}"
    );
    declare(place, "cluster", &cluster);
}

fn submit(place: &TestEnv, to: &str, header: &str) {
    let session = format!(
        "EHLO client.example\r\nMAIL FROM:<a@elsewhere.example>\r\nRCPT TO:<{to}>\r\n\
         DATA\r\n{header}\r\n\r\nHello\r\n.\r\nQUIT\r\n"
    );
    let replies = exchange(&place.server().to_string(), true, &session);
    assert!(replies.contains("queued as"), "{replies}");
}

/// Sends an HTTP GET request and returns the status code and body.
fn get(web: &str, login: &str, path: &str) -> (String, String) {
    let headers = format!("Host: localhost\r\nAuthorization: Basic {login}");
    let request = format!("GET {path} HTTP/1.0\r\n{headers}\r\n\r\n");
    let response = exchange(web, false, &request);
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().to_owned(), body.to_owned())
}

#[test]
fn caught_mail_waits_for_a_stopped_inbox_and_delays_no_other_mail() {
    let (sink, port) = (Sink::start(), free_port().unwrap());
    let place = TestEnv::new(sink.port);
    declare_catch(&place, port);
    let _up = place.up(&[]);
    for _ in 0..MESSAGES {
        submit(&place, "ann@example.com", "Subject: caught");
    }
    wait_for_backoff(&place);

    // It goes to the same domain as the caught mail.
    place.send(b"Subject: allowed\n\nHello\n");
    let delivered = String::from_utf8(sink.next()).unwrap();
    assert!(delivered.contains("Subject: allowed"), "{delivered}");

    let (_inbox, _, web) = start_inbox(&place, port, &[("default", "three")]);
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        // Repeated, because a retry skips mail that is leased at that moment.
        place.run(&["queue", "retry", "--destination", "example.com", "--yes"]);
        let (_, list) = get(&web, DEFAULT, "/api/v1/messages");
        let list: Value = serde_json::from_str(&list).unwrap();
        if list["total"] == MESSAGES {
            break;
        }
        assert!(Instant::now() < deadline, "{list}");
        std::thread::sleep(Duration::from_millis(50));
    }
    assert!(sink.is_silent_for(Duration::ZERO));
}

#[test]
fn each_tenant_sees_only_its_own_caught_mail() {
    let sink = Sink::start();
    let place = TestEnv::new(sink.port);
    let tenants = [("shop", "one\n"), ("blog", "two"), ("default", "\n")];
    let (_inbox, port, web) = start_inbox(&place, 0, &tenants);
    declare_catch(&place, port);
    for tenant in ["shop", "blog"] {
        let domain = format!(
            "kind: RelayDomain\nmetadata: {{name: d, namespace: {tenant}}}\nspec: {{domain: \
             {tenant}.example, inbound: {{targets: [{{host: 127.0.0.1, port: {}}}]}}}}",
            sink.port
        );
        declare(&place, tenant, &domain);
    }
    let _up = place.up(&[]);
    for tenant in ["shop", "blog"] {
        // The message itself claims to be shop's.
        let header = format!("X-Postroad-Inbox: shop\r\nSubject: {tenant}");
        submit(&place, &format!("ann@{tenant}.example"), &header);
    }

    for (login, tenant) in [(BLOG, "blog"), (SHOP, "shop")] {
        let (_, list) = get(&web, login, "/api/v1/messages?wait=30s");
        let list: Value = serde_json::from_str(&list).unwrap();
        assert_eq!(list["total"], 1, "{list}");
        assert_eq!(list["messages"][0]["Subject"], tenant);
        let id = list["messages"][0]["ID"].as_str().unwrap();
        assert_eq!(get(&web, login, &format!("/inbox/{id}")).0, "200");
    }
    for login in WRONG {
        assert_eq!(get(&web, login, "/api/v1/messages").0, "401");
    }

    // The first message that reaches the real next hop is the one that `onlyTo` names.
    place.send(b"Subject: allowed\n\nHello\n");
    let delivered = String::from_utf8(sink.next()).unwrap();
    assert!(delivered.contains("Subject: allowed"), "{delivered}");
    assert!(!delivered.contains("X-Postroad-Inbox"), "{delivered}");
}
