//! Promise 6: the log shows no more of an address than `logAddresses` allows.

use crate::finding::{Finding, Rule};
use crate::model::text;
use crate::record::Record;

pub fn check(record: &Record, findings: &mut Vec<Finding>) {
    let cluster = record.configs[0].all("RelayCluster").next();
    let setting = cluster.map_or("", |it| text(it.get("logAddresses")));
    let has_local_part = |line: &str| {
        let mut before_signs = line.match_indices('@').map(|(at, _)| &line[..at]);
        before_signs.any(|before| before.ends_with(|c: char| c.is_alphanumeric() || c == '"'))
    };
    let leak = record.log.lines().find(|line| match setting {
        "Domain" => has_local_part(line),
        "None" => line.contains('@'),
        _ => false,
    });
    findings
        .extend(leak.map(|line| Finding::new(Rule::NoEffect, "log-addresses", &[], line.into())));
}
