//! Tests that a message whose delivery repeatedly crashes `postroad up` is held, and that no other
//! message is.

use std::net::TcpListener;
use std::sync::mpsc;
use std::time::Duration;

use harness::wait::{Deadline, wait_for_text};
use test_support::smtp_server::{ServerAction, SmtpServer};

use crate::world::TestEnv;

#[test]
fn a_message_that_keeps_crashing_up_is_held() {
    let (sender, recipients) = mpsc::channel();
    let stalling = SmtpServer::builder()
        .script(move |step| match step.name {
            "RCPT" if sender.send(()).is_ok() => ServerAction::Hang,
            _ => ServerAction::Normal,
        })
        .start();
    let env = TestEnv::new(stalling.port());
    // The host of example.org withholds its greeting, so the harmless message to it is in flight at
    // every crash.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = silent.local_addr().unwrap().port();
    let other = format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: other}}\n\
         spec: {{domain: example.org, inbound: {{targets: [{{host: 127.0.0.1, port: {port}}}]}}}}\n"
    );
    env.write_resource_file("other", &other);

    let mut up = env.start(&[]).unwrap();
    let server = env.smtp_address();
    for to in ["other@example.org", "crash@example.com"] {
        let send = format!("send --server {server} --from a@elsewhere.example --to {to}");
        let out = env.run_postroad(&send.split(' ').collect::<Vec<_>>());
        assert!(out.status.success(), "{out:?}");
    }

    let retry = ["queue", "retry", "--state", "waiting", "--yes"];
    for _ in 0..3 {
        // Force retries until the next attempt starts. After the second crash, both messages would
        // otherwise wait for five minutes.
        let deadline = Deadline::start();
        while recipients.recv_timeout(Duration::from_millis(300)).is_err() {
            assert!(deadline.is_ahead(), "it is not tried: {}", env.read_log());
            env.run_postroad(&retry);
        }
        // Retry once more, because the lease on the message to example.org may have expired later
        // in its own shard.
        env.run_postroad(&retry);
        up.kill();
        up = env.start(&[]).unwrap();
    }
    let list = || crate::queue_list_json(&env, &[]).to_string();
    wait_for_text(list, |list| list.contains("crashed repeatedly"));
    SmtpServer::builder().start_on(silent).next_message();
    assert!(recipients.try_recv().is_err(), "it was tried a fourth time");
}
