//! `postroad doctor --message`: the message checks for a file.

use std::fs::File;
use std::path::Path;

use ::doctor::Verdict;
use checks::{Finding, Severity};
use dns::Resolver;
use serde_json::{Value, json};
use settings::Output;
use terminal::input::ReadError;
use terminal::out::print_json;
use terminal::table::{sanitize_for_terminal, table};
use terminal::{Failure, input};

use super::Args;

/// Maximum size of the message file in bytes. Equal to the limit of `postroad send`, and more than
/// large receivers accept.
const FILE_BYTES_MAX: u64 = 256 << 20;

/// A message check's finding with its verdict. The worst verdict decides the exit code.
struct FindingWithVerdict {
    finding: Finding,
    verdict: Verdict,
}

impl FindingWithVerdict {
    fn new(finding: Finding) -> FindingWithVerdict {
        let verdict = match finding.level {
            Severity::Pass | Severity::Note => Verdict::Pass,
            Severity::Warning => Verdict::Warn,
            Severity::Error => Verdict::Fail,
        };
        FindingWithVerdict { finding, verdict }
    }

    fn verdict_label(&self) -> &'static str {
        if self.finding.level == Severity::Note {
            "Note"
        } else {
            self.verdict.as_str()
        }
    }
}

/// Checks the message and prints the findings.
pub async fn run(path: &Path, args: &Args) -> Result<(), Failure> {
    let name = path.display().to_string();
    let message = read(path).map_err(|error| {
        Failure::Failed(format!(
            "cannot read {}: {error}",
            sanitize_for_terminal(&name)
        ))
    })?;
    let resolver = if args.resolver.is_empty() {
        Resolver::from_system_config()
    } else {
        Resolver::with_name_servers(&args.resolver).map_err(Failure::failed)?
    };
    let now = util::clock::unix_seconds();
    let verified = checks::verify_signatures(&message, resolver, now).await;
    let findings = checks::check_message(&message).into_iter();
    let mut rows: Vec<FindingWithVerdict> = findings
        .chain(verified.conclusive)
        .map(FindingWithVerdict::new)
        .collect();
    rows.extend(
        verified
            .lookup_failures
            .into_iter()
            .map(|finding| FindingWithVerdict {
                finding,
                verdict: Verdict::Unknown,
            }),
    );

    let verdicts = || rows.iter().map(|row| row.verdict);
    let worst = verdicts().max().unwrap_or(Verdict::Pass);
    match args.output {
        Output::Json => print_json(&to_json(&name, worst, &rows)),
        Output::Table => print!("{}", to_text(&rows)),
    }
    let count = verdicts().filter(|verdict| *verdict == worst).count();
    let summary = format!("{count} of {} checks for the message", rows.len());
    match worst {
        Verdict::Pass | Verdict::Warn => Ok(()),
        Verdict::Fail => Err(Failure::Failed(format!(
            "{summary} failed; apply the suggested fixes"
        ))),
        Verdict::Unknown => Err(Failure::Unreachable(format!(
            "{summary} could not be completed because a server did not respond; try again, or use a different DNS server with --resolver"
        ))),
    }
}

fn read(path: &Path) -> Result<Vec<u8>, ReadError> {
    let file = if path == Path::new("-") {
        input::stdin_as_file()?
    } else {
        File::open(path)?
    };
    input::read(&file, FILE_BYTES_MAX)
}

fn to_json(name: &str, worst: Verdict, rows: &[FindingWithVerdict]) -> Value {
    let check = |row: &FindingWithVerdict| {
        json!({
            "check": row.finding.check,
            "verdict": row.verdict_label(),
            "found": row.finding.text,
            "remedy": row.finding.remedy,
        })
    };
    let checks: Vec<Value> = rows.iter().map(check).collect();
    json!({ "message": name, "verdict": worst.as_str(), "checks": checks })
}

/// Formats the findings as a table, followed by the remedies.
fn to_text(rows: &[FindingWithVerdict]) -> String {
    let cells = |row: &FindingWithVerdict| {
        let cells = [
            row.finding.check,
            row.verdict_label(),
            row.finding.text.as_str(),
        ];
        cells.map(sanitize_for_terminal).to_vec()
    };
    let cells: Vec<Vec<String>> = rows.iter().map(cells).collect();
    let mut text = table(&["CHECK", "VERDICT", "FOUND"], &cells);
    let remedy = |row: &FindingWithVerdict| {
        let remedy = row.finding.remedy.as_ref()?;
        Some(format!("\n{}: {remedy}\n", row.finding.check))
    };
    let mut remedies: Vec<String> = rows.iter().filter_map(remedy).collect();
    remedies.dedup();
    text.extend(remedies);
    text
}
