//! Formats `postroad doctor` findings as text or JSON.

use ::doctor::{Finding, Record, Verdict};
use serde_json::{Value, json};
use terminal::table::{sanitize_for_terminal, table};

/// Returns the findings as JSON.
pub fn findings_to_json(domain: &str, worst: Verdict, findings: &[Finding]) -> Value {
    let records = |records: &[Record]| -> Vec<Value> {
        let record = |one: &Record| json!({ "name": one.name, "type": one.kind, "value": one.value, "zone": one.to_string() });
        records.iter().map(record).collect()
    };
    let check = |one: &Finding| {
        let serve = one.policy_file.as_ref();
        json!({ "check": one.check.as_str(), "name": one.name, "verdict": one.verdict.as_str(),
                "found": one.description, "remedy": one.remedy,
                "remove": records(&one.remove), "publish": records(&one.publish),
                "serve": serve.map(|file| json!({ "url": file.url, "text": file.text })) })
    };
    let checks: Vec<Value> = findings.iter().map(check).collect();
    json!({ "domain": domain, "verdict": worst.as_str(), "checks": checks })
}

/// Formats the findings as a table followed by the remedies.
pub fn text(findings: &[Finding]) -> String {
    let row = |one: &Finding| {
        let cells = [
            one.check.as_str(),
            one.verdict.as_str(),
            &one.name,
            &one.description,
        ];
        cells.map(sanitize_for_terminal).to_vec()
    };
    let rows: Vec<Vec<String>> = findings.iter().map(row).collect();
    let mut findings_to_text = table(&["CHECK", "VERDICT", "NAME", "FOUND"], &rows);
    for one in findings {
        let Some(remedy) = &one.remedy else { continue };
        let mut lines = vec![format!("{} {}: {remedy}", one.check.as_str(), one.name)];
        if let Some(file) = &one.policy_file {
            lines.push(format!("  serve:    {}", file.url));
            lines.extend(file.text.lines().map(|line| format!("            {line}")));
        }
        lines.extend(
            one.remove
                .iter()
                .map(|record| format!("  remove:   {record}")),
        );
        lines.extend(
            one.publish
                .iter()
                .map(|record| format!("  publish:  {record}")),
        );
        findings_to_text.push('\n');
        findings_to_text.extend(lines.iter().map(|line| sanitize_for_terminal(line) + "\n"));
    }
    findings_to_text
}
