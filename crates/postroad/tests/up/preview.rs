//! Compares `postroad check --from --to` with what a running relay does.

use harness::net::connect_from;
use harness::smtp::SmtpSession;
use serde_json::Value;

use crate::reports::hop::{MockNextHop, MockNextHopConfig};
use crate::world::TestEnv;

fn write_resources(env: &TestEnv, smart_host_port: u16) {
    let head = "apiVersion: postroad.dev/v1alpha1\nmetadata: {name: shop}";
    let resources = format!(
        "{head}
kind: RelayDomain
spec:
  domain: shop.example
  inbound: {{}}
  aliases: {{entries: [{{name: root, to: [ops@else.example]}}, {{name: info, to: [root]}}]}}
  outbound:
    networks: [127.0.0.1/32]
    defaultDomain: true
    archive: copy@example.com
    senderMap: [{{from: root, to: cron@shop.example}}]
    dkim: {{mode: Imported, keys: [{{selector: s1, secretName: dkim}}]}}
---
{head}
kind: DeliveryPool
spec: {{egress: {{smartHost: {{host: 127.0.0.1, port: {smart_host_port}}}}}}}
---
{head}
kind: SubmissionAccount
spec: {{username: web, apiKeyHashes: [], senders: [web@shop.example]}}
"
    );
    env.write_resource_file("shop", &resources);
    let secret = env.resource_dir().join("secrets/dkim");
    std::fs::create_dir_all(&secret).unwrap();
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap();
    std::fs::write(secret.join("private.key"), key.serialize_pem()).unwrap();
}

/// Returns the exit code and the standard output.
fn check(env: &TestEnv, arguments: &[&str]) -> (Option<i32>, String) {
    let mut command = env.postroad_command(&["check", "--hostname", "relay.example", "-f"]);
    let output = command.arg(env.resource_dir()).args(arguments).output();
    let output = output.unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    (output.status.code(), stdout)
}

/// Submits a message from the loopback address `client`, and returns the first refusal.
fn submit(env: &TestEnv, client: &str, from: &str, to: &str, author: &str) -> Option<String> {
    let socket = connect_from(client, env.smtp_address().port()).unwrap();
    let content = format!("From: {author}\r\nSubject: test\r\n\r\nbody");
    let reply = SmtpSession::over(socket)
        .unwrap()
        .submit(from, to, &content);
    Some(reply.unwrap()).filter(|reply| reply.starts_with(['4', '5']))
}

/// Describes the DKIM signature or ARC seal of a message as `check` does.
fn signature_of(content: &str) -> String {
    let unfolded = content.replace("\r\n ", "").replace("\r\n\t", "");
    let found = [("DKIM", "DKIM-Signature:"), ("ARC", "ARC-Seal:")];
    let found = found.iter().find_map(|(kind, name)| {
        let value = unfolded.lines().find_map(|line| line.strip_prefix(name))?;
        let tag = |tag: &str| value.split(';').find_map(|it| it.trim().strip_prefix(tag));
        Some(format!("{kind} for {} with {}", tag("d=")?, tag("s=")?))
    });
    found.unwrap_or_else(|| "none".into())
}

#[test]
fn check_predicts_what_the_relay_does() {
    let hops = [(); 2].map(|()| MockNextHop::start(MockNextHopConfig::default()));
    let env = TestEnv::new(hops[0].port);
    write_resources(&env, hops[1].port);
    let _relay = env.start(&[]).unwrap();
    let (own, outside, ann) = ("127.0.0.1", "127.0.0.2", "ann@elsewhere.example");
    for (client, from, to, author, recipient_count, signature) in [
        (own, "root", "root", "root (Cron Daemon)", 2, "DKIM"),
        (own, "", "bob@else.example", "web@shop.example", 2, "DKIM"),
        (own, ann, "info@shop.example", ann, 1, "none"),
        (own, ann, "bob@else.example", ann, 0, ""),
        (outside, ann, "info@shop.example", ann, 1, "ARC"),
        (outside, ann, "bob@example.com", ann, 1, "none"),
        (outside, ann, "nobody@shop.example", ann, 0, ""),
        (outside, "root", "info@shop.example", ann, 0, ""),
    ] {
        let message = ["--from", from, "--to", to, "--header-from", author];
        let options = ["--client", client, "-o", "json"];
        let (code, output) = check(&env, &[&message[..], &options].concat());
        let report: Value = serde_json::from_str(&output).unwrap();
        let recipients = report["recipients"].as_array().unwrap();
        assert_eq!(recipients.len(), recipient_count, "{output}");
        if let Some(reply) = submit(&env, client, from, to, author) {
            let predicted = report["refusals"][0]["reply"].as_str().expect(&reply);
            let codes = "550 5.7.1".len();
            assert_eq!((code, &predicted[..codes]), (Some(1), &reply[..codes]));
            continue;
        }
        assert_eq!(code, Some(0), "{output}");
        let first = recipients.iter().find(|it| it["is_archive"] == false);
        let signing = first.unwrap()["signing"].as_str().unwrap();
        assert!(signing.starts_with(signature), "{output}");
        for recipient in recipients {
            let text = |field: &str| recipient[field].as_str().unwrap();
            let mut hops = hops.iter();
            let hop = hops.find(|hop| text("next_hop").ends_with(&format!(":{}", hop.port)));
            let real = hop.expect(&output).next_attempt();
            let context = format!("{output}\n{real:?}");
            let rcpt = format!("RCPT TO:<{}>", text("to"));
            assert!(real.rcpt.starts_with(&rcpt), "{context}");
            let mail = format!("MAIL FROM:<{}>", text("mail_from"));
            let mut parts = mail.split("...");
            assert!(parts.all(|part| real.mail.contains(part)), "{context}");
            let field = format!("\r\n{}\r\n", report["header"][0].as_str().unwrap());
            assert!(real.content.contains(&field), "{context}");
            let signature = signature_of(&real.content);
            assert!(text("signing").starts_with(&signature), "{context}");
        }
    }
}

#[test]
fn check_explains_permissions_without_a_relay() {
    let env = TestEnv::new(2526);
    write_resources(&env, 2527);
    let to = "--to bob@else.example";
    for (arguments, code, expected) in [
        ("--from root", 0, "MAIL FROM: <cron@shop.example>"),
        ("--from root", 0, "to copy@example.com (archive copy)"),
        (
            "--from root --client 192.0.2.1",
            1,
            "refused MAIL FROM: 501",
        ),
        ("--from web --user web", 0, "permitted: account web"),
        ("--from root --user web", 1, "may not send as root@"),
        (
            "--from web --user web --header-from ceo@shop.example",
            1,
            "refused DATA: 550",
        ),
        ("--from a --to nobody", 1, "to bob@else.example"),
        ("--from web --user unknown", 2, ""),
        ("--from a --header-from a\r\nX:y", 2, ""),
        ("--client 192.0.2.1", 2, ""),
    ] {
        let arguments = format!("{arguments} {to}");
        let (found, output) = check(&env, &arguments.split(' ').collect::<Vec<_>>());
        assert_eq!(found, Some(code), "{arguments}: {output}");
        assert!(output.contains(expected), "{arguments}: {output}");
    }
}

#[test]
fn check_names_the_pool_of_a_class_and_its_smart_host() {
    let env = TestEnv::new(2526);
    let write = |kind: &str, name: &str, spec: &str| {
        let head = format!("apiVersion: postroad.dev/v1alpha1\nkind: {kind}");
        let text = format!("{head}\nmetadata: {{name: {name}}}\nspec: {{{spec}}}\n");
        env.write_resource_file(name, &text);
    };
    for class in ["bulk", "news"] {
        let outbound = format!("outbound: {{networks: [127.0.0.0/8], class: {class}}}");
        write(
            "RelayDomain",
            class,
            &format!("domain: {class}.example, {outbound}"),
        );
    }
    for (name, serves) in [("aside", "{}"), ("out", "{classes: [bulk]}")] {
        let egress = format!("egress: {{smartHost: {{host: {name}.test}}}}");
        write("DeliveryPool", name, &format!("serves: {serves}, {egress}"));
    }
    let assert_line = |arguments: &[&str], start: &str, words: &str| {
        let (_, output) = check(&env, arguments);
        let is_wanted = |line: &str| line.trim().starts_with(start) && line.contains(words);
        assert!(output.lines().any(is_wanted), "{start} {words}: {output}");
    };
    assert_line(&[], "DeliveryPool aside", "aside.test");
    assert_line(&[], "DeliveryPool out", "out.test");
    let from = |sender| ["--from", sender, "--to", "bob@else.example"];
    assert_line(&from("a@bulk.example"), "pool:", "out, for class bulk");
    assert_line(&from("a@bulk.example"), "next hop:", "out.test");
    assert_line(
        &from("a@news.example"),
        "next hop:",
        "no DeliveryPool serves class news",
    );
}
