//! Conditions of an object's status (`metav1.Condition`): what is so, since when, why, and what to do.

use jiff::Timestamp;
use resource::{Condition, ConditionStatus};

mod summary;
mod table;

pub use table::Reason;
use table::{REASONS, TYPES};

impl Reason {
    /// As it stands in the status.
    pub fn text(self) -> String {
        REASONS[self as usize].0.to_owned()
    }
}

/// The conditions of one object, written anew. A condition that does not change keeps its time, so that a status that says
/// the same is the same.
pub struct Conditions<'a> {
    before: &'a [Condition],
    generation: Option<i64>,
    now: Timestamp,
    after: Vec<Condition>,
}

impl<'a> Conditions<'a> {
    /// Those of an object whose spec is of this generation; `before` are those that stand there.
    pub fn new(before: &'a [Condition], generation: Option<i64>, now: Timestamp) -> Conditions<'a> {
        Conditions {
            before,
            generation,
            now,
            after: Vec::new(),
        }
    }

    /// States one condition.
    pub fn set(&mut self, type_: &str, so: bool, reason: Reason, message: impl Into<String>) {
        let status = match so {
            true => ConditionStatus::True,
            false => ConditionStatus::False,
        };
        self.put(type_, status, reason.text(), message.into());
    }

    /// States that one is not known now.
    pub fn unknown(&mut self, type_: &str, reason: Reason, message: impl Into<String>) {
        self.put(
            type_,
            ConditionStatus::Unknown,
            reason.text(),
            message.into(),
        );
    }

    fn put(&mut self, type_: &str, status: ConditionStatus, reason: String, message: String) {
        debug_assert!(
            TYPES.iter().any(|(known, _)| *known == type_),
            "{type_} has no text in conditions/table.rs"
        );
        let before = self.before.iter().find(|old| old.type_ == type_);
        let since = match before {
            Some(old) if old.status == status => old.last_transition_time.clone(),
            // The API's times have whole seconds.
            _ => stamp(self.now),
        };
        self.after.retain(|condition| condition.type_ != type_);
        self.after.push(Condition {
            type_: type_.into(),
            status,
            observed_generation: self.generation,
            last_transition_time: since,
            reason,
            // A name that somebody wrote may be a key in the wrong place.
            message: keys::hide(&message).into_owned(),
        });
    }

    /// Adds to the message of a condition that was stated.
    pub fn append(&mut self, type_: &str, text: &str) {
        if let Some(stated) = find(&self.after, type_).cloned() {
            let message = format!("{}; {text}", stated.message);
            self.put(type_, stated.status, stated.reason, message);
        }
    }

    /// True when it was stated and is so.
    pub fn is(&self, type_: &str) -> bool {
        let mut stated = self.after.iter();
        stated
            .any(|condition| condition.type_ == type_ && condition.status == ConditionStatus::True)
    }

    /// True when it was stated and is not so.
    pub fn is_not(&self, type_: &str) -> bool {
        let mut stated = self.after.iter();
        stated
            .any(|condition| condition.type_ == type_ && condition.status == ConditionStatus::False)
    }

    /// The time that they are about.
    pub fn now(&self) -> Timestamp {
        self.now
    }

    /// Of the spec that they speak of.
    pub fn generation(&self) -> Option<i64> {
        self.generation
    }

    /// All of them. A known one that was not stated stays as it was, or is Unknown.
    pub fn finish(mut self, known: &[&str]) -> Vec<Condition> {
        for type_ in known {
            if self.after.iter().any(|condition| condition.type_ == *type_) {
                continue;
            }
            match self.before.iter().find(|old| old.type_ == *type_) {
                Some(old) => self.after.push(old.clone()),
                None => self.unknown(type_, Reason::NotLookedAt, "not looked at yet"),
            }
        }
        self.after.sort_by(|a, b| a.type_.cmp(&b.type_));
        self.after
    }
}

/// A time as the API has it: whole seconds.
pub fn stamp(time: Timestamp) -> String {
    time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// A condition of a type that stands there.
pub fn find<'a>(conditions: &'a [Condition], type_: &str) -> Option<&'a Condition> {
    conditions.iter().find(|condition| condition.type_ == type_)
}

/// A condition stands there and is so.
pub fn is_true(conditions: &[Condition], type_: &str) -> bool {
    find(conditions, type_).is_some_and(|condition| condition.status == ConditionStatus::True)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).expect("in range")
    }

    #[test]
    fn a_condition_keeps_its_time_until_its_status_changes() {
        let mut first = Conditions::new(&[], Some(1), at(10));
        first.set("Ready", false, Reason::PodsNotReady, "0 of 2");
        let first = first.finish(&["Ready", "Accepted"]);
        assert_eq!(first.len(), 2);
        assert_eq!(first[0].status, ConditionStatus::Unknown);

        let mut second = Conditions::new(&first, Some(2), at(20));
        second.set("Ready", false, Reason::PodsNotReady, "1 of 2");
        let second = second.finish(&["Ready", "Accepted"]);
        assert_eq!(second[1].last_transition_time, "1970-01-01T00:00:10Z");
        assert_eq!(second[1].message, "1 of 2");
        assert_eq!(second[1].observed_generation, Some(2));

        let mut third = Conditions::new(&second, Some(2), at(30));
        third.set("Ready", true, Reason::AsDeclared, "2 of 2");
        assert!(third.is("Ready"));
        let third = third.finish(&[]);
        assert_eq!(third[0].last_transition_time, "1970-01-01T00:00:30Z");
    }
}
