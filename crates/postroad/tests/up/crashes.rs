//! Tests that a message whose delivery repeatedly crashes `up` is held, and that no other message
//! is.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use crate::world::{Sink, TestEnv};

const TIMEOUT: Duration = Duration::from_secs(120);

/// Serves an SMTP session that forwards each RCPT command to the test and never replies to it.
fn stall(mut socket: &TcpStream, sender: &mpsc::Sender<String>) -> Option<()> {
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
    let place = TestEnv::new(listener.local_addr().unwrap().port());
    let (sender, recipients) = mpsc::channel();
    std::thread::spawn(move || {
        for socket in listener.incoming().map_while(Result::ok) {
            let sender = sender.clone();
            std::thread::spawn(move || stall(&socket, &sender));
        }
    });
    // The second message's host withholds its greeting, so it is in flight at every crash.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = silent.local_addr().unwrap().port();
    let other = format!(
        "apiVersion: postroad.dev/v1alpha1\nkind: RelayDomain\nmetadata: {{name: other}}\n\
         spec: {{domain: example.org, inbound: {{targets: [{{host: 127.0.0.1, port: {port}}}]}}}}\n"
    );
    place.declare("other", &other);

    let mut up = place.up(&[]);
    let server = place.server();
    for to in ["other@example.org", "crash@example.com"] {
        let send = format!("send --server {server} --from a@elsewhere.example --to {to}");
        let out = place.run(&send.split(' ').collect::<Vec<_>>());
        assert!(out.status.success(), "{out:?}");
    }
    let until = Instant::now() + TIMEOUT;
    let retry = ["queue", "retry", "--state", "waiting", "--yes"];
    for _ in 0..3 {
        // After the second crash, both messages would wait for five minutes.
        while recipients.recv_timeout(Duration::from_millis(300)).is_err() {
            assert!(Instant::now() < until, "it is not tried: {}", place.log());
            place.run(&retry);
        }
        // The other message's shard may have ended the old lease later.
        place.run(&retry);
        up.kill();
        up = place.up(&[]);
    }
    while !crate::list(&place, &[])
        .to_string()
        .contains("crashed repeatedly")
    {
        assert!(Instant::now() < until, "nothing is held: {}", place.log());
        std::thread::sleep(Duration::from_millis(50));
    }
    Sink::on(silent).next();
    assert!(recipients.try_recv().is_err(), "it was tried a fourth time");
}
