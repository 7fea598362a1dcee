//! `postroad dev`, from an empty directory to messages in the inbox.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;

use harness::wait::{hang_timeout, wait_for_text};

use crate::http_api::call;

/// A child process that is killed on drop.
pub struct KillOnDropChild(pub Child);

impl Drop for KillOnDropChild {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn postroad(dir: &Path, arguments: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_postroad"));
    command.current_dir(dir).args(arguments.split(' '));
    command.env_remove("POSTROAD_DATA");
    command
}

fn run_for_stdout(dir: &Path, arguments: &str) -> String {
    let output = postroad(dir, arguments).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Sends `input` and returns the server's whole output. With `is_smtp`, waits for the greeting
/// first.
pub fn send_and_read_to_end(address: &str, is_smtp: bool, input: &str) -> String {
    let mut socket = BufReader::new(TcpStream::connect(address).unwrap());
    socket
        .get_ref()
        .set_read_timeout(Some(hang_timeout()))
        .unwrap();
    let mut output = String::new();
    if is_smtp {
        socket.read_line(&mut output).unwrap();
    }
    socket.get_mut().write_all(input.as_bytes()).unwrap();
    socket.read_to_string(&mut output).unwrap();
    output
}

#[test]
fn dev_catches_all_mail_and_fails_on_demand() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let mut child = postroad(dir, "dev --listen 127.0.0.1:0 --web-listen 127.0.0.1:0")
        // `dev` must ignore these variables, which would keep `up` from starting.
        .env("POSTROAD_FILES", "missing")
        .env("POSTROAD_TLS_CA", "missing")
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let printed = BufReader::new(child.stdout.take().unwrap());
    let _dev = KillOnDropChild(child);
    let (sender, lines) = mpsc::channel();
    std::thread::spawn(move || {
        for line in printed.lines().map_while(Result::ok) {
            let _ = sender.send(line);
        }
    });
    let next = |label: &str| {
        let line = lines.recv_timeout(hang_timeout()).unwrap();
        line.strip_prefix(label).expect(&line).to_owned()
    };
    let (smtp, web, tls) = (next("SMTP   "), next("Web    http://"), next("TLS    "));
    let web = web.strip_suffix("/inbox").unwrap();
    let tls = tls.split(' ').next().unwrap();
    next("Try    ");
    assert!(next("API    http://").starts_with(web));
    next("Any sender");
    let get = |path: &str| {
        let request = format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n");
        let response = send_and_read_to_end(web, false, &request);
        assert_eq!(response.split(' ').nth(1), Some("200"), "{response}");
        response
    };

    assert!(send_and_read_to_end(tls, true, "EHLO app\r\nQUIT\r\n").contains("STARTTLS"));
    // Log in as "a" with the password "b". The recipient is an address literal, which needs no DNS,
    // and must still be caught.
    let replies = send_and_read_to_end(
        &smtp,
        true,
        "EHLO app\r\nAUTH PLAIN AGEAYg==\r\nMAIL FROM:<app@shop.example>\r\n\
         RCPT TO:<bob@[127.0.0.1]>\r\nDATA\r\n\
         From: app@shop.example\r\nSubject: =?utf-8?q?a=E2=80=AEb?=\r\n\r\nHello\r\n.\r\nQUIT\r\n",
    );
    assert!(!replies.contains("STARTTLS"), "{replies}");
    assert!(replies.contains("\n235 "), "{replies}");
    assert!(replies.contains("queued as"), "{replies}");
    let line = next("Mail   ");
    assert!(line.ends_with(r"-> bob@[127.0.0.1]  a\u202eb"), "{line}");
    let id = line.split(' ').next().unwrap();
    let raw = get(&format!("/api/v1/message/{id}/raw"));
    assert!(
        raw.contains("d=shop.example;") && raw.contains("s=dev;"),
        "{raw}"
    );
    assert!(!raw.contains("X-Postroad-Feedback"), "{raw}");
    get("/inbox");
    get("/messages");

    // The HTTP APIs share the web port, and take any key.
    let key = "Authorization: Bearer any\r\n";
    let json = r#"{"from": "app@shop.example", "to": "ann@else.example", "text": "Hello"}"#;
    assert_eq!(call(web, "POST /v1/messages", "", json).0, 401);
    let from_page = format!("{key}Origin: http://else.example\r\n");
    assert_eq!(call(web, "POST /v1/messages", &from_page, json).0, 403);
    let (status, queued) = call(web, "POST /v1/messages", key, json);
    assert_eq!(status, 202, "{queued}");
    assert!(next("Mail   ").contains("-> ann@else.example"));
    let look_up = format!("GET /v1/messages/{}", queued["id"].as_str().unwrap());
    assert_eq!(call(web, &look_up, key, "").0, 200);
    let form = "Action=SendEmail&Source=app%40shop.example&Message.Subject.Data=SES&\
         Destination.ToAddresses.member.1=ses%40else.example&Message.Body.Text.Data=Hello";
    let (status, body) = call(
        web,
        "POST /",
        "Authorization: AWS4-HMAC-SHA256 any\r\n",
        form,
    );
    assert_eq!(status, 200, "{body}");
    assert!(next("Mail   ").ends_with("-> ses@else.example  SES"));
    get("/");

    let cases = [
        ("bounce", "bounced"),
        ("defer", "deferred"),
        ("late-bounce", "late_bounce"),
        ("complaint+1", "complained"),
    ];
    for (name, _) in cases {
        let send = format!("send --server {smtp} --from app@shop.example --to {name}@catch.test");
        run_for_stdout(dir, &send);
    }

    for (name, kind) in cases {
        // No `--data` flag is passed: `log` must find the data directory of `postroad dev` by
        // itself.
        let log = format!("log --result {kind} -o json");
        let recipient = format!("\"{name}@catch.test\"");
        wait_for_text(
            || run_for_stdout(dir, &log),
            |events| events.contains(&recipient),
        );
    }
}
