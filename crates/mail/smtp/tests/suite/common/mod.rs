//! Runs scripted SMTP dialogues. Each input line is followed by the session's expected output;
//! `SCRIPTS=rewrite` updates the files. Every script runs twice: in whole packets and byte by byte.

use std::path::Path;
use std::time::{Duration, Instant};

/// One session under test.
pub trait ScriptedSession {
    /// Applies one script line as input. Returns `None` if the line is an expectation instead.
    fn apply_script_line(&mut self, keyword: &str, rest: &str, now: Instant) -> Option<()>;
    /// Feeds bytes from the peer.
    fn feed(&mut self, bytes: &[u8], now: Instant);
    /// Returns the letter that prefixes the peer's lines in a script.
    fn peer_line_prefix(&self) -> char;
    /// Appends the session's outputs to `events`, one line each.
    fn drain_outputs(&mut self, events: &mut Vec<String>);
    /// Returns the session's deadline.
    fn deadline(&mut self) -> Option<Instant>;
    fn advance_clock(&mut self, now: Instant);
}

/// Runs every script in `tests/scripts/<folder>` and checks that the session's transcript matches
/// it.
pub fn run_all_scripts(folder: &str, session: impl Fn(Instant) -> Box<dyn ScriptedSession>) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/scripts")
        .join(folder);
    let rewrite = std::env::var("SCRIPTS").is_ok_and(|v| v == "rewrite");
    let mut count = 0;
    let mut failed = Vec::new();
    for entry in std::fs::read_dir(&folder).unwrap() {
        let path = entry.unwrap().path();
        let script = std::fs::read_to_string(&path).unwrap();
        let whole = run_script(&script, false, &session);
        let bytewise = run_script(&script, true, &session);
        assert_eq!(
            whole,
            bytewise,
            "{}: octet by octet it goes otherwise",
            path.display()
        );
        if rewrite {
            std::fs::write(&path, &whole).unwrap();
        } else if whole != script {
            failed.push(format!(
                "{}:\n{}",
                path.display(),
                describe_first_difference(&script, &whole)
            ));
        }
        count += 1;
    }
    assert!(failed.is_empty(), "{}", failed.join("\n"));
    assert!(count >= 20, "only {count} scripts in {}", folder.display());
}

fn describe_first_difference(expected: &str, got: &str) -> String {
    let at = expected
        .lines()
        .zip(got.lines())
        .take_while(|(a, b)| a == b)
        .count();
    let line = |text: &str| text.lines().nth(at).unwrap_or("(end)").to_owned();
    format!(
        "  line {}\n  expected: {}\n  got:      {}",
        at + 1,
        line(expected),
        line(got)
    )
}

/// Runs a script and returns the actual transcript.
fn run_script(
    script: &str,
    bytewise: bool,
    session: &impl Fn(Instant) -> Box<dyn ScriptedSession>,
) -> String {
    let mut now = Instant::now();
    let start = now;
    let mut session = session(now);
    let mut out = String::new();
    let mut packet = Vec::new();
    for line in script.lines() {
        if line.starts_with('#') || line.is_empty() {
            out += &format!("{line}\n");
            continue;
        }
        let (keyword, rest) = line.split_at(line.find([' ', ':']).map_or(line.len(), |at| at + 1));
        let rest = rest.trim_start_matches(' ');
        let peer = session.peer_line_prefix();
        match keyword.trim_end() {
            k if k == format!("{peer}:") => {
                packet.extend([expand_escapes(rest), b"\r\n".to_vec()].concat())
            }
            k if k == format!("{peer}|") => packet.extend(expand_escapes(rest)),
            k if k == format!("{peer}+") => {
                packet.extend([expand_escapes(rest), b"\r\n".to_vec()].concat());
                out += &format!("{line}\n");
                continue;
            }
            "tick:" => {
                now += Duration::from_secs(rest.trim_end_matches('s').parse().unwrap());
                session.advance_clock(now);
            }
            "deadline?" => {
                let wait = session.deadline().map_or(0, |at| (at - now).as_secs());
                out += &format!("{line}\nwait {wait}s\n");
                continue;
            }
            keyword => {
                if session.apply_script_line(keyword, rest, now).is_none() {
                    continue;
                }
            }
        }
        out += &format!("{line}\n");
        let mut events = Vec::new();
        if now == start {
            session.drain_outputs(&mut events);
        }
        let packet = std::mem::take(&mut packet);
        for bytes in packet.chunks(if bytewise { 1 } else { packet.len().max(1) }) {
            session.feed(bytes, now);
            session.drain_outputs(&mut events);
        }
        session.drain_outputs(&mut events);
        for event in merge_body_events(events) {
            let long = event.len() > 320;
            out += &if long {
                format!("({} octets like this) {}\n", event.len(), &event[..40])
            } else {
                event + "\n"
            };
        }
    }
    out
}

/// Merges adjacent body events and drops those before an abort, because both depend on packet
/// boundaries.
fn merge_body_events(events: Vec<String>) -> Vec<String> {
    let mut merged: Vec<String> = Vec::new();
    for event in events {
        match (merged.last_mut(), event.strip_prefix("body ")) {
            (Some(last), Some(more)) if last.starts_with("body ") => last.push_str(more),
            (Some(last), None) if event == "forget" && last.starts_with("body ") => *last = event,
            _ => merged.push(event),
        }
    }
    merged
}

/// Expands `\r`, `\n`, and repetitions such as `{x*100}`.
fn expand_escapes(text: &str) -> Vec<u8> {
    let mut text = text.replace("\\r", "\r").replace("\\n", "\n");
    while let Some((before, rest)) = text.clone().split_once('{') {
        let (inner, after) = rest.split_once('}').unwrap();
        let (what, times) = inner.rsplit_once('*').unwrap();
        text = format!("{before}{}{after}", what.repeat(times.parse().unwrap()));
    }
    text.into_bytes()
}

pub fn script_text_to_bytes(text: &str) -> Vec<u8> {
    expand_escapes(text)
}

pub fn escape_line_endings(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes)
        .replace('\r', "\\r")
        .replace('\n', "\\n")
}

/// Appends written bytes to `events`, one line each.
pub fn push_written_lines(prefix: char, bytes: &[u8], events: &mut Vec<String>) {
    let text = String::from_utf8_lossy(bytes);
    for line in text.split_inclusive("\r\n") {
        match line.strip_suffix("\r\n") {
            Some(line) => events.push(format!("{prefix}: {line}")),
            None => events.push(format!(
                "{prefix}| {}",
                escape_line_endings(line.as_bytes())
            )),
        }
    }
}
