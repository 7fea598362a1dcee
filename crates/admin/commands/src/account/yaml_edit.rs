//! Generates and edits an account's YAML while preserving the rest of the user's file. The file may
//! use an unsupported layout, so `directory.rs` verifies each edit by compiling the result.

use resource::AccountAccess;
use serde_json::{Value, json};

const API_KEY_HASHES_FIELD: &str = "apiKeyHashes";

/// A new account as a resource.
pub struct NewAccount<'a> {
    pub namespace: &'a str,
    pub name: &'a str,
    pub username: Option<&'a str>,
    pub senders: &'a [String],
    pub credential: Credential<'a>,
    pub access: AccountAccess,
}

/// The stored form of a new account's credential.
#[derive(Clone, Copy)]
pub enum Credential<'a> {
    Verifier(&'a str),
    ApiKeyHash(&'a str),
}

impl<'a> Credential<'a> {
    /// Returns the field of the spec that lists the credential, and the entry.
    fn field_and_entry(self) -> (&'static str, &'a str) {
        match self {
            Credential::Verifier(text) => ("verifiers", text),
            Credential::ApiKeyHash(text) => (API_KEY_HASHES_FIELD, text),
        }
    }
}

impl NewAccount<'_> {
    /// Renders the resource as YAML. JSON string literals are also valid YAML.
    pub fn to_yaml(&self) -> String {
        let senders: Vec<String> = self
            .senders
            .iter()
            .map(|one| json!(one).to_string())
            .collect();
        let username = match self.username {
            Some(username) => format!("  username: {}\n", json!(username)),
            None => String::new(),
        };
        let note = match self.credential {
            Credential::Verifier(_) => "The password cannot be recovered from its verifier.",
            Credential::ApiKeyHash(_) => "The API key cannot be recovered from its hash.",
        };
        let access = match self.access {
            AccountAccess::Tenant => String::new(),
            access => format!(
                "  # Nodes of earlier releases refuse `access`. Without it, an API key reaches all \
                 mail of the namespace.\n  access: {access:?}\n"
            ),
        };
        let (field, entry) = self.credential.field_and_entry();
        format!(
            "# Created by `postroad account add`. \
             {note}\napiVersion: postroad.dev/v1alpha1\nkind: SubmissionAccount\nmetadata: \
             {{name: {}, namespace: {}}}\nspec:\n{username}  senders: [{}]\n{access}  \
             state: Active\n  {field}:\n    - {entry}\n",
            json!(self.name),
            json!(self.namespace),
            senders.join(", "),
        )
    }

    /// Returns the resource as JSON.
    pub fn to_json(&self) -> Value {
        let (field, entry) = self.credential.field_and_entry();
        let mut spec = json!({ "senders": self.senders, "state": "Active", field: [entry] });
        if let Some(username) = self.username {
            spec["username"] = username.into();
        }
        if !self.access.is_unrestricted() {
            spec["access"] = json!(self.access);
        }
        json!({ "apiVersion": "postroad.dev/v1alpha1", "kind": "SubmissionAccount",
                "metadata": { "name": self.name, "namespace": self.namespace }, "spec": spec })
    }
}

/// An edit of one resource's YAML. Returns `None` if the layout is unsupported.
pub type YamlEdit<'a> = dyn Fn(&str) -> Option<String> + 'a;

/// Inserts the password verifier (hash) `new` first in an account's YAML, and keeps only the newest
/// of the `previous` verifiers.
pub fn with_verifier(text: &str, previous: &[String], new: &str) -> Option<String> {
    match previous {
        [] => {
            let (before, after) = text.split_once("\nspec:\n")?;
            let indent = indent(after.lines().next()?);
            Some(format!(
                "{before}\nspec:\n{indent}verifiers:\n{indent}  - {new}\n{after}"
            ))
        }
        [only] => {
            let line = text
                .split_inclusive('\n')
                .find(|line| line.contains(only))?;
            Some(text.replacen(line, &format!("{}{line}", line.replace(only, new)), 1))
        }
        [newest, oldest] => {
            let (before, after) = text.split_once(newest.as_str())?;
            let (between, after) = after.split_once(oldest.as_str())?;
            Some(format!("{before}{new}{between}{newest}{after}"))
        }
        _ => None,
    }
}

/// Removes the line that contains the verifier `removed`.
pub fn without_verifier(text: &str, removed: &str) -> Option<String> {
    let mut lines = text.split_inclusive('\n');
    let line = lines.find(|line| line.contains(removed))?;
    Some(text.replacen(line, "", 1))
}

/// Inserts `hash` first in `apiKeyHashes`, adding the field if it is missing.
pub fn with_api_key_hash(text: &str, hash: &str) -> Option<String> {
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    let field = match api_key_hashes_line(&lines) {
        Some(field) => field,
        None => {
            let field = lines.iter().position(|line| line.trim_end() == "spec:")? + 1;
            let sibling = first_content_line(&lines[field..])?;
            let line = format!("{}{API_KEY_HASHES_FIELD}:", indent(sibling));
            lines.insert(field, line);
            field
        }
    };
    lines[field] = lines[field].replacen(" []", "", 1);
    let entry_indent = match first_list_entry(&lines[field + 1..]) {
        Some(entry) => indent(entry).to_owned(),
        None => format!("{}  ", indent(&lines[field])),
    };
    lines.insert(field + 1, format!("{entry_indent}- {hash}"));
    Some(join_like(text, &lines))
}

/// Removes the line that contains `hash`. If it was the last entry, leaves an empty list, which
/// keeps an account without other credentials valid.
pub fn without_api_key_hash(text: &str, hash: &str) -> Option<String> {
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    lines.remove(lines.iter().position(|line| line.contains(hash))?);
    let field = api_key_hashes_line(&lines)?;
    if first_list_entry(&lines[field + 1..]).is_none() {
        lines[field] = lines[field].replacen(':', ": []", 1);
    }
    Some(join_like(text, &lines))
}

fn api_key_hashes_line(lines: &[String]) -> Option<usize> {
    let mut lines = lines.iter();
    lines.position(|line| line.trim_start().starts_with(API_KEY_HASHES_FIELD))
}

/// Joins lines with the line ending that `original` uses.
fn join_like(original: &str, lines: &[String]) -> String {
    let ending = if original.contains("\r\n") {
        "\r\n"
    } else {
        "\n"
    };
    lines.join(ending) + ending
}

/// Returns the first line that is neither blank nor a comment.
fn first_content_line(lines: &[String]) -> Option<&String> {
    let is_content = |line: &&String| !line.trim().is_empty() && !line.trim().starts_with('#');
    lines.iter().find(is_content)
}

/// Returns the first line with content, if it is a list entry.
fn first_list_entry(lines: &[String]) -> Option<&String> {
    first_content_line(lines).filter(|line| line.trim_start().starts_with("- "))
}

fn indent(line: &str) -> &str {
    &line[..line.len() - line.trim_start().len()]
}

/// Sets the `state` field, adding it if missing.
pub fn with_state(text: &str, state: &str) -> Option<String> {
    let lines = || text.split_inclusive('\n');
    if let Some(line) = lines().find(|line| line.trim_start().starts_with("state:")) {
        let comment = line.split_once(" #").map(|(_, comment)| comment.trim_end());
        let comment = comment.map_or(String::new(), |comment| format!(" #{comment}"));
        let new = format!("{}state: {state}{comment}\n", indent(line));
        return Some(text.replacen(line, &new, 1));
    }
    let spec = lines().position(|line| line.trim_end() == "spec:")?;
    let first = lines().nth(spec + 1)?;
    let new = format!("{}state: {state}\n{first}", indent(first));
    let changed = lines()
        .enumerate()
        .map(|(n, line)| if n == spec + 1 { new.as_str() } else { line });
    Some(changed.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "kind: SubmissionAccount\nspec:\n  # Ours.\n  senders: [a.example]\n  verifiers:\n    - 'V1'\n";

    #[test]
    fn newest_verifier_comes_first_and_two_are_kept() {
        let owned = |all: &[&str]| all.iter().map(|one| (*one).to_owned()).collect::<Vec<_>>();
        let two = with_verifier(FILE, &owned(&["V1"]), "V2").unwrap();
        assert!(
            two.ends_with("verifiers:\n    - 'V2'\n    - 'V1'\n"),
            "{two}"
        );
        let three = with_verifier(&two, &owned(&["V2", "V1"]), "V3").unwrap();
        assert!(
            three.ends_with("verifiers:\n    - 'V3'\n    - 'V2'\n"),
            "{three}"
        );
        let one = without_verifier(&three, "V2").unwrap();
        assert_eq!(one, FILE.replace("V1", "V3"));
        assert_eq!(with_verifier(FILE, &owned(&["V9"]), "V2"), None);
        let first = with_verifier("kind: K\nspec:\n  state: Active\n", &[], "V1").unwrap();
        assert_eq!(
            first,
            "kind: K\nspec:\n  verifiers:\n    - V1\n  state: Active\n"
        );
    }

    #[test]
    fn api_key_hashes_are_added_and_removed_down_to_an_empty_list() {
        let with_list =
            |list: &str| FILE.replace("spec:\n", &format!("spec:\n  apiKeyHashes:{list}"));
        let one = with_api_key_hash(FILE, "K1").unwrap();
        assert_eq!(one, with_list("\n    - K1\n"));
        let two = with_api_key_hash(&with_list("\n  - K1 # CI\n"), "K2").unwrap();
        assert_eq!(two, with_list("\n  - K2\n  - K1 # CI\n"));
        assert_eq!(
            without_api_key_hash(&two, "K2").unwrap(),
            with_list("\n  - K1 # CI\n")
        );
        let none = without_api_key_hash(&one, "K1").unwrap();
        assert_eq!(none, with_list(" []\n"));
        assert_eq!(with_api_key_hash(&none, "K1").unwrap(), one);
        assert_eq!(without_api_key_hash(&with_list(" [K1, K2]\n"), "K1"), None);
    }

    #[test]
    fn api_key_edits_keep_line_endings_and_skip_blank_lines_and_comments() {
        let rest = "\r\n# Ours.\r\n  state: Active\r\n";
        let one = with_api_key_hash(&format!("spec:\r\n{rest}"), "K1").unwrap();
        assert_eq!(
            one,
            format!("spec:\r\n  apiKeyHashes:\r\n    - K1\r\n{rest}")
        );
        let none = without_api_key_hash(&one, "K1").unwrap();
        assert_eq!(none, format!("spec:\r\n  apiKeyHashes: []\r\n{rest}"));
    }

    #[test]
    fn a_state_is_changed_or_added_and_comments_stay() {
        let suspended = with_state(FILE, "Suspended").unwrap();
        let begin = "kind: SubmissionAccount\nspec:\n  state: Suspended\n  # Ours.\n  senders:";
        assert!(suspended.starts_with(begin), "{suspended}");
        let active = with_state(
            &suspended.replace("Suspended", "Suspended # sends too much"),
            "Active",
        );
        assert!(
            active
                .unwrap()
                .contains("  state: Active # sends too much\n")
        );
        assert_eq!(with_state("spec: {senders: [a.example]}\n", "Active"), None);
    }
}
