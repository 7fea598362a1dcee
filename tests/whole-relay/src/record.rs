//! Everything that was done and observed in a run.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde_json::Value;

use crate::client::{Answer, Verdict};
use crate::config::Config;
use crate::finding::Finding;
use crate::model::text;
use crate::plan::{Mail, Way};
use crate::world::{Arrival, Manner, Seen};

/// A message and the relay's answer. A repeated request adds another with the same mark.
#[derive(Clone, Debug)]
pub struct Submission {
    pub mail: Mail,
    pub answer: Answer,
    /// The version of the configuration at that time.
    pub version: usize,
}

impl Submission {
    pub fn is_accepted(&self) -> bool {
        self.answer.verdict == Verdict::Accepted
    }
}

/// The relay has said that it would not send a message for some time.
#[derive(Clone, Debug)]
pub struct Stop {
    pub cause: &'static str,
    pub mark: String,
    /// `None` stands for all recipients.
    pub recipient: Option<String>,
    /// The positions in the list of arrivals during which it applies.
    pub during: Range<usize>,
}

#[derive(Debug, Default)]
pub struct Record {
    pub configs: Vec<Config>,
    pub manners: Vec<(&'static str, Manner)>,
    pub submissions: Vec<Submission>,
    pub seen: Seen,
    /// The events of `postroad log`.
    pub history: Vec<Value>,
    /// Positions in `history`, by the mark of the message.
    pub events_by_mark: BTreeMap<String, Vec<usize>>,
    /// Positions in `submissions`, by mark and by queue ID. An accepted request takes precedence.
    pub submission_by_name: BTreeMap<String, usize>,
    /// What each tenant was shown of the history and the queue.
    pub views: Vec<(&'static str, Value)>,
    pub stops: Vec<Stop>,
    /// The marks of messages that their owner or the administrator has asked to remove.
    pub removed: BTreeSet<String>,
    /// The marks of messages whose end the run could not wait for.
    pub unfinished: BTreeSet<String>,
    /// The tenants that have suppressed [`crate::names::BANNED`].
    pub banning: BTreeSet<&'static str>,
    /// The recipients about which their own next hop has sent a bounce or a complaint.
    pub reported: BTreeSet<String>,
    /// Time has passed for the relay until its queue was empty.
    pub has_moved_clock: bool,
    /// A tenant has sent scheduled mail until it was refused.
    pub was_flooded: bool,
    /// The relay's log.
    pub log: String,
    /// One line for each step, in order.
    pub dialogue: Vec<String>,
    /// The breaches that were evident at once.
    pub findings: Vec<Finding>,
}

impl Record {
    /// Returns the message with this mark or queue ID.
    pub fn submission(&self, name: &str) -> Option<&Submission> {
        self.submission_by_name
            .get(name)
            .map(|index| &self.submissions[*index])
    }

    pub fn has_restored(&self) -> bool {
        self.dialogue.iter().any(|it| it == "Restore")
    }

    pub fn add_submission(&mut self, submission: Submission) {
        for name in submission.answer.id.iter().chain([&submission.mail.mark]) {
            if !self.submission(name).is_some_and(Submission::is_accepted) {
                self.submission_by_name
                    .insert(name.clone(), self.submissions.len());
            }
        }
        self.submissions.push(submission);
    }

    pub fn add_event(&mut self, event: Value) {
        if let Some(mark) = self.subject_of(&event).map(|it| it.mail.mark.clone()) {
            self.events_by_mark
                .entry(mark)
                .or_default()
                .push(self.history.len());
        }
        self.history.push(event);
    }

    /// Returns the configurations under which the relay may have accepted a message.
    pub fn configs_at_acceptance(&self, submission: &Submission) -> &[Config] {
        match submission.mail.way {
            Way::Sendmail => &self.configs[submission.version..],
            _ => &self.configs[submission.version..=submission.version],
        }
    }

    /// Returns the message that an event is about, unless the relay wrote that message.
    pub fn subject_of(&self, event: &Value) -> Option<&Submission> {
        let mark = text(&event["message_id"])
            .trim_start_matches('<')
            .split('@')
            .next()?;
        // Mail that never left the spool directory may be recorded under its ID there.
        let is_spooled = event["sender"] != "" && self.submission(mark).is_some();
        self.submission(if mark.starts_with("mk") || is_spooled {
            mark
        } else {
            text(&event["message"])
        })
    }

    pub fn events_of(&self, mark: &str) -> Vec<&Value> {
        self.events_by_mark
            .get(mark)
            .into_iter()
            .flatten()
            .map(|index| &self.history[*index])
            .collect()
    }

    pub fn arrivals_of(&self, mark: &str) -> Vec<&Arrival> {
        self.seen
            .arrivals
            .iter()
            .filter(|it| it.mark.as_deref() == Some(mark))
            .collect()
    }

    /// Returns the arrivals of clients' messages, each with its submission.
    pub fn deliveries(&self) -> impl Iterator<Item = (&Arrival, &Submission)> {
        self.seen
            .arrivals
            .iter()
            .filter_map(|it| Some((it, self.submission(it.mark.as_ref()?)?)))
    }

    /// Returns the arrivals of messages that the relay wrote.
    pub fn reports(&self) -> impl Iterator<Item = &Arrival> {
        self.seen.arrivals.iter().filter(|it| it.mark.is_none())
    }
}
