//! Webhook tests with real processes, using the EventSink from "Declare a sink" in
//! `docs/webhooks.md`.

mod cost;
mod receiver;
mod relay;

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use events::Filter;
use free_port::free_port;
use harness::clients::fetch;
use harness::process::{Client, Load, size};
use serde_json::{Value, json};
use tokio::time::sleep;

use receiver::{Inbox, Request, certificate, listen};
use relay::{DOMAIN, Relay, WAIT_TIMEOUT, code_block, eventually, page};

/// Checks a webhook request's signature with the manual's Python and Node.js code. Both libraries
/// must accept it if `valid` is true, and reject it otherwise.
fn assert_verifies(secret: &str, request: &Request, valid: bool) {
    let python = code_block("Verify requests", "python")
        + "import json, sys\nprint(json.dumps(verified_events(*json.loads(sys.argv[1]))))";
    let node = code_block("Verify requests", "js")
        + "console.log(JSON.stringify(verifiedEvents(...JSON.parse(process.argv[1]))))";
    let interpreter = std::env::var("PYTHON").unwrap_or_else(|_| "python3".into());
    let arguments = json!([secret.trim(), request.body, request.headers]).to_string();
    for (language, program, flag, code) in [
        ("python", interpreter.as_str(), "-c", python),
        ("node", "node", "-e", node),
    ] {
        let Some(libraries) = fetch(language).unwrap() else {
            continue;
        };
        let output = Command::new(program)
            .arg(flag)
            .arg(code)
            .arg(&arguments)
            .current_dir(libraries)
            .env("PYTHONPATH", "libraries")
            .output()
            .unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        let events = serde_json::from_slice::<Value>(&output.stdout).ok();
        let expected = valid.then(|| serde_json::from_str::<Value>(&request.body).unwrap());
        assert_eq!(events, expected, "{language}: {error}");
        assert!(valid || error.contains("No matching signature"), "{error}");
    }
}

fn assert_documented(value: &Value, page: &str) {
    for (field, inner) in value.as_object().into_iter().flatten() {
        assert!(
            page.contains(&format!("`{field}`")),
            "the schema lacks {field}"
        );
        assert_documented(inner, page);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn webhook_needs_allowed_network_and_tls_and_is_signed() {
    let relay = Relay::start(1, 1, 1).await;
    let (port, inbox, (pem, tls)) = (free_port().unwrap(), Inbox::default(), certificate());
    let kept = inbox.clone();
    listen(port, Some(tls), move |request| kept.accept(request));
    relay
        .declare_webhook(&format!("https://127.0.0.1:{port}"), "")
        .await;
    let test = "postroad sink test orders";
    let error = relay.run(test).await.unwrap_err();
    assert!(error.contains("access.sinkNetworks"), "{error}");
    relay.allow_loopback();
    eventually("a TLS error", async || {
        relay.run(test).await.unwrap_err().contains("ca.crt")
    })
    .await;
    assert!(inbox.take().is_empty());

    let next = format!("whsec_{}", "next".repeat(8));
    fs::write(relay.secret("next"), &next).unwrap();
    fs::write(relay.secret("ca.crt"), pem).unwrap();
    eventually("a test event", async || relay.run(test).await.is_ok()).await;
    let current = fs::read_to_string(relay.secret("current")).unwrap();
    assert_verifies(&current, &inbox.take()[0], true);

    relay.send(3).await;
    eventually("the events", async || inbox.events().len() == 6).await;
    for event in inbox.events() {
        assert_documented(&event, &page());
    }
    let mut request = inbox.take().remove(0);
    assert_verifies(&current, &request, true);
    assert_verifies(&next, &request, true);
    request.body.push(' ');
    assert_verifies(&current, &request, false);
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_replay_and_deletion_work_as_the_manual_says() {
    let commands = code_block("Commands", "sh");
    let [list, test, letters, redeliver, replay] = commands.lines().collect::<Vec<_>>()[..] else {
        panic!("the page has other commands");
    };
    let relay = Relay::start(1, 1, 1).await;
    let (port, inbox) = (free_port().unwrap(), Inbox::default());
    let repaired = Arc::new(AtomicBool::new(false));
    let (kept, takes_all) = (inbox.clone(), repaired.clone());
    listen(port, None, move |request| {
        if request.body.contains("\"r2@") && !takes_all.load(Ordering::SeqCst) {
            422
        } else {
            kept.accept(request)
        }
    });
    relay.allow_loopback();
    // Send two messages before the webhook exists. Only a replay may deliver their events.
    relay.send(2).await;
    sleep(Duration::from_secs(5)).await;
    // Another tenant's webhook shares the receiver. A leak would add event kinds that `orders` does
    // not subscribe to.
    let url = format!("http://127.0.0.1:{port}");
    let other = format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: EventSink\nmetadata: {{name: theirs, namespace: other}}\n\
         spec: {{url: '{url}', secretName: orders-hook}}\n"
    );
    relay.declare_webhook(&url, "events: [accepted]").await;
    relay.write("other.yaml", &other);
    assert!(relay.run(test).await.unwrap().contains("200 OK: noted"));

    relay.send(1).await;
    relay.send(20).await;
    eventually("all but the refused event", async || {
        inbox.events().len() >= 20
    })
    .await;
    assert_eq!(relay.status().await["dead_letters"], 1);
    let shown = relay.run(letters).await.unwrap();
    assert!(
        shown.contains("r2@") && shown.contains("answered 422"),
        "{shown}"
    );
    let metrics = relay.cluster.metrics("delivery-1").await.unwrap();
    assert!(
        metrics.contains("postroad_webhook_dead_letters_total{sink=\"default/orders\"} 1"),
        "{metrics}"
    );
    assert!(
        relay
            .run(redeliver)
            .await
            .unwrap_err()
            .contains("answered 422")
    );
    repaired.store(true, Ordering::SeqCst);
    assert!(relay.run(redeliver).await.unwrap().contains("1 of 1"));
    assert_eq!(inbox.events().len(), 21);
    assert_eq!(relay.status().await["dead_letters"], 0);

    // The replay includes events from before the webhook existed, and recreates the dead letter.
    inbox.take();
    repaired.store(false, Ordering::SeqCst);
    relay.run(replay).await.unwrap();
    eventually("the replay", async || inbox.events().len() == 22).await;
    let shown = relay.run(list).await.unwrap();
    assert!(
        shown.contains("default/orders") && shown.contains("other/theirs"),
        "{shown}"
    );

    for file in ["sink.yaml", "other.yaml"] {
        fs::remove_file(relay.cluster.resources_dir().join(file)).unwrap();
    }
    let records = relay.cluster.admin().unwrap().records();
    eventually(
        "two cursors and a dead letter that expire, and no lease",
        async || {
            let left = records
                .list(0, "sink-".into(), "".into(), 100)
                .await
                .unwrap();
            let soon = 1..harness::queue::wall_ms() + 601_000;
            left.len() == 3 && left.iter().all(|record| soon.contains(&record.expires_ms))
        },
    )
    .await;
    assert!(relay.run(list).await.unwrap().contains("no sinks"));
}

fn by_message(events: Vec<Value>) -> BTreeMap<String, Vec<Value>> {
    let mut messages = BTreeMap::<String, Vec<Value>>::new();
    for event in events {
        let message = event["message"].as_str().expect("there is no gap");
        messages.entry(message.to_owned()).or_default().push(event);
    }
    messages
}

/// Checks that every event reaches the webhook in order, despite a receiver outage, HTTP errors and
/// killed nodes. With `SIZE=full` the receiver is down for ten minutes.
#[tokio::test(flavor = "multi_thread")]
async fn every_event_arrives_in_order_through_an_outage_failures_and_kills() {
    let mut relay = Relay::start(3, 2, 4).await;
    let admin = relay.cluster.admin().unwrap();
    admin.ready(WAIT_TIMEOUT).await.unwrap();
    let (port, inbox) = (free_port().unwrap(), Inbox::default());
    relay.allow_loopback();
    relay
        .declare_webhook(&format!("http://127.0.0.1:{port}"), "batch: {events: 20}")
        .await;
    let load = Load {
        connections: 2,
        pause: Duration::from_millis(size(20, 100)),
        ..Load::new(u64::MAX, &[DOMAIN])
    };
    let mut client = Client::start(&relay.cluster.edges, load);
    sleep(Duration::from_secs(size(3, 600))).await;
    eventually("the state failing", async || {
        relay.status().await["state"] == "failing"
    })
    .await;
    let status = relay.status().await;
    assert!(status["lag_ms"].as_u64().unwrap() > 0, "{status}");

    let (kept, back) = (inbox.clone(), Instant::now());
    listen(port, None, move |request| {
        match rand::random_range(0..100) {
            0..15 => 500,
            15..30 => 503,
            _ => kept.accept(request),
        }
    });
    eventually("the first events", async || !inbox.events().is_empty()).await;
    let owner = status["nodes"][0].as_str().unwrap();
    let leader = relay.cluster.busiest_leader(&admin).await.unwrap();
    for victim in [owner, leader.as_str()] {
        relay.cluster.kill(victim).unwrap();
    }
    client
        .wait_for_acks(client.attempt_log.acked() + 100, WAIT_TIMEOUT)
        .await
        .unwrap();
    // Restart both nodes. The new delivery process cannot take over the webhook until the dead
    // process's leases expire.
    for victim in [leader.as_str(), owner] {
        relay.cluster.spawn(victim).unwrap();
    }
    client.stop().await;
    relay
        .cluster
        .wait_until_drained(&admin, WAIT_TIMEOUT)
        .await
        .unwrap();

    let mut expected = Vec::new();
    let history = admin.history();
    for shard in history.shards().await.unwrap() {
        let mut after = history.seek(shard, 0).await.unwrap();
        loop {
            let page = history
                .read(after, &Filter::default(), 1_000, Duration::ZERO)
                .await
                .unwrap();
            expected.extend(page.events.iter().map(events::Event::to_json));
            after = page.next;
            if page.at_end {
                break;
            }
        }
    }
    let count = expected.len();
    eventually("every event", async || inbox.events().len() >= count).await;
    println!(
        "{count} events arrived within {:.0?} of the receiver's return",
        back.elapsed()
    );
    let arrived = by_message(inbox.events());
    for (message, events) in by_message(expected) {
        assert_eq!(arrived.get(&message), Some(&events));
    }
    let attempts = client.attempt_log.attempts().into_values().flatten();
    for message in attempts.filter_map(|attempt| attempt.queued_as) {
        assert_eq!(arrived[&message][0]["kind"], "accepted");
        assert_eq!(arrived[&message].last().unwrap()["kind"], "delivered");
    }
    assert_eq!(relay.status().await["dead_letters"], 0);
}
