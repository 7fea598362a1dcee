//! Describes a finding with only the messages and resources that it involves.

use std::fmt;

use serde_json::Value;

use crate::finding::Finding;
use crate::model::{Resource, text};
use crate::names::covers;
use crate::record::{Record, Submission};
use crate::world::Arrival;

impl fmt::Display for Submission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mail = &self.mail;
        write!(
            f,
            "{} by {:?} {:?}, sender <{}>",
            mail.mark, mail.client, mail.way, mail.sender
        )?;
        if mail.author != mail.sender {
            write!(f, ", From: {}", mail.author)?;
        }
        for recipient in &mail.recipients {
            write!(f, ", {:?}: {}", recipient.field, recipient.written)?;
        }
        for (name, value) in &mail.fields {
            write!(f, ", {name}: {value:.90}")?;
        }
        let options = [
            mail.has_no_envelope
                .then(|| "recipients from the header".to_owned()),
            mail.is_scheduled.then(|| "scheduled".to_owned()),
            mail.key.clone(),
            mail.notify.map(|it| format!("NOTIFY={it}")),
            (!mail.body.is_empty()).then(|| format!("{} bytes", mail.body.len())),
        ];
        options
            .iter()
            .flatten()
            .try_for_each(|option| write!(f, ", {option}"))?;
        write!(
            f,
            " => {:.400}",
            self.answer.text.replace(['\r', '\n'], " ")
        )
    }
}

fn describe_arrival(arrival: &Arrival) -> String {
    let Arrival {
        host,
        source,
        ehlo,
        sender,
        recipients,
        ..
    } = arrival;
    let what = arrival.mark.as_deref().unwrap_or("a report");
    let login = arrival
        .login
        .as_ref()
        .map(|it| format!(" as {it}"))
        .unwrap_or_default();
    format!("{host} took {what} from <{sender}> for {recipients:?}; {ehlo} at {source}{login}")
}

fn describe_event(event: &Value) -> String {
    let [kind, message, tenant, sender, recipient] =
        ["kind", "message", "tenant", "sender", "recipient"].map(|it| text(&event[it]));
    let [address, reply] = ["address", "text"].map(|it| text(&event["attempt"][it]));
    format!("{kind} {message} of {tenant}: <{sender}> -> {recipient} {address} {reply}")
}

pub fn describe(record: &Record, finding: &Finding) -> String {
    let is_involved = |text: &str| {
        finding
            .marks
            .iter()
            .any(|mark| !mark.is_empty() && text.contains(mark))
    };
    let is_general = |line: &str| {
        ["Reconfigure", "Kill", "Restore", "restore"]
            .iter()
            .any(|it| line.starts_with(it))
    };
    let dialogue = record
        .dialogue
        .iter()
        .filter(|it| is_involved(it) || is_general(it))
        .cloned()
        .collect();
    let arrivals = record
        .seen
        .arrivals
        .iter()
        .filter(|it| is_involved(&it.content))
        .map(describe_arrival)
        .collect();
    let submissions: Vec<&Submission> = finding
        .marks
        .iter()
        .filter_map(|it| record.submission(it))
        .collect();
    let is_relevant = |event: &&Value| match record.subject_of(event) {
        Some(subject) => is_involved(&subject.mail.mark),
        None => {
            is_involved(text(&event["message"]))
                || submissions
                    .iter()
                    .any(|it| event["recipient"] == *it.mail.sender)
        }
    };
    let history = record
        .history
        .iter()
        .filter(is_relevant)
        .map(describe_event)
        .collect();
    let mut sections: Vec<(&str, Vec<String>)> = vec![
        ("dialogue", dialogue),
        ("next hops", arrivals),
        ("history", history),
    ];

    let mentioned = sections
        .iter()
        .flat_map(|it| it.1.clone())
        .chain([finding.detail.clone()])
        .collect::<Vec<_>>()
        .join(" ")
        .to_lowercase();
    let words: Vec<&str> = mentioned
        .split(|it: char| !it.is_ascii_alphanumeric() && !".-".contains(it))
        .collect();
    let is_mentioned = |resource: &&Value| match text(&resource["kind"]) {
        "RelayDomain" => words
            .iter()
            .any(|word| covers(text(Resource(resource).get("domain")), word)),
        kind => kind.ends_with("Pool") || kind == "RelayCluster",
    };
    let version = submissions.first().map_or(0, |it| it.version);
    let resources = record
        .configs
        .get(version)
        .into_iter()
        .flat_map(|it| &it.resources)
        .filter(is_mentioned);
    let resources = resources.map(|it| {
        format!(
            "{} {}/{}: {}",
            text(&it["kind"]),
            Resource(it).tenant(),
            Resource(it).name(),
            it["spec"]
        )
    });
    sections.push(("resources", resources.collect()));
    let manners = record
        .manners
        .iter()
        .filter(|(host, _)| words.contains(host));
    sections.push((
        "manners",
        manners
            .map(|(host, manner)| format!("{host}: {manner:?}"))
            .collect(),
    ));

    let mut text = format!("{finding}\n");
    for (title, lines) in sections.iter().filter(|it| !it.1.is_empty()) {
        text.push_str(&format!("  {title}:\n    {}\n", lines.join("\n    ")));
    }
    text
}
