//! Follows an unsubscribe link from the delivered message to the suppression list and the history.

use std::net::TcpStream;

use harness::http::Request;
use harness::wait::wait_until;
use serde_json::{Value, json};

use super::relay::{SENDER_ADDRESS, SuppressionTestRelay};
use crate::http_api::call;

const GUIDE: &str = include_str!("../../../../docs/guides/unsubscribe.md");
const BOB: &str = "bob@[127.0.0.1]";
const FORM: &str = "List-Unsubscribe=One-Click";
const MULTIPART_FORM: &str = "--b\r\nContent-Disposition: form-data; name=\"List-Unsubscribe\"\r\n\
    \r\nOne-Click\r\n--b--\r\n";

/// Gives the domain's mail the class `news` and unsubscribe links. Returns the address of the HTTP
/// listener that it adds to the relay.
fn configure_links(relay: &SuppressionTestRelay) -> String {
    let (env, port) = (&relay.place, free_port::free_port().unwrap());
    let domain = std::fs::read_to_string(env.resource_dir().join("domain.yaml")).unwrap();
    let links = "class: news, unsubscribe: {url: 'https://u.example.com', classes: [news]}, dkim:";
    env.write_resource_file("domain", &domain.replace("dkim:", links));
    let smtp = env.smtp_address().port();
    let pool = format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: EdgePool\nmetadata: {{name: edge}}\n\
         spec: {{listeners: [{{name: smtp, protocol: SMTP, port: {smtp}}}, \
         {{name: web, protocol: HTTP, port: {port}, tls: {{mode: Disabled}}}}]}}\n"
    );
    env.write_resource_file("edge", &pool);
    format!("127.0.0.1:{port}")
}

fn unsubscribed_events(relay: &SuppressionTestRelay) -> Vec<Value> {
    let lines = relay.run_command("log --result unsubscribed -o json");
    let events = lines.lines().map(serde_json::from_str);
    events.map(Result::unwrap).collect()
}

/// Waits for the next delivered message, and returns the path of its link.
fn next_link_path(relay: &SuppressionTestRelay) -> String {
    let (_, content) = relay.next_delivered_message();
    let link = content.split_once("List-Unsubscribe: <https://u.example.com");
    let (path, _) = link.expect(&content).1.split_once('>').unwrap();
    path.to_owned()
}

#[test]
fn links_arrive_over_several_connections_and_work_after_a_restore() {
    let (old, new) = (SuppressionTestRelay::new(), SuppressionTestRelay::new());
    configure_links(&old);
    old.place.write_resource_file(
        "delivery",
        "apiVersion: postroad.dev/v1alpha1\nkind: DeliveryPool\nmetadata: {name: delivery}\n\
         spec: {limits: {messagesPerConnection: 1}}\n",
    );
    let up = old.start_and_wait_until_ready();
    // An ordinary retry would come after five minutes, which is longer than this test waits.
    old.send_message(SENDER_ADDRESS, &format!("ann@[127.0.0.1] --to {BOB}"));
    let [_, path] = [(); 2].map(|()| next_link_path(&old));
    let file = old.place.dir.path().join("backup.tar.gz");
    let saved = old.run_command(&format!("backup {} --no-files", file.display()));
    assert!(saved.contains("1 key(s)"), "{saved}");
    drop(up);

    let address = configure_links(&new);
    let _up = new.start_and_wait_until_ready();
    wait_until(|| TcpStream::connect(&address).is_ok());
    let click = || call(&address, &format!("POST {path}"), "", FORM).0;
    assert_eq!(click(), 404);
    let restore = format!("restore {} --suppressions", file.display());
    let restored = new.run_command(&restore);
    assert!(
        restored.contains("Restored the unsubscribe key"),
        "{restored}"
    );
    assert_eq!(click(), 200);
    assert_eq!(new.list_suppressions(BOB).len(), 1);

    // A key that differs from the backup's is kept.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let replace = proto::v1::RecordWrite {
            key: "unsubscribe/-/key".into(),
            value: Some(vec![7; 32].into()),
            ..Default::default()
        };
        let records = new.place.admin_client().unwrap().records_client();
        records.write(0, vec![replace], Vec::new()).await.unwrap();
    });
    let kept = new.run_command(&restore);
    assert!(kept.contains("Not restored: the unsubscribe key"), "{kept}");
}

#[test]
fn only_a_post_unsubscribes_and_only_from_one_class() {
    let relay = SuppressionTestRelay::new();
    let address = configure_links(&relay);
    let resources = relay.place.resource_dir();
    let checked = relay.run_command(&format!("check -f {}", resources.display()));
    assert!(
        checked.contains("class news gets unsubscribe links"),
        "{checked}"
    );
    let up = relay.start_and_wait_until_ready();
    wait_until(|| TcpStream::connect(&address).is_ok());
    relay.send_message(SENDER_ADDRESS, BOB);
    let path = &*next_link_path(&relay);
    // If the relay were killed before it recorded the delivery, it would send the message again.
    wait_until(|| {
        !relay
            .run_command("log --result delivered -o json")
            .is_empty()
    });
    let post = |path: &str, content_type: &str, body: &str| {
        let header = format!("Content-Type: {content_type}\r\n");
        call(&address, &format!("POST {path}"), &header, body).0
    };
    let post_form = |path: &str, body: &str| post(path, "application/x-www-form-urlencoded", body);

    let page = Request::new("GET", &format!("{path}?{FORM}"))
        .send(&address)
        .unwrap();
    assert!(
        page.status == 200 && page.header.contains("no-store"),
        "{page:?}"
    );
    assert!(page.body.contains("<form method=\"post\">"), "{page:?}");
    assert_eq!(call(&address, &format!("PUT {path}"), "", FORM).0, 405);
    assert_eq!(post_form(path, ""), 400);
    assert_eq!(post_form(path, &FORM.repeat(200)), 413);
    let (start, end) = path.split_at(path.len() - 10);
    let reversed: String = start.chars().rev().take(8).collect();
    let changed = format!("{}{reversed}{end}", &start[..start.len() - 8]);
    for invalid in [changed.as_str(), start, "/unsubscribe/"] {
        assert_eq!(post_form(invalid, FORM), 404, "{invalid}");
    }
    assert!(relay.list_suppressions(BOB).is_empty());

    assert_eq!(
        post(path, "multipart/form-data; boundary=b", MULTIPART_FORM),
        200
    );
    up.kill();
    let _up = relay.start_process();
    wait_until(|| TcpStream::connect(&address).is_ok());
    let entries = relay.list_suppressions(BOB);
    let shown = entries
        .iter()
        .map(|it| json!([it["class"], it["cause"], it["actor"]]));
    assert_eq!(
        Vec::from_iter(shown),
        [json!(["news", "unsubscribe", "recipient"])]
    );
    assert_eq!(post_form(path, FORM), 200);
    assert_eq!(relay.list_suppressions(BOB), entries);
    relay.send_message(SENDER_ADDRESS, BOB);
    let bounce = relay.next_bounce();
    assert!(bounce.contains("recipient unsubscribed"), "{bounce}");
    wait_until(|| !unsubscribed_events(&relay).is_empty());
    let events = unsubscribed_events(&relay);
    let shown = events
        .iter()
        .map(|it| json!([it["recipient"], it["sender"], it["class"]]));
    assert_eq!(
        Vec::from_iter(shown),
        [json!([BOB, SENDER_ADDRESS, "news"])]
    );

    let (_, commands) = GUIDE.split_once("```sh\n").unwrap();
    let (commands, _) = commands.split_once("```").unwrap();
    for command in commands.replace("carol@else.example", BOB).lines() {
        let output = relay.run_command(command.strip_prefix("postroad ").unwrap());
        assert!(output.contains(BOB), "{command}: {output}");
    }
    // After the guide's last command has subscribed the recipient again, the old link works anew.
    assert!(relay.list_suppressions(BOB).is_empty());
    assert_eq!(post_form(path, FORM), 200);
    wait_until(|| unsubscribed_events(&relay).len() == 2);
}
