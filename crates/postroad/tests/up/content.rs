//! `queue show --content` against a real `up`.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use rpc::{Role, pki};

use crate::world::{TestEnv, without_trace};
use crate::{MESSAGE, list, with_crlf};

#[test]
fn reading_content_is_authorized_exact_and_logged() {
    // The next hop never greets, so the message stays in the queue.
    let next_hop = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut place = TestEnv::new(next_hop.local_addr().unwrap().port());
    place.env.push(("POSTROAD_LOG", "info".into()));
    let _up = place.up(&["--log-format", "json"]);
    // More than one range of 1 MiB, with lines that all differ.
    let filler: String = (0..20_000).map(|n| format!("{n:070}\n")).collect();
    let message = [MESSAGE, b"\x1b[2J\n".as_slice(), filler.as_bytes()].concat();
    place.send(&message);
    let listed = list(&place, &[]);
    let id = listed["items"][0]["message"].as_str().unwrap();

    let read = |role: Role, name: &str| {
        let own = place.dir.path().join(name);
        pki::issue(&place.data().join("pki/ca"), role, name, &own).unwrap();
        let mut command = place.command(&["queue", "show", id, "--content", "--pki"]);
        command.arg(own).env("USER", "ann").output().unwrap()
    };
    for (role, name, reason) in [
        (Role::Tenant, "shop", "is not in the queue"),
        (Role::Operator, "operator", "may not ReadContent"),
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
        let is_exact = without_trace(&out.stdout, "Subject:") == with_crlf(&message);
        assert!(is_exact, "{name} got {} other bytes", out.stdout.len());

        let certificate = format!("/{role}/{name}");
        let parts = ["was read", id, certificate.as_str(), "\"ann\""];
        let is_reading = |line: &&str| parts.iter().all(|part| line.contains(part));
        let deadline = Instant::now() + Duration::from_secs(30);
        while place.log().lines().filter(is_reading).count() != 2 {
            assert!(Instant::now() < deadline, "{}", place.log());
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}
