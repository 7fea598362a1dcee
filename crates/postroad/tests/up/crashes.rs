//! Tests that a message whose delivery repeatedly crashes `postroad up` is held, and that no other
//! message is.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;
use std::time::Duration;

use harness::wait::{Deadline, wait_for_text};

use crate::world::{MockSmtpServer, TestEnv};

/// Serves an SMTP session that forwards each RCPT command to the test and never replies to it.
fn serve_stalling_session(mut socket: &TcpStream, sender: &mpsc::Sender<String>) -> Option<()> {
    socket.write_all(b"220 next.example\r\n").ok()?;
    for line in BufReader::new(socket).lines().map_while(Result::ok) {
        if line.starts_with("RCPT") {
            sender.send(line).ok()?;
        } else {
            socket.write_all(b"250 ok\r\n").ok()?;
        }
    }
    Some(())
}

#[test]
fn a_message_that_keeps_crashing_up_is_held() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let env = TestEnv::new(listener.local_addr().unwrap().port());
    let (sender, recipients) = mpsc::channel();
    std::thread::spawn(move || {
        for socket in listener.incoming().map_while(Result::ok) {
            let sender = sender.clone();
            std::thread::spawn(move || serve_stalling_session(&socket, &sender));
        }
    });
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
    MockSmtpServer::with_listener(silent).next_message();
    assert!(recipients.try_recv().is_err(), "it was tried a fourth time");
}
