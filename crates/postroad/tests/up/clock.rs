//! `up` with a wall clock that is wrong. A preloaded library shifts the clock of that process only.

use std::process::Command;
use std::time::{Duration, Instant, UNIX_EPOCH};

use crate::MESSAGE;
use crate::world::{Sink, TestEnv};

const DAY_MS: u64 = 86_400_000;

/// C source of the preloaded library. It advances the clock by one day for each byte of the file
/// named by `DAYS_AHEAD`.
const LIBRARY: &str = r#"
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    struct stat file;
    int result = syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_REALTIME && stat(getenv("DAYS_AHEAD"), &file) == 0)
        time->tv_sec += file.st_size * 86400;
    return result;
}
"#;

fn place_with_clock(target_port: u16) -> TestEnv {
    let mut place = TestEnv::new(target_port);
    let [source, library, days] = ["clock.c", "clock.so", "days"].map(|n| place.dir.path().join(n));
    std::fs::write(&source, LIBRARY).unwrap();
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-o"])
        .args([&library, &source]);
    assert!(cc.status().unwrap().success());
    place.env = vec![("LD_PRELOAD", library), ("DAYS_AHEAD", days)];
    place
}

fn set_ahead(place: &TestEnv, days: usize) {
    std::fs::write(place.dir.path().join("days"), vec![0; days]).unwrap();
}

/// Repeats a command until it succeeds, and returns its output.
fn run(place: &TestEnv, command: &str) -> String {
    let until = Instant::now() + Duration::from_secs(60);
    loop {
        let out = place.run(&command.split(' ').collect::<Vec<_>>());
        if out.status.success() {
            return String::from_utf8(out.stdout).unwrap();
        }
        assert!(Instant::now() < until, "{out:?}\n{}", place.log());
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Polls until the result of `read` contains `text`. Logs and history are written in the
/// background.
#[track_caller]
fn wait_for(text: &str, read: impl Fn() -> String) {
    let until = Instant::now() + Duration::from_secs(60);
    while !read().contains(text) {
        assert!(Instant::now() < until, "{text:?} is not in:\n{}", read());
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn send(place: &TestEnv, to: &str) {
    let server = place.server();
    run(
        place,
        &format!("send --server {server} --from a@elsewhere.example --to {to}"),
    );
}

/// Returns the rounded number of days until the timestamp in `field` of the first queue item.
fn days_until(place: &TestEnv, field: &str) -> u64 {
    let at_ms = crate::list(place, &[])["items"][0][field].as_u64().unwrap();
    let now_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    (at_ms + DAY_MS / 2 - now_ms) / DAY_MS
}

#[test]
fn a_start_with_the_clock_ahead_deletes_nothing() {
    let mut place = place_with_clock(free_port::free_port().unwrap());
    let up = place.up(&[]);
    send(&place, "before@example.com");
    run(&place, "suppress add gone@else.example --days 2");
    assert!(up.stop().success());

    set_ahead(&place, 30);
    let up = place.up(&[]);
    wait_for("the system clock jumped forward", || place.log());
    place.send(MESSAGE);
    assert_eq!(days_until(&place, "expires_ms"), 35);
    wait_for("accepted", || run(&place, "trace --to before@example.com"));
    assert!(up.stop().success());

    place.env.clear();
    let _up = place.up(&[]);
    place.send(MESSAGE);
    assert_eq!(days_until(&place, "expires_ms"), 5);
    assert!(run(&place, "suppress list").contains("gone@else.example"));
    wait_for("accepted", || run(&place, "trace --to before@example.com"));
}

#[test]
fn clock_correction_needs_no_restart() {
    let sink = Sink::start();
    let place = place_with_clock(sink.port);
    // This is the first start, so the certificates and cluster time begin in the future.
    set_ahead(&place, 400);
    let _up = place.up(&[]);
    set_ahead(&place, 0);
    send(&place, "after@example.com");
    sink.next();
    run(&place, "suppress add gone@else.example --days 2");
    assert!(run(&place, "suppress list").contains("gone@else.example"));
    wait_for("accepted", || run(&place, "trace --to after@example.com"));
    wait_for("the system clock jumped", || place.log());
}
