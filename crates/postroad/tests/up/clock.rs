//! `postroad up` with a wall clock that is wrong. A preloaded library shifts the clock of that
//! process only.

use std::process::Command;
use std::time::UNIX_EPOCH;

use harness::wait::wait_for_text;
use test_support::smtp_server::SmtpServer;

use crate::MESSAGE;
use crate::world::TestEnv;

const DAY_MS: u64 = 86_400_000;

/// C source of the preloaded library. It advances the clock by one day for each byte of the file
/// named by `DAYS_AHEAD`.
const CLOCK_SHIM_SOURCE: &str = r#"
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

fn env_with_shiftable_clock(target_port: u16) -> TestEnv {
    let mut env = TestEnv::new(target_port);
    let [source, library, days] = ["clock.c", "clock.so", "days"].map(|n| env.dir.path().join(n));
    std::fs::write(&source, CLOCK_SHIM_SOURCE).unwrap();
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-o"])
        .args([&library, &source]);
    assert!(cc.status().unwrap().success());
    env.env = vec![("LD_PRELOAD", library.into()), ("DAYS_AHEAD", days.into())];
    env
}

fn set_clock_days_ahead(env: &TestEnv, days: usize) {
    std::fs::write(env.dir.path().join("days"), vec![0; days]).unwrap();
}

/// Repeats a command until it succeeds, and returns its output.
fn run_until_success(env: &TestEnv, command: &str) -> String {
    env.run_until(&Vec::from_iter(command.split(' ')), |_| true)
        .unwrap()
}

fn send_message(env: &TestEnv, to: &str) {
    let server = env.smtp_address();
    run_until_success(
        env,
        &format!("send --server {server} --from a@elsewhere.example --to {to}"),
    );
}

/// Returns the rounded number of days until the timestamp in `field` of the first queue item.
fn days_until_item_timestamp(env: &TestEnv, field: &str) -> u64 {
    let at_ms = crate::queue_list_json(env, &[])["items"][0][field]
        .as_u64()
        .unwrap();
    let now_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    (at_ms + DAY_MS / 2 - now_ms) / DAY_MS
}

#[test]
fn a_start_with_the_clock_ahead_deletes_nothing() {
    let mut env = env_with_shiftable_clock(free_port::free_port().unwrap());
    let up = env.start(&[]).unwrap();
    send_message(&env, "before@example.com");
    run_until_success(&env, "suppress add gone@else.example --days 2");
    up.stop().unwrap();

    set_clock_days_ahead(&env, 30);
    let up = env.start(&[]).unwrap();
    wait_for_text(
        || env.read_log(),
        |text| text.contains("the system clock jumped forward"),
    );
    env.send_message(MESSAGE);
    assert_eq!(days_until_item_timestamp(&env, "expires_ms"), 35);
    wait_for_text(
        || run_until_success(&env, "trace --to before@example.com"),
        |text| text.contains("accepted"),
    );
    up.stop().unwrap();

    env.env.clear();
    let _up = env.start(&[]).unwrap();
    env.send_message(MESSAGE);
    assert_eq!(days_until_item_timestamp(&env, "expires_ms"), 5);
    assert!(run_until_success(&env, "suppress list").contains("gone@else.example"));
    wait_for_text(
        || run_until_success(&env, "trace --to before@example.com"),
        |text| text.contains("accepted"),
    );
}

#[test]
fn clock_correction_needs_no_restart() {
    let sink = SmtpServer::start();
    let env = env_with_shiftable_clock(sink.port());
    // This is the first start, so the certificates and cluster time begin in the future.
    set_clock_days_ahead(&env, 400);
    let _up = env.start(&[]).unwrap();
    set_clock_days_ahead(&env, 0);
    send_message(&env, "after@example.com");
    sink.next_message();
    run_until_success(&env, "suppress add gone@else.example --days 2");
    assert!(run_until_success(&env, "suppress list").contains("gone@else.example"));
    wait_for_text(
        || run_until_success(&env, "trace --to after@example.com"),
        |text| text.contains("accepted"),
    );
    wait_for_text(
        || env.read_log(),
        |text| text.contains("the system clock jumped"),
    );
}
