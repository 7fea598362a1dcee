//! Formats a rule as a row of the table in the documentation.

use std::fmt;

use super::rules::{POLICY, TRANSACTION};
use super::{CodePattern, FailureScope, Rule, StatusPattern};
use crate::client::types::Stage;

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |texts: Vec<String>| {
            if texts.is_empty() {
                "any".to_owned()
            } else {
                texts.join(", ")
            }
        };
        let stage = |stage: &Stage| match stage {
            Stage::Greeting => "greeting".to_owned(),
            Stage::Hello => "EHLO, HELO".to_owned(),
            Stage::Idle => "between messages".to_owned(),
            other => format!("{other:?}").to_uppercase(),
        };
        let stages = if self.stages == TRANSACTION {
            "MAIL or later".to_owned()
        } else {
            list(self.stages.iter().map(stage).collect())
        };
        let codes = match self.codes {
            CodePattern::Any => "4yz, 5yz".to_owned(),
            CodePattern::Permanent => "5yz".to_owned(),
            CodePattern::These(codes) => list(codes.iter().map(u16::to_string).collect()),
        };
        let status = |status: &StatusPattern| match status {
            StatusPattern::Absent => "none".to_owned(),
            StatusPattern::Subject(subject) => format!("X.{subject}.Y"),
            StatusPattern::Details(subject, from, to) if from == to => {
                format!("X.{subject}.{from}")
            }
            StatusPattern::Details(subject, from, to) => format!("X.{subject}.{from} to {to}"),
        };
        let enhanced = if self.enhanced == POLICY {
            "policy".to_owned()
        } else {
            list(self.enhanced.iter().map(status).collect())
        };
        let phrases = |phrases: &[&str]| list(phrases.iter().map(|p| format!("“{p}”")).collect());
        let mut text_condition = phrases(self.phrases);
        if !self.and_phrases.is_empty() {
            text_condition += &format!(" **and** {}", phrases(self.and_phrases));
        }
        let hop = if self.declared_only {
            "declared"
        } else {
            "any"
        };
        let about = match self.scope {
            FailureScope::Message => "the message",
            FailureScope::Session => "the session",
            FailureScope::Setup => "our set-up",
        };
        write!(
            f,
            "| {stages} | {codes} | {enhanced} | {text_condition} | {hop} | **{about}** | {} |",
            self.explanation
        )
    }
}
