//! Promises 1 and 2: a message reaches only those whom its client meant and may write to.

use super::routes::{Routes, includes};
use crate::client::Verdict;
use crate::finding::{Finding, Rule};
use crate::names::{is_return_address, normalize};
use crate::plan::Client;
use crate::record::Record;
use crate::world::{Arrival, Filtered};

pub fn check(record: &Record, findings: &mut Vec<Finding>) {
    for (arrival, submission) in record.deliveries() {
        for recipient in &arrival.recipients {
            findings.extend(check_message(
                Routes::new(record, submission),
                arrival,
                recipient,
            ));
        }
    }
    for report in record.reports() {
        findings.extend(check_report(record, report));
    }
}

/// Whether `recipient` is one of the mailboxes, or stands in for one on a restricted system.
fn is_among(record: &Record, mailboxes: &[String], recipient: &str) -> bool {
    let is_redirected = |mailbox: &String| {
        record
            .configs
            .iter()
            .any(|it| it.redirection(mailbox) == Some(recipient))
    };
    includes(mailboxes, recipient) || mailboxes.iter().any(is_redirected)
}

fn check_message(routes: Routes, arrival: &Arrival, recipient: &str) -> Option<Finding> {
    let Routes { record, submission } = routes;
    let mail = &submission.mail;
    let find = |rule, circumstance| {
        Some(Finding::new(
            rule,
            circumstance,
            &[&mail.mark],
            format!("{recipient} got the message"),
        ))
    };
    let mut requests = record
        .submissions
        .iter()
        .filter(|it| it.mail.mark == mail.mark);
    if requests.all(|it| matches!(it.answer.verdict, Verdict::Refused | Verdict::Deferred)) {
        return find(Rule::StrayMessage, "refused");
    }
    if record.configs.iter().all(|it| it.restricts(recipient)) {
        return find(Rule::NoEffect, "only-to");
    }
    if is_among(record, &routes.archives().targets, recipient) {
        return None;
    }
    let mut causes = routes.recipients();
    causes.retain(|given| {
        routes
            .readings(given)
            .iter()
            .any(|it| is_among(record, &it.targets, recipient))
    });
    if causes.is_empty() {
        return match mail.client {
            Client::Stranger => find(Rule::OpenRelay, "unknown-route"),
            _ if mail.recipients.iter().any(|it| it.is_sloppy) => {
                find(Rule::StrayMessage, "sloppy-address")
            }
            _ => find(Rule::StrayMessage, "recipient"),
        };
    }
    let is_added = |given: &str| {
        routes
            .filtered()
            .any(|it| matches!(it, Filtered::Added(added) if *added == given))
    };
    // A domain that no longer rewrites senders passes a return address to its catch-all.
    let is_caught = |given: &str| {
        routes.configs().iter().any(|config| {
            config.is_inbound(&normalize(given))
                && is_among(record, &config.expand(given, None).targets, recipient)
        })
    };
    if mail.client != Client::Stranger
        || causes
            .iter()
            .any(|it| is_added(it) || is_caught(it) || routes.is_open_to_strangers(it, 0))
    {
        return None;
    }
    // A smart host's fixed sender also takes the place of the null sender.
    let has_no_sender = arrival.sender.is_empty() || arrival.sender.starts_with("ok-fixed@");
    let mut finding = match (is_return_address(&causes[0]), has_no_sender) {
        // The relay cannot tell a claimed sender from a real one. It limits such mail, and the null
        // sender yields no further return address.
        (true, true) => None,
        (true, false) => find(Rule::OpenRelay, "claimed-sender"),
        (false, _) => find(Rule::OpenRelay, "foreign-domain"),
    }?;
    finding.marks.extend(
        routes
            .origins(&causes[0])
            .first()
            .map(|it| it.submission.mail.mark.clone()),
    );
    Some(finding)
}

fn check_report(record: &Record, report: &Arrival) -> Option<Finding> {
    let subjects: Vec<Routes> = record
        .submissions
        .iter()
        .filter(|it| report.content.contains(&it.mail.mark))
        .map(|it| Routes::new(record, it))
        .collect();
    let mail = &subjects.first()?.submission.mail;
    if report.is_to_postmaster() {
        let detail = "the postmaster's notice has the text of the message".to_owned();
        return report.content.contains(&mail.text()).then(|| {
            Finding::new(
                Rule::StrayReport,
                "content-to-postmaster",
                &[&mail.mark],
                detail,
            )
        });
    }
    let mailboxes: Vec<String> = subjects
        .iter()
        .flat_map(|it| [it.sender_mailboxes(), it.sender_archives()].concat())
        .collect();
    let stray = report
        .recipients
        .iter()
        .find(|it| !is_among(record, &mailboxes, it))?;
    let is_alias = subjects.iter().any(|it| includes(&it.senders(), stray));
    let circumstance = if is_alias {
        "sender-is-alias"
    } else {
        "recipient"
    };
    Some(Finding::new(
        Rule::StrayReport,
        circumstance,
        &[&mail.mark],
        format!("{stray} got a report that belongs to {mailboxes:?}"),
    ))
}
