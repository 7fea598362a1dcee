//! Judges the record of a run against the promises.

mod accounted;
mod history;
mod identity;
mod log;
mod private;
mod reach;
mod routes;

use crate::finding::{Finding, Rule};
use crate::record::Record;

pub fn judge(record: &Record) -> Vec<Finding> {
    let mut findings = record.findings.clone();
    // An unfinished run has neither a history nor an empty queue.
    if findings.iter().all(|it| it.rule != Rule::RunFailed) {
        for check in [
            accounted::check,
            history::check,
            reach::check,
            private::check,
            identity::check,
            log::check,
        ] {
            check(record, &mut findings);
        }
    }
    findings
}
