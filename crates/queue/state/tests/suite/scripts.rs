//! Runs `tests/scripts/queue/*.txt`. A script lists commands, each with its effects and the
//! resulting state table. `SCRIPTS=rewrite` updates the scripts with the current output. Review the
//! diff before you commit it.
//!
//! ```text
//! > append m1 a.example:alice,bob b.example:carol
//!     one item per destination; options: null, digest=2, chunks=2, grant=0:s2
//! > chunk m1 0
//!     one chunk of a large body
//! > open node-1 boot-1 past-dot=m1.0 handed-back=m1.1
//!     a lease session is named after its entry's index; options: process=2, request=3
//! > version 2
//!     sets the state machine version, starting with the next entry
//! > grant s2 m1.0 m1.1
//! > extend s2 m1.0
//! > settle m1.0 s2 @3 delivered failed retry=5m
//!     one verdict per recipient (- for none); options: release, give-up, report=r1
//! > expire s2
//! > timer m1.0 notice report=r1
//! > hold|release|retry|drop m1.0
//! > wait 5m
//! ```

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::{env, fs};

use message::{Digest, Ulid};
use queue::*;

use crate::common::{
    TestShard, append, sample_dsn, sample_envelope, sample_recipient_result, ulid,
};

#[test]
fn scripts_match_actual_output() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/scripts/queue");
    let mut files: Vec<PathBuf> = fs::read_dir(&folder)
        .expect("the scripts' folder")
        .map(|entry| entry.expect("an entry").path())
        .collect();
    files.sort();
    assert!(files.len() > 5, "few scripts in {}", folder.display());
    let rewrite = env::var("SCRIPTS").is_ok_and(|value| value == "rewrite");
    for file in files {
        let script = fs::read_to_string(&file).expect("a script");
        let output = run_script(&script);
        if rewrite {
            fs::write(&file, &output).expect("rewritten");
        } else if output != script {
            panic!(
                "{} does not say what happens; this does:\n{output}",
                file.display()
            );
        }
    }
}

/// Runs a script and returns it with the actual output filled in.
fn run_script(script: &str) -> String {
    let mut shard = TestShard::new();
    let mut output = String::new();
    for line in script
        .lines()
        .filter(|line| line.starts_with("> ") || line.starts_with('#'))
    {
        if let Some(comment) = line.strip_prefix('#') {
            writeln!(output, "#{comment}").expect("a string");
            continue;
        }
        writeln!(output, "\n{line}").expect("a string");
        let words: Vec<&str> = line[2..].split_whitespace().collect();
        if words[0] == "wait" {
            shard.now += parse_duration_ms(words[1]);
            continue;
        }
        for effect in shard.apply(parse_command(&shard, &words)) {
            if let Some(text) = describe_effect(&effect) {
                writeln!(output, "  {text}").expect("a string");
            }
        }
        shard.check_invariants();
        write_item_table(&mut shard, &mut output);
    }
    output
}

fn parse_duration_ms(text: &str) -> u64 {
    let (number, unit) = text.split_at(text.len() - 1);
    let unit = match unit {
        "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        other => panic!("a duration ends in s, m or h, not {other}"),
    };
    number.parse::<u64>().expect("a number") * unit
}

/// Parses a name such as `m1` or `r1` into an ID. DSNs (`r`) use a separate range.
fn parse_message_id(name: &str) -> Ulid {
    let number: u128 = name[1..].parse().expect("a number");
    ulid(
        crate::common::START_MS,
        if name.starts_with('r') {
            1_000 + number
        } else {
            number
        },
    )
}

fn parse_item_id(name: &str) -> ItemId {
    let (message, number) = name.split_once('.').expect("m1.0");
    ItemId {
        message: parse_message_id(message),
        number: number.parse().expect("a number"),
    }
}

fn parse_session_id(name: &str) -> LeaseSessionId {
    LeaseSessionId(
        name.strip_prefix('s')
            .expect("s1")
            .parse()
            .expect("a number"),
    )
}

/// Returns the value of the first word of the form `key=value`.
fn option_value<'a>(words: &[&'a str], key: &str) -> Option<&'a str> {
    words
        .iter()
        .find_map(|word| word.strip_prefix(key)?.strip_prefix('='))
}

fn parse_item_list_option(words: &[&str], key: &str) -> Vec<ItemId> {
    option_value(words, key)
        .map(|names| names.split(',').map(parse_item_id).collect())
        .unwrap_or_default()
}

fn parse_command(shard: &TestShard, words: &[&str]) -> Command {
    let now = Timestamp(shard.now);
    let retry = now.plus_ms(parse_duration_ms(
        option_value(words, "retry").unwrap_or("10m"),
    ));
    let reports: Vec<QueuedDsn> = option_value(words, "report")
        .map(|name| sample_dsn(parse_message_id(name)))
        .into_iter()
        .collect();
    match words[0] {
        "append" => parse_append_command(shard, words),
        "chunk" => Command::BodyChunk {
            message: parse_message_id(words[1]),
            seq: words[2].parse().expect("a number"),
            size: 10,
        },
        "expire-upload" => Command::ExpireUpload {
            messages: vec![parse_message_id(words[1])],
        },
        "open" => Command::OpenSession(OpenSession {
            node: words[1].into(),
            incarnation: [option_value(words, "process")
                .map_or(0, |n| n.parse().expect("a number")); 16],
            sequence: option_value(words, "request").map_or(0, |n| n.parse().expect("a number")),
            boot_id: words[2].into(),
            final_dot_sent: parse_item_list_option(words, "past-dot"),
            handed_back: parse_item_list_option(words, "handed-back"),
            retry_at: retry,
        }),
        "version" => Command::SetVersion {
            version: words[1].parse().expect("a number"),
        },
        "grant" | "extend" => {
            let items = words[2..]
                .iter()
                .map(|name| (parse_item_id(name), now.plus_ms(600_000)))
                .collect();
            let batches = vec![LeaseGrantBatch {
                session: parse_session_id(words[1]),
                items,
            }];
            Command::LeaseBatch(match words[0] {
                "grant" => LeaseBatch {
                    grants: batches,
                    ..LeaseBatch::default()
                },
                _ => LeaseBatch {
                    extends: batches,
                    ..LeaseBatch::default()
                },
            })
        }
        "expire" => Command::ExpireSession {
            session: parse_session_id(words[1]),
            retry,
        },
        "settle" => parse_settle_command(words, now, reports),
        "timer" => Command::ItemTimerCommand(ItemTimerCommand {
            item: parse_item_id(words[1]),
            expire: words[2] == "expire",
            reports,
        }),
        verb => {
            let action = match verb {
                "hold" => AdminAction::Hold,
                "release" => AdminAction::Release,
                "retry" => AdminAction::Retry,
                "drop" => AdminAction::Drop,
                other => panic!("no such command: {other}"),
            };
            let items = words[1..].iter().map(|name| parse_item_id(name)).collect();
            Command::Admin(AdminItemsCommand {
                action,
                items,
                actor: "eve".into(),
                reason: "".into(),
                wall_time: None,
            })
        }
    }
}

fn parse_append_command(shard: &TestShard, words: &[&str]) -> Command {
    let now = Timestamp(shard.now);
    let items: Vec<(&str, usize)> = words[2..]
        .iter()
        .filter_map(|word| word.split_once(':').filter(|_| !word.contains('=')))
        .map(|(domain, names)| (domain, names.split(',').count()))
        .collect();
    let mut facts = sample_envelope(parse_message_id(words[1]), &items);
    if words.contains(&"null") {
        facts.return_path = "".into();
    }
    if let Some(chunks) = option_value(words, "chunks") {
        facts.chunks = chunks.parse().expect("a number");
        facts.size = u64::from(facts.chunks) * 10;
    }
    if let Some(digest) = option_value(words, "digest") {
        facts.digest = Digest([digest.parse().expect("a number"); 16]);
    }
    let grant = option_value(words, "grant").and_then(|grant| grant.split_once(':'));
    let grant_to = grant.map(|(number, name)| AppendTimeLeaseGrant {
        number: number.parse().expect("a number"),
        session: parse_session_id(name),
        deadline: now.plus_ms(600_000),
    });
    let notice = Some(now.plus_ms(4 * 3_600_000));
    let grant_to = grant_to.into_iter().collect();
    Command::Append(Box::new(AppendCommand {
        delay_notice_at: notice,
        express_grants: grant_to,
        ..append(facts, now.plus_ms(120 * 3_600_000))
    }))
}

fn parse_settle_command(words: &[&str], now: Timestamp, reports: Vec<QueuedDsn>) -> Command {
    let results = (0..).zip(&words[4..]).filter_map(|(recipient, word)| {
        let verdict = match *word {
            "delivered" => DeliveryVerdict::Delivered,
            "deferred" => DeliveryVerdict::Deferred,
            "failed" => DeliveryVerdict::Failed,
            _ => return None,
        };
        Some(sample_recipient_result(recipient, verdict))
    });
    Command::Settle(vec![ItemDeliveryReport {
        item: parse_item_id(words[1]),
        session: parse_session_id(words[2]),
        token: LeaseToken(
            words[3]
                .strip_prefix('@')
                .expect("@3")
                .parse()
                .expect("a number"),
        ),
        release: words.contains(&"release"),
        results: results.collect(),
        retry_at: option_value(words, "retry").map(|text| now.plus_ms(parse_duration_ms(text))),
        give_up: words.contains(&"give-up"),
        reports,
        forward: None,
    }])
}

fn format_message_id(id: Ulid) -> String {
    match id.random() {
        n if n >= 1_000 => format!("r{}", n - 1_000),
        n => format!("m{n}"),
    }
}

fn format_item_id(id: &ItemId) -> String {
    format!("{}.{}", format_message_id(id.message), id.number)
}

/// Formats `at` as `h:mm:ss` since the start of the script.
fn format_time(at: Timestamp) -> String {
    let seconds = at.0.saturating_sub(crate::common::START_MS) / 1000;
    format!(
        "{}:{:02}:{:02}",
        seconds / 3600,
        seconds / 60 % 60,
        seconds % 60
    )
}

/// Describes an effect for the script output. Returns `None` for effects that the output omits.
fn describe_effect(effect: &Effect) -> Option<String> {
    Some(match effect {
        Effect::Created { message } => format!("{} is created", format_message_id(*message)),
        Effect::AlreadyQueued { message } => {
            format!("{} is queued already", format_message_id(*message))
        }
        Effect::Conflict { message } => {
            format!("{} is another body: conflict", format_message_id(*message))
        }
        Effect::KeyReused { message, reuse } => {
            format!("{} has a used key: {reuse:?}", format_message_id(*message))
        }
        Effect::UploadGone { message } => {
            format!(
                "the chunks of {} are not there",
                format_message_id(*message)
            )
        }
        Effect::ChunkStored { message, seq } => {
            format!("chunk {seq} of {} is stored", format_message_id(*message))
        }
        Effect::OpenRefused { node } => {
            format!("the request of {node} came too late: nothing is opened")
        }
        Effect::VersionSet { version } => format!("version {version} from here on"),
        Effect::DigestRequested { rows, .. } => format!("up to {rows} rows are digested"),
        Effect::BodyKept(extent) => format!("body of {} octets is kept", extent.length),
        Effect::BodyDropped(extent) => format!("body of {} octets is dropped", extent.length),
        Effect::Granted {
            item,
            session,
            token,
            ..
        } => {
            format!(
                "{} goes to s{} with token {}",
                format_item_id(item),
                session.0,
                token.0
            )
        }
        Effect::GrantSkipped { item, session } => {
            format!("{} does not go to s{}", format_item_id(item), session.0)
        }
        Effect::Revoke { item, session } => {
            format!("s{} is to abort {}", session.0, format_item_id(item))
        }
        Effect::SessionOpened { session, kept, .. } => {
            let kept: Vec<_> = kept.iter().map(|kept| format_item_id(&kept.item)).collect();
            let keeps = if kept.is_empty() {
                String::new()
            } else {
                format!(" and keeps {}", kept.join(" "))
            };
            format!("s{} begins{keeps}", session.0)
        }
        Effect::SessionEnded { session, reason } => format!("s{} ends: {reason}", session.0),
        Effect::Settled { item, outcome, .. } => format!("{}: {outcome:?}", format_item_id(item)),
        Effect::ReportDue { message, due } => {
            format!(
                "the report on {} is due at {}",
                format_message_id(*message),
                format_time(*due)
            )
        }
        Effect::Finished { message } => format!("{} is finished", format_message_id(*message)),
        Effect::Administered {
            item,
            outcome: done,
        } => format!("{}: {done:?}", format_item_id(item)),
        Effect::PossibleDuplicate { item, cause: why } => {
            format!(
                "{} message may be delivered twice: {why}",
                format_item_id(item)
            )
        }
        Effect::KeptAlive { .. }
        | Effect::Waiting { .. }
        | Effect::Records { .. }
        | Effect::SpaceTaken { .. }
        | Effect::SpaceFreed { .. }
        | Effect::KeyStored { .. }
        | Effect::LeftWaiting { .. }
        | Effect::LeaseEnded { .. } => {
            return None;
        }
    })
}

fn write_item_table(shard: &mut TestShard, output: &mut String) {
    let rows = &mut shard.rows;
    for (id, row) in rows.items().range(None, usize::MAX) {
        let state = match &row.state {
            ItemState::Waiting { due } => format!("Waiting until {}", format_time(*due)),
            ItemState::Leased { session, token, .. } => {
                format!("Leased by s{} with {}", session.0, token.0)
            }
            ItemState::Held { reason } => format!("Held: {reason}"),
            ItemState::Settled => format!("Settled: {} to be told of", row.unreported),
        };
        let mark = match &row.pending_action {
            Some(PendingAdminAction::Hold { .. }) => ", to be held",
            Some(PendingAdminAction::Drop) => ", to be dropped",
            None => "",
        };
        let (left, all) = (row.recipients_left, row.recipients);
        let line = format!(
            "  | {:<5} {:<12} {left}/{all} left  {state}{mark}",
            format_item_id(&id),
            row.destination.as_str()
        );
        writeln!(output, "{line}").expect("a string");
    }
}
