//! Measures the CPU time and row writes that one message costs a replica, from append to settle.
//! Asserts only that no state is left. Run with `cargo test -p replica --release -- --ignored
//! --nocapture whole_life`.

use std::time::Instant;

use bytes::Bytes;
use message::{Destination, Ulid};
use queue::*;

use super::TestStore;
use super::model::{apply_entry_to_group, sample_envelope};
use crate::state::GroupState;

const MESSAGE_COUNT: u64 = 200_000;

/// Number of messages between append and settle at any time: half a second at 10,000 messages per
/// second.
const MESSAGES_IN_FLIGHT: u64 = 5_000;

/// Number of messages between two flushes: two seconds' worth.
const MESSAGES_PER_FLUSH: u64 = 20_000;

const RAFT_GROUP_COUNT: u64 = 4;

/// An encoded log entry for message `n`, at `index` in its group's log.
struct EncodedEntry {
    n: u64,
    index: u64,
    context: Bytes,
}

fn message_id(n: u64) -> Ulid {
    let random = n.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    Ulid::from_bytes((u128::from(n / 10) << 80 | u128::from(random)).to_be_bytes())
}

fn item(n: u64) -> ItemId {
    ItemId {
        message: message_id(n),
        number: 0,
    }
}

fn open_session_command() -> Command {
    let (node, boot_id) = ("delivery-0".into(), "boot".into());
    let retry = Timestamp(0);
    Command::OpenSession(OpenSession {
        node,
        incarnation: [0; 16],
        sequence: 0,
        boot_id,
        final_dot_sent: vec![],
        handed_back: vec![],
        retry_at: retry,
    })
}

fn append_command(n: u64) -> Command {
    let mut facts = MessageEnvelope {
        message: message_id(n),
        ..sample_envelope(0, 0, 0)
    };
    facts.items[0].destination = Destination::from_canonical(&format!("d{}.example", n % 1000));
    Command::Append(Box::new(AppendCommand {
        facts,
        expires: Timestamp(u64::MAX),
        delay_notice_at: None,
        express_grants: vec![],
        due: None,
    }))
}

fn grant_lease_command(n: u64) -> Command {
    let grants = vec![LeaseGrantBatch {
        session: LeaseSessionId(1),
        items: vec![(item(n), Timestamp(2_000_000))],
    }];
    Command::LeaseBatch(LeaseBatch {
        grants,
        ..LeaseBatch::default()
    })
}

fn settle_command(n: u64, token: u64) -> Command {
    let result = RecipientResult {
        recipient: 0,
        verdict: DeliveryVerdict::Delivered,
        code: 250,
        enhanced: "2.0.0".into(),
        text: "Ok: queued as 4Xyz".into(),
        remote_host: "mx.example".into(),
        remote_address: "192.0.2.1:25".into(),
        tls: "TLSv1.3".into(),
        connect_ms: 1,
        total_ms: 2,
        dkim_selectors: vec![],
        never_reached: false,
        ambiguous: false,
        dsn_passed: false,
        smart_host: false,
        reason: None,
        suppressed: false,
        source_address: "".into(),
    };
    Command::Settle(vec![ItemDeliveryReport {
        item: item(n),
        token: LeaseToken(token),
        session: LeaseSessionId(1),
        release: false,
        results: vec![result],
        retry_at: None,
        give_up: false,
        reports: vec![],
        forward: None,
    }])
}

/// Returns the encoded log entries of all Raft groups for the whole benchmark, in arrival order.
fn benchmark_log_entries() -> Vec<EncodedEntry> {
    let mut indexes = [0_u64; RAFT_GROUP_COUNT as usize];
    let mut steps = Vec::new();
    let mut push = |n: u64, command: Command| {
        let index = &mut indexes[(n % RAFT_GROUP_COUNT) as usize];
        *index += 1;
        let time = Timestamp(1_000_000 + steps.len() as u64 / 30);
        let context = crate::wire::log::encode(&LogEntry { time, command });
        steps.push(EncodedEntry {
            n,
            index: *index,
            context,
        });
        *index
    };
    for n in 0..RAFT_GROUP_COUNT {
        push(n, open_session_command());
    }
    let mut tokens = Vec::new();
    for n in 0..MESSAGE_COUNT + MESSAGES_IN_FLIGHT {
        if n < MESSAGE_COUNT {
            push(n, append_command(n));
            tokens.push(push(n, grant_lease_command(n)));
        }
        if let Some(n) = n.checked_sub(MESSAGES_IN_FLIGHT) {
            push(n, settle_command(n, tokens[n as usize]));
        }
    }
    steps
}

/// Returns this thread's CPU time in nanoseconds, which excludes other work on the machine.
fn thread_cpu_time_ns() -> u64 {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    stat.split(' ')
        .next()
        .and_then(|ns| ns.parse().ok())
        .unwrap_or(0)
}

#[test]
#[ignore = "a measurement"]
fn whole_life_of_200_000_messages() {
    let steps = benchmark_log_entries();
    let mut test_store = TestStore::new(RAFT_GROUP_COUNT as u32);
    let (mut decode, mut apply, mut flush, mut rows, mut settled) = (0, 0, 0, 0, 0);
    for (number, window) in steps.chunks(MESSAGES_PER_FLUSH as usize * 3).enumerate() {
        let take = |step: &EncodedEntry| {
            crate::wire::log::decode(&step.context, queue::version::NEWEST).unwrap()
        };
        let start = thread_cpu_time_ns();
        window
            .iter()
            .for_each(|step| drop(std::hint::black_box(take(step))));
        let decoded = thread_cpu_time_ns();
        for step in window {
            apply_entry_to_group(
                &mut test_store.groups[(step.n % RAFT_GROUP_COUNT) as usize],
                step.index,
                &take(step),
            );
        }
        let applied = thread_cpu_time_ns();
        let overlay: usize = test_store
            .groups
            .iter()
            .map(GroupState::overlay_bytes)
            .sum();
        let (frozen, began) = (test_store.prepare_flush().unwrap(), Instant::now());
        let written = test_store.run_flush(frozen);
        println!(
            "overlay {} KiB, {written} rows, flush {} ms",
            overlay / 1024,
            began.elapsed().as_millis()
        );
        // Exclude the first two flush intervals, which include one-time allocation costs, and the
        // last, which is incomplete.
        if number >= 2 && window.len() == MESSAGES_PER_FLUSH as usize * 3 {
            settled += MESSAGES_PER_FLUSH;
            rows += written;
            decode += decoded - start;
            apply += (applied - decoded).saturating_sub(decoded - start);
            flush += thread_cpu_time_ns() - applied;
        }
    }
    assert!(
        test_store
            .groups
            .iter()
            .all(|group| group.shard_state().messages == 0
                && group.live_data_by_segment().is_empty())
    );
    let each = |ns: u64| ns as f64 / settled as f64 / 1000.0;
    let (decode, apply, flush, rows) = (
        each(decode),
        each(apply),
        each(flush),
        each(rows as u64) * 1000.0,
    );
    println!(
        "a message: decode {decode:.2} us, apply {apply:.2} us, flush {flush:.2} us of CPU, {rows:.1} rows"
    );
}
