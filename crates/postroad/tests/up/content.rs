//! End-to-end test of `queue show --content` against a running `postroad up`.

use std::net::TcpListener;

use harness::wait::wait_for_text;
use rpc::{Role, pki};

use crate::world::{TestEnv, strip_trace_headers};
use crate::{MESSAGE, lf_to_crlf, queue_list_json};

#[test]
fn reading_content_is_authorized_exact_and_logged() {
    // The next hop never greets, so the message stays in the queue.
    let next_hop = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut env = TestEnv::new(next_hop.local_addr().unwrap().port());
    env.env.push(("POSTROAD_LOG", "info".into()));
    let _up = env.start(&["--log-format", "json"]).unwrap();
    // Make the message larger than one 1 MiB read range, with distinct lines so that misplaced
    // ranges are detected.
    let filler: String = (0..20_000).map(|n| format!("{n:070}\n")).collect();
    let message = [MESSAGE, b"\x1b[2J\n".as_slice(), filler.as_bytes()].concat();
    env.send_message(&message);
    let listed = queue_list_json(&env, &[]);
    let id = listed["items"][0]["message"].as_str().unwrap();

    let read = |role: Role, name: &str| {
        let own = env.dir.path().join(name);
        pki::issue_node_certificate(&env.data_dir().join("pki/ca"), role, name, &own).unwrap();
        let mut command = env.postroad_command(&["queue", "show", id, "--content", "--pki"]);
        command.arg(own).env("USER", "ann").output().unwrap()
    };
    for (role, name, reason) in [
        (Role::Tenant, "shop", "is not in the queue"),
        (
            Role::Operator,
            "operator",
            "lacks the ReadContent permission",
        ),
    ] {
        let out = read(role, name);
        let stderr = String::from_utf8_lossy(&out.stderr);
        assert_eq!(out.status.code(), Some(1), "{stderr}");
        assert!(out.stdout.is_empty() && stderr.contains(reason), "{stderr}");
    }
    for (role, name) in [(Role::Admin, "root"), (Role::Tenant, "default")] {
        let out = read(role, name);
        let stderr = String::from_utf8_lossy(&out.stderr);
        assert!(out.status.success(), "{stderr}");
        let is_exact = strip_trace_headers(&out.stdout, "Subject:") == lf_to_crlf(&message);
        assert!(is_exact, "{name} got {} other bytes", out.stdout.len());

        let certificate = format!("/{role}/{name}");
        let parts = ["was read", id, certificate.as_str(), "\"ann\""];
        let is_reading = |line: &&str| parts.iter().all(|part| line.contains(part));
        wait_for_text(
            || env.read_log(),
            |log| log.lines().filter(is_reading).count() == 2,
        );
    }
}
