//! Measures the parser against real bounces from Sisimai's set-of-emails (see `tests/README.md`).
//!
//! Sisimai's own results are the reference, with corrections in `corpus_labels.txt`.

use std::collections::BTreeSet;
use std::process::Command;

use events::{EventKind, Reason};
use serde_json::Value;

use crate::matching_tests::{bounce_reason, events_for_report};

/// Minimum percentage of corpus messages that must produce exactly the expected events.
const CORRECT_PERCENT_MIN: usize = 92;

/// The expected parse result for one bounce or complaint in the corpus.
struct ExpectedParseResult {
    /// The recipients of the original message.
    recipients: Vec<String>,
    events: BTreeSet<(&'static str, String)>,
    /// The recipients that do not exist.
    unknown: BTreeSet<String>,
}

impl ExpectedParseResult {
    fn new(reference: &Value, label: &[&str]) -> ExpectedParseResult {
        let listed = reference["recipients"].as_array().unwrap().iter();
        let field = |one: &Value, name: &str| one[name].as_str().unwrap().to_lowercase();
        let mut listed: Vec<_> = listed
            .map(|one| (field(one, "recipient"), field(one, "reason")))
            .collect();
        if let [verdict, recipients @ ..] = label {
            if !recipients.is_empty() {
                listed = recipients
                    .iter()
                    .map(|one| (one.to_string(), String::new()))
                    .collect();
            }
            listed
                .iter_mut()
                .for_each(|one| one.1 = verdict.to_string());
        }
        let kind = |reason: &str| match reason {
            "feedback" => Some(EventKind::Complained.as_str()),
            "none" | "vacation" | "delivered" => None,
            _ => Some(EventKind::LateBounce.as_str()),
        };
        let unknown = listed
            .iter()
            .filter(|one| matches!(&*one.1, "userunknown" | "hasmoved"));
        ExpectedParseResult {
            recipients: listed.iter().map(|one| one.0.clone()).collect(),
            events: listed
                .iter()
                .filter_map(|one| Some((kind(&one.1)?, one.0.clone())))
                .collect(),
            unknown: unknown.map(|one| one.0.clone()).collect(),
        }
    }
}

#[test]
fn corpus_yields_expected_events_and_no_false_suppression() {
    let Some(archive) = public_suites::suite_path("bounces/bounces.tar.xz") else {
        return;
    };
    let references = public_suites::read("bounces/sisimai.jsonl").unwrap();
    let directory = tempfile::tempdir().unwrap();
    let mut tar = Command::new("tar");
    tar.arg("-xJf").arg(archive).arg("-C").arg(directory.path());
    assert!(tar.status().unwrap().success());

    let (mut total, mut right, mut right_beside_another) = (0, 0, 0);
    let (mut unknown, mut recognized, mut wrongly_suppressed) = (0, 0, Vec::new());
    for line in references.lines() {
        let reference: Value = serde_json::from_str(line).unwrap();
        let file = reference["file"].as_str().unwrap();
        let label = include_str!("corpus_labels.txt")
            .lines()
            .find_map(|line| line.strip_prefix(file));
        let label: Vec<&str> = label.unwrap_or_default().split_whitespace().collect();
        let mut expected = ExpectedParseResult::new(&reference, &label);
        let report = std::fs::read(directory.path().join("bounces").join(file)).unwrap();
        total += 1;
        unknown += expected.unknown.len();
        for has_bystander in [false, true] {
            if has_bystander {
                expected.recipients.push("bystander@example.org".into());
            }
            let found = events_for_report(&report, &expected.recipients);
            let pairs = found
                .iter()
                .map(|event| (event.kind.as_str(), event.recipient.to_string()));
            let is_right = pairs.collect::<BTreeSet<_>>() == expected.events;
            if has_bystander {
                right_beside_another += usize::from(is_right);
            } else {
                right += usize::from(is_right);
            }
            if !is_right {
                println!("wrong events: {file} (with a bystander: {has_bystander})");
            }
            for event in found
                .iter()
                .filter(|event| bounce_reason(event) == Some(Reason::UnknownRecipient))
            {
                if !expected.unknown.contains(&*event.recipient) {
                    wrongly_suppressed.push(file.to_owned());
                } else if !has_bystander {
                    recognized += 1;
                }
            }
        }
    }
    println!("{right} of {total} reports give the right events");
    println!("{right_beside_another} do so when the message had one more recipient");
    println!("{recognized} of {unknown} unknown recipients count towards suppression");
    wrongly_suppressed.dedup();
    assert_eq!(wrongly_suppressed, [""; 0]);
    assert!(100 * right.min(right_beside_another) >= CORRECT_PERCENT_MIN * total);
}
