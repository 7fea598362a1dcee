//! Finds, copies and removes a field in a spec's JSON, by a path of the release table.

use serde_json::{Map, Value};

/// One step of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// `.name`.
    Field(&'static str),
    /// `[]` or `.*`: every entry of a list or object.
    Each,
    /// `=Word`.
    Equals(&'static str),
}

/// A path in a spec.
#[derive(Clone, Debug)]
pub(super) struct FieldPath(Vec<Step>);

impl FieldPath {
    /// Parses the concatenation of `parts`, such as `egress.smartHosts[]` and `tls=Encrypted`.
    pub fn parse(parts: [&'static str; 2]) -> FieldPath {
        let mut steps = Vec::new();
        for segment in parts
            .into_iter()
            .flat_map(|part| part.split_terminator('.'))
        {
            let (name, word) = segment.split_once('=').unwrap_or((segment, ""));
            match name.strip_suffix("[]") {
                Some(list) => steps.extend([Step::Field(list), Step::Each]),
                None if name == "*" => steps.push(Step::Each),
                None => steps.push(Step::Field(name)),
            }
            steps.extend((!word.is_empty()).then_some(Step::Equals(word)));
        }
        FieldPath(steps)
    }

    /// Returns true if the spec has a value at this path.
    pub fn is_set_in(&self, spec: &Value) -> bool {
        is_set(&self.0, spec)
    }

    /// Copies every value at this path to the same place in `to`.
    pub fn copy(&self, from: &Value, to: &mut Value) {
        copy(&self.0, from, to);
    }

    /// Removes every value at this path.
    pub fn remove_from(&self, spec: &mut Value) {
        keep(&self.0, spec);
    }
}

fn is_set(steps: &[Step], value: &Value) -> bool {
    match (steps, value) {
        ([], _) => !value.is_null(),
        ([Step::Equals(word), ..], _) => value == word,
        ([Step::Field(name), rest @ ..], _) => is_set(rest, &value[name]),
        ([Step::Each, rest @ ..], Value::Array(all)) => all.iter().any(|one| is_set(rest, one)),
        ([Step::Each, rest @ ..], Value::Object(all)) => all.values().any(|one| is_set(rest, one)),
        ([Step::Each, ..], _) => false,
    }
}

fn copy(steps: &[Step], from: &Value, to: &mut Value) {
    match (steps, from) {
        _ if !is_set(steps, from) => {}
        ([Step::Field(name), rest @ ..], _) => copy(rest, &from[name], &mut to[name]),
        ([Step::Each, Step::Field(_), ..], Value::Array(all)) => {
            if to.is_null() {
                *to = vec![Value::Object(Map::new()); all.len()].into();
            }
            for (n, one) in all.iter().enumerate() {
                copy(&steps[1..], one, &mut to[n]);
            }
        }
        _ => to.clone_from(from),
    }
}

/// Removes the matches below `value`. Returns false if `value` itself is a match.
fn keep(steps: &[Step], value: &mut Value) -> bool {
    match (steps, value) {
        ([], _) => return false,
        ([Step::Equals(word), ..], value) => return value != word,
        ([Step::Field(name), rest @ ..], Value::Object(all)) => {
            all.retain(|key, one| key != name || keep(rest, one));
        }
        ([Step::Each, rest @ ..], Value::Array(all)) => all.retain_mut(|one| keep(rest, one)),
        ([Step::Each, rest @ ..], Value::Object(all)) => all.retain(|_, one| keep(rest, one)),
        _ => {}
    }
    true
}
