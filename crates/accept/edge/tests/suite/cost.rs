//! Benchmarks of the edge's CPU cost. Results are printed, not asserted. Run with `cargo test -p
//! edge --release --test suite cost -- --ignored --nocapture`.

use std::time::{Duration, Instant};

use resource::AuthUse;
use sasl::{Mechanism, ScramVerifier};

use crate::logins;
use crate::world::EdgeFixture;

const CONCURRENT_SESSIONS: usize = 20;
const MESSAGES_PER_SESSION: usize = 250;
const MESSAGE_SIZE_BYTES: usize = 10 << 10;

#[tokio::test]
#[ignore = "prints figures for a person"]
async fn cpu_cost_per_message_on_persistent_connection() {
    let edge = tokio::runtime::Builder::new_multi_thread();
    let edge = { edge }
        .worker_threads(1)
        .thread_name("edge")
        .enable_all()
        .build()
        .unwrap();
    let world =
        EdgeFixture::start_on_runtime(edge.handle().clone(), |_| {}, Duration::from_secs(120))
            .await;
    let mut content = b"Subject: x\r\n\r\n".to_vec();
    while content.len() < MESSAGE_SIZE_BYTES {
        content.extend_from_slice(
            b"0123456789012345678901234567890123456789012345678901234567890123456789\r\n",
        );
    }
    let before = edge_cpu_ticks();
    let mut tasks = Vec::new();
    for _ in 0..CONCURRENT_SESSIONS {
        let mut client = world.connect_and_ehlo().await;
        let content = content.clone();
        tasks.push(tokio::spawn(async move {
            for _ in 0..MESSAGES_PER_SESSION {
                let reply = client
                    .send_mail("a@client.example", &["b@else.example"], &content)
                    .await;
                assert!(reply.starts_with("250 "), "{reply}");
            }
        }));
    }
    for task in tasks {
        task.await.unwrap();
    }
    let ticks = edge_cpu_ticks() - before;
    // USER_HZ is 100 on Linux: a tick is 10 ms.
    println!(
        "{:.1} us CPU a message at the edge, gRPC and TLS to the queue included",
        ticks as f64 * 1e4 / (CONCURRENT_SESSIONS * MESSAGES_PER_SESSION) as f64
    );
    edge.shutdown_background();
}

/// Measures the edge's CPU time per login. Each login uses a new connection and TLS handshake, as
/// occasional senders do.
#[tokio::test]
#[ignore = "prints figures for a person"]
async fn cpu_cost_per_login() {
    let edge = tokio::runtime::Builder::new_multi_thread();
    let edge = { edge }
        .worker_threads(1)
        .thread_name("edge")
        .enable_all()
        .build()
        .unwrap();
    let world =
        logins::start_edge_with_account_on(edge.handle().clone(), AuthUse::Optional, "").await;
    for mechanism in [None, Some(Mechanism::ScramSha256), Some(Mechanism::Plain)] {
        let before = edge_cpu_ticks();
        for _ in 0..MESSAGES_PER_SESSION {
            let mut client = logins::connect_with_starttls(&world).await;
            if let Some(mechanism) = mechanism {
                let reply = logins::log_in(&mut client, mechanism, "ann", "right").await;
                assert!(reply.starts_with("235 "), "{reply}");
            }
        }
        let micros = (edge_cpu_ticks() - before) as f64 * 1e4 / MESSAGES_PER_SESSION as f64;
        println!("{micros:.0} us CPU a session under TLS, login: {mechanism:?}");
    }
    let verifier = ScramVerifier::from_password("right", [1; sasl::SALT_BYTES]);
    let began = Instant::now();
    assert!((0..100).all(|_| verifier.matches_password("right")));
    println!("{:?} for the check of a password", began.elapsed() / 100);
    edge.shutdown_background();
}

/// Measures login latency while another application retries a wrong password without pause on ten
/// concurrent connections.
#[tokio::test]
#[ignore = "prints figures for a person"]
async fn login_latency_during_wrong_password_flood() {
    let world = logins::start_edge_with_account(AuthUse::Optional, "").await;
    let median = async |what: &str| {
        let mut times = Vec::new();
        for _ in 0..50 {
            let mut client = logins::connect_with_starttls(&world).await;
            let began = Instant::now();
            let reply = logins::log_in(&mut client, Mechanism::Plain, "ann", "right").await;
            assert!(reply.starts_with("235 "), "{reply}");
            times.push(began.elapsed());
        }
        times.sort();
        println!("{what}: {:?} a login, at most {:?}", times[25], times[49]);
    };
    median("alone").await;
    let repeat = async || {
        let mut reply = String::from("535 ");
        while reply.starts_with("535 ") {
            let mut client = logins::connect_with_starttls(&world).await;
            reply = logins::log_in(&mut client, Mechanism::Plain, "ann", "wrong").await;
        }
    };
    let all = futures::future::join_all((0..10).map(|_| repeat()));
    tokio::select! {
        _ = all => {}
        () = median("beside wrong ones") => {}
    }
}

/// Returns the user and system CPU time of the threads named `edge`, in clock ticks.
fn edge_cpu_ticks() -> u64 {
    let mut ticks = 0;
    for task in std::fs::read_dir("/proc/self/task").unwrap() {
        let stat = std::fs::read_to_string(task.unwrap().path().join("stat")).unwrap_or_default();
        if let Some((name, rest)) = stat.split_once(") ")
            && name.ends_with("(edge")
        {
            let fields: Vec<&str> = rest.split(' ').collect();
            ticks += fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap();
        }
    }
    ticks
}
